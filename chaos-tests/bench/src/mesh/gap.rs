//! The longest time without a reply for a client that sends a datagram every millisecond.

use std::io;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use rustix::process::{Signal, kill_process, setpriority_process};

use super::pair::Pair;
use crate::{BenchError, failed};

const INTERVAL: Duration = Duration::from_millis(1);
const BEFORE: Duration = Duration::from_millis(100);
/// Covers what a new daemon does to the network after it has begun to respond.
const AFTER: Duration = Duration::from_millis(1500);
const SERVER: usize = 1;

/// What happens to the daemon on the server's node.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Event {
    Nothing,
    Crash,
    Restart,
    /// It restarts in place from a replaced binary, as in `cluster upgrade`.
    Upgrade,
}

pub(super) fn measure(pair: &mut Pair, event: Event) -> Result<Duration, BenchError> {
    if event == Event::Upgrade {
        pair.replace_binary()?;
    }
    let server = pair.vms[SERVER]
        .within(|| UdpSocket::bind(&pair.server))?
        .map_err(failed("listen"))?;
    let client = pair.vms[0]
        .within(|| UdpSocket::bind("0.0.0.0:0"))?
        .map_err(failed("open a socket"))?;
    client
        .connect(&pair.server)
        .and(client.set_nonblocking(true))
        .and(server.set_read_timeout(Some(BEFORE)))
        .map_err(failed("set up the sockets"))?;
    let is_over = AtomicBool::new(false);
    scope(|scope| {
        scope.spawn(|| {
            prefer_this_thread();
            while !is_over.load(Ordering::Relaxed) {
                // A lost reply shows as a gap.
                let _ = server
                    .recv_from(&mut [0])
                    .and_then(|(_, from)| server.send_to(&[0], from));
            }
        });
        let pinging = scope.spawn(|| ping(&client, &is_over));
        sleep(BEFORE);
        let caused = cause(pair, event);
        sleep(AFTER);
        is_over.store(true, Ordering::Relaxed);
        caused?;
        pinging
            .join()
            .expect("pinging does not panic")
            .map_err(failed("send"))
    })
}

/// The time that the client or the server waits for a CPU is no gap of the network.
fn prefer_this_thread() {
    // Without the privilege, the gaps only look longer.
    let _ = setpriority_process(Some(rustix::thread::gettid()), -20);
}

fn ping(client: &UdpSocket, is_over: &AtomicBool) -> io::Result<Duration> {
    prefer_this_thread();
    let (mut longest, mut last) = (Duration::ZERO, Instant::now());
    while !is_over.load(Ordering::Relaxed) {
        client.send(&[0])?;
        sleep(INTERVAL);
        longest = longest.max(last.elapsed());
        while client.recv(&mut [0]).is_ok() {
            last = Instant::now();
        }
    }
    Ok(longest)
}

fn cause(pair: &mut Pair, event: Event) -> Result<(), BenchError> {
    let lab = &mut pair.cluster.lab;
    match event {
        Event::Nothing => {}
        Event::Crash => lab.kill_daemon(SERVER),
        Event::Restart => {
            if let Some(daemon) = lab.daemon(SERVER) {
                kill_process(daemon, Signal::TERM)
                    .map_err(|error| failed("stop a daemon")(error.into()))?;
            }
            let has_exited = (0..3000).any(|_| {
                sleep(10 * INTERVAL);
                lab.exited(SERVER).is_some()
            });
            if !has_exited {
                return Err(failed("stop a daemon")(io::ErrorKind::TimedOut.into()));
            }
        }
        Event::Upgrade => drop(lab.api(0).restart_node("b").wait()?),
    }
    lab.start(SERVER)?;
    pair.until_ready()
}
