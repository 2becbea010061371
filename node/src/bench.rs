//! Measures migrations between two hosts of a user, with test guests that move from this host to
//! the other.
//!
//! The guests are built-in test guests, which write memory at a known rate. Each trip has a new guest, which
//! runs in this process until it has moved. The other host takes all of them with one token (`godwit receive
//! --bench`), and ends each when it has arrived.

mod summary;

use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, Instant};

use godwit_migration::report::{Outcome, Receipt};
use godwit_migration::transport::CloseCode;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::{GuestSpec, HugePages};
use godwit_proto::migrate::Mode;
use godwit_proto::process::{ConsoleKind, ExitReason, MigrateRequest};

use godwit_guest::guest_process::guest_slot::{GuestSlot, GuestSlotOptions};
pub use summary::Measured;

/// How long a guest may take until it has written all of its memory.
const READY: Duration = Duration::from_secs(300);
/// How long it then runs before it moves.
const STEADY: Duration = Duration::from_millis(500);
/// How often to try a target again that has not yet destroyed the last guest.
const TRIES: u32 = 50;
/// Time between two of these tries.
const TRY_PAUSE: Duration = Duration::from_millis(100);

/// The work of the guests.
#[derive(Clone, Debug)]
pub struct Workload {
    /// Memory of a guest, in bytes.
    pub memory_bytes: u64,
    /// The number of its vCPUs.
    pub vcpus: u32,
    /// The part of its memory that it writes, in bytes.
    pub dirty_bytes: u64,
    /// Pages that it writes per second; 0: as many as it can.
    pub dirty_rate: u64,
    /// The order of the writes, by the test guest's name for it.
    pub pattern: &'static str,
    /// Percent of random words in pages that are written whole; `None`: 8 bytes of each page are
    /// changed.
    pub entropy: Option<u8>,
}

impl Workload {
    fn command_line(&self) -> String {
        let Self {
            dirty_bytes,
            dirty_rate,
            pattern,
            ..
        } = self;
        let entropy = self.entropy.map(|percent| format!(",entropy:{percent}"));
        format!(
            "heartbeat=100 every=100 dirty={dirty_bytes},rate:{dirty_rate},pattern:{pattern}{}",
            entropy.unwrap_or_default()
        )
    }

    fn spec(&self) -> GuestSpec {
        let mut spec = GuestSpec::new("bench", self.memory_bytes);
        spec.vcpus = self.vcpus;
        spec.memory.huge_pages = HugePages::Transparent;
        spec.boot.cmdline = Some(self.command_line());
        spec.rng = true;
        spec
    }
}

/// Moves `times` guests to the target of `request`, one after the other. `tell` gets a line about
/// each.
///
/// # Errors
/// A guest could not be built or was not moved; then no more are tried.
pub fn migrate(
    workload: &Workload,
    request: &MigrateRequest,
    times: u32,
    mut tell: impl FnMut(&str),
) -> Result<Measured, CodedError> {
    if request.terms.mode == Some(Mode::Local) {
        let text = "the benchmark measures migrations between two hosts; mode local uses only one";
        return Err(CodedError::new(ErrorCode::Usage, text));
    }
    let mut receipts = Vec::new();
    for trip in 1..=times {
        let receipt = move_one(workload, request, trip > 1)?;
        tell(&format!("{trip} of {times}: {}", summary::line(&receipt)));
        receipts.push(receipt);
    }
    Ok(Measured::new(workload.clone(), receipts))
}

fn move_one(
    workload: &Workload,
    request: &MigrateRequest,
    again: bool,
) -> Result<Receipt, CodedError> {
    let options = GuestSlotOptions {
        attachable: true,
        ..GuestSlotOptions::default()
    };
    let machine = GuestSlot::new(options)
        .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
    machine.create(&workload.spec())?;
    let moved = run_until_steady(&machine).and_then(|()| {
        let mut tries = 0;
        loop {
            match machine.migrate(request) {
                // The target was not reached: it may still be destroying the last guest.
                Err(error) if (again || is_token_in_use(&error)) && tries < TRIES => {
                    tries += 1;
                    thread::sleep(TRY_PAUSE);
                }
                other => return other,
            }
        }
    });
    machine.end(ExitReason::Stopped);
    let receipt = moved?;
    match &receipt.outcome {
        Some(Outcome::Completed) => Ok(receipt),
        outcome => {
            let errors = outcome.as_ref().map_or(&[][..], Outcome::errors);
            let texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
            let code = errors.first().map_or(ErrorCode::Other, CodedError::code);
            let text = format!("a VM was not migrated: {}", texts.join("; "));
            Err(CodedError::new(code, text))
        }
    }
}

/// Whether the target has yet to finish with the last guest of an earlier command. A wrong token has the same error code.
fn is_token_in_use(error: &CodedError) -> bool {
    error.message.contains(&CloseCode::TokenUsed.to_string())
}

/// Runs the guest until it has written all its memory once, and for a while longer.
fn run_until_steady(machine: &GuestSlot) -> Result<(), CodedError> {
    let failed = |error: std::io::Error| CodedError::from_error(ErrorCode::Console, &error);
    let (ours, its) = UnixStream::pair().map_err(failed)?;
    machine.attach(ConsoleKind::Serial, its)?;
    machine.start()?;
    let deadline = Instant::now() + READY;
    let mut lines = BufReader::new(ours);
    let mut line = String::new();
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            let text = format!("the test guest was not ready within {READY:?}");
            return Err(CodedError::new(ErrorCode::TimedOut, text));
        }
        let stream = lines.get_ref();
        stream.set_read_timeout(Some(left)).map_err(failed)?;
        line.clear();
        if lines.read_line(&mut line).map_err(failed)? == 0 {
            let text = "the test guest exited before it was migrated";
            return Err(CodedError::new(ErrorCode::WrongState, text));
        }
        if line.starts_with("error ") {
            let text = format!(
                "the test guest rejected its command line: {}",
                line.trim_end()
            );
            return Err(CodedError::new(ErrorCode::Usage, text));
        }
        if line.starts_with("dirty ") && line.contains(" rate=") {
            break;
        }
    }
    thread::sleep(STEADY);
    Ok(())
}
