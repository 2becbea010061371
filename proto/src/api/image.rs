//! Disk images, and the configuration of guests that are made from them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Named, Time};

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
}

/// The boot method for an image from which no Linux kernel can be extracted.
#[derive(
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Startup {
    /// UEFI firmware, which finds a boot loader in the image.
    Firmware,
    /// The image is not bootable: it requires BIOS, or contains only data.
    Nothing,
}

impl Startup {
    /// The name, as in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Firmware => "firmware",
            Self::Nothing => "nothing",
        }
    }

    /// The one with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let all = [Self::Firmware, Self::Nothing];
        all.into_iter().find(|one| one.name() == name)
    }
}

/// The cloud-init data for a VM's first boot. It can contain secrets, so it is stored only in the volume and omitted from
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
    /// The cloud-init user data, such as a document that starts with `#cloud-config`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_data: Option<String>,
    /// A password for the image's default user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
}

impl fmt::Debug for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Seed")
            .field("hostname", &self.hostname)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_of_a_seed_are_not_in_debug_output() {
        let seed = Seed {
            hostname: Some("web".into()),
            ssh_keys: vec!["ssh-ed25519 AAAA eve".into()],
            user_data: Some("#cloud-config\n# hidden-1".into()),
            password: Some("hidden-2".into()),
        };
        let shown = format!("{seed:?}");
        assert!(
            shown.contains("web") && !shown.contains("hidden"),
            "{shown}"
        );
    }
}
