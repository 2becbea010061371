//! Why a network cannot be brought up or served.

use std::io;
use std::path::PathBuf;

use godwit_proto::codes::{CodedError, ErrorCode};

/// Why a network cannot be brought up or served.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// A name in the configuration cannot be used.
    #[error("invalid network {part} name {name:?}")]
    Name {
        /// What is named.
        part: &'static str,
        /// The name.
        name: String,
    },
    /// A program is missing or cannot be started.
    #[error("cannot run {program}, which the network requires")]
    Program {
        /// The program.
        program: &'static str,
        /// The package that has it.
        package: &'static str,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// A program reported an error.
    #[error("cannot {operation}: {program} failed: {message}")]
    Refused {
        /// The operation.
        operation: &'static str,
        /// The program.
        program: &'static str,
        /// What it wrote.
        message: String,
    },
    /// A program's answer is not what it documents.
    #[error("cannot parse the output of {program}")]
    Answer {
        /// The program.
        program: &'static str,
        /// The package that has it.
        package: &'static str,
        /// What is wrong.
        #[source]
        source: serde_json::Error,
    },
    /// The host uses addresses of the range.
    #[error(
        "the network's subnet {range} overlaps with {taken}, which this host reaches via {interface}"
    )]
    Overlap {
        /// The range, IPv4 or IPv6.
        range: String,
        /// The addresses that the host uses.
        taken: String,
        /// The interface that has them.
        interface: String,
    },
    /// The bridge or the table belongs to another cluster or program.
    #[error("{part} {name} already exists and belongs to {owner}")]
    Taken {
        /// What exists.
        part: &'static str,
        /// Its name.
        name: String,
        /// Whose it is.
        owner: String,
    },
    /// The kernel refused a setting.
    #[error("cannot write {value} to {path:?}")]
    Setting {
        /// The setting's file.
        path: PathBuf,
        /// The value.
        value: &'static str,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// A server cannot listen on the bridge.
    #[error("cannot serve {service} on {bridge}")]
    Listen {
        /// DHCP or DNS.
        service: &'static str,
        /// The bridge.
        bridge: String,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
}

impl NetworkError {
    /// The error as reported to users.
    #[must_use]
    pub fn coded(&self) -> CodedError {
        let code = match self {
            Self::Name { .. } => ErrorCode::ConfigInvalid,
            Self::Taken { .. } => ErrorCode::AlreadyExists,
            _ => ErrorCode::Tap,
        };
        CodedError::from_error(code, self).with_fix(self.fix())
    }

    fn fix(&self) -> String {
        match self {
            Self::Name { .. } => {
                "use at most 15 letters, digits, `-`, `_` and `.`, starting with a letter".into()
            }
            Self::Program {
                program, package, ..
            } => format!("install the package {package}, or add {program} to PATH"),
            Self::Overlap { interface, .. } => {
                format!("delete the network and create it with a subnet that {interface} does not use: `godwit network create default --nat --subnet 172.29.0.0/16`; or use an existing bridge with --bridge")
            }
            Self::Taken { .. } => {
                "only one cluster per host can have a NAT network; use an existing bridge for the other".into()
            }
            Self::Refused { .. } | Self::Setting { .. } => {
                "run this as root, or with CAP_NET_ADMIN".into()
            }
            Self::Answer { package, .. } => format!("update the package {package}"),
            Self::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse => {
                "configure the other server on this port to listen only on the interfaces it needs; \
                 find it with `ss -lnp`"
                    .into()
            }
            Self::Listen { .. } => "run this as root, or with CAP_NET_RAW".into(),
        }
    }
}
