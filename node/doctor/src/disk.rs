//! The disk of the node's directory: its room, its kind, and how long it takes to keep what it was given.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use godwit_proto::codes::ErrorCode;
use godwit_system::size::bytes;
use rustix::fs::{statfs, statvfs};

use super::finding::Finding;

/// Below the first the node's own files may not fit, below the second images and volumes soon do not.
const LEAST_FREE: u64 = 512 << 20;
const LITTLE_FREE: u64 = 5 << 30;
/// How often a write is timed, and for how long at most.
const TIMES: usize = 32;
const LONGEST: Duration = Duration::from_secs(2);
/// The size of a write: an entry of the cluster's log is smaller.
const ENTRY: [u8; 4096] = [0; 4096];
/// Each change of the cluster waits for a write. Leaders that take a third of a second are replaced.
const SLOW: Duration = Duration::from_millis(20);
const TOO_SLOW: Duration = Duration::from_millis(200);

pub(crate) fn look(data_dir: &Path) -> Vec<Finding> {
    let place = existing(data_dir);
    let at = place.display();
    let (Ok(sizes), Ok(file_system)) = (statvfs(&place), statfs(&place)) else {
        let text = format!("cannot inspect {at}");
        return vec![Finding::note("disk", text).with_fix("sudo godwit doctor")];
    };
    let times = time_writes(&place);
    vec![
        room(&at.to_string(), sizes.f_bavail * sizes.f_frsize),
        medium(&at.to_string(), file_system.f_type as u64),
        writes(times),
    ]
}

/// The directory, or the one in which it will be made.
fn existing(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.into());
    let found = path.ancestors().find(|part| part.is_dir());
    found.unwrap_or(Path::new("/")).into()
}

fn room(at: &str, free: u64) -> Finding {
    let text = format!("{} free in {at}", bytes(free));
    match free {
        ..LEAST_FREE => Finding::problem("disk", ErrorCode::Store, text)
            .with_fix("free up space: a node that cannot write cannot participate in the cluster"),
        LEAST_FREE..LITTLE_FREE => Finding::note("disk", text)
            .with_fix("free up space for images and volumes, or put pools on another disk"),
        _ => Finding::ok("disk", text),
    }
}

/// By the numbers of linux/magic.h and, for CIFS and NFS, of the kernel's sources for them.
fn medium(at: &str, kind: u64) -> Finding {
    let subject = "file system";
    match kind {
        0x0102_1994 | 0x8584_58f6 => {
            let text = format!(
                "{at} is in RAM: a reboot would erase the node's state, and its VMs could run twice"
            );
            Finding::problem(subject, ErrorCode::Store, text)
                .with_fix("set --data-dir to a directory on a disk")
        }
        0x6969 | 0xff53_4d42 | 0xfe53_4d42 | 0x00c3_6400 | 0x0102_1997 => {
            let text = format!(
                "{at} is on a network file system: the node cannot participate in the cluster while the file server is down"
            );
            Finding::note(subject, text).with_fix("set --data-dir to a directory on a local disk")
        }
        _ => Finding::ok(subject, "local"),
    }
}

/// How long each of some writes takes to be on the disk. Their file has no name, and goes with this process.
fn time_writes(place: &Path) -> io::Result<Vec<Duration>> {
    let mut file = tempfile::tempfile_in(place)?;
    let begun = Instant::now();
    let mut times = Vec::new();
    while times.len() < TIMES && begun.elapsed() < LONGEST {
        let before = Instant::now();
        file.write_all(&ENTRY)?;
        file.sync_data()?;
        times.push(before.elapsed());
    }
    Ok(times)
}

fn writes(times: io::Result<Vec<Duration>>) -> Finding {
    let subject = "writes";
    let mut times = match times {
        Ok(times) if !times.is_empty() => times,
        Ok(_) => return Finding::note(subject, "cannot measure latency"),
        Err(error) => {
            return Finding::note(subject, format!("cannot measure latency: {error}"))
                .with_fix("sudo godwit doctor");
        }
    };
    times.sort();
    let (usual, longest) = (times[times.len() / 2], times[times.len() - 1]);
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    let text = format!(
        "fdatasync latency: median {:.1} ms, maximum {:.1} ms",
        ms(usual),
        ms(longest)
    );
    let fix = "put the data directory on a faster disk, or on one with less write load";
    match usual {
        usual if usual >= TOO_SLOW => {
            Finding::problem(subject, ErrorCode::Store, text).with_fix(fix)
        }
        usual if usual >= SLOW => Finding::note(subject, text).with_fix(fix),
        _ => Finding::ok(subject, text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::State;

    #[test]
    fn a_directory_in_memory_or_without_room_is_a_problem() {
        assert_eq!(room("/a", 100 << 30).state(), State::Ok);
        assert_eq!(room("/a", 1 << 30).state(), State::Note);
        assert_eq!(room("/a", 1 << 20).code(), Some(76));
        assert_eq!(medium("/a", 0xef53).state(), State::Ok);
        assert_eq!(medium("/a", 0x6969).state(), State::Note);
        assert_eq!(medium("/a", 0x0102_1994).state(), State::Problem);
    }

    #[test]
    fn the_usual_write_counts_and_not_the_longest() {
        let of = |ms: [u64; 3]| writes(Ok(ms.map(Duration::from_millis).into())).state();
        assert_eq!(of([1, 900, 1]), State::Ok);
        assert_eq!(of([30, 30, 1]), State::Note);
        assert_eq!(of([300, 1, 300]), State::Problem);
        let refused = writes(Err(io::ErrorKind::PermissionDenied.into()));
        assert_eq!(refused.state(), State::Note);
    }

    #[test]
    fn writes_are_timed_where_the_node_will_be_and_leave_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let place = existing(&dir.path().join("not/yet/there"));
        assert_eq!(place, dir.path());
        assert!(!time_writes(&place).unwrap().is_empty());
        assert_eq!(std::fs::read_dir(&place).unwrap().count(), 0);
    }
}
