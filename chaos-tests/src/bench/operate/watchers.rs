//! Many clients that watch one node: half of them its events and changes, half what everything uses, as a page of the
//! dashboard does.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::super::control::nodes::{Leases, Nodes};
use super::super::control::process::{busy, resident_mib};
use super::super::control::system;
use super::super::godwit;
use super::super::{Aim, Bench, BenchError, Row, Samples};

const WATCHERS: usize = 1000;
/// For how long they watch, while something changes.
const WATCHED: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(50);
const PATHS: [&str; 2] = ["/v1/events?watch=true&changes=true", "/v1/usage?watch=true"];

/// A client that reads what comes.
struct Watcher {
    stream: UnixStream,
    bytes: usize,
}

impl Watcher {
    fn read(&mut self) -> Result<(), BenchError> {
        let mut chunk = [0; 16 << 10];
        loop {
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(ended("a watch closed early")),
                Ok(length) => {
                    let first = self.bytes == 0;
                    self.bytes += length;
                    if first && !chunk.starts_with(b"HTTP/1.1 200") {
                        let said = String::from_utf8_lossy(&chunk[..length]);
                        return Err(ended(&said));
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(system("read a watch")(error)),
            }
        }
    }
}

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let nodes = Nodes::start(&godwit::program()?, 1, Leases::Default)?;
    let gone = || ended("the daemon has exited");
    let daemon = nodes.daemon(0).ok_or_else(gone)?;
    let (mut memory, mut share) = (Samples::new(), Samples::new());
    let before = resident_mib(daemon)?;
    let mut watchers = Vec::new();
    for number in 0..WATCHERS {
        let stream = UnixStream::connect(nodes.socket(0));
        let mut stream = stream.map_err(system("connect to the node"))?;
        let path = PATHS[number % PATHS.len()];
        let request = format!("GET {path} HTTP/1.1\r\nhost: godwit\r\n\r\n");
        let written = stream.write_all(request.as_bytes());
        written
            .and_then(|()| stream.set_nonblocking(true))
            .map_err(system("watch"))?;
        watchers.push(Watcher { stream, bytes: 0 });
    }
    let mut http = nodes.http(0).map_err(system("connect to the node"))?;
    for _ in 0..bench.repeats(1, 4) {
        let (began, spent) = (Instant::now(), busy(daemon)?);
        let mut turn = 0;
        while began.elapsed() < WATCHED {
            let (verb, body) = [("cordon", "{}"), ("uncordon", "")][turn % 2];
            let path = format!("/v1/nodes/node-0/{verb}");
            let changed = http.ask("POST", &path, body);
            changed.map_err(system("make a change"))?;
            turn += 1;
            for watcher in &mut watchers {
                watcher.read()?;
            }
            sleep(PAUSE);
        }
        let spent = (busy(daemon)? - spent).as_secs_f64();
        share.push(spent * 100.0 / began.elapsed().as_secs_f64());
        memory.push(resident_mib(daemon)? - before);
        if watchers.iter().any(|watcher| watcher.bytes == 0) {
            return Err(ended("a watcher received no events"));
        }
    }
    let what = format!("{WATCHERS} watchers on one node, memory");
    Ok(vec![
        Row::new(what, "MiB", &memory, Aim::AtMost(50.0)),
        Row::new(
            "same watchers, CPU usage at about 15 changes/s",
            "% of a core",
            &share,
            Aim::Nothing,
        ),
    ])
}

fn ended(said: &str) -> BenchError {
    BenchError::NotSeen {
        program: "godwit node".into(),
        expected: format!("{WATCHERS} watches"),
        said: said.into(),
    }
}
