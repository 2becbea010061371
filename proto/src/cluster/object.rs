//! The kinds of objects: one definition of each, and references to objects of any kind.

use std::borrow::Cow;
use std::fmt::{self, Debug, Display};
use std::str::FromStr;

use rkyv::{Archive, Deserialize, Serialize};

use super::{
    BackupSchedule, BackupTarget, FeatureLevel, Guest, Identity, Image, Job, Labels, Meta,
    Migration, Network, Node, Operation, PlacementRule, Pool, Project, Rebalance, Released,
    ResourceCommand, SecurityGroup, Task, VmSnapshot, Volume, limits, project_name,
};
use crate::api::{self, Resource};
use crate::id::{
    BaselineId, GuestId, IdentityId, ImageId, JobId, MigrationId, NetworkId, NodeId, OperationId,
    PoolId, ProjectId, RebalanceId, RuleId, ScheduleId, SecurityGroupId, SnapshotId, TargetId,
    VolumeId,
};
use crate::record::Record;

/// The definition of a kind of object that users address by name or ID. Its table in the cluster's state, its part of a
/// snapshot, its lookup and its names in events and errors follow from it.
pub trait Object: Record + Clone + Debug + Send + Sync + 'static {
    /// The type of its ID.
    type Id: Copy + Ord + Debug + Display + FromStr + Send + Sync + 'static;
    /// Its document in the API, which also names the kind.
    type Document: Resource;

    /// Its variant of [`ObjectRef`].
    const REFERENCE: fn(Self::Id) -> ObjectRef;
    /// The kind in messages, in the plural: `VMs`.
    const PLURAL: &str;
    /// The most objects of this kind in a cluster.
    const MAX: usize;
    /// The feature level that its commands need, and the feature's name in the error. `None` only for the kinds of the
    /// first release: a member cannot read past a command that it does not know.
    const REQUIRES: Option<(FeatureLevel, &str)>;
    /// Whether a name identifies one object. Otherwise it selects the latest object with that name.
    const UNIQUE_NAMES: bool = true;
    /// Whether its name is a [name in a project](project_name).
    const IN_PROJECT: bool = false;

    /// Its ID.
    fn id(&self) -> Self::Id;

    /// The ID that users see. Only that of a volume can differ.
    fn public_id(&self) -> Self::Id {
        self.id()
    }

    /// Its name, labels and age.
    fn meta(&self) -> &Meta;

    /// The project whose members see it; `None` if it belongs to the cluster.
    fn project(&self) -> Option<&str> {
        Self::IN_PROJECT.then(|| project_name::project(&self.meta().name))
    }

    /// The labels by which lists select it.
    fn labels(&self) -> Cow<'_, Labels> {
        Cow::Borrowed(&self.meta().labels)
    }

    /// The object as it is written to a snapshot at `level`. Only [`Released`] types differ.
    fn stored(&self, _level: FeatureLevel) -> Cow<'_, Self> {
        Cow::Borrowed(self)
    }
}

/// A reference to an object. It is stored, so a new variant goes last and holds only an ID.
#[derive(
    Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash,
)]
pub enum ObjectRef {
    /// The settings of the cluster.
    Settings,
    /// A node.
    Node(NodeId),
    /// A guest.
    Guest(GuestId),
    /// A migration.
    Migration(MigrationId),
    /// A pool.
    Pool(PoolId),
    /// A volume.
    Volume(VolumeId),
    /// A network.
    Network(NetworkId),
    /// A placement rule.
    Rule(RuleId),
    /// The lease of a node.
    Lease(NodeId),
    /// A drain.
    Operation(OperationId),
    /// A promised set of CPU features.
    Baseline(BaselineId),
    /// A disk image.
    Image(ImageId),
    /// A rebalance.
    Rebalance(RebalanceId),
    /// A job.
    Job(JobId),
    /// A snapshot of a VM.
    Snapshot(SnapshotId),
    /// A backup target.
    Target(TargetId),
    /// A backup schedule.
    Schedule(ScheduleId),
    /// An identity.
    Identity(IdentityId),
    /// A project.
    Project(ProjectId),
    /// A security group.
    SecurityGroup(SecurityGroupId),
    /// An operation of any type.
    OperationRecord(OperationId),
    /// A retained copy of a volume.
    RetainedCopy(crate::id::RetainedCopyId),
    /// A roll or an upgrade.
    Roll(OperationId),
    /// A receiver of notifications.
    Receiver(crate::id::ReceiverId),
}

