//! The responses of a guest process.

use rkyv::{Archive, Deserialize, Serialize};

use super::mandate::MandateStatus;
use crate::codes::CodedError;
use crate::id::MigrationId;

/// A response of a guest process.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The request was carried out.
    Ok,
    /// The counters.
    Stats(GuestStats),
    /// The guest's state: a [sequence of records](crate::record::RecordWriter).
    Saved(Vec<u8>),
    /// A snapshot was written.
    Snapshot(SnapshotReport),
    /// The guest ended. Also sent without a request; nothing follows.
    Exited(ExitReason),
    /// The request failed and changed nothing.
    Error(CodedError),
    /// The migration has ended. If the guest was migrated, [`Response::Exited`] follows.
    Migrated {
        /// Whether the guest runs at the target.
        moved: bool,
        /// The receipt as JSON.
        receipt: String,
        /// The receipt as text for people.
        table: String,
    },
    /// The progress of the migration under way as JSON; `None` if there is none.
    Migrating(Option<String>),
    /// The files of the guest follow on the stream, after the client has sent one byte. Each file is
    /// one message with a zero byte and the descriptor (`SCM_RIGHTS`): first guest memory, then the
    /// queues of each tap.
    HandedOver {
        /// The network cards in the order in which their taps follow.
        taps: Vec<HandedTap>,
        /// The migration by which the guest left, if this is its retained memory; `None` if the
        /// guest is here.
        left_by: Option<MigrationId>,
    },
    /// The state of the mandate.
    MandateStatus(Box<MandateStatus>),
    /// The process waits for a guest to migrate here.
    Awaiting {
        /// The address and port to which a source must connect.
        address: String,
        /// The token that the source needs.
        token: String,
    },
    /// The forecast of a migration.
    Forecast {
        /// The forecast as JSON.
        forecast: String,
        /// The forecast as text for people.
        table: String,
    },
    /// The document that the request asks for.
    Json(String),
}

/// A tap whose queues are handed over.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HandedTap {
    /// The [`NetSpec::id`](crate::guest::NetSpec::id) of the card.
    pub id: String,
    /// The number of queues that follow.
    pub queues: u16,
}

/// A snapshot that was written.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotReport {
    /// Bytes written: state, and memory without its holes.
    pub bytes_written: u64,
    /// How long the vCPUs were stopped, in nanoseconds; 0 if the guest was already paused.
    pub pause_ns: u64,
    /// From the request to the last byte on disk, in nanoseconds.
    pub total_ns: u64,
}

/// The state of a guest.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuestState {
    /// The guest is built and has never run.
    Created,
    /// The vCPUs run.
    Running,
    /// The vCPUs are stopped and the devices are quiesced.
    Paused,
    /// The guest has ended and will not run again.
    Stopped,
}

/// Counters of a guest process.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct GuestStats {
    /// The state of the guest.
    pub state: GuestState,
    /// Size of guest memory, in bytes.
    pub memory_bytes: u64,
    /// Bytes of guest memory that are backed by host pages.
    pub resident_bytes: u64,
    /// Pages of 4 KiB that the guest writes in a second, estimated from a sample. `None` until
    /// there is one, a second after the first request.
    pub dirty_pages_per_second: Option<u64>,
    /// Time since the guest was started or restored, in nanoseconds, including pauses.
    pub uptime_ns: u64,
    /// The counters of each vCPU, in the order of their numbers.
    pub vcpus: Vec<VcpuStats>,
    /// The counters of each device.
    pub devices: Vec<DeviceStats>,
}

/// Counters of a vCPU.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VcpuStats {
    /// Exits to user space.
    pub exits: u64,
}

/// Counters of a device.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DeviceStats {
    /// The device: an id from the spec, or `serial`, `rng`, `console`, `post-copy`.
    pub id: String,
    /// Its counters.
    pub counters: Vec<NamedCounter>,
}

