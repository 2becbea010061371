//! Subject `backup`: snapshots and backups of VMs on two nodes, beside restic on the same file.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use godwit_chaos_tests::nested::external;
use godwit_lab::{Lab, Options, Place, S3Server};
use serde_json::Value;

use super::nodes::LONG;
use super::program::number;
use super::{Aim, Bench, BenchError, Part, Row, Samples, failed, godwit};
use crate::nodes::response;

const IDLE: &str = "heartbeat=1000 tick=100000";
const SLOW_TARGET_BYTES_PER_SECOND: f64 = 1e6;

pub(super) const PARTS: &[Part] = &[("full", full), ("slow target", slow_target)];

/// A cluster with the stopped VM `vm`, whose volume `v` is on the first node.
struct Setup {
    lab: Lab,
    file: PathBuf,
}

impl Setup {
    /// The first `data_mib` of the volume compress to about half.
    fn new(bench: &Bench, data_mib: usize, size: &str, cmdline: &str) -> Result<Self, BenchError> {
        let mut lab = Lab::new(Options {
            daemon_options: vec!["--processor".into(), "auto".into()],
            place: Place::Below(bench.folder.path().into()),
            fast_leases: false,
            ..Options::new(godwit::program()?, "bench", &["a", "b"])
        })?;
        lab.form()?;
        let mut setup = Self {
            file: lab.dir().join("disk.raw"),
            lab,
        };
        fs::write(setup.lab.dir().join("password"), "bench")
            .map_err(failed("write the password"))?;
        disk(&setup.file, data_mib)?;
        let volume = setup.lab.until("the pool is ready", |_| {
            Ok(setup
                .run(&format!("volume create v --from disk.raw --size {size}"))
                .ok())
        })?;
        fs::remove_file(&setup.file).map_err(failed("remove the image"))?;
        setup.file = setup.lab.data_dirs()[0]
            .join("guest-volumes")
            .join(volume["id"].as_str().unwrap_or_default());
        external::run(
            setup
                .command("vm create vm --memory 64M --disk v --no-start --cmdline")
                .arg(cmdline),
            LONG,
        )?;
        Ok(setup)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.lab.operator_command(0);
        command
            .args(line.split(' '))
            .envs(S3Server::CREDENTIALS)
            .current_dir(self.lab.dir());
        command
    }

    fn run(&self, line: &str) -> Result<Value, BenchError> {
        response(&mut self.command(line))
    }

    fn seconds(&self, line: &str) -> Result<f64, BenchError> {
        Ok(timed(&mut self.command(line))?.as_secs_f64())
    }

    /// Replaces the target with an empty one.
    fn new_target(&self) -> Result<(), BenchError> {
        if fs::remove_dir_all(self.lab.dir().join("target")).is_ok() {
            self.run("backup target delete target")?;
        }
        self.run("backup target create target target --password-file password")
            .map(drop)
    }

    fn restic(&self, arguments: &[&str]) -> Result<f64, BenchError> {
        let mut command = Command::new("restic");
        command
            .args(["--no-cache", "--password-file", "password", "-r", "restic"])
            .args(arguments)
            .current_dir(self.lab.dir());
        Ok(timed(&mut command)?.as_secs_f64())
    }

    /// Waits for a line of the VM on the first node.
    fn line(&self, begin: &str) -> Result<String, BenchError> {
        let find = || {
            let dir = fs::read_dir(self.lab.data_dirs()[0].join("guests"))
                .ok()?
                .flatten()
                .last()?;
            let log = fs::read_to_string(dir.path().join("serial.log")).ok()?;
            log.split_inclusive('\n')
                .find(|line| line.starts_with(begin) && line.ends_with('\n'))
                .map(|line| line.trim().to_owned())
        };
        Ok(self.lab.until("the VM reports", |_| Ok(find()))?)
    }
}

fn data_mib(bench: &Bench) -> usize {
    bench.repeats(1600, 4000)
}

fn full(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let mib = data_mib(bench);
    let setup = Setup::new(bench, mib, &format!("{mib}M"), IDLE)?;
    setup.run("vm start vm")?;
    let mut rates = [(); 4].map(|()| Samples::new());
    for _ in 0..bench.repeats(1, 3) {
        setup.new_target()?;
        setup.restic(&["init"])?;
        let seconds = [
            setup.seconds("backup create vm")?,
            setup.restic(&["backup", &setup.file.to_string_lossy()])?,
            setup.seconds("backup restore vm --name restored")?,
            // Godwit's restore is durable when it returns.
            setup.restic(&["restore", "latest", "--target", "restored"])?
                + timed(Command::new("sync").arg("-f").arg(setup.lab.dir()))?.as_secs_f64(),
        ];
        for (rates, seconds) in rates.iter_mut().zip(seconds) {
            rates.push(mib as f64 / seconds);
        }
        setup.run("vm delete restored --volumes")?;
        ["restic", "restored"]
            .iter()
            .try_for_each(|name| fs::remove_dir_all(setup.lab.dir().join(name)))
            .map_err(failed("remove restic's files"))?;
    }
    let what = format!("full backup of {mib} MiB");
    Ok(vec![
        Row::new(what, "MiB/s", &rates[0], Aim::AtLeastOfPeer(1.5))
            .beside("restic backup", &rates[1]),
        Row::new("restore", "MiB/s", &rates[2], Aim::AtLeastOfPeer(1.0))
            .beside("restic restore, then sync", &rates[3]),
    ])
}

