//! Runs the built-in guest and reads its reports.

#![allow(dead_code, unreachable_pub)] // each test file uses a part

use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_proto::guest::{GuestSpec, HugePages};
use godwit_vmm::devices::serial::Sink;
use godwit_vmm::guest::{
    Attachments, DirtyTracking, Guest, GuestError, GuestEvent, RestoreOptions,
};
use godwit_vmm::opened::OpenedFiles;

/// Longer than any step of these tests takes, even on a loaded machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// The built-in guest with this command line.
pub fn spec(cmdline: &str) -> GuestSpec {
    let mut spec = GuestSpec::new("test", 64 << 20);
    spec.memory.huge_pages = HugePages::Transparent;
    spec.boot.cmdline = Some(cmdline.into());
    spec
}

/// Begins the first line of each start of the built-in guest.
const GREETING: &[u8] = b"godwit-payload ";

/// Splits output into lines.
struct Lines {
    partial: Arc<Mutex<Vec<u8>>>,
    lines: Sender<String>,
}

/// The reading end of [`Lines`].
struct Output {
    partial: Arc<Mutex<Vec<u8>>>,
    complete: Receiver<String>,
}

impl Lines {
    fn send(&self, line: &[u8]) {
        let line = String::from_utf8_lossy(line).trim_end().to_owned();
        let _ = self.lines.send(line);
    }
}

impl Sink for Lines {
    fn write(&mut self, bytes: &[u8]) {
        let mut partial = self.partial.lock().expect("no thread has panicked");
        for &byte in bytes {
            if byte == b'\n' {
                self.send(&partial);
                partial.clear();
                continue;
            }
            partial.push(byte);
            // A reset can cut a line short.
            let before = partial.len().saturating_sub(GREETING.len());
            if before > 0 && partial.ends_with(GREETING) {
                self.send(&partial[..before]);
                partial.drain(..before);
            }
        }
    }
}

/// A guest and its output.
pub struct Running {
    pub guest: Guest,
    lines: Output,
    /// All lines so far.
    pub log: Vec<String>,
}

impl Running {
    pub fn build(spec: &GuestSpec) -> Self {
        Self::build_with(spec, DirtyTracking::Auto)
    }

    pub fn build_with(spec: &GuestSpec, dirty_tracking: DirtyTracking) -> Self {
        let (attachments, lines) = attachments(dirty_tracking);
        let guest = Guest::build(spec, attachments).expect("the guest builds");
        Self {
            guest,
            lines,
            log: Vec::new(),
        }
    }

    /// Creates a guest with `make` from these `files`.
    pub fn made_of(
        files: &OpenedFiles,
        make: impl FnOnce(Attachments) -> Result<Guest, GuestError>,
    ) -> Self {
        let (mut attachments, lines) = attachments(DirtyTracking::Auto);
        attachments.files = files.clone();
        Self {
            guest: make(attachments).expect("the guest is made"),
            lines,
            log: Vec::new(),
        }
    }

    /// Builds the guest of `spec` and runs it.
    pub fn start(spec: &GuestSpec) -> Self {
        let running = Self::build(spec);
        running.guest.resume().expect("the guest starts");
        running
    }

    /// Builds a guest that waits for memory and state.
    pub fn build_waiting(spec: &GuestSpec) -> Self {
        let (attachments, lines) = attachments(DirtyTracking::Auto);
        let guest = Guest::build_waiting(spec, attachments).expect("the guest builds");
        Self {
            guest,
            lines,
            log: Vec::new(),
        }
    }

    pub fn restore(dir: &Path, lazy: bool) -> Self {
        let (attachments, lines) = attachments(DirtyTracking::Auto);
        let options = RestoreOptions {
            lazy,
            ..Default::default()
        };
        let guest = Guest::restore(dir, &options, attachments).expect("the snapshot restores");
        Self {
            guest,
            lines,
            log: Vec::new(),
        }
    }

    /// The next line that begins with `prefix`. Panics if there is none in time.
    pub fn line(&mut self, prefix: &str) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.lines.complete.recv_timeout(left) {
                Ok(line) => {
                    self.log.push(line.clone());
                    assert!(!line.starts_with("fault "), "{:#?}", self.log);
                    if line.starts_with(prefix) {
                        return line;
                    }
                }
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
                    panic!(
                        "no line {prefix:?} within {PATIENCE:?}; so far {:#?}",
                        self.log
                    )
                }
            }
        }
    }

    /// The value of `key` in the next line that begins with `prefix` and has this key.
    pub fn report(&mut self, prefix: &str, key: &str) -> u64 {
        loop {
            let line = self.line(prefix);
            if line.contains(&format!(" {key}=")) {
                return field(&line, key);
            }
        }
    }

    /// All lines that have arrived but have not been read.
    pub fn drain(&mut self) -> Vec<String> {
        let lines: Vec<_> = self.lines.complete.try_iter().collect();
        self.log.extend(lines.iter().cloned());
        lines
    }

    /// Replaces the line that a paused guest has begun to print, and returns the previous one.
    pub fn replace_partial_line(&self, line: Vec<u8>) -> Vec<u8> {
        let mut partial = self.lines.partial.lock().expect("no thread has panicked");
        std::mem::replace(&mut *partial, line)
    }

    pub fn event(&self) -> GuestEvent {
        self.guest
            .wait(Some(Instant::now() + PATIENCE))
            .expect("the guest ends in time")
    }
}

fn attachments(dirty_tracking: DirtyTracking) -> (Attachments, Output) {
    let (sender, complete) = channel();
    let lines = Output {
        partial: Arc::default(),
        complete,
    };
    let serial = Box::new(Lines {
        partial: Arc::clone(&lines.partial),
        lines: sender,
    });
    (
        Attachments {
            serial,
            dirty_tracking,
            ..Attachments::default()
        },
        lines,
    )
}

/// The value after `key=` in a line of the guest.
pub fn field(line: &str, key: &str) -> u64 {
    line.split_whitespace()
        .find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
        .and_then(|value| value.parse().ok())
        .unwrap_or_else(|| panic!("no number {key} in {line:?}"))
}
