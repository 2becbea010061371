//! A database in a Debian guest, on three nodes that share nothing. `cluster/cloud_image.rs` describes the environment variables.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use godwit_lab::{Lab, Options};
use godwit_testkit::{Load, claim, observed, until_within};
use serde_json::Value;

use crate::support::{GODWIT, KillOnDrop, say_skipped, words};

/// Enough for a boot in the emulator on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(900);
const TRANSACTIONS: u64 = 300;

/// Prints the number of each transaction after its commit.
const WRITE: &str = r#"python3 -uc '
import hashlib, itertools, sqlite3
db = sqlite3.connect("test.db")
db.executescript("pragma journal_mode=wal; pragma synchronous=full; create table t(id integer primary key, data blob)")
for n in itertools.count(1):
    with db:
        db.execute("insert into t values(?, ?)", (n, hashlib.shake_128(b"%d" % n).digest(6000)))
    print(n)
'"#;
/// Prints the number of rows, if they are intact and have no gaps.
const VERIFY: &str = r#"python3 -c '
import hashlib, sqlite3
db = sqlite3.connect("test.db")
assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
rows = db.execute("select id, data from t order by id").fetchall()
for n, row in enumerate(rows, 1):
    assert row == (n, hashlib.shake_128(b"%d" % n).digest(6000)), n
print(len(rows))
'"#;

const REDIS_PORT: u16 = 6379;
const START_REDIS: &str = "mkdir redis && cd redis && tar -x && LD_LIBRARY_PATH=$PWD/usr/lib/x86_64-linux-gnu \
                           usr/bin/redis-server --save '' --appendonly no --protected-mode no --daemonize yes";

fn godwit(lab: &Lab, node: usize, line: &str) -> Command {
    let mut command = lab.operator_command(node);
    command.args(words(line));
    command.current_dir(lab.dir()).stdin(Stdio::null());
    command
}

fn ssh(lab: &Lab, node: usize, script: &str) -> Command {
    let line = "vm ssh db -i key -o BatchMode=yes -o ConnectTimeout=30 -o ServerAliveInterval=30 \
                -o UserKnownHostsFile=/dev/null";
    let mut command = godwit(lab, node, line);
    command.arg(script);
    command
}

fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    output
        .status
        .success()
        .then(|| text(&output.stdout))
        .ok_or_else(|| text(&output.stderr))
}

/// Waits, and prints for how long.
fn timed<T>(what: &str, poll: impl FnMut() -> Result<T, String>) -> T {
    let started = Instant::now();
    let found = until_within(TIMEOUT, what, poll);
    eprintln!("{what}: after {:.1?}", started.elapsed());
    found
}

fn show(lab: &Lab, node: usize, line: &str) -> Result<Value, String> {
    let text = run(godwit(lab, node, line).args(["-o", "json"]))?;
    Ok(serde_json::from_str(&text).unwrap())
}

/// A cluster with the image and an SSH key, unless the test must be skipped.
fn cluster() -> Option<Lab> {
    let Some(image) = std::env::var_os("GODWIT_CLOUD_IMAGE") else {
        say_skipped("GODWIT_CLOUD_IMAGE names no image");
        return None;
    };
    claim(Load::TWO_CORES);
    let processor = std::env::var("GODWIT_CLOUD_PROCESSOR").unwrap_or_else(|_| "auto".into());
    let options = Options {
        daemon_options: vec!["--processor".into(), processor],
        faults: true,
        fast_leases: false,
        ..Options::new(GODWIT, "database", &["a", "b", "c"])
    };
    let mut lab = Lab::new(options).unwrap();
    if let Some(why) = lab.no_disks.as_ref().or(lab.no_router.as_ref()) {
        say_skipped(&format!("power cuts are unavailable: {why}"));
        return None;
    }
    lab.form().unwrap();
    let key = ["-q", "-t", "ed25519", "-N", "", "-f", "key"];
    run(Command::new("ssh-keygen").args(key).current_dir(lab.dir())).unwrap();
    run(godwit(&lab, 0, "image import --name debian").arg(fs::canonicalize(image).unwrap()))
        .unwrap();
    Some(lab)
}

