//! Processes that are stopped and go on. The kernel gives up some calls then, which have to be made again.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::moving::{BUSY_DISK, assert_disk_intact, migrate, receive_next, with_disk};
use crate::support::{Background, Running, temp_dir};

/// Stops processes for 2 ms and lets them go on, again and again, as a debugger or a suspended container
/// does.
fn interrupt(processes: Arc<Mutex<Vec<Pid>>>) -> Background {
    Background::start(move |is_over| {
        while !is_over.load(Ordering::SeqCst) {
            // Whoever is not there any more is about to be taken off the list.
            let processes = processes.lock().unwrap();
            let tell = |signal| {
                for &process in &*processes {
                    let _ = kill_process(process, signal);
                }
            };
            tell(Signal::STOP);
            thread::sleep(Duration::from_millis(2));
            tell(Signal::CONT);
            drop(processes);
            thread::sleep(Duration::from_millis(3));
        }
    })
}

#[test]
fn processes_that_are_stopped_and_continued_again_and_again_lose_neither_write_nor_guest() {
    let dir = &*temp_dir();
    let pid = |running: &Running| Pid::from_raw(running.pid()).unwrap();
    let mut guest = with_disk(dir, "0.sock", BUSY_DISK);
    let processes = Arc::new(Mutex::new(vec![pid(&guest)]));
    let _interruptions = interrupt(processes.clone());
    for turn in 0..6 {
        let (target, to, token) = receive_next(dir, turn, "");
        processes.lock().unwrap().push(pid(&target));
        let moved = migrate(dir, &format!("{turn}.sock"), &to, &token, "");
        assert_eq!(moved.code, Some(0), "turn {turn}: {}", moved.stderr);
        // Before the old process is reaped, and another may have its number.
        processes.lock().unwrap().remove(0);
        guest = target;
        assert_disk_intact(&mut guest);
    }
}
