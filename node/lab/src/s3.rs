//! A throwaway S3 server on loopback: SeaweedFS.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use godwit_proto::codes::CodedError;

use crate::{ReservedPort, failed};

const START_TIMEOUT: Duration = Duration::from_secs(90);
const PORT_OPTIONS: [&str; 8] = [
    "s3.port",
    "master.port",
    "s3.port.grpc",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
    "filer.port",
    "filer.port.grpc",
];

/// A server with the bucket [`S3Server::BUCKET`]. It is killed when it is dropped, or when the thread that started it exits.
#[derive(Debug)]
pub struct S3Server {
    child: Child,
    ports: Vec<ReservedPort>,
}

impl S3Server {
    /// The name of the bucket.
    pub const BUCKET: &str = "backups";
    /// The environment variables with the only credentials that it accepts.
    pub const CREDENTIALS: [(&str, &str); 2] = [
        ("AWS_ACCESS_KEY_ID", "godwit"),
        ("AWS_SECRET_ACCESS_KEY", "a/secret+key"),
    ];

    /// Whether SeaweedFS is on the `PATH`.
    #[must_use]
    pub fn is_installed() -> bool {
        Command::new("weed").arg("version").output().is_ok()
    }

    /// Starts a server with its files in `dir`, which the caller deletes.
    ///
    /// # Errors
    /// SeaweedFS is not installed, or does not start.
    pub fn start(dir: &Path) -> Result<Self, CodedError> {
        Self::spawn(dir)
            .and_then(Self::create_bucket)
            .map_err(|error| failed("cannot start SeaweedFS (weed)", &error))
    }

    fn spawn(dir: &Path) -> io::Result<Self> {
        let ports = PORT_OPTIONS.iter().map(|_| ReservedPort::new());
        let ports = ports.collect::<io::Result<Vec<_>>>()?;
        fs::create_dir(dir)?;
        let [(_, access), (_, secret)] = Self::CREDENTIALS;
        fs::write(
            dir.join("s3.json"),
            format!(
                r#"{{"identities": [{{"name": "godwit", "credentials": [{{"accessKey": "{access}", "secretKey": "{secret}"}}], "actions": ["Admin"]}}]}}"#
            ),
        )?;
        let mut command = Command::new("setpriv");
        command.args([
            "--pdeathsig",
            "KILL",
            "weed",
            "-logtostderr",
            "server",
            "-dir=.",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.telemetry=false",
        ]);
        command.args([
            "-master.volumeSizeLimitMB=1024",
            "-volume.max=100",
            "-volume.minFreeSpace=0",
            "-master.electionTimeout=200ms",
            "-master.heartbeatInterval=50ms",
        ]);
        command.args([
            "-s3",
            "-s3.config=s3.json",
            "-s3.port.iceberg=0",
            "-s3.localSocket=s3.sock",
            "-filer.localSocket=filer.sock",
        ]);
        for (option, port) in PORT_OPTIONS.iter().zip(&ports) {
            command.arg(format!("-{option}={}", port.address().port()));
        }
        let child = command
            .current_dir(dir)
            .stdout(Stdio::null())
            .stderr(File::create(dir.join("log"))?)
            .spawn()?;
        Ok(Self { child, ports })
    }

    fn create_bucket(mut self) -> io::Result<Self> {
        let deadline = Instant::now() + START_TIMEOUT;
        while TcpStream::connect(self.address()).is_err() {
            if self.child.try_wait()?.is_some() || Instant::now() >= deadline {
                return Err(io::Error::other("it does not listen"));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        let port = |index: usize| self.ports[index].address().port();
        let mut shell = Command::new("timeout")
            .args(["60", "weed", "shell"])
            .arg(format!("-master=127.0.0.1:{}.{}", port(1), port(3)))
            .arg(format!("-filer=127.0.0.1:{}.{}", port(6), port(7)))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        if let Some(mut input) = shell.stdin.take() {
            writeln!(input, "s3.bucket.create -name {}", Self::BUCKET)?;
        }
        match shell.wait()?.success() {
            true => Ok(self),
            false => Err(io::Error::other("cannot create the bucket")),
        }
    }

    /// Where it serves S3, without TLS.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.ports[0].address()
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
