//! How an image configures itself at first boot.

use serde::{Deserialize, Serialize};

keywords! {
    /// The program in a guest that reads the seed volume.
    pub enum Provisioner {
        /// cloud-init.
        CloudInit = "cloud-init",
        /// cloud-init with netplan. By default, the seed enables DHCP on every NIC, and the guest waits for it. Use
        /// `cloud-init` for a VM without a NIC, or with a NIC that has no DHCP server.
        CloudInitNetplan = "cloud-init-netplan",
        /// FreeBSD's nuageinit.
        Nuageinit = "nuageinit",
        /// Alpine's tiny-cloud.
        TinyCloud = "tiny-cloud",
        /// Ignition, in Flatcar and Fedora CoreOS.
        Ignition = "ignition",
        /// Talos Linux.
        Talos = "talos",
    }
}

impl Provisioner {
    /// Every provisioner.
    pub const ALL: [Self; 6] = [
        Self::CloudInit,
        Self::CloudInitNetplan,
        Self::Nuageinit,
        Self::TinyCloud,
        Self::Ignition,
        Self::Talos,
    ];

    /// The provisioner with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        name.parse().ok()
    }
}

/// What is known about an image's first-boot configuration.
#[derive(
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Provisioning {
    /// The program that reads the seed volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisioner: Option<Provisioner>,
    /// The user who gets the seed's SSH keys and password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_user: Option<String>,
}

impl Provisioning {
    /// Whether nothing is known.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.provisioner.is_none() && self.default_user.is_none()
    }

    /// Whether `name` is a portable user name (POSIX.1-2017, section 3.437) of at most 32 bytes. Such a name is safe in a
    /// label and as an argument of ssh.
    #[must_use]
    pub fn is_user_name(name: &str) -> bool {
        let is_portable = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        (1..=32).contains(&name.len()) && !name.starts_with('-') && name.chars().all(is_portable)
    }
}