#[test]
#[ignore = "needs an image, and minutes"]
fn sqlite_keeps_every_commit_through_a_power_cut_of_its_host_long_form() {
    let Some(mut lab) = cluster() else { return };
    let create = "vm create db --image debian --ssh-key key.pub --failover restart";
    run(&mut godwit(&lab, 0, create)).unwrap();
    let in_sync = |lab: &Lab, node| {
        let volumes = show(lab, node, "volume list")?;
        let mut all = volumes["items"].as_array().unwrap().iter();
        let is_in_sync = all.all(|volume| volume["replication"]["state"] == "in-sync");
        is_in_sync.then_some(()).ok_or_else(|| volumes.to_string())
    };
    timed("the replicas are in sync", || in_sync(&lab, 0));
    // The first boot's SSH keys must be on the disk too.
    let booted = "test -e /var/lib/cloud/instance/boot-finished && sync";
    timed("the guest has booted", || run(&mut ssh(&lab, 0, booted)));
    let name = show(&lab, 0, "vm show db").unwrap()["node"]["name"].take();
    let host = lab.names().iter().position(|one| name == *one).unwrap();
    let other = (host + 1) % 3;

    let log = lab.dir().join("commits");
    // `godwit vm ssh` replaces itself with `ssh`.
    let mut writer = ssh(&lab, other, WRITE);
    let mut writer = KillOnDrop(writer.stdout(File::create(&log).unwrap()).spawn().unwrap());
    let committed = || fs::read_to_string(&log).unwrap().lines().count() as u64;
    timed("the database has committed transactions", || {
        assert_eq!(writer.0.try_wait().unwrap(), None, "the writer has exited");
        observed(committed() >= TRANSACTIONS, "too few")?;
        in_sync(&lab, other)
    });
    lab.cut_power(host).unwrap();
    timed("the VM runs on another node", || {
        let vm = show(&lab, other, "vm show db")?;
        observed(vm["state"] == "running" && vm["node"]["name"] != name, vm)
    });
    drop(writer);
    timed("the guest has booted again", || {
        run(&mut ssh(&lab, other, "true"))
    });
    let found: u64 = run(&mut ssh(&lab, other, VERIFY)).unwrap().parse().unwrap();
    eprintln!(
        "{} commits were acknowledged, and {found} were found",
        committed()
    );
    assert!(found >= committed());

    lab.disk(host).unwrap().restore_power().unwrap();
    lab.start(host).unwrap();
    timed("the old primary has resynced", || in_sync(&lab, other));
}

/// Increments a counter over one connection, and sends the time of each reply until nobody listens.
fn increment(connection: &TcpStream, replies: &mpsc::Sender<Instant>) {
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    let (mut requests, mut lines) = (connection, BufReader::new(connection).lines());
    for count in 1_u64.. {
        requests.write_all(b"INCR count\r\n").unwrap();
        let reply = lines.next().expect("the connection stays open").unwrap();
        assert_eq!(reply, format!(":{count}"));
        if replies.send(Instant::now()).is_err() {
            return eprintln!("all {count} increments were kept");
        }
        sleep(Duration::from_millis(10));
    }
}

/// `GODWIT_REDIS` names a tar file with the content of Debian's packages, because the guest has no route to a mirror.
#[test]
#[ignore = "needs an image, and minutes"]
fn redis_keeps_its_memory_and_a_connection_through_ten_power_cuts_long_form() {
    const CLIENT: usize = 2;
    let Some(redis) = std::env::var_os("GODWIT_REDIS") else {
        return say_skipped("GODWIT_REDIS names no archive");
    };
    let Some(mut lab) = cluster() else { return };
    // The client's node must never be the host, and is on the NAT network only while it has a VM.
    for line in [
        "vm create client --memory 32M --net default --node c --cmdline heartbeat=60000",
        "node cordon c",
        "vm create db --image debian --memory 512M --ssh-key key.pub --failover restart",
    ] {
        run(&mut godwit(&lab, CLIENT, line)).unwrap();
    }
    let booted = "test -e /var/lib/cloud/instance/boot-finished";
    timed("the guest has booted", || {
        run(&mut ssh(&lab, CLIENT, booted))
    });
    run(ssh(&lab, CLIENT, START_REDIS).stdin(File::open(redis).unwrap())).unwrap();
    let vm = show(&lab, CLIENT, "vm show db").unwrap();
    let address = (vm["networks"][0]["address"].as_str().unwrap(), REDIS_PORT);
    let connection = timed("Redis listens", || {
        lab.in_network_of(CLIENT, || TcpStream::connect(address))
            .map_err(|error| error.to_string())
    });
    let (sender, replies) = mpsc::channel();
    let client = std::thread::spawn(move || increment(&connection, &sender));
    let next_reply = || replies.recv().expect("the client has failed");
    run(&mut godwit(&lab, CLIENT, "vm set db --failover standby")).unwrap();
    for cut in 1..=10 {
        let (host, mut last) = timed("the standby is armed", || {
            let last = replies.try_iter().last().unwrap_or_else(next_reply);
            let vm = show(&lab, CLIENT, "vm show db")?;
            let host = lab
                .names()
                .iter()
                .position(|name| vm["node"]["name"] == *name);
            let host = host.filter(|_| vm["standby"]["state"] == "armed");
            Ok((host.ok_or_else(|| vm["standby"].to_string())?, last))
        });
        lab.cut_power(host).unwrap();
        let (dead, mut gap, mut later) = (Instant::now(), Duration::ZERO, 0);
        while later < 20 {
            let at = next_reply();
            (gap, last) = (gap.max(at - last), at);
            later += u32::from(at > dead);
        }
        eprintln!("power cut {cut}: the longest gap was {gap:.0?}");
        lab.disk(host).unwrap().restore_power().unwrap();
        lab.start(host).unwrap();
    }
    drop(replies);
    client.join().unwrap();
}
