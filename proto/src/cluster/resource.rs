//! Resources of guests other than memory and processors.

use rkyv::{Archive, Deserialize, Serialize};

use super::Meta;
use crate::field::{self, Optional};
use crate::id::{GuestId, NetworkId, NodeId, PoolId, VolumeId};
use crate::record;
use crate::record::Kind;

/// A directory that holds volumes as files, or a Ceph pool.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    /// Its id.
    pub id: PoolId,
    /// Name, labels, age.
    pub meta: Meta,
    /// Whether the nodes share its files.
    pub kind: PoolKind,
    /// Its absolute path on every node that can access it, [`Pool::IN_DATA_DIR`] or [`Pool::path_in_file`].
    pub path: String,
    /// The Ceph pool, if the kind is [`PoolKind::Rbd`].
    #[rkyv(with = field::Required<{ field::name("pool.rbd") }, 3>)]
    pub rbd: Option<super::RbdPool>,
    /// The options of a local pool.
    #[rkyv(with = field::Required<{ field::name("pool.options") }, 4>)]
    pub options: super::PoolOptions,
}
record!(Pool, Kind::Pool, version = 1);

impl Pool {
    /// Stands for the directory of this name in each node's own data directory.
    ///
    /// A node of a build that does not know this reaches no pool at a relative path, and says so in its log.
    pub const IN_DATA_DIR: &str = "guest-volumes";
}

/// Whether the nodes share the files of a pool.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolKind {
    /// Each node has its own files.
    Local,
    /// All nodes have the same files. The pool also holds the disk leases of guests.
    Shared,
    /// The volumes are images in a Ceph pool.
    Rbd,
}

/// A raw disk image in a pool.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// Its id, which is also the name of its file.
    pub id: VolumeId,
    /// Name, labels, age.
    pub meta: Meta,
    /// The pool.
    pub pool: PoolId,
    /// The node that has the volume, if its pool is local.
    pub node: Option<NodeId>,
    /// Its size in bytes.
    pub size_bytes: u64,
    /// Its latest resize.
    #[rkyv(with = field::Required<{ field::name("volume.growth") }, 4>)]
    pub growth: Option<Box<super::Growth>>,
    /// The guest whose disk it is.
    pub attached: Option<GuestId>,
    /// Whether its image is being deleted. No guest can use the volume any more, and it is removed
    /// from the state when the image is gone.
    pub erasing: bool,
    /// Whether it has data; `None` if that is unknown, because a released version has stored the volume.
    #[rkyv(with = Optional<{ field::name("volume.content") }>)]
    pub content: Option<VolumeContent>,
    /// The replicas of a local volume; `node` and `pool` are those of the primary. `None` for a volume of a released version,
    /// until its node [adopts](super::ReplicaChange::Adopt) it.
    #[rkyv(with = field::Required<{ field::name("volume.replicas") }, 3>)]
    pub replication: Option<Box<super::Replication>>,
    /// The job that is writing it, or the snapshot that it belongs to. Users cannot attach or delete such a volume.
    #[rkyv(with = field::Required<{ field::name("volume.holder") }, 3>)]
    pub holder: Option<super::ObjectRef>,
    /// The ID that users know it by, if a rollback has put it in the place of another volume (RET-06).
    #[rkyv(with = field::Required<{ field::name("volume.inherited") }, 4>)]
    pub inherited_id: Option<VolumeId>,
    /// The volume that it stands for, if a restore has brought back that one's VM.
    #[rkyv(with = field::Required<{ field::name("volume.restored") }, 4>)]
    pub restored_from: Option<Box<OriginalVolume>>,
    /// The disk of a backup that it presents, read-only. It then has no file, no node and no replicas (BAK-43).
    #[rkyv(with = field::Required<{ field::name("volume.backup") }, 5>)]
    pub backup: Option<Box<super::BackupDisk>>,
    /// Its replicas that have yet to share their blocks with related disks (REP-35).
    #[rkyv(with = field::Required<{ field::name("volume.sharing") }, 5>)]
    pub sharing: Vec<PendingSharing>,
}
record!(Volume, Kind::Volume, version = 1; converted);

/// A replica that takes more space than it needs.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PendingSharing {
    /// The replica.
    pub replica: super::ReplicaId,
    /// Why the last attempt has failed.
    pub error: Option<String>,
}

/// A volume before its first restore.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct OriginalVolume {
    /// The ID that users knew it by.
    pub id: VolumeId,
    /// Its name.
    pub name: String,
}

/// What a volume contains.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeContent {
    /// Whether it has no data, so that its file is created at the first start of a VM.
    pub is_blank: bool,
}
record!(VolumeContent, Kind::VolumeContent, version = 1);

/// A bridge that exists on several nodes.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Network {
    /// Its id.
    pub id: NetworkId,
    /// Name, labels, age.
    pub meta: Meta,
    /// The name of the bridge on every node that has the network.
    pub bridge: String,
    /// The subnet of a NAT network, in CIDR notation; `None` for the default one.
    #[rkyv(with = crate::field::Required<{ crate::field::name("network.subnet") }, 3>)]
    pub subnet: Option<String>,
    /// The VLAN of a bridged network.
    #[rkyv(with = crate::field::Required<{ crate::field::name("network.vlan") }, 3>)]
    pub vlan: Option<u16>,
    /// The options of a NAT network.
    #[rkyv(with = field::Required<{ field::name("network.nat") }, 5>)]
    pub nat: super::NatOptions,
}
record!(Network, Kind::Network, version = 1);

impl Network {
    /// The bridge of all NAT networks.
    pub const NAT_BRIDGE: &str = "godwit0";
    /// The first bytes of the MAC addresses that the gateway and the nodes have on a NAT network.
    pub const HOST_MAC_PREFIX: [u8; 2] = [0x02, 0x67];
    /// The valid VLAN IDs (IEEE 802.1Q).
    pub const VLANS: std::ops::RangeInclusive<u16> = 1..=4094;
}
