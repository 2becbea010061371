//! Runs the built-in guest and reads its reports.

#![allow(dead_code, unreachable_pub)] // each test file uses a part

use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_proto::PageSet;
use godwit_proto::codes::CodedError;
use godwit_proto::guest::{DiskSpec, GuestSpec, HugePages, Kernel};
use godwit_vmm::devices::serial::Sink;
use godwit_vmm::guest::{Attachments, Guest, GuestError, GuestEvent, RestoreOptions};
use godwit_vmm::processor::ProcessorChoice;

/// Longer than any step of these tests takes, even on a loaded machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// The built-in guest with this command line.
pub fn spec(cmdline: &str) -> GuestSpec {
    let mut spec = GuestSpec::new("test", 64 << 20);
    spec.memory.huge_pages = HugePages::Transparent;
    spec.boot.cmdline = Some(cmdline.into());
    spec
}

/// A guest with the least memory that the `firmware` needs.
pub fn firmware_spec(firmware: fn(String) -> Kernel, path: impl AsRef<Path>) -> GuestSpec {
    let mut spec = spec("");
    spec.memory.size_bytes = 128 << 20;
    spec.boot.kernel = firmware(path.as_ref().to_str().unwrap().into());
    spec.boot.cmdline = None;
    spec
}

/// A writable disk without discard.
pub fn disk(id: &str, path: impl AsRef<Path>) -> DiskSpec {
    DiskSpec {
        discard: false,
        ..DiskSpec::new(id, path.as_ref().to_str().unwrap())
    }
}

/// The default attachments, for this kind of processor.
pub fn on(processor: ProcessorChoice) -> Attachments {
    Attachments {
        processor,
        ..Attachments::default()
    }
}

pub fn restore(dir: &Path, lazy: bool, attachments: Attachments) -> Result<Guest, GuestError> {
    let options = RestoreOptions {
        lazy,
        ..Default::default()
    };
    Guest::restore(dir, &options, attachments)
}

/// Why the guest of `spec` cannot be built.
pub fn refusal(spec: &GuestSpec) -> CodedError {
    let built = Guest::build(spec, Attachments::default());
    built.err().expect("it is refused").coded()
}

/// Records output.
#[derive(Clone, Default)]
pub struct Tape(pub Arc<Mutex<Vec<u8>>>);

impl Sink for Tape {
    fn write(&mut self, bytes: &[u8]) {
        self.0.lock().unwrap().extend(bytes);
    }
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
    /// Creates a guest with `make` from `attachments` and a serial port whose lines are read here.
    pub fn made_of(
        mut attachments: Attachments,
        make: impl FnOnce(Attachments) -> Result<Guest, GuestError>,
    ) -> Self {
        let (sender, complete) = channel();
        let partial = Arc::default();
        attachments.serial = Box::new(Lines {
            partial: Arc::clone(&partial),
            lines: sender,
        });
        Self {
            guest: make(attachments).expect("the guest is made"),
            lines: Output { partial, complete },
            log: Vec::new(),
        }
    }

    pub fn build(spec: &GuestSpec) -> Self {
        Self::build_with(spec, Attachments::default())
    }

    pub fn build_with(spec: &GuestSpec, attachments: Attachments) -> Self {
        Self::made_of(attachments, |all| Guest::build(spec, all))
    }

    /// Builds the guest of `spec` and runs it.
    pub fn start(spec: &GuestSpec) -> Self {
        Self::build(spec).resumed()
    }

    /// Builds a guest that waits for memory and state.
    pub fn build_waiting(spec: &GuestSpec) -> Self {
        Self::made_of(Attachments::default(), |all| {
            Guest::build_waiting(spec, all)
        })
    }

    /// Builds a guest that has the memory of this one, and waits for its state.
    pub fn successor(&self, spec: &GuestSpec) -> Self {
        let attachments = Attachments {
            inherited: Some(self.guest.inherited().unwrap()),
            ..Attachments::default()
        };
        Self::made_of(attachments, |all| Guest::build_waiting(spec, all))
    }

    /// Restores a snapshot and runs it.
    pub fn resume_from(dir: &Path, lazy: bool) -> Self {
        Self::restore(dir, lazy, Attachments::default()).resumed()
    }

    pub fn restore(dir: &Path, lazy: bool, attachments: Attachments) -> Self {
        Self::made_of(attachments, |all| restore(dir, lazy, all))
    }

    /// Saves the guest in `dir` and ends it, then runs the one that is restored from there.
    pub fn through_snapshot(self, dir: &Path, lazy: bool) -> Self {
        self.guest.snapshot(dir).unwrap();
        drop(self);
        Self::resume_from(dir, lazy)
    }

    /// The event that ends a wait of at most `ms`.
    pub fn wait_ms(&self, ms: u64) -> Option<GuestEvent> {
        let deadline = Instant::now() + Duration::from_millis(ms);
        self.guest.wait(Some(deadline))
    }

    pub fn resumed(self) -> Self {
        self.guest.resume().expect("the guest runs");
        self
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

    /// The guest's next report about its disk, which must show no fault.
    pub fn disk_report(&mut self) -> String {
        let line = self.line("blk writes=");
        for fault in ["lost", "repeated", "errors"] {
            assert_eq!(field(&line, fault), 0, "{line}");
        }
        line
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

/// Starts the dirty log so that it has only later writes, and returns an empty set for them.
pub fn start_logging(guest: &Guest) -> PageSet {
    let (log, mut dirty) = (
        guest.dirty_log(),
        PageSet::empty(guest.ram().bytes() / 4096),
    );
    log.start().unwrap();
    log.collect(&mut dirty).unwrap();
    log.arm(&dirty).unwrap();
    dirty.clear();
    dirty
}

/// The value after `key=` in a line of the guest.
pub fn field(line: &str, key: &str) -> u64 {
    line.split_whitespace()
        .find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
        .and_then(|value| value.parse().ok())
        .unwrap_or_else(|| panic!("no number {key} in {line:?}"))
}
