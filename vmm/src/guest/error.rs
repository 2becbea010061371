//! Errors about a guest, with the code that users and peers get.

use std::io;
use std::path::PathBuf;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::firmware::Firmware;
use godwit_proto::record::RecordError;

use crate::boot::acpi::AcpiError;
use crate::boot::{BootError, Part};
use crate::bus::BusError;
use crate::config::ConfigError;
use crate::cpu::CpuError;
use crate::devices::firmware::VariablesError;
use crate::devices::pci::PciError;
use crate::devices::power::PowerStateError;
use crate::devices::serial::SerialStateError;
use crate::devices::tpm::TpmError;
use crate::devices::virtio::block::DiskError;
use crate::devices::virtio::net::NetError;
use crate::interrupt::InterruptError;
use crate::kvm::KvmError;
use crate::memory::MemoryError;
use crate::memory::image::ImageError;
use crate::memory::lazy::LazyError;
use crate::memory::post_copy::PostCopyError;
use crate::processor::ProcessorError;
use crate::software::SoftwareError;
use crate::vcpu::VcpuError;

/// Why a guest could not be built, or did not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum GuestError {
    /// The configuration is not possible.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The processor failed.
    #[error(transparent)]
    Processor(#[from] ProcessorError),
    /// Guest memory could not be set up.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// The host's CPU does not support the guest's CPU profile.
    #[error(transparent)]
    Cpu(#[from] CpuError),
    /// The kernel, initrd or command line cannot be used.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The ACPI tables cannot be written.
    #[error(transparent)]
    Acpi(#[from] AcpiError),
    /// A disk cannot be opened.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The file for UEFI variables cannot be used.
    #[error(transparent)]
    Variables(#[from] VariablesError),
    /// The TPM cannot be provided.
    #[error(transparent)]
    Tpm(#[from] TpmError),
    /// A tap cannot be opened.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The guest's descriptors cannot be duplicated for another process.
    #[error("cannot hand over the VM's memory and tap devices to another process")]
    HandOver(#[source] io::Error),
    /// Interrupts or doorbells cannot be set up.
    #[error(transparent)]
    Interrupt(#[from] InterruptError),
    /// A device does not fit the machine.
    #[error(transparent)]
    Pci(#[from] PciError),
    /// Two devices claim the same addresses.
    #[error(transparent)]
    Bus(#[from] BusError),
    /// A helper thread or a resource of a device could not be set up.
    #[error("cannot set up the {device}")]
    Device {
        /// Which device.
        device: &'static str,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// A vCPU did not do what it was asked.
    #[error(transparent)]
    Vcpu(#[from] VcpuError),
    /// The request needs the guest to be in another state.
    #[error("cannot {request} a VM that {is}")]
    WrongState {
        /// The request.
        request: &'static str,
        /// The guest's state.
        is: &'static str,
    },
    /// A pause would not end.
    #[error(
        "the VM cannot be paused, because the storage of disk {disk} does not respond; repair it, and try again"
    )]
    StorageHangs {
        /// The ID of the disk.
        disk: String,
    },
    /// Saved state cannot be read.
    #[error("cannot read the saved state")]
    Record(#[from] RecordError),
    /// The parts of the saved state contradict each other or the machine.
    #[error(
        "the saved state has {found} {what}, but the VM has {here}; the state is corrupt or belongs to another VM"
    )]
    Mismatch {
        /// The parts that are counted.
        what: &'static str,
        /// In the saved state.
        found: u64,
        /// In the machine that its spec describes.
        here: u64,
    },
    /// The saved guest has firmware, but lacks the pointer that comes with it.
    #[error(
        "the saved VM uses firmware but has no pointer device, which this version requires; restore it with \
         the version that saved it"
    )]
    NoPointer,
    /// A saved serial port cannot be restored.
    #[error(transparent)]
    Serial(#[from] SerialStateError),
    /// Saved power registers cannot be restored.
    #[error(transparent)]
    Power(#[from] PowerStateError),
    /// A snapshot's memory cannot be written or read.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// Memory cannot be filled on demand.
    #[error(transparent)]
    Lazy(#[from] LazyError),
    /// The post-copy phase of a migration failed.
    #[error(transparent)]
    PostCopy(#[from] PostCopyError),
    /// An override names a device that the snapshot does not have.
    #[error("the snapshot has no device {id:?} to override")]
    NoSuchDevice {
        /// The id.
        id: String,
    },
    /// The directory for a snapshot exists already.
    #[error("{} already exists; specify a new directory", path.display())]
    SnapshotExists {
        /// The directory.
        path: PathBuf,
    },
    /// A snapshot's file cannot be written.
    #[error("cannot write the snapshot at {}", path.display())]
    SnapshotWrite {
        /// The file or directory.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// A part of a snapshot cannot be written to the open file for it.
    #[error("cannot write the snapshot's {name} file")]
    SnapshotFile {
        /// The part: `memory` or `state`.
        name: &'static str,
        /// The kernel's error, or what is wrong with the file.
        #[source]
        source: io::Error,
    },
    /// A snapshot's file cannot be opened or read.
    #[error("cannot read the snapshot at {}; specify a directory that contains a snapshot", path.display())]
    SnapshotRead {
        /// The file or directory.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// Memory cannot be cleared for a reset.
    #[error("cannot clear guest memory for a reset")]
    Clear(#[source] io::Error),
    /// The memory of a lazily restored guest is damaged or gone.
    #[error("cannot restore the VM's memory: {cause}")]
    MemoryLost {
        /// What is wrong.
        cause: String,
    },
}

impl GuestError {
    /// Converts the error of setting up `device`.
    pub(super) fn device(device: &'static str) -> impl Fn(io::Error) -> Self {
        move |source| Self::Device { device, source }
    }

    /// The error code that users see as the exit code.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Config(_) => ErrorCode::ConfigInvalid,
            Self::Processor(error) => processor_code(error),
            Self::Vcpu(VcpuError::Refused { source, .. }) => processor_code(source),
            Self::Memory(_) | Self::Clear(_) => ErrorCode::Memory,
            Self::Cpu(CpuError::AddressBits { .. } | CpuError::MissingForResume { .. }) => {
                ErrorCode::CpuIncompatible
            }
            Self::Cpu(_) => ErrorCode::ConfigInvalid,
            Self::Boot(error) => match error.part() {
                Some(Part::Initrd) => ErrorCode::Initrd,
                Some(Part::Kernel | Part::Firmware) => ErrorCode::KernelImage,
                None => ErrorCode::ConfigInvalid,
            },
            Self::Tpm(TpmError::Missing | TpmError::Start(_) | TpmError::Failed) => {
                ErrorCode::Other
            }
            Self::Disk(_) | Self::Variables(_) | Self::Tpm(_) | Self::StorageHangs { .. } => {
                ErrorCode::Disk
            }
            Self::Net(_) => ErrorCode::Tap,
            Self::WrongState { .. } => ErrorCode::WrongState,
            Self::Record(error) if error.is_from_newer_build() => ErrorCode::SnapshotNewer,
            Self::Image(ImageError::Write { .. })
            | Self::SnapshotWrite { .. }
            | Self::SnapshotFile { .. }
            | Self::SnapshotExists { .. } => ErrorCode::SnapshotWrite,
            Self::Record(_)
            | Self::Mismatch { .. }
            | Self::NoPointer
            | Self::Serial(_)
            | Self::Power(_)
            | Self::Image(_)
            | Self::NoSuchDevice { .. }
            | Self::SnapshotRead { .. }
            | Self::MemoryLost { .. } => ErrorCode::SnapshotInvalid,
            Self::Lazy(_) | Self::PostCopy(_) => ErrorCode::Memory,
            Self::Acpi(_)
            | Self::Interrupt(_)
            | Self::Pci(_)
            | Self::Bus(_)
            | Self::Device { .. }
            | Self::HandOver(_)
            | Self::Vcpu(_) => ErrorCode::Other,
        }
    }

    /// The error as users and peers get it.
    pub fn coded(&self) -> CodedError {
        let error = CodedError::from_error(self.code(), self);
        match self {
            Self::Boot(BootError::OnDisk(source)) => error.with_fix(source.fix()),
            Self::Boot(BootError::NoFallbackFirmware(_)) => {
                error.with_fix(format!("install {}", Firmware::PACKAGE))
            }
            _ => error,
        }
    }
}

fn processor_code(error: &ProcessorError) -> ErrorCode {
    match error {
        ProcessorError::Kvm(error) => kvm_code(error),
        ProcessorError::NoHyperv { .. } => ErrorCode::CpuIncompatible,
        ProcessorError::Software(SoftwareError::Vcpus { .. }) => ErrorCode::ConfigInvalid,
        ProcessorError::Software(SoftwareError::State { .. }) => ErrorCode::SnapshotInvalid,
        ProcessorError::Software(SoftwareError::Executable(_)) => ErrorCode::Other,
    }
}

fn kvm_code(error: &KvmError) -> ErrorCode {
    match error {
        KvmError::Missing { .. } | KvmError::Permission { .. } => ErrorCode::KvmUnavailable,
        KvmError::ApiVersion { .. } | KvmError::Capability { .. } => ErrorCode::KvmCapability,
        KvmError::Msr { .. } | KvmError::StateSize { .. } => ErrorCode::SnapshotInvalid,
        KvmError::Ioctl { .. } => ErrorCode::Other,
    }
}
