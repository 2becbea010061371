//! Disk images from which volumes are made.
//!
//! Both records are newer than the rest. A cluster without images writes neither, so members that do not know them are
//! served as before.

use rkyv::{Archive, Deserialize, Serialize};

use super::Meta;
use crate::api::{Provisioning, Startup};
use crate::field::{self, Required};
use crate::id::{ImageId, NodeId};
use crate::record;
use crate::record::Kind;

/// A raw disk image. Its content never changes, and every node can have a copy.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Image {
    /// Its id, which is also the name of its file on each node.
    pub id: ImageId,
    /// Name, labels, age.
    pub meta: Meta,
    /// Its size in bytes.
    pub size_bytes: u64,
    /// SHA-256 of its content.
    pub digest: [u8; 32],
    /// The node that it was imported at, which is asked for it first. The node may have left since.
    pub home: NodeId,
    /// How VMs boot from it, if it is known not to support direct kernel boot.
    #[rkyv(with = Required<{ field::name("image.startup") }, 3>)]
    pub startup: Option<Startup>,
    /// How it configures itself at first boot.
    #[rkyv(with = Required<{ field::name("image.provision") }, 3>)]
    pub provisioning: Provisioning,
}
record!(Image, Kind::Image, version = 1; converted);

/// Commands about disk images.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ImageCommand {
    /// Register an image whose content is on the disk of its home.
    Create {
        /// Its id.
        id: ImageId,
        /// Its name.
        name: String,
        /// Its size in bytes.
        size_bytes: u64,
        /// SHA-256 of its content.
        digest: [u8; 32],
        /// The node that has it.
        home: NodeId,
        /// How it configures itself at first boot.
        #[rkyv(with = Required<{ field::name("import.provision") }, 3>)]
        provisioning: Provisioning,
        /// How VMs boot from it. Below level 4, [`Self::SetStartup`] follows instead.
        #[rkyv(with = Required<{ field::name("import.startup") }, 4>)]
        startup: Option<Startup>,
    },
    /// Remove an image from the cluster's state. The nodes then remove their copies; volumes that were made from it stay.
    Delete {
        /// The image.
        id: ImageId,
    },
    /// Say what starts guests from an image without a Linux kernel that can be taken out of it.
    SetStartup {
        /// The image.
        id: ImageId,
        /// What starts them.
        startup: Startup,
    },
}
record!(ImageCommand, Kind::ImageCommand, version = 1);
