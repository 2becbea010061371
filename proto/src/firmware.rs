//! The choice of firmware for a guest.

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

/// The firmware of a guest, as a user chooses it: `auto`, `bios`, or the path of a file.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Firmware {
    /// The UEFI firmware that the distribution of the guest's host has installed.
    Installed,
    /// This file.
    File(String),
    /// The SeaBIOS that the distribution of the guest's host has installed.
    Bios,
}

impl Firmware {
    /// The label of a node on which UEFI firmware is installed, and its value.
    pub const NODE_LABEL: (&str, &str) = ("uefi-firmware", "installed");
    /// What installs it, for people.
    pub const PACKAGE: &str = "the package ovmf (Fedora: edk2-ovmf)";
    /// The label of a node on which SeaBIOS is installed, and its value.
    pub const BIOS_NODE_LABEL: (&str, &str) = ("bios-firmware", "installed");
    /// What installs SeaBIOS, for people.
    pub const BIOS_PACKAGE: &str = "the package seabios (Fedora: seabios-bin and seavgabios-bin)";
    const AUTO: &str = "auto";
    const BIOS: &str = "bios";

    /// The label that a node needs to run a guest with this firmware, and its value.
    #[must_use]
    pub const fn node_label(&self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Installed => Some(Self::NODE_LABEL),
            Self::Bios => Some(Self::BIOS_NODE_LABEL),
            Self::File(_) => None,
        }
    }
}

impl From<&str> for Firmware {
    fn from(text: &str) -> Self {
        match text {
            Self::AUTO => Self::Installed,
            Self::BIOS => Self::Bios,
            path => Self::File(path.into()),
        }
    }
}

impl fmt::Display for Firmware {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Installed => Self::AUTO,
            Self::Bios => Self::BIOS,
            Self::File(path) => path,
        })
    }
}
