//! Errors of KVM, each with its cause and what to do.

use std::io;
use std::path::{Path, PathBuf};

/// Why KVM cannot do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum KvmError {
    /// There is no KVM device.
    #[error(
        "cannot open {path}: KVM is not available; load the kvm-intel or kvm-amd module and enable \
         virtualization in the firmware",
        path = path.display()
    )]
    Missing {
        /// The device node.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The device exists but this user may not use it.
    #[error(
        "permission denied for {path}; add this user to the group that owns it (usually kvm), run as root, or \
         use the much slower --accel software",
        path = path.display()
    )]
    Permission {
        /// The device node.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The kernel has another KVM API version than 12, which is stable since Linux 2.6.22.
    #[error("unsupported KVM API version {found}; version 12 is required")]
    ApiVersion {
        /// The version that the kernel reports.
        found: i32,
    },
    /// The kernel lacks a capability.
    #[error("this kernel's KVM lacks {name} ({purpose}); use Linux 5.10 or newer")]
    Capability {
        /// The capability's name in the KVM API.
        name: String,
        /// Why it is needed.
        purpose: &'static str,
    },
    /// An ioctl failed.
    #[error("KVM cannot {operation}")]
    Ioctl {
        /// The operation that failed.
        operation: &'static str,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// KVM refused the value of an MSR in saved state.
    #[error(
        "KVM rejected value {value:#x} for MSR {index:#x}; this host's CPU or kernel differs from that of the \
         host that saved the VM"
    )]
    Msr {
        /// The MSR.
        index: u32,
        /// The value in the saved state.
        value: u64,
    },
    /// Saved state has a size that this host's KVM does not take.
    #[error("saved {part} is {found} bytes, but this host expects {expected}")]
    StateSize {
        /// Which part.
        part: &'static str,
        /// Its size in the saved state.
        found: usize,
        /// The size on this host.
        expected: usize,
    },
}

impl KvmError {
    pub(super) fn ioctl<E: Into<io::Error>>(operation: &'static str) -> impl Fn(E) -> Self {
        move |errno| Self::Ioctl {
            operation,
            source: errno.into(),
        }
    }

    pub(super) fn opening(path: &Path, errno: kvm_ioctls::Error) -> Self {
        let source = io::Error::from(errno);
        match source.kind() {
            io::ErrorKind::PermissionDenied => Self::Permission {
                path: path.into(),
                source,
            },
            _ => Self::Missing {
                path: path.into(),
                source,
            },
        }
    }
}

/// Names the `operation` in the error of an ioctl.
pub(super) fn attempt<T>(
    operation: &'static str,
    result: Result<T, kvm_ioctls::Error>,
) -> Result<T, KvmError> {
    result.map_err(KvmError::ioctl(operation))
}
