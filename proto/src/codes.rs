//! Error codes, by which programs can tell failures apart. Users see them as exit codes.
//!
//! 0 is no error: the guest powered off, was reset or was stopped as asked.
//! A number keeps its meaning for ever.

use std::error::Error;

use rkyv::{Archive, Deserialize, Serialize};

/// The most causes that a [`CodedError`] lists.
const MAX_CAUSES: usize = 16;

macro_rules! codes {
    ($(#[doc = $meaning:literal] $name:ident = $number:literal,)*) => {
        /// The reason of a failure. The number is the exit code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum ErrorCode {
            $(#[doc = $meaning] $name = $number,)*
        }

        impl ErrorCode {
            /// Every code, by rising number.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The code with this number; `None` if this build does not know it.
            #[must_use]
            pub const fn from_number(number: u8) -> Option<Self> {
                match number {
                    $($number => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// The failure in a sentence, for users.
            #[must_use]
            pub fn meaning(self) -> &'static str {
                let sentence = match self {
                    $(Self::$name => $meaning,)*
                };
                sentence.trim().trim_end_matches('.')
            }
        }
    };
}

codes! {
    /// An error occurred that has no specific code.
    Other = 1,
    /// The command line is invalid.
    Usage = 2,
    /// The VM configuration is invalid.
    ConfigInvalid = 10,
    /// The kernel image cannot be read or booted.
    KernelImage = 11,
    /// The initrd cannot be read or does not fit in memory.
    Initrd = 12,
    /// A disk is missing, unreadable, or locked by another VM.
    Disk = 13,
    /// A tap interface is missing or in use, or access to it is denied.
    Tap = 14,
    /// `/dev/kvm` is missing, or access to it is denied.
    KvmUnavailable = 15,
    /// KVM lacks a capability that the VM requires.
    KvmCapability = 16,
    /// A snapshot is incomplete, corrupt, or incompatible with the machine.
    SnapshotInvalid = 17,
    /// A snapshot was created by a newer version of Godwit.
    SnapshotNewer = 18,
    /// Guest memory cannot be allocated or mapped.
    Memory = 19,
    /// The guest crashed (triple fault).
    GuestCrashed = 20,
    /// KVM reported an internal error or an unknown exit reason.
    KvmInternal = 21,
    /// A disk failed while the VM was running.
    DiskIo = 22,
    /// The peer violated the protocol or supports no common protocol version.
    PeerProtocol = 23,
    /// The VM's current state does not allow this operation.
    WrongState = 24,
    /// A snapshot cannot be written.
    SnapshotWrite = 25,
    /// A serial port or console cannot be connected.
    Console = 26,
    /// The VM process is jailed and cannot access directories.
    InJail = 27,
    /// The target rejected the VM; all reasons are listed.
    Refused = 40,
    /// The target lacks CPU features that the VM requires.
    CpuIncompatible = 41,
    /// The target cannot provide one of the VM's devices.
    DeviceIncompatible = 42,
    /// The operation was canceled. After a migration, the VM keeps running on the source.
    Cancelled = 43,
    /// The wait for an operation timed out, or a migration did, which leaves the VM running on the source.
    TimedOut = 44,
    /// The connection to the peer was lost; the VM keeps running on the source.
    LinkLost = 45,
    /// Memory on the target differs from memory on the source.
    MemoryDiffers = 46,
    /// The VM is already being migrated, or the target is the same as the source.
    AlreadyMigrating = 47,
    /// The VM may be running on the target, but the target is unreachable.
    Unconfirmed = 48,
    /// The source handed over the VM, but the target never started it.
    NeverStarted = 49,
    /// The source was lost before it sent all pages that the running VM needs.
    PagesLost = 50,
    /// The VM is paused on the source and cannot be resumed.
    SourceStuck = 51,
    /// Only a forecast was requested; the VM was not migrated.
    OnlyForecast = 52,
    /// The object does not exist.
    NotFound = 60,
    /// The name or ID is already in use.
    AlreadyExists = 61,
    /// The object has changed since it was read.
    Conflict = 62,
    /// No node can run the VM; all reasons are listed.
    Unschedulable = 63,
    /// The cluster has reached its limit for this type of object.
    LimitReached = 64,
    /// The request is invalid or cannot be satisfied.
    RequestInvalid = 65,
    /// The object is still in use.
    InUse = 66,
    /// The VM has a newer epoch; this stale instance must not run.
    StaleEpoch = 67,
    /// Too many migrations are in progress.
    MigrationLimit = 68,
    /// The node is not ready.
    NodeNotReady = 69,
    /// The idempotency key was already used for a different request.
    KeyReused = 70,
    /// The cluster has no quorum; nothing was changed, or the outcome is unknown.
    NoQuorum = 71,
    /// The token has expired, was already used, or belongs to another cluster.
    TokenInvalid = 72,
    /// The node has no valid lease, so it cannot run the VM.
    NoLease = 73,
    /// The daemon is not running or not responding.
    NoDaemon = 74,
    /// There are too many concurrent operations, or the operation took too long.
    Busy = 75,
    /// The control plane store cannot be read or written.
    Store = 76,
    /// The node is not a member of the cluster.
    NotMember = 77,
    /// A certificate is missing, expired, not yet valid, or from another cluster.
    CertificateInvalid = 78,
    /// The operation would leave too little failover capacity (N+1).
    NoRoomForNodeLoss = 79,
    /// A node runs a version that is too old for the operation or for the cluster.
    FeatureLevel = 80,
    /// The credential is missing, unknown, expired or revoked.
    Unauthenticated = 81,
    /// The caller's role does not allow the request.
    Denied = 82,
    /// The request would exceed a quota of the project.
    QuotaExceeded = 83,
}

impl ErrorCode {
    /// The exit code of a program that ends because of this error.
    #[must_use]
    pub const fn exit_code(self) -> u8 {
        self as u8
    }
}

/// An error for a user or another process: what failed, why, and how to fix it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.one_line())]
pub struct CodedError {
    /// A number instead of the enum, so that codes of newer builds are preserved.
    number: u8,
    /// The operation that failed.
    pub message: String,
    /// The causes, nearest first; at most 16.
    pub causes: Vec<String>,
    /// Advice on how to fix the problem.
    pub fix: Option<String>,
}

impl CodedError {
    /// An error without causes.
    #[must_use]
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            number: code as u8,
            message: message.into(),
            causes: Vec::new(),
            fix: None,
        }
    }

    /// An error with the texts of `error` and its chain of sources.
    #[must_use]
    pub fn from_error(code: ErrorCode, error: &dyn Error) -> Self {
        let causes = std::iter::successors(error.source(), |&cause| cause.source());
        Self {
            causes: causes.take(MAX_CAUSES).map(ToString::to_string).collect(),
            ..Self::new(code, error.to_string())
        }
    }

    /// Adds advice for the user.
    #[must_use]
    pub fn with_fix(self, fix: impl Into<String>) -> Self {
        Self {
            fix: Some(fix.into()),
            ..self
        }
    }

    /// Makes this error the nearest cause of `message`. Its code and its advice stay.
    #[must_use]
    pub fn causing(mut self, message: impl Into<String>) -> Self {
        let cause = std::mem::replace(&mut self.message, message.into());
        self.causes.insert(0, cause);
        self.causes.truncate(MAX_CAUSES);
        self
    }

    /// Replaces the code by this number, which may belong to a newer build.
    #[must_use]
    pub fn with_number(self, number: u8) -> Self {
        Self { number, ..self }
    }

    /// The code; [`ErrorCode::Other`] if this build does not know it.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        ErrorCode::from_number(self.number).unwrap_or(ErrorCode::Other)
    }

    /// The exit code: never 0, and preserved if this build does not know it.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        self.number.max(ErrorCode::Other.exit_code())
    }

    /// Message, causes and advice in one line, with control characters replaced by spaces.
    fn one_line(&self) -> String {
        let mut line = self.message.clone();
        for cause in &self.causes {
            line.push_str(": ");
            line.push_str(cause);
        }
        if let Some(fix) = &self.fix {
            line.push_str(" (");
            line.push_str(fix);
            line.push(')');
        }
        line.replace(char::is_control, " ")
    }
}
