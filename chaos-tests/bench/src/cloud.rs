//! A guest from the cloud image of a distribution, on two nodes: when one can log in, and what a connection of the guest's
//! notices of a move with its disk.
//!
//! `GODWIT_BENCH_IMAGE` names the image, whose system needs bash and systemd. The nodes are in network namespaces, and so
//! is the server outside that the guest talks to.

use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use godwit_chaos_tests::nested::external;
use serde_json::Value;

use super::hosts::failed;
use super::nodes::{Cluster, LONG, SHORT};
use super::{Aim, Bench, BenchError, Row, Samples, rounds};

const LIMIT: Duration = Duration::from_secs(600);
const OUTSIDE: &str = "203.0.113.2:5002";
/// What the guest does: it sends a line every 10 ms, without starting a program for each.
const TALK: &str =
    "exec 3<>/dev/tcp/203.0.113.2/5002; while :; do echo x >&3 || exit; read -rt 0.01; done";

/// The image to measure with, if there is one.
pub(super) fn image() -> Option<PathBuf> {
    std::env::var_os("GODWIT_BENCH_IMAGE").map(Into::into)
}

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let Some(image) = image() else {
        eprintln!("bench: skipping the cloud image: GODWIT_BENCH_IMAGE is not set");
        return Ok(Vec::new());
    };
    let cluster = Cluster::new(bench)?;
    let image = image.display().to_string();
    // Its name tells for whom the key is, as with `godwit vm ssh`.
    let imported = cluster.godwit(&["image", "import", &image], LONG)?;
    let name = imported["object"]["name"].as_str().unwrap_or_default();

    let key = bench.file("key");
    let mut keygen = Command::new("ssh-keygen");
    keygen
        .args(["-q", "-t", "ed25519", "-N", "", "-f"])
        .arg(&key);
    external::run(&mut keygen, SHORT)?;
    let public = key.with_extension("pub").display().to_string();
    let began = Instant::now();
    let create = ["vm", "create", "web", "--image", name, "--ssh-key"];
    let create = [&create[..], &[&public, "--node", "a"]].concat();
    cluster.godwit(&create, LONG)?;
    cluster.answers(22)?;
    let (mut login, mut own) = (Samples::new(), Samples::new());
    login.push(began.elapsed().as_secs_f64());
    own.push(cluster.boot_time(&key)?);
    let what = "`vm create --image` to first response on port 22";
    let aim = Aim::AtMostOfPeer(1.2);
    let booted =
        Row::new(what, "s", &login, aim).beside("boot time reported by the guest OS", &own);

    let listener = cluster.outside.within(|| TcpListener::bind(OUTSIDE))?;
    let listener = listener.map_err(failed("listen"))?;
    let mut talk = cluster.login(&key, TALK);
    let _talk = Session(talk.spawn().map_err(failed("log in"))?);
    let (stream, _) = listener.accept().map_err(failed("accept"))?;
    let silence = Silence::of(stream);
    let (mut beyond, mut waking, mut total) = (Samples::new(), Samples::new(), Samples::new());
    rounds(bench.repeats(3, 7), LIMIT, || {
        silence.begin();
        let moved = cluster.godwit(&["vm", "migrate", "web"], LONG)?;
        sleep(Duration::from_secs(3));
        let receipt = &moved["receipt"];
        let number = |value: &Value| value.as_f64().unwrap_or(f64::NAN);
        let blackout = &receipt["blackout"];
        beyond.push(silence.longest_ms() - number(&blackout["total_ms"]));
        waking.push(number(&blackout["outside_ms"]) - number(&blackout["total_ms"]));
        total.push(number(&receipt["total_ms"]) / 1e3);
        Ok(())
    })?;
    let what = "longest TCP stall through NAT during migration, excluding downtime";
    Ok(vec![
        booted,
        Row::new(what, "ms", &beyond, Aim::AtMost(100.0)),
        Row::new(
            "of which: VM resume to first packet",
            "ms",
            &waking,
            Aim::Nothing,
        ),
        Row::new(
            "same migration, including the VM's disk",
            "s",
            &total,
            Aim::Nothing,
        ),
    ])
}

impl Cluster {
    /// Waits until the guest answers on a port.
    fn answers(&self, port: u16) -> Result<(), BenchError> {
        let guest = self.godwit(&["vm", "show", "web"], SHORT)?;
        let address = guest["networks"][0]["address"].as_str().unwrap_or_default();
        let address = format!("{address}:{port}").parse();
        let address = address.map_err(|error| failed("find the VM")(io::Error::other(error)))?;
        self.until("the guest responds", |cluster| {
            let connected = cluster.nodes[0].within(|| {
                let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
                stream.set_read_timeout(Some(Duration::from_secs(5)))?;
                stream.read_exact(&mut [0; 4])
            });
            connected.ok()?.ok()
        })
    }

    /// A login that runs `script` in the guest.
    fn login(&self, key: &Path, script: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["vm", "ssh", "web", "--socket"]);
        command.arg(self.directory.join("a/api.sock"));
        command.arg("--").arg("-i").arg(key);
        for option in [
            "BatchMode=yes",
            "StrictHostKeyChecking=no",
            "UserKnownHostsFile=/dev/null",
            "LogLevel=ERROR",
        ] {
            command.args(["-o", option]);
        }
        command.args(["bash", "-c", &format!("'{script}'")]);
        // It ends when its input does.
        command.stdin(Stdio::piped());
        command
    }

    /// How long the guest says that it took to boot, in seconds.
    fn boot_time(&self, key: &Path) -> Result<f64, BenchError> {
        self.until("the guest has booted", |cluster| {
            let mut login = cluster.login(key, "systemd-analyze time");
            let said = external::run(&mut login, SHORT).ok()?;
            seconds(said.lines().next()?.rsplit_once("= ")?.1)
        })
    }
}

/// A time as systemd writes it, such as `1min 2.345s` or `890ms`, in seconds.
fn seconds(text: &str) -> Option<f64> {
    let parts = text.split_whitespace().map(|part| {
        let (number, unit) = part.split_at(part.find(|c: char| c.is_alphabetic())?);
        let scale = match unit {
            "min" => 60.0,
            "s" => 1.0,
            "ms" => 1e-3,
            _ => return None,
        };
        Some(number.parse::<f64>().ok()? * scale)
    });
    parts.sum()
}

/// A login, which ends with this.
struct Session(Child);

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The longest time without anything from a connection.
struct Silence(Arc<Mutex<(Instant, Duration)>>);

impl Silence {
    fn of(mut stream: TcpStream) -> Self {
        let longest = Arc::new(Mutex::new((Instant::now(), Duration::ZERO)));
        let known = longest.clone();
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while matches!(stream.read(&mut buffer), Ok(1..)) {
                let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
                let now = Instant::now();
                *known = (now, known.1.max(now - known.0));
            }
        });
        Self(longest)
    }

    fn begin(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).1 = Duration::ZERO;
    }

    fn longest_ms(&self) -> f64 {
        let (last, longest) = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // A connection that has broken is silent for good.
        longest.max(last.elapsed()).as_secs_f64() * 1e3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_systemd_writes_them() {
        assert_eq!(seconds("1min 2.500s"), Some(62.5));
        assert_eq!(seconds("890ms "), Some(0.89));
        assert_eq!(seconds("soon"), None);
    }
}
