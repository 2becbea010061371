//! Processes that are stopped and go on. The kernel gives up some calls then, which have to be made again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::moving::{assert_disk_intact, migrate, receive, with_disk};
use crate::support::Running;

/// Stops processes for 2 ms and lets them go on, again and again, as a debugger or a suspended container
/// does.
struct Interruptions {
    processes: Arc<Mutex<Vec<Pid>>>,
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Interruptions {
    fn of(processes: Vec<Pid>) -> Self {
        let processes = Arc::new(Mutex::new(processes));
        let is_over = Arc::new(AtomicBool::new(false));
        let thread = {
            let (processes, is_over) = (processes.clone(), is_over.clone());
            thread::spawn(move || {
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
        };
        Self {
            processes,
            is_over,
            thread: Some(thread),
        }
    }
}

impl Drop for Interruptions {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

#[test]
fn processes_that_are_stopped_and_continued_again_and_again_lose_neither_write_nor_guest() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let pid = |running: &Running| Pid::from_raw(running.pid()).unwrap();
    let mut guest = with_disk(dir, "0.sock", "every=50 blk=size:8M,flush:7 check=8M,cpu:0");
    let interruptions = Interruptions::of(vec![pid(&guest)]);
    for turn in 0..6 {
        let (from, to) = (format!("{turn}.sock"), format!("{}.sock", turn + 1));
        let (target, address, token) =
            receive(dir, &format!("token{turn}"), &format!("--socket {to}"));
        interruptions.processes.lock().unwrap().push(pid(&target));
        let moved = migrate(dir, &from, &address, &token, "");
        assert_eq!(moved.code, Some(0), "turn {turn}: {}", moved.stderr);
        // Before the old process is reaped, and another may have its number.
        interruptions.processes.lock().unwrap().remove(0);
        guest = target;
        assert_disk_intact(&mut guest);
    }
}