impl DeviceStats {
    /// Counter of a disk: how often it stopped the vCPUs to wait for free space on the host.
    pub const SPACE_WAITS: &str = "space_waits";
    /// Counter of a disk: how many of those waits have ended.
    pub const SPACE_WAITS_ENDED: &str = "space_waits_ended";
    /// Value of a disk: the milliseconds since the guest last got an error of the host's storage; 0 if it never has.
    pub const ERROR_AGE_MS: &str = "error_age_ms";
    /// Value of a disk: the same for an error that was retried instead.
    pub const RETRY_AGE_MS: &str = "retry_age_ms";
    /// Value of a disk: how long the guest has waited without an answer, in milliseconds.
    pub const STALL_MS: &str = "stall_ms";
    /// Value of the UEFI variables or TPM state disk: the number of the I/O error that stops the vCPUs, or 0.
    pub const BLOCKING_ERRNO: &str = "blocking_errno";
    /// Value of the TPM: 1 if swtpm has exited or failed.
    pub const TPM_FAILED: &str = "tpm_failed";
    /// Counter during post-copy: all pages of guest memory.
    pub const PAGES: &str = "memory_pages";
    /// Counter during post-copy: the pages that the source does not have to send any more.
    pub const PRESENT_PAGES: &str = "present_pages";
    /// Counter of the watchdog: the guest's panics that have not become events.
    pub const PANICS: &str = "unreported_panics";
    /// Counter of the watchdog: its resets that have not become events.
    pub const WATCHDOG_RESETS: &str = "unreported_resets";
    /// Value of the balloon: the memory that the guest is asked to give up.
    pub const BALLOON_REQUESTED: &str = "balloon_requested_bytes";
    /// Value of the balloon: the memory that the guest says it has given up.
    pub const BALLOON_ACTUAL: &str = "balloon_actual_bytes";
    /// Value of the balloon: the memory that the guest says it has; 0 if it has not said.
    pub const GUEST_TOTAL: &str = "guest_total_bytes";
    /// Value of the balloon: how much of that the guest says it could use without swapping.
    pub const GUEST_AVAILABLE: &str = "guest_available_bytes";

    /// The value of a counter; 0 if the device has none of this name.
    #[must_use]
    pub fn counter(&self, name: &str) -> u64 {
        let found = self.counters.iter().find(|counter| counter.name == name);
        found.map_or(0, |counter| counter.value)
    }
}

/// A counter, which never falls while the process lives, or a value of the balloon or the watchdog.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NamedCounter {
    /// The counted quantity, with its unit: `read_bytes`.
    pub name: String,
    /// Its value.
    pub value: u64,
}

/// Why a guest ended.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// The guest powered itself off.
    PowerOff,
    /// The guest requested a reset, and the process was configured not to reset it.
    Reset,
    /// A vCPU had a triple fault.
    TripleFault {
        /// The vCPU.
        vcpu: u32,
        /// Its registers, as text.
        registers: String,
    },
    /// KVM failed to run a vCPU.
    KvmError {
        /// The vCPU.
        vcpu: u32,
        /// KVM's message.
        message: String,
        /// The vCPU's registers, as text.
        registers: String,
    },
    /// The guest was stopped by request.
    Stopped,
    /// The guest process failed.
    Failed(CodedError),
    /// The guest has migrated and runs elsewhere.
    Migrated,
    /// A guest that the cluster migrated to this process never ran here, and never will.
    NeverRan(CodedError),
}

impl ExitReason {
    /// The exit code of a program that ends with the guest; see the [table](crate::codes).
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        use crate::codes::ErrorCode;
        match self {
            Self::PowerOff | Self::Reset | Self::Stopped | Self::Migrated => 0,
            Self::TripleFault { .. } => ErrorCode::GuestCrashed.exit_code(),
            Self::KvmError { .. } => ErrorCode::KvmInternal.exit_code(),
            Self::Failed(error) | Self::NeverRan(error) => error.exit_code(),
        }
    }
}
