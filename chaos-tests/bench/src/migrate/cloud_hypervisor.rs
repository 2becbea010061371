//! Migration with Cloud Hypervisor over mutual TLS, controlled through its HTTP API socket.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::super::cloud_hypervisor::{CloudHypervisor, NAME};
use super::super::guests::BenchGuest;
use super::super::{Bench, BenchError, Program, failed, image};
use super::godwit::fresh;
use super::link::{End, Link};
use super::trip::Asked;
use crate::poll;

const PORT: u16 = 4446;
const TIMEOUT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(1);

/// A source with a running guest, and a target that listens for it.
#[derive(Debug)]
pub(super) struct CloudHypervisorPair {
    source: Process,
    target: Process,
    /// The target responds on this connection when the migration has ended.
    receiving: UnixStream,
    connections: u8,
}

impl CloudHypervisorPair {
    pub(super) fn start(
        bench: &Bench,
        binary: &CloudHypervisor,
        link: &Link,
        guest: &BenchGuest,
        connections: u8,
    ) -> Result<Self, BenchError> {
        write_certificates(bench)?;
        let source = Process::start(bench, link, End::Source, binary.run(guest))?;
        let mut target = Process::start(bench, link, End::Target, binary.command())?;
        let body = json!({ "receiver_url": url(), "tls_dir": bench.folder.path() });
        let receiving = target.request("vm.receive-migration", &body)?;
        target.await_event("migration-receive-ready")?;
        Ok(Self {
            source,
            target,
            receiving,
            connections,
        })
    }

    /// Source and target.
    pub(super) fn programs(&mut self) -> [&mut Program; 2] {
        [&mut self.source.program, &mut self.target.program]
    }

    /// Returns the time from the request until the target reports that the guest runs. The source's exit is not included.
    pub(super) fn migrate(&mut self, bench: &Bench, asked: &Asked) -> Result<Duration, BenchError> {
        let mut body = json!({
            "destination_url": url(),
            "tls_dir": bench.folder.path(),
            "connections": self.connections,
        });
        if let Some(limit) = asked.downtime_limit_ms {
            body["downtime_ms"] = limit.into();
        }
        let begin = Instant::now();
        let sending = self.source.request("vm.send-migration", &body)?;
        // The source responds as soon as it has started. Blocking on the target takes no CPU time from the migration.
        await_success(&sending, asked.patience)
            .and_then(|()| await_success(&self.receiving, asked.patience))
            .map_err(|error| {
                self.source
                    .program
                    .not_seen(&format!("a completed migration ({error})"))
            })?;
        Ok(begin.elapsed())
    }
}

#[derive(Debug)]
struct Process {
    program: Program,
    socket: PathBuf,
    events: PathBuf,
}

impl Process {
    fn start(
        bench: &Bench,
        link: &Link,
        end: End,
        mut command: Command,
    ) -> Result<Self, BenchError> {
        let [socket, events] =
            ["api", "events"].map(|kind| fresh(bench, &format!("{end:?}.{kind}")));
        command.args(["--api-socket", &format!("path={}", socket.display())]);
        command.args(["--event-monitor", &format!("path={}", events.display())]);
        let program = Program::start(NAME, &mut link.host(end).wrap(&command))?;
        Ok(Self {
            program,
            socket,
            events,
        })
    }

    /// Sends a request, and returns the connection on which the response will arrive.
    fn request(&mut self, action: &str, body: &Value) -> Result<UnixStream, BenchError> {
        let stream = poll(TIMEOUT, POLL, || UnixStream::connect(&self.socket).ok());
        let mut stream = stream.ok_or_else(|| self.program.not_seen("its API socket"))?;
        let body = body.to_string();
        let request = format!(
            "PUT /api/v1/{action} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let sent = stream.write_all(request.as_bytes());
        sent.map_err(failed(&format!("send {action} to {NAME}")))?;
        Ok(stream)
    }

    fn await_event(&mut self, name: &str) -> Result<(), BenchError> {
        let events = || fs::read_to_string(&self.events).ok();
        let found = poll(TIMEOUT, POLL, || events()?.contains(name).then_some(()));
        found.ok_or_else(|| self.program.not_seen(name))
    }
}

fn await_success(mut stream: &UnixStream, limit: Duration) -> io::Result<()> {
    const SUCCESS: &[u8] = b"HTTP/1.1 2";
    stream.set_read_timeout(Some(limit))?;
    let mut response = [0; 4096];
    stream.read_exact(&mut response[..SUCCESS.len()])?;
    if response.starts_with(SUCCESS) {
        return Ok(());
    }
    let length = SUCCESS.len() + stream.read(&mut response[SUCCESS.len()..])?;
    Err(io::Error::other(String::from_utf8_lossy(
        &response[..length],
    )))
}

fn url() -> String {
    format!("tcp:{}:{PORT}", End::Target.address())
}

/// One self-signed certificate serves as the authority and as the identity of both ends.
fn write_certificates(bench: &Bench) -> Result<(), BenchError> {
    let made = rcgen::generate_simple_self_signed([End::Target.address().to_string()])
        .map_err(|error| failed("generate a certificate")(io::Error::other(error)))?;
    let write = |name: &str, label: &str, der: &[u8]| {
        let text = data_encoding::BASE64_MIME.encode(der);
        let pem = format!("-----BEGIN {label}-----\n{text}-----END {label}-----\n");
        image::write(bench, name, pem.as_bytes())
    };
    for name in ["ca-cert.pem", "server-cert.pem", "client-cert.pem"] {
        write(name, "CERTIFICATE", made.cert.der())?;
    }
    for name in ["server-key.pem", "client-key.pem"] {
        write(name, "PRIVATE KEY", &made.signing_key.serialize_der())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_success_status_counts_as_success() {
        let outcome = |response: &str| {
            let (mut server, client) = UnixStream::pair().unwrap();
            server.write_all(response.as_bytes()).unwrap();
            drop(server);
            await_success(&client, TIMEOUT)
        };
        outcome("HTTP/1.1 204 \r\n\r\n").unwrap();
        outcome("").unwrap_err();
        let error = outcome("HTTP/1.1 500 \r\n\r\nthe cause").unwrap_err();
        assert!(error.to_string().contains("the cause"), "{error}");
    }
}
