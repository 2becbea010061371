//! The requests to a guest process.

use rkyv::{Archive, Deserialize, Serialize};

use super::mandate::{Mandate, Proof};
use super::response::HandedTap;
use crate::cluster::ResourceLimits;
use crate::field::{self, Optional};
use crate::guest::{GuestSpec, SerialSpec};
use crate::id::{Epoch, MigrationId};
use crate::migrate::Terms;

/// A request to a guest process. Paths are as the guest process sees them.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Build the guest, ready to start: [`Response::Ok`](super::Response::Ok).
    Create(GuestSpec),
    /// Build the guest from a snapshot, ready to start: [`Response::Ok`](super::Response::Ok).
    Restore {
        /// The directory of the snapshot.
        dir: String,
        /// Whether to read memory only when the guest touches it, instead of all of it first.
        lazy: bool,
        /// Differences on this host.
        overrides: Overrides,
    },
    /// Start a created guest: [`Response::Ok`](super::Response::Ok).
    Start,
    /// Stop the vCPUs and quiesce the devices: [`Response::Ok`](super::Response::Ok).
    Pause,
    /// Resume a paused guest: [`Response::Ok`](super::Response::Ok).
    Resume,
    /// Save the state of a paused guest, without its memory:
    /// [`Response::Saved`](super::Response::Saved).
    Save,
    /// Write state and memory to a directory: [`Response::Snapshot`](super::Response::Snapshot). A
    /// running guest is paused for it and then runs on. A process in a jail refuses this with
    /// [`ErrorCode::InJail`](crate::codes::ErrorCode::InJail); the client then sends
    /// [`Request::SnapshotInto`].
    Snapshot {
        /// The directory, which must not exist yet.
        dir: String,
    },
    /// Read the counters: [`Response::Stats`](super::Response::Stats).
    Stats,
    /// Turn this stream into the console's: [`Response::Ok`](super::Response::Ok), then raw bytes.
    AttachConsole {
        /// The console.
        which: ConsoleKind,
    },
    /// Press the power button: [`Response::Ok`](super::Response::Ok), whether or not the guest
    /// reacts.
    PowerButton,
    /// Reset the guest at once: [`Response::Ok`](super::Response::Ok).
    Reset,
    /// Stop the guest at once and end the process: [`Response::Exited`](super::Response::Exited).
    Stop,
    /// Migrate the guest to another guest process, which waits for it:
    /// [`Response::Migrated`](super::Response::Migrated) when the migration has ended. The guest runs
    /// on meanwhile, and stays if the migration fails.
    Migrate(MigrateRequest),
    /// Read the progress of the migration under way:
    /// [`Response::Migrating`](super::Response::Migrating).
    MigrationProgress,
    /// Cancel the migration under way: [`Response::Ok`](super::Response::Ok), whether or not that
    /// is still possible; the response to [`Request::Migrate`] shows the outcome.
    CancelMigration,
    /// While the guest migrates to another process of this host: hand over the files of the guest. In a
    /// process that retains the memory of a guest after its migration: hand over that memory.
    /// [`Response::HandedOver`](super::Response::HandedOver), then the stream carries the files.
    HandOver,
    /// Inject these faults into the next migration of this guest, each of the form
    /// `source:STEP[@N]=FAULT`. They replace those of earlier requests:
    /// [`Response::Ok`](super::Response::Ok). Refused by a process that was not started for this.
    InjectFaults {
        /// The faults.
        faults: Vec<String>,
    },
    /// Run the guest only under this mandate: [`Response::Ok`](super::Response::Ok). Sent before the
    /// guest is created, and again with a higher epoch after a mandate was relinquished.
    Mandate(Mandate),
    /// Extend the validity of the mandate: [`Response::Ok`](super::Response::Ok).
    Prove(Proof),
    /// Set whether the guest could be started elsewhere from now on:
    /// [`Response::Ok`](super::Response::Ok).
    SetLeased(bool),
    /// Another node may run the guest, under this later epoch: destroy this copy, unless it has that
    /// epoch itself. [`Response::Ok`](super::Response::Ok).
    Revoke(Epoch),
    /// Read the state of the mandate: [`Response::MandateStatus`](super::Response::MandateStatus).
    MandateStatus,
    /// Wait for a guest that migrates here: [`Response::Awaiting`](super::Response::Awaiting). The
    /// guest runs as soon as it has arrived and may run.
    Await(AwaitRequest),
    /// Migrate the guest as [`Request::Migrate`] does, but respond at once:
    /// [`Response::Ok`](super::Response::Ok). The guest is not handed over before [`Request::OpenWindow`];
    /// [`Request::MandateStatus`] shows the progress.
    Leave {
        /// The id of the migration in the cluster.
        migration: MigrationId,
        /// The target and the options.
        request: MigrateRequest,
    },
    /// Allow the migration under way to hand the guest over: [`Response::Ok`](super::Response::Ok).
    OpenWindow,
    /// Forecast [`Request::Migrate`], by watching the guest and sending samples of its memory:
    /// [`Response::Forecast`](super::Response::Forecast). The guest stays. The target keeps waiting for it with
    /// the same token, which only this process can use from then on.
    Forecast {
        /// The migration to forecast.
        migrate: Box<MigrateRequest>,
        /// How long to watch the guest, in milliseconds: 100 to 3,600,000.
        watch_ms: u64,
    },
    /// Use only these taps for the network cards of the guest that is created here or migrates here
    /// later: [`Response::Ok`](super::Response::Ok), then the stream carries their queues to the process,
    /// then [`Response::Ok`](super::Response::Ok) again. Descriptors are sent as in
    /// [`Response::HandedOver`](super::Response::HandedOver).
    TakeTaps {
        /// The network cards in the order in which their taps follow.
        taps: Vec<HandedTap>,
    },
    /// Write a snapshot as [`Request::Snapshot`] does, but to two empty files, for a process that cannot access
    /// directories: [`Response::Ok`](super::Response::Ok), then the stream carries the files to the process, the one
    /// for memory first, then [`Response::Snapshot`](super::Response::Snapshot). The client must make the files
    /// durable.
    SnapshotInto,
    /// [`Request::Create`] for a VM whose PCI slots are not implied, or that has a multiqueue disk. A process of `0126b1b`
    /// or `249b1025` rejects this request, whereas it would ignore those fields in the other.
    CreateWithSlots(GuestSpec),
    /// Share the memory of the running VM, for an in-place migration: as [`Request::HandOver`], without taps. Released
    /// versions reject this request and the following ones.
    ShareMemory,
    /// Use this memory if the VM arrives in local mode: [`Response::Ok`](super::Response::Ok), then the stream carries the
    /// file to the process, then [`Response::Ok`](super::Response::Ok) again.
    TakeMemory,
    /// Limit the disks and NICs of the VM, now or when it is built: [`Response::Ok`](super::Response::Ok). The process ignores
    /// the CPU weight and limit.
    SetLimits(Box<ResourceLimits>),
    /// Keep the disks readable as they are at one moment: [`Response::Ok`](super::Response::Ok), then the stream carries an
    /// empty file for each disk and one for the memory, then [`Response::Json`](super::Response::Json), then reads (PROC-30).
    Capture {
        /// Whether to write the memory and device state of that moment too.
        memory: bool,
    },
    /// Build the VM and load its memory and device state: [`Response::Ok`](super::Response::Ok), then the stream carries the
    /// file that [`Request::Capture`] has written, then [`Response::Ok`](super::Response::Ok) again.
    CreateFromMemory(Box<GuestSpec>),
    /// Query the guest agent: [`Response::Json`](super::Response::Json) with a [`GuestAgent`](crate::api::GuestAgent).
    GuestAgent,
    /// Change the running VM.
    Control(Box<super::Control>),
    /// Turn this stream into a console session: [`Response::Ok`](super::Response::Ok), if this process has the VM now.
    ConsoleSession(Box<super::ConsoleSession>),
    /// Act as a primary or a standby.
    Standby(Box<super::StandbyRequest>),
    /// Copy the memory once to a process that [retains it](AwaitRequest::retains_memory), under this ID:
    /// [`Response::Ok`](super::Response::Ok) when that is complete. The next migration offers that copy. A migration or another
    /// copy cancels this one; nothing else is affected by it.
    CopyMemory(Box<(MigrationId, MigrateRequest)>),
    /// Cancel the copy with this ID, if it is in progress: [`Response::Ok`](super::Response::Ok).
    CancelMemoryCopy(MigrationId),
    /// Send this JSON command to the guest agent: [`Response::Json`](super::Response::Json) with an
    /// [`AgentReply`](super::AgentReply).
    AgentCommand(String),
}

