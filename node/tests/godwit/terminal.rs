//! The terminal is raw while the guest has it, and afterwards as it was.

use std::fs::File;
use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::time::Instant;

use godwit_system::wait::{self, Watched};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, OutputModes, tcgetattr};

use crate::support::{GODWIT, PATIENCE, until_exit};

/// A terminal: the end of who sits at it, and that of programs.
pub(crate) fn terminal() -> (File, File) {
    let control = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&control).unwrap();
    unlockpt(&control).unwrap();
    let name = ptsname(&control, Vec::new()).unwrap();
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let terminal = rustix::fs::open(name, flags, Mode::empty()).unwrap();
    (File::from(control), File::from(terminal))
}

/// Appends what a terminal shows to `shown`, until that contains `text`.
#[track_caller]
pub(crate) fn read_until(control: &mut File, shown: &mut String, text: &str) {
    let deadline = Instant::now() + PATIENCE;
    while !shown.contains(text) {
        let mut chunk = [0; 4096];
        let [is_readable] = wait::ready([Watched::readable(&*control)], Some(deadline)).unwrap();
        assert!(is_readable && deadline.elapsed().is_zero(), "{shown:?}");
        let length = control.read(&mut chunk).unwrap();
        shown.push_str(&String::from_utf8_lossy(&chunk[..length]));
    }
}

/// How the guest is ended.
#[derive(Clone, Copy, Debug)]
enum How {
    Keys,
    Signal(Signal),
}

#[test]
fn the_terminal_is_raw_for_the_guest_and_as_before_afterwards() {
    for how in [
        How::Keys,
        How::Signal(Signal::TERM),
        How::Signal(Signal::HUP),
    ] {
        let (mut control, terminal) = terminal();
        let before = tcgetattr(&terminal).unwrap();
        let end = || Stdio::from(terminal.try_clone().unwrap());
        // With the terminal as its own, like a program that a login shell starts.
        let mut child = Command::new("setsid")
            .args(["--ctty", GODWIT, "run", "--memory", "32M"])
            .stdin(end())
            .stdout(end())
            .stderr(end())
            .spawn()
            .unwrap();
        let mut shown = String::new();
        read_until(&mut control, &mut shown, "heartbeat seq=2 ");
        let raw = tcgetattr(&terminal).unwrap();
        assert!(
            !raw.local_modes
                .intersects(LocalModes::ICANON | LocalModes::ISIG | LocalModes::ECHO)
        );
        assert!(raw.output_modes.contains(OutputModes::OPOST));
        assert!(shown.contains("Ctrl-A x to exit"), "{shown}");
        match how {
            // Ctrl-C is the guest's.
            How::Keys => control.write_all(b"\x03\x01x").unwrap(),
            How::Signal(signal) => kill_process(Pid::from_child(&child), signal).unwrap(),
        }
        let status = until_exit(&mut child);
        assert_eq!(status.code(), Some(0), "{how:?}");
        let after = tcgetattr(&terminal).unwrap();
        assert_eq!(after.local_modes, before.local_modes, "{how:?}");
        assert_eq!(after.input_modes, before.input_modes, "{how:?}");
        assert_eq!(after.output_modes, before.output_modes, "{how:?}");
        assert_eq!(after.control_modes, before.control_modes, "{how:?}");
    }
}
