//! The choice of UEFI firmware for a guest.

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

/// The UEFI firmware of a guest, as a user chooses it: `auto`, or the path of a file.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Firmware {
    /// What the distribution of the guest's host has installed.
    Installed,
    /// This file.
    File(String),
}

impl Firmware {
    /// The label of a node on which firmware is installed, and its value.
    pub const NODE_LABEL: (&str, &str) = ("uefi-firmware", "installed");
    /// What installs it, for people.
    pub const PACKAGE: &str = "the package ovmf (Fedora: edk2-ovmf)";
    const AUTO: &str = "auto";
}

impl From<&str> for Firmware {
    fn from(text: &str) -> Self {
        match text {
            Self::AUTO => Self::Installed,
            path => Self::File(path.into()),
        }
    }
}

impl fmt::Display for Firmware {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Installed => Self::AUTO,
            Self::File(path) => path,
        })
    }
}
