//! The list of record kinds: the name, number and type of each.

use std::fmt;

use super::{RawRecord, RecordError};
use crate::{cluster, guest, raft, state};

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $number:literal $(=> $type:ty)?,)*) => {
        /// The kind of a record. Once a number is in a release, it is never given to another kind.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u16)]
        pub enum Kind {
            $($(#[$doc])* $(#[doc = concat!("[`", stringify!($type), "`].")])? $name = $number,)*
        }

        impl Kind {
            /// Every kind, by rising number.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The kind with this number; `None` if this build does not know it.
            #[must_use]
            pub const fn from_number(number: u16) -> Option<Self> {
                match number {
                    $($number => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// The number written in a record header.
            #[must_use]
            pub const fn number(self) -> u16 {
                self as u16
            }
        }

        /// Decodes the payload of a record of any kind and drops it, to find out whether this version can read it.
        ///
        /// # Errors
        /// The error of the record.
        pub fn check_payload(record: &RawRecord<'_>) -> Result<(), RecordError> {
            match record.kind {
                $($(Kind::$name => record.decode::<$type>().map(drop),)?)*
                // `RecordReader::new` consumes the end record of a sequence.
                Kind::End => Err(RecordError::Unused { kind: Kind::End }),
                // The number is reserved, but no version writes such a record yet.
                reserved => Err(RecordError::UnknownMandatory {
                    kind: reserved.number(),
                    version: record.version,
                }),
            }
        }
    };
}

kinds! {
    /// Ends a sequence: [`super::RecordWriter::finish`].
    End = 0x0001,
    GuestSpec = 0x0002 => guest::GuestSpec,
    MemoryLayout = 0x0010 => state::memory::MemoryLayout,
    SnapshotMemory = 0x0011 => state::memory::SnapshotMemory,
    Vcpu = 0x0020 => state::vcpu::VcpuState,
    Irqchip = 0x0021 => state::irqchip::IrqchipState,
    Clock = 0x0022 => state::clock::ClockState,
    Serial = 0x0030 => state::serial::SerialState,
    Ged = 0x0031 => state::power::GedState,
    FirmwarePorts = 0x0032 => state::firmware::FirmwarePortsState,
    Screen = 0x0033 => state::screen::ScreenState,
    VariableFlash = 0x0034 => state::firmware::VariableFlashState,
    HotPlug = 0x0035 => state::hot_plug::HotPlugState,
    Watchdog = 0x0036 => state::power::WatchdogState,
    Vga = 0x0037 => state::vga::VgaState,
    Chipset = 0x0039 => state::chipset::ChipsetState,
    Bios = 0x003d => state::firmware::BiosState,
    Tpm = 0x003e => state::tpm::TpmState,
    PciRoot = 0x0040 => state::pci::PciRootState,
    PciDevice = 0x0041 => state::pci::PciDeviceState,
    Ahci = 0x0042 => state::ahci::AhciState,
    VirtioBlock = 0x0051 => state::block::BlockState,
    VirtioNet = 0x0052 => state::net::NetState,
    /// The device-specific state of a virtio entropy device.
    VirtioRng = 0x0053,
    VirtioConsole = 0x0054 => state::console::ConsoleState,
    VirtioInput = 0x0055 => state::input::InputState,
    VirtioScsi = 0x0056 => state::cdrom::CdromState,
    VirtioAgentPort = 0x0057 => state::console::AgentPortState,
    VirtioBalloon = 0x0058 => state::hot_plug::BalloonState,
    VirtioMemory = 0x0059 => state::hot_plug::MemoryDeviceState,
    ScsiDisk = 0x005a => state::block::ScsiDiskState,
    Nvme = 0x005b => state::nvme::NvmeState,
    ClusterEntry = 0x0100 => cluster::EntryHeader,
    NodeCommand = 0x0101 => cluster::NodeCommand,
    GuestCommand = 0x0102 => cluster::GuestCommand,
    MigrationCommand = 0x0103 => cluster::MigrationCommand,
    ResourceCommand = 0x0104 => cluster::ResourceCommand,
    ClusterCommand = 0x0105 => cluster::ClusterCommand,
    ImageCommand = 0x0106 => cluster::ImageCommand,
    RaiseLevel = 0x0107 => cluster::RaiseLevel,
    ReplicaCommand = 0x0108 => cluster::ReplicaCommand,
    RebalanceCommand = 0x0109 => cluster::RebalanceCommand,
    BackupCommand = 0x010a => cluster::BackupCommand,
    AccessCommand = 0x010b => cluster::AccessCommand,
    SecurityGroupCommand = 0x010c => cluster::SecurityGroupCommand,
    CertificateCommand = 0x010d => cluster::CertificateCommand,
    RollCommand = 0x010e => cluster::RollCommand,
    ClusterResponse = 0x010f => cluster::Response,
    Node = 0x0110 => cluster::Node,
    Guest = 0x0111 => cluster::Guest,
    Migration = 0x0112 => cluster::Migration,
    Pool = 0x0113 => cluster::Pool,
    Volume = 0x0114 => cluster::Volume,
    Network = 0x0115 => cluster::Network,
    PlacementRule = 0x0116 => cluster::PlacementRule,
    Lease = 0x0117 => cluster::Lease,
    Operation = 0x0118 => cluster::Operation,
    Event = 0x0119 => cluster::Event,
    CpuBaseline = 0x011a => cluster::CpuBaseline,
    Settings = 0x011b => cluster::Settings,
    ClusterState = 0x011c => cluster::StateHeader,
    DoneRequest = 0x011d => cluster::DoneRequest,
    Change = 0x011e => cluster::Change,
    FormerNode = 0x011f => cluster::FormerNode,
    DiskLease = 0x0120 => cluster::DiskLease,
    DiskRequest = 0x0121 => cluster::DiskRequest,
    AdmittedMachine = 0x0122 => cluster::AdmittedMachine,
    Image = 0x0123 => cluster::Image,
    DrainPlan = 0x0124 => cluster::DrainPlan,
    RoomForNodeLoss = 0x0125 => cluster::RoomForNodeLoss,
    VolumeContent = 0x0128 => cluster::VolumeContent,
    GuestNote = 0x012c => cluster::GuestNote,
    CommittedLevel = 0x012d => cluster::CommittedLevel,
    ProposerLevel = 0x012e => cluster::ProposerLevel,
    Rebalance = 0x012f => cluster::Rebalance,
    Heartbeat = 0x0130 => cluster::Heartbeat,
    HeartbeatAnswer = 0x0131 => cluster::HeartbeatAnswer,
    Ledger = 0x0132 => cluster::Ledger,
    Job = 0x0133 => cluster::Job,
    VmSnapshot = 0x0134 => cluster::VmSnapshot,
    BackupTarget = 0x0135 => cluster::BackupTarget,
    BackupSchedule = 0x0136 => cluster::BackupSchedule,
    Identity = 0x0137 => cluster::Identity,
    Project = 0x0138 => cluster::Project,
    SecurityGroup = 0x0139 => cluster::SecurityGroup,
    OperationRecord = 0x013a => cluster::OperationRecord,
    Roll = 0x013b => cluster::Roll,
    BackupRecord = 0x013c => cluster::BackupRecord,
    RetainedCopy = 0x013d => cluster::RetainedCopy,
    NotifyCommand = 0x013e => cluster::NotifyCommand,
    Receiver = 0x013f => cluster::Receiver,
    RaftIdentity = 0x0140 => raft::StoreIdentity,
    RaftVote = 0x0141 => raft::Vote,
    RaftLogEntry = 0x0142 => raft::LogEntry,
    RaftMarks = 0x0143 => raft::Marks,
    RaftSnapshot = 0x0144 => raft::SnapshotHead,
    RaftLogFiles = 0x0145 => raft::LogFiles,
    RaftRequest = 0x0148 => raft::RaftRequest,
    RaftReply = 0x0149 => raft::RaftReply,
    HealthCommand = 0x0150 => cluster::HealthCommand,
    RestoreList = 0x0151 => cluster::RestoreList,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?} ({:#06x})", self.number())
    }
}