impl ObjectRef {
    /// The object's kind in the API: `guest`.
    #[must_use]
    pub fn kind(self) -> &'static str {
        self.parts().0
    }

    /// The object's ID as text; `None` for the settings.
    #[must_use]
    pub fn id(self) -> Option<String> {
        self.parts().2
    }

    /// The object's ID, if the object is a `T`.
    #[must_use]
    pub fn id_of<T: Object>(self) -> Option<T::Id> {
        let id = self.id()?.parse().ok()?;
        (T::REFERENCE(id) == self).then_some(id)
    }

    /// The kind in the API, the kind in messages, and the ID.
    fn parts(self) -> (&'static str, &'static str, Option<String>) {
        fn of<T: Object>(id: T::Id) -> (&'static str, &'static str, Option<String>) {
            (T::Document::KIND, T::Document::NOUN, Some(id.to_string()))
        }
        match self {
            Self::Settings => ("settings", "settings", None),
            Self::Lease(id) => ("lease", "lease of node", Some(id.to_string())),
            Self::Baseline(id) => ("baseline", "CPU baseline", Some(id.to_string())),
            Self::Node(id) => of::<Node>(id),
            Self::Guest(id) => of::<Guest>(id),
            Self::Migration(id) => of::<Migration>(id),
            Self::Pool(id) => of::<Pool>(id),
            Self::Volume(id) => of::<Volume>(id),
            Self::RetainedCopy(id) => of::<super::RetainedCopy>(id),
            Self::Network(id) => of::<Network>(id),
            Self::Rule(id) => of::<PlacementRule>(id),
            Self::Operation(id) => of::<Operation>(id),
            Self::Image(id) => of::<Image>(id),
            Self::Rebalance(id) => of::<Rebalance>(id),
            Self::Roll(id) => of::<super::Roll>(id),
            Self::Receiver(id) => of::<super::Receiver>(id),
            Self::Job(id) => of::<Job>(id),
            Self::Snapshot(id) => of::<VmSnapshot>(id),
            Self::Target(id) => of::<BackupTarget>(id),
            Self::Schedule(id) => of::<BackupSchedule>(id),
            Self::Identity(id) => of::<Identity>(id),
            Self::Project(id) => of::<Project>(id),
            Self::SecurityGroup(id) => of::<SecurityGroup>(id),
            Self::OperationRecord(id) => of::<super::OperationRecord>(id),
        }
    }
}

impl Display for ObjectRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.parts() {
            (_, noun, Some(id)) => write!(f, "{noun} {id}"),
            (_, noun, None) => f.write_str(noun),
        }
    }
}

impl ResourceCommand {
    /// [`Object::REQUIRES`] of the kind that the command changes.
    #[must_use]
    pub const fn requires(&self) -> Option<(FeatureLevel, &'static str)> {
        match self {
            Self::CreatePool { .. } | Self::DeletePool { .. } => Pool::REQUIRES,
            Self::CreateRbdPool { .. } | Self::UpdateRbdPool { .. } => {
                Some((FeatureLevel::COMMITTED, "Ceph RBD storage"))
            }
            Self::ChangePool(..) => {
                Some((FeatureLevel::OPERATIONS, "a pool with a size or direct I/O"))
            }
            Self::GrowVolume { .. } => Some((FeatureLevel::COMMITTED, "resizing a volume")),
            Self::BeginGrowth { .. } | Self::CancelGrowth { .. } | Self::EndGrowth(_) => {
                Some((FeatureLevel::OPERATIONS, "reserving the quota for a resize"))
            }
            Self::CreateVolume { .. } | Self::EraseVolume { .. } | Self::DeleteVolume { .. } => {
                Volume::REQUIRES
            }
            Self::CreateNetwork { .. } | Self::DeleteNetwork { .. } => Network::REQUIRES,
            Self::CreateRule { .. } | Self::DeleteRule { .. } => PlacementRule::REQUIRES,
            Self::ChangeRetained(_, change)
                if matches!(**change, super::RetentionChange::Damaged(_)) =>
            {
                Some((FeatureLevel::HEALTH, "scrubbing a retained copy"))
            }
            Self::ChangeRetained(..) => super::RetainedCopy::REQUIRES,
            Self::ChangeNetwork(..) | Self::SetNetworkMtu(..) => {
                Some((FeatureLevel::HEALTH, "changing a network"))
            }
            Self::LimitAddresses(..) => Some((FeatureLevel::HEALTH, "a quota for LAN addresses")),
            Self::CreateBackupVolume(_) => Some((FeatureLevel::HEALTH, "attaching a backup")),
        }
    }
}

