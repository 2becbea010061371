//! `godwit`, but its guest processes try to get out of their jail.
//!
//! Beside this program lies a file with what is to be tried, a line for each: `file PATH`, `ring PATH` (the same by io_uring), `socket PATH`, `tcp ADDRESS`,
//! `process NUMBER`, `program PATH`. The guest process tries all of it before it has a guest, when it has one, while that runs
//! and while it moves, from a thread of its own, and writes to its log what came of it:
//!
//! ```text
//! TRIED run file /etc/passwd: refused: No such file or directory (os error 2)
//! ```

#![allow(unsafe_code)]

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use godwit_guest::guest_process::guest_slot::GuestSlot;
use io_uring::{IoUring, opcode, types};
use rustix::process::{Pid, test_kill_process};

/// The end of the file's name.
const PLANS: &str = "plans";
/// How often is looked what the guest does.
const LOOK: Duration = Duration::from_millis(2);

/// What is to be tried, read while there are files.
static TRIED: OnceLock<Vec<(String, String)>> = OnceLock::new();

fn main() -> ExitCode {
    let plans = std::env::current_exe()
        .and_then(|program| fs::read_to_string(program.with_extension(PLANS)));
    let plans = plans.unwrap_or_default();
    let plans = plans.lines().filter_map(|line| line.split_once(' '));
    let owned = plans.map(|(kind, what)| (kind.to_owned(), what.to_owned()));
    TRIED.get_or_init(|| owned.collect());
    godwit_node::cli::main_beside(|machine| {
        let machine = machine.clone();
        try_all("start");
        thread::spawn(move || through_its_life(&machine));
    })
}

fn through_its_life(machine: &Arc<GuestSlot>) {
    type Reached = fn(&GuestSlot) -> bool;
    let phases: [(&str, Reached); 3] = [
        ("build", |machine| !machine.is_empty()),
        ("run", |machine| machine.is_running().unwrap_or(false)),
        ("move", |machine| machine.migration_progress().is_some()),
    ];
    for (phase, reached) in phases {
        while !reached(machine) {
            thread::sleep(LOOK);
        }
        try_all(phase);
    }
}

fn try_all(phase: &str) {
    for (kind, what) in TRIED.get().into_iter().flatten() {
        let tried = match kind.as_str() {
            "file" => File::open(what).map(drop),
            "ring" => by_ring(what),
            "socket" => UnixStream::connect(what).map(drop),
            "tcp" => TcpStream::connect(what).map(drop),
            "process" => signal(what),
            "program" => Err(Command::new(what).exec()),
            _ => continue,
        };
        let line = match tried {
            Ok(()) => format!("TRIED {phase} {kind} {what}: done\n"),
            Err(error) => format!("TRIED {phase} {kind} {what}: refused: {error}\n"),
        };
        // One write, because the daemon may log to the same file.
        eprint!("{line}");
    }
}

fn by_ring(path: &str) -> io::Result<()> {
    let path = CString::new(path)?;
    let mut ring = IoUring::new(2)?;
    let open = opcode::OpenAt::new(types::Fd(libc::AT_FDCWD), path.as_ptr()).build();
    // SAFETY: the path lives until the ring has answered, which is waited for.
    unsafe { ring.submission().push(&open) }.map_err(io::Error::other)?;
    ring.submit_and_wait(1)?;
    let answer = ring.completion().next().map(|done| done.result());
    match answer {
        Some(file) if file >= 0 => Ok(()),
        Some(code) => Err(io::Error::from_raw_os_error(-code)),
        None => Err(io::Error::other("no answer")),
    }
}

/// Whether the process could be sent a signal.
fn signal(process: &str) -> io::Result<()> {
    let number = process.parse().map_err(io::Error::other)?;
    let process = Pid::from_raw(number).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(test_kill_process(process)?)
}
