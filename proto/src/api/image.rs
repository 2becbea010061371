//! Disk images, and the configuration of guests that are made from them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Named, Provisioner, Provisioning, Time};
use crate::cluster::FeatureLevel;
use crate::codes::{CodedError, ErrorCode};
use crate::field::{self, Required};

/// A disk image from which volumes are created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Image {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the image last changed.
    pub revision: u64,
    /// When the image was imported.
    pub created: Time,
    /// The size, in bytes.
    pub size_bytes: u64,
    /// The SHA-256 digest of the raw content, in hexadecimal.
    pub sha256: String,
    /// The node on which the image was imported.
    pub home: Named,
    /// How VMs boot from the image. Present if the image is known not to support direct kernel boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub startup: Option<Startup>,
    /// How the image configures itself at first boot, if that is known.
    #[serde(default, skip_serializing_if = "Provisioning::is_empty")]
    pub provisioning: Provisioning,
}

keywords! {
    /// The boot method for an image from which no Linux kernel can be extracted.
    pub enum Startup {
        /// UEFI firmware, which finds a boot loader in the image.
        Firmware = "firmware",
        /// The image boots only with `firmware: "bios"`, or contains only data.
        Nothing = "nothing",
    }
}

impl Startup {
    /// The one with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        name.parse().ok()
    }
}

/// The configuration for a VM's first boot. It can contain secrets, so it is stored only in the volume and omitted from
/// debug output.
#[derive(
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    Clone,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Seed {
    /// The guest's hostname. Defaults to the volume name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// SSH public keys authorized for the image's default user.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ssh_keys: Vec<String>,
    /// The user data: any text format of cloud-init, an Ignition config or a Talos machine configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_data: Option<String>,
    /// A password for the image's default user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// The network configuration, in cloud-init's format. Defaults to DHCP. Requires feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[rkyv(with = Required<{ field::name("seed.network") }, 3>)]
    pub network_config: Option<String>,
    /// The program that reads the seed; see the image's `provisioning`. Defaults to the one that the user data is written
    /// for, or cloud-init. Requires feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[rkyv(with = Required<{ field::name("seed.provisioner") }, 3>)]
    pub provisioner: Option<Provisioner>,
}

impl Seed {
    /// Checks that every node of a cluster at `level` can write this seed. The leader's check does not cover it, because a
    /// seed is never part of a command.
    ///
    /// # Errors
    /// An older node would silently ignore a field.
    pub fn check_level(&self, level: FeatureLevel) -> Result<(), CodedError> {
        let needed = FeatureLevel::COMMITTED;
        if level >= needed || self.network_config.is_none() && self.provisioner.is_none() {
            return Ok(());
        }
        let text = format!(
            "setting the network configuration or provisioner requires feature level {needed}, but the cluster is at level {level}"
        );
        Err(CodedError::new(ErrorCode::FeatureLevel, text).with_fix("upgrade all nodes"))
    }
}

impl fmt::Debug for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Seed")
            .field("hostname", &self.hostname)
            .finish_non_exhaustive()
    }
}