impl Object for Node {
    type Id = NodeId;
    type Document = api::Node;
    const REFERENCE: fn(NodeId) -> ObjectRef = ObjectRef::Node;
    const PLURAL: &str = "nodes";
    const MAX: usize = limits::MAX_NODES;
    const REQUIRES: Option<(FeatureLevel, &str)> = None;

    fn id(&self) -> NodeId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl Object for Guest {
    type Id = GuestId;
    type Document = api::Guest;
    const REFERENCE: fn(GuestId) -> ObjectRef = ObjectRef::Guest;
    const PLURAL: &str = "VMs";
    const IN_PROJECT: bool = true;
    const MAX: usize = limits::MAX_GUESTS;
    const REQUIRES: Option<(FeatureLevel, &str)> = None;

    fn id(&self) -> GuestId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn stored(&self, level: FeatureLevel) -> Cow<'_, Self> {
        self.at_level(level)
    }

    fn labels(&self) -> Cow<'_, Labels> {
        Guest::labels(self)
    }
}

impl Object for Migration {
    type Id = MigrationId;
    type Document = api::Migration;
    const REFERENCE: fn(MigrationId) -> ObjectRef = ObjectRef::Migration;
    const PLURAL: &str = "migrations";
    const IN_PROJECT: bool = true;
    const MAX: usize = limits::MAX_GUESTS + limits::MAX_FINISHED_MIGRATIONS;
    const REQUIRES: Option<(FeatureLevel, &str)> = None;
    const UNIQUE_NAMES: bool = false;