impl Request {
    /// The request that builds this VM, in the oldest form that preserves all of `spec`.
    #[must_use]
    pub fn create(spec: GuestSpec) -> Self {
        match spec.slots.is_implied()
            && !spec.has_multiqueue_disk()
            && !spec.guest_agent
            && spec.hardware == crate::hardware::HardwareOptions::default()
        {
            true => Self::Create(spec),
            false => Self::CreateWithSlots(spec),
        }
    }
}

/// How to wait for a guest that migrates here.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AwaitRequest {
    /// The address and port to listen on (UDP); port 0 selects a free one.
    pub listen: String,
    /// How long to wait for a source, in milliseconds.
    pub patience_ms: u64,
    /// Differences of the guest on this host.
    pub overrides: Overrides,
    /// Whether to accept the guest even if less memory is free than it may use.
    pub overcommit: bool,
    /// Whether the source sends [only its memory](Request::CopyMemory), which [`Request::HandOver`] then returns.
    #[rkyv(with = Optional<{ field::name("await.retains") }>)]
    pub retains_memory: bool,
}

/// The target of a migration and its options.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct MigrateRequest {
    /// The addresses and ports at which the target listens, separated by commas; empty: those in the
    /// token.
    pub to: String,
    /// The token that the target issued.
    pub token: String,
    /// For a migration to another process of this host, which takes over the guest's memory instead
    /// of a copy: the control socket of the process that runs the guest. The other process connects
    /// to it.
    pub local: Option<String>,
    /// The options.
    pub terms: Terms,
    /// The user or component that asks for the migration, for the receipt.
    pub asked_by: String,
    /// The reason for the migration, for the receipt.
    pub why: String,
    /// For a forecast: the IDs of the disks that the target already has.
    #[rkyv(with = Optional<{ field::name("forecast.in_sync") }>)]
    pub replicated_disks: Vec<String>,
}

/// A console of a guest.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsoleKind {
    /// The 16550 serial port.
    Serial,
    /// The virtio console.
    Virtio,
    /// The screen and the keyboard, by the RFB protocol (RFC 6143), which VNC viewers speak.
    Screen,
}

/// Differences of a restored guest from its snapshot. Everything not listed stays the same.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    /// Disks at other paths.
    pub disks: Vec<DiskOverride>,
    /// Network devices on other taps.
    pub nets: Vec<NetOverride>,
    /// Another backend for the serial port.
    pub serial: Option<SerialSpec>,
    /// Another backend for the virtio console.
    pub console: Option<SerialSpec>,
}

/// A disk at another path.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DiskOverride {
    /// The [`DiskSpec::id`](crate::guest::DiskSpec::id) of the disk.
    pub id: String,
    /// Its path on this host.
    pub path: String,
}

/// A network device on another tap.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NetOverride {
    /// The [`NetSpec::id`](crate::guest::NetSpec::id) of the device.
    pub id: String,
    /// Its tap on this host.
    pub tap: String,
}