fn slow_target(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let measure = |(pattern, name): (&str, &str)| {
        let cmdline = format!("{IDLE} blk-bench={pattern},depth:8,warm-up:1500,for:10000");
        let setup = Setup::new(bench, 1024, "1G", &cmdline)?;
        let server = S3Server::start(&setup.lab.dir().join("s3"))?;
        let proxy = throttle(server.address()).map_err(failed("start the proxy"))?;
        setup.run(&format!(
            "backup target create slow s3://{}/vms --endpoint http://{proxy} --password-file password",
            S3Server::BUCKET
        ))?;
        let mut rates = [Samples::new(), Samples::new()];
        for round in 0..2 * bench.repeats(1, 5) {
            // The guest writes one pattern, which a backup would deduplicate instead of waiting for its target.
            disk(&setup.file, 1024)?;
            setup.run("vm start vm")?;
            let job = (round % 2 == 1)
                .then(|| setup.run("backup create vm --full --detach"))
                .transpose()?;
            rates[round % 2].push(number(&setup.line("blk-bench ")?, "mb_s")?);
            // This fails if the backup has ended, and so did not last for the measurement.
            job.map(|_| setup.run("job cancel backup-vm")).transpose()?;
            setup.run("vm stop vm --force")?;
            thread::sleep(Duration::from_secs(if round % 2 == 1 { 11 } else { 0 }));
        }
        let what = format!("{name} during a backup at 1 MB/s");
        Ok(Row::new(what, "MB/s", &rates[1], Aim::AtLeastOfPeer(0.7))
            .beside("without a backup", &rates[0]))
    };
    [
        ("op:randwrite,block:4096", "random 4 KiB writes"),
        ("op:write,block:262144", "sequential 256 KiB writes"),
    ]
    .into_iter()
    .map(measure)
    .collect()
}

/// Forwards connections to `server`. All of them together send at the slow target's rate.
fn throttle(server: SocketAddr) -> io::Result<SocketAddr> {
    let (listener, turn) = (TcpListener::bind("127.0.0.1:0")?, Arc::new(Mutex::new(())));
    let address = listener.local_addr()?;
    let forward = move |mut client: TcpStream, turn: Arc<Mutex<()>>| -> io::Result<()> {
        let (mut server, mut buffer) = (TcpStream::connect(server)?, vec![0; 16 << 10]);
        let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
        thread::spawn(move || io::copy(&mut from, &mut to));
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            let _turn = turn.lock();
            thread::sleep(Duration::from_secs_f64(
                length as f64 / SLOW_TARGET_BYTES_PER_SECOND,
            ));
            server.write_all(&buffer[..length])?;
        }
        server.shutdown(Shutdown::Both)
    };
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let turn = turn.clone();
            thread::spawn(move || forward(client, turn));
        }
    });
    Ok(address)
}

/// Writes a disk of so many MiB that compresses to about half: each byte has four random bits.
fn disk(path: &Path, mib: usize) -> Result<(), BenchError> {
    let mut file = File::create(path).map_err(failed("create a disk"))?;
    let (mut random, mut part) = (0x9e37_79b9_7f4a_7c15_u64, vec![0; 1 << 20]);
    for _ in 0..mib {
        for word in part.as_chunks_mut::<8>().0 {
            // xorshift64 (Marsaglia, 2003).
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            word.copy_from_slice(&(random & 0x0f0f_0f0f_0f0f_0f0f).to_le_bytes());
        }
        file.write_all(&part).map_err(failed("write a disk"))?;
    }
    file.sync_all().map_err(failed("write a disk"))
}

/// How long a program takes that succeeds.
fn timed(command: &mut Command) -> Result<Duration, BenchError> {
    let program = command.get_program().to_string_lossy().into_owned();
    let began = Instant::now();
    let output = command
        .output()
        .map_err(failed(&format!("run {program}")))?;
    let took = began.elapsed();
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(failed(&format!("run {program}"))(io::Error::other(said)));
    }
    Ok(took)
}