    fn id(&self) -> MigrationId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl Object for Pool {
    type Id = PoolId;
    type Document = api::Pool;
    const REFERENCE: fn(PoolId) -> ObjectRef = ObjectRef::Pool;
    const PLURAL: &str = "pools";
    const MAX: usize = limits::MAX_POOLS;
    const REQUIRES: Option<(FeatureLevel, &str)> = None;

    fn id(&self) -> PoolId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl Object for Volume {
    type Id = VolumeId;
    type Document = api::Volume;
    const REFERENCE: fn(VolumeId) -> ObjectRef = ObjectRef::Volume;
    const PLURAL: &str = "volumes";
    const IN_PROJECT: bool = true;
    const MAX: usize = limits::MAX_VOLUMES;
    const REQUIRES: Option<(FeatureLevel, &str)> = None;

    fn id(&self) -> VolumeId {
        self.id
    }

    fn public_id(&self) -> VolumeId {
        self.inherited_id.unwrap_or(self.id)
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn stored(&self, level: FeatureLevel) -> Cow<'_, Self> {
        self.at_level(level)
    }
}

impl Object for Network {
    type Id = NetworkId;
    type Document = api::Network;
    const REFERENCE: fn(NetworkId) -> ObjectRef = ObjectRef::Network;
    const PLURAL: &str = "networks";
    const MAX: usize = limits::MAX_NETWORKS;
    const REQUIRES: Option<(FeatureLevel, &str)> = None;

    fn id(&self) -> NetworkId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl Object for PlacementRule {
    type Id = RuleId;
    type Document = api::Rule;
    const REFERENCE: fn(RuleId) -> ObjectRef = ObjectRef::Rule;
    const PLURAL: &str = "placement rules";
    const MAX: usize = limits::MAX_RULES;
    const REQUIRES: Option<(FeatureLevel, &str)> = None;

    fn id(&self) -> RuleId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl Object for Operation {
    type Id = OperationId;
    type Document = api::Operation;
    const REFERENCE: fn(OperationId) -> ObjectRef = ObjectRef::Operation;
    const PLURAL: &str = "operations";
    const MAX: usize = limits::MAX_RUNNING_OPERATIONS + limits::MAX_FINISHED_OPERATIONS;
    const REQUIRES: Option<(FeatureLevel, &str)> = None;
    const UNIQUE_NAMES: bool = false;

    fn id(&self) -> OperationId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl Object for Rebalance {
    type Id = RebalanceId;
    type Document = api::Rebalance;
    const REFERENCE: fn(RebalanceId) -> ObjectRef = ObjectRef::Rebalance;
    const PLURAL: &str = "rebalances";
    const MAX: usize = limits::MAX_REBALANCES;
    const REQUIRES: Option<(FeatureLevel, &str)> = Some((FeatureLevel::COMMITTED, "rebalancing"));

    fn id(&self) -> RebalanceId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl Object for Job {
    type Id = JobId;
    type Document = api::Job;
    const REFERENCE: fn(JobId) -> ObjectRef = ObjectRef::Job;
    const PLURAL: &str = "jobs";
    const IN_PROJECT: bool = true;
    const MAX: usize = limits::MAX_JOBS;
    const REQUIRES: Option<(FeatureLevel, &str)> =
        Some((FeatureLevel::COMMITTED, "taking snapshots and backups"));
    const UNIQUE_NAMES: bool = false;

    fn project(&self) -> Option<&str> {
        let is_of_target = matches!(
            self.task,
            Task::Verify { .. } | Task::Repair { .. } | Task::Prune { .. }
        );
        (!is_of_target).then(|| project_name::project(&self.meta.name))
    }

    fn id(&self) -> JobId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl Object for VmSnapshot {
    type Id = SnapshotId;
    type Document = api::Snapshot;
    const REFERENCE: fn(SnapshotId) -> ObjectRef = ObjectRef::Snapshot;
    const PLURAL: &str = "snapshots";
    const IN_PROJECT: bool = true;
    const MAX: usize = limits::MAX_VOLUMES;
    const REQUIRES: Option<(FeatureLevel, &str)> =
        Some((FeatureLevel::COMMITTED, "taking snapshots and backups"));

    fn id(&self) -> SnapshotId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl Object for BackupTarget {
    type Id = TargetId;
    type Document = api::BackupTarget;
    const REFERENCE: fn(TargetId) -> ObjectRef = ObjectRef::Target;
    const PLURAL: &str = "backup targets";
    const MAX: usize = limits::MAX_BACKUP_TARGETS;
    const REQUIRES: Option<(FeatureLevel, &str)> =
        Some((FeatureLevel::COMMITTED, "taking snapshots and backups"));

    fn id(&self) -> TargetId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl Object for BackupSchedule {
    type Id = ScheduleId;
    type Document = api::BackupSchedule;
    const REFERENCE: fn(ScheduleId) -> ObjectRef = ObjectRef::Schedule;
    const PLURAL: &str = "backup schedules";
    const MAX: usize = limits::MAX_BACKUP_TARGETS;
    const REQUIRES: Option<(FeatureLevel, &str)> =
        Some((FeatureLevel::COMMITTED, "taking snapshots and backups"));

    fn id(&self) -> ScheduleId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

impl Object for Image {
    type Id = ImageId;
    type Document = api::Image;
    const REFERENCE: fn(ImageId) -> ObjectRef = ObjectRef::Image;
    const PLURAL: &str = "images";
    const IN_PROJECT: bool = true;
    const MAX: usize = limits::MAX_IMAGES;
    const REQUIRES: Option<(FeatureLevel, &str)> =
        Some((FeatureLevel::IMAGES, "managing disk images"));

    fn id(&self) -> ImageId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn stored(&self, level: FeatureLevel) -> Cow<'_, Self> {
        self.at_level(level)
    }

    /// Includes `startup`, by which `249b1025` selects images.
    fn labels(&self) -> Cow<'_, Labels> {
        Cow::Owned(self.at_level(FeatureLevel::IMAGES).into_owned().meta.labels)
    }
}
