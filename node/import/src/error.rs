//! Why a VM cannot be imported.

use std::io;
use std::path::{Path, PathBuf};

/// Why a VM cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// A file cannot be opened or read.
    #[error("cannot read {path:?}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The file has none of the known formats.
    #[error("the file is not a libvirt domain, a Proxmox VM configuration, an OVF or an OVA")]
    UnknownFormat,
    /// The XML has a document type declaration.
    #[error("the XML has a DOCTYPE declaration, which can define entities that read other files")]
    Doctype,
    /// The XML is not well-formed.
    #[error("the XML is invalid")]
    Xml(#[source] roxmltree::Error),
    /// The configuration or archive is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The source is valid, but Godwit cannot use it.
    #[error("{what}")]
    Unsupported {
        /// What the source is or has.
        what: String,
        /// What to do instead.
        fix: String,
    },
    /// The source names a file that the user has not allowed.
    #[error("{path:?} is hidden, or is outside the allowed directories")]
    Outside {
        /// The file.
        path: PathBuf,
        /// How to allow it.
        fix: String,
    },
    /// The file of a disk does not exist.
    #[error("cannot find {name:?}")]
    Missing {
        /// The name in the configuration.
        name: String,
        /// The options that locate it.
        fix: String,
    },
    /// Another process can write to the file.
    #[error("{path:?} is in use by another process")]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// A process that takes no locks has written to the file.
    #[error("{path:?} was modified during the import")]
    Modified {
        /// The file.
        path: PathBuf,
    },
    /// A file differs from the package's manifest.
    #[error("the checksum of {name:?} does not match the manifest")]
    Checksum {
        /// The file.
        name: String,
    },
    /// A disk cannot be extracted.
    #[error("cannot write a temporary file")]
    Scratch(#[source] io::Error),
    /// The caller ended the work.
    #[error("the import was canceled")]
    Cancelled,
}

impl ImportError {
    /// Advice for the user.
    #[must_use]
    pub fn fix(&self) -> &str {
        match self {
            Self::Read { .. } => "check the path and its permissions",
            Self::UnknownFormat => {
                "use the output of `virsh dumpxml NAME` or `qm config VMID`, or an uncompressed .ova or .ovf file"
            }
            Self::Doctype => "remove the declaration, and replace each entity with its text",
            Self::Xml(_) | Self::Invalid(_) => "correct the file, or export the VM again",
            Self::Unsupported { fix, .. }
            | Self::Outside { fix, .. }
            | Self::Missing { fix, .. } => fix,
            Self::InUse { .. } | Self::Modified { .. } => {
                "shut down the source VM and anything else that uses the disk, then try again"
            }
            Self::Checksum { .. } => "copy or export the package again",
            Self::Scratch(_) => "set TMPDIR to a directory with free space",
            Self::Cancelled => "run the command again",
        }
    }

    pub(crate) fn read(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Read {
            path: path.to_owned(),
            source,
        }
    }

    pub(crate) fn unsupported(what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::Unsupported {
            what: what.into(),
            fix: fix.into(),
        }
    }
}

/// Quotes an argument of a suggested command. It comes from an untrusted file, and users paste it into a shell.
pub(crate) fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-=".contains(c);
    match word.chars().all(is_plain) {
        true => word.to_owned(),
        false => shlex::try_quote(word).unwrap_or_default().into_owned(),
    }
}
