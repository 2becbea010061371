//! `godwit top` without a terminal and on one.

use std::io::{Read, Write};

use rustix::process::{Pid, Signal, kill_process};
use rustix::termios::tcgetattr;

use super::{Daemon, read_until, terminal};
use crate::support::until_exit;

#[test]
fn what_is_used_is_a_table_or_a_document_without_a_terminal() {
    let daemon = Daemon::start();
    daemon.ok("vm create web --node b");
    daemon.ok("vm create off --no-start");
    let tables = daemon.ok("top");
    let cells = |start: &str| {
        let line = tables.lines().find(|line| line.starts_with(start));
        let line = line.unwrap_or_else(|| panic!("no {start}: {tables}"));
        line.split("  ")
            .map(str::trim)
            .filter(|cell| !cell.is_empty())
            .collect::<Vec<_>>()
            .join("|")
    };
    assert_eq!(cells("b "), "b|ready|2.50|8|5 GiB|1|4 MiB/s|512 KiB/s");
    assert_eq!(
        cells("web "),
        "web|b|1.25|1|300 MiB|512 MiB|4 MiB/s|512 KiB/s"
    );
    assert!(!tables.contains("off"), "{tables}");
    assert!(!daemon.ok("top --guests").contains("NODE  STATE"));
    let found = daemon.json("top --nodes --sort name");
    assert!(found["guests"].is_null());
    assert_eq!(found["nodes"][0]["name"], "a");
    assert_eq!(found["nodes"][1]["name"], "b");
    assert_eq!(found["nodes"][1]["written_bytes_per_second"], 1 << 20);
}

/// What ends the command.
#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Key(u8),
    Signal,
    Daemon,
}

#[test]
fn a_terminal_follows_the_cluster_and_is_left_as_it_was() {
    for end in [End::Key(b'q'), End::Key(3), End::Signal, End::Daemon] {
        let daemon = Daemon::start();
        let (mut control, terminal) = terminal();
        let before = tcgetattr(&terminal).unwrap();
        let mut child = daemon.at_terminal("top", &terminal);
        let mut shown = String::new();
        read_until(&mut control, &mut shown, "by processor");
        daemon.ok("vm create web");
        read_until(&mut control, &mut shown, "\nweb ");
        let code = match end {
            End::Key(key) => {
                control.write_all(b"m").unwrap();
                control.write_all(&[key]).unwrap();
                0
            }
            End::Signal => {
                kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
                0
            }
            End::Daemon => {
                drop(daemon);
                74
            }
        };
        let status = until_exit(&mut child);
        assert_eq!(status.code(), Some(code), "{end:?}");
        let after = tcgetattr(&terminal).unwrap();
        assert_eq!(after.local_modes, before.local_modes, "{end:?}");
        assert_eq!(after.input_modes, before.input_modes, "{end:?}");
        drop(terminal);
        let mut last = Vec::new();
        // The other end is closed: an error, after all that was written.
        let _ = control.read_to_end(&mut last);
        let last = String::from_utf8_lossy(&last);
        let (_, after) = last
            .rsplit_once("\x1b[?25h\x1b[?1049l")
            .expect("the page is left");
        assert_eq!(after.contains("error: "), end == End::Daemon, "{after}");
    }
}
