//! Commands that are proposed to the cluster. Each family is one record.
//!
//! A command that changes an existing object can carry the revision that its author read. A command
//! with `expected: Some(r)` is refused with
//! [`ErrorCode::Conflict`](crate::codes::ErrorCode::Conflict) if the object has changed since `r`.

use rkyv::{Archive, Deserialize, Serialize};

use super::released::SideRecords;
use super::version_1::NodeCpuV1;
use super::{
    AdmittedMachine, Blocker, Capacity, Desired, DrainPlan, FailoverPolicy, GuestControl,
    GuestNote, GuestOptions, GuestTemplate, GuestTuning, ImageCommand, Labels, MigrationCommand,
    NodeCpu, ObservedState, PoolKind, RuleKind, Strength, VolumeContent,
};
use crate::field::{self, Newest, Required};
use crate::id::{
    Epoch, Generation, GuestId, ImageId, Incarnation, NetworkId, NodeId, OperationId, PoolId,
    Revision, RuleId, VolumeId,
};
use crate::record;
use crate::record::{Kind, RawRecord, Record, RecordError, RecordWriter};

/// Defines [`Command`], with one variant for each kind of record that is a command.
macro_rules! families {
    ($($(#[$doc:meta])* $name:ident($type:ty),)*) => {
        /// A command that changes the cluster's state.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Command {
            $($(#[$doc])* $name($type),)*
        }

        impl Command {
            pub(super) fn push_to(&self, writer: &mut RecordWriter) -> Result<(), RecordError> {
                match self {
                    $(Self::$name(command) => writer.push(command),)*
                }
            }

            /// `None` if the record is not a command.
            pub(super) fn from_record(record: &RawRecord<'_>) -> Result<Option<Self>, RecordError> {
                $(if record.kind == <$type>::KIND {
                    return record.decode().map(Self::$name).map(Some);
                })*
                Ok(None)
            }

            /// Encodes the command alone, for the digest of a request. The bytes are the same in every version and at every
            /// feature level.
            ///
            /// # Errors
            /// As [`Record::encode`].
            pub fn encode(&self) -> Result<Vec<u8>, RecordError> {
                match SideRecords::split(self.clone()).0 {
                    $(Self::$name(command) => command.encode(),)*
                }
            }

            /// The required field with the highest level that the command sets, and that the released formats cannot express.
            #[must_use]
            pub fn newest_field(&self) -> Option<Newest> {
                match SideRecords::split(self.clone()).0 {
                    $(Self::$name(command) => field::newest(&command),)*
                }
            }
        }
    };
}

families! {
    /// Commands about members.
    Node(NodeCommand),
    /// Commands about guests.
    Guest(GuestCommand),
    /// Commands about migrations.
    Migration(MigrationCommand),
    /// Commands about pools, volumes, networks and placement rules.
    Resource(ResourceCommand),
    /// Commands about the cluster as a whole.
    Cluster(ClusterCommand),
    /// Commands about disk images.
    Image(ImageCommand),
    /// Raises the cluster's feature level.
    RaiseLevel(super::RaiseLevel),
    /// Commands about the replicas of a volume.
    Replica(super::ReplicaCommand),
    /// Commands about rebalancing.
    Rebalance(super::RebalanceCommand),
    /// Commands about snapshots, backups and their jobs.
    Backup(super::BackupCommand),
    /// Commands about identities and projects.
    Access(super::AccessCommand),
    /// Commands about security groups.
    SecurityGroup(super::SecurityGroupCommand),
    /// Commands about node certificates and the CA.
    Certificate(super::CertificateCommand),
    /// Commands about rolls and upgrades.
    Roll(super::RollCommand),
    /// Commands about notifications.
    Notify(super::NotifyCommand),
    /// Commands about the conditions of nodes, and the HA pause.
    Health(super::HealthCommand),
}

impl Command {
    /// The same command, allowed to use the capacity that is reserved for failover, if it has that option.
    #[must_use]
    pub fn forced(mut self) -> Self {
        if let Some(use_reserve) = self.use_reserve_mut() {
            *use_reserve = true;
        }
        if let Self::Guest(GuestCommand::Control { control, .. }) = &mut self
            && let GuestControl::Change { use_reserve, .. } = &mut **control
        {
            *use_reserve = true;
        }
        self
    }

    pub(super) const fn use_reserve_mut(&mut self) -> Option<&mut bool> {
        match self {
            Self::Node(
                NodeCommand::Cordon { use_reserve, .. } | NodeCommand::Drain { use_reserve, .. },
            )
            | Self::Guest(GuestCommand::Start { use_reserve, .. }) => Some(use_reserve),
            _ => None,
        }
    }

    pub(super) const fn plan_mut(&mut self) -> Option<&mut Option<Box<DrainPlan>>> {
        match self {
            Self::Node(NodeCommand::Drain { plan, .. } | NodeCommand::Uncordon { plan, .. })
            | Self::Cluster(ClusterCommand::ReportBlockers { plan, .. }) => Some(plan),
            _ => None,
        }
    }

    /// Whether the command can leave less room for the guests of a lost node.
    #[must_use]
    pub fn takes_room(&self) -> bool {
        match self {
            Self::Node(command) => matches!(
                command,
                NodeCommand::Cordon { .. }
                    | NodeCommand::Drain { .. }
                    | NodeCommand::Remove { .. }
                    | NodeCommand::OwnCordon { .. }
            ),
            Self::Guest(GuestCommand::Control { control, .. }) => {
                matches!(**control, GuestControl::Change { .. })
            }
            Self::Migration(MigrationCommand::PrepareWithSize { .. }) => true,
            Self::Guest(GuestCommand::Tune { tuning, .. }) => tuning.wants_standby,
            Self::Guest(command) => matches!(
                command,
                GuestCommand::Start { .. }
                    | GuestCommand::Update { .. }
                    | GuestCommand::SetPolicy { .. }
                    | GuestCommand::Configure { .. }
            ),
            _ => false,
        }
    }
}

/// Commands about members. `Cpu` is another type only in version 1 of the record.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum NodeCommand<Cpu = NodeCpu> {
    /// Admit a node, or update the report of a member.
    Join {
        /// The node's report.
        report: Box<NodeReport<Cpu>>,
        /// Admit the node even if that lowers the cluster's CPU baseline.
        lower_baseline: bool,
    },
    /// Grant the node a lease, which makes it ready.
    GrantLease {
        /// The node.
        node: NodeId,
    },
    /// The node's lease has run out by the leader's clock, with all allowances: the node is lost.
    LapseLease {
        /// The node.
        node: NodeId,
        /// The incarnation of the lease that has run out; a lease of another incarnation is not
        /// affected.
        incarnation: Incarnation,
        /// The reign of the leader that proposes this. A later leader may have renewed the lease.
        reign: Revision,
    },
    /// Replace the node's labels.
    SetLabels {
        /// The node.
        node: NodeId,
        /// The new labels; they replace all others.
        labels: Labels,
        /// The revision that the author read.
        expected: Option<Revision>,
    },
    /// Place no more guests on the node.
    Cordon {
        /// The node.
        node: NodeId,
        /// The reason, for people.
        reason: String,
        /// Whether the capacity that is reserved for failover (N+1) may be used.
        #[rkyv(with = Required<{ field::name("cordon.reserve") }, 3>)]
        use_reserve: bool,
    },
    /// Allow guests on the node again; ends a drain.
    Uncordon {
        /// The node.
        node: NodeId,
        /// The VMs that migrate back to the node.
        #[rkyv(with = Required<{ field::name("uncordon.plan") }, 3>)]
        plan: Option<Box<DrainPlan>>,
    },
    /// Migrate all guests away from the node.
    Drain {
        /// The node.
        node: NodeId,
        /// The id of the new operation.
        operation: OperationId,
        /// Where the VMs go; without a plan, each is placed when its turn comes.
        #[rkyv(with = Required<{ field::name("drain.plan") }, 3>)]
        plan: Option<Box<DrainPlan>>,
        /// Whether the capacity that is reserved for failover (N+1) may be used.
        #[rkyv(with = Required<{ field::name("drain.reserve") }, 3>)]
        use_reserve: bool,
        /// Whether the local volumes of stopped VMs migrate too.
        #[rkyv(with = Required<{ field::name("drain.stopped") }, 3>)]
        stopped_vms: bool,
        /// Whether to move all replicas to other nodes too.
        #[rkyv(with = Required<{ field::name("drain.replicas") }, 3>)]
        move_replicas: bool,
        /// If set, the VMs that cannot migrate are shut down, with this grace period. A drain in progress adopts it.
        #[rkyv(with = Required<{ field::name("drain.stop") }, 4>)]
        stop_blocked_s: Option<u32>,
    },
    /// Remove a node.
    Remove {
        /// The node.
        node: NodeId,
        /// Remove the node even if it has guests. The author must know that the node is down and
        /// stays down: its guests that other nodes can start may then be started there.
        force: bool,
    },
    /// Change a node's cordon on its own behalf. Requires feature level 4.
    OwnCordon {
        /// The node.
        node: NodeId,
        /// The change.
        change: Box<super::OwnCordon>,
    },
    /// Copy the node's VMs ahead of its drain. Requires feature level 5.
    PrepareDrain {
        /// The node.
        node: NodeId,
        /// The change.
        change: Box<super::PreparationChange>,
    },
}
record!(NodeCommand, Kind::NodeCommand, version = 2, previous = NodeCommand<NodeCpuV1>);

/// A node's report about itself. `Cpu` is another type only in version 1 of [`NodeCommand`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NodeReport<Cpu = NodeCpu> {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Its labels. Used only when the node joins; later changes need [`NodeCommand::SetLabels`].
    pub labels: Labels,
    /// The host and port at which other nodes reach it.
    pub address: String,
    /// SHA-256 of its certificate.
    pub certificate: [u8; 32],
    /// Its resources for guests.
    pub capacity: Capacity,
    /// The features of its processors.
    pub cpu: Cpu,
    /// The failure domain: nodes in the same one can fail together.
    pub failure_domain: String,
    /// Pools that the node can access.
    pub pools: Vec<PoolId>,
    /// Networks that exist on the node.
    pub networks: Vec<NetworkId>,
}

/// Commands about guests.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum GuestCommand {
    /// Create a guest, stopped.
    Create(Box<NewGuest>),
    /// Change the template of a guest that is stopped.
    Update {
        /// The guest.
        guest: GuestId,
        /// The new template.
        template: GuestTemplate,
        /// The revision that the author read.
        expected: Option<Revision>,
    },
    /// Change the guest's labels and its failover policy.
    SetPolicy {
        /// The guest.
        guest: GuestId,
        /// The new labels; they replace all others.
        labels: Labels,
        /// What happens when its node is lost.
        failover: FailoverPolicy,
        /// The revision that the author read.
        expected: Option<Revision>,
        /// The new options.
        options: GuestOptions,
    },
    /// Start the guest on a node. The scheduler has chosen the node, and the state machine checks
    /// it again.
    Start {
        /// The guest.
        guest: GuestId,
        /// The node.
        node: NodeId,
        /// The revision that the author read.
        expected: Option<Revision>,
        /// Whether the capacity that is reserved for failover (N+1) may be used.
        #[rkyv(with = Required<{ field::name("start.reserve") }, 3>)]
        use_reserve: bool,
    },
    /// Stop the guest. The owner keeps it until the owner reports that it has stopped.
    Stop {
        /// The guest.
        guest: GuestId,
        /// The revision that the author read.
        expected: Option<Revision>,
    },
    /// A report of the guest's owner.
    Report(GuestReport),
    /// Take the guest from a lost node and start it on another one under a new epoch.
    FailOver {
        /// The guest.
        guest: GuestId,
        /// The new node, chosen by the scheduler.
        node: NodeId,
    },
    /// Delete the guest, which must be stopped.
    Delete {
        /// The guest.
        guest: GuestId,
        /// The revision that the author read.
        expected: Option<Revision>,
    },
    /// Replace the VM's tuning. Requires feature level 3.
    Tune {
        /// The VM.
        guest: GuestId,
        /// The new tuning.
        tuning: Box<GuestTuning>,
        /// The revision that the author read.
        expected: Option<Revision>,
    },
    /// Pause, reboot, rename, protect or change the VM. Requires feature level 3.
    Control {
        /// The VM.
        guest: GuestId,
        /// What to do.
        control: Box<GuestControl>,
        /// The revision that the author read.
        expected: Option<Revision>,
    },
    /// Take a VM from the lost nodes that have fenced it, without starting it. Requires feature level 4.
    Release {
        /// The VM.
        guest: GuestId,
    },
    /// [`GuestCommand::Stop`] with another grace period than the VM's. Requires feature level 4.
    StopWithin {
        /// The VM.
        guest: GuestId,
        /// How long it may take to shut down before it is forced off.
        grace_seconds: u32,
        /// The revision that the author read.
        expected: Option<Revision>,
    },
    /// Make all of these edits in order, or none. Requires feature level 5.
    Configure {
        /// The VM.
        guest: GuestId,
        /// The edits.
        edits: Vec<super::GuestEdit>,
        /// The revision that the author read.
        expected: Option<Revision>,
    },
}
record!(GuestCommand, Kind::GuestCommand, version = 1; converted);

/// A guest to be created.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NewGuest {
    /// Its id.
    pub id: GuestId,
    /// Its name.
    pub name: String,
    /// Its labels.
    pub labels: Labels,
    /// Its template.
    pub template: GuestTemplate,
    /// What happens when its node is lost.
    pub failover: FailoverPolicy,
    /// Its options.
    pub options: GuestOptions,
    /// Its limits, start priority and pinning.
    #[rkyv(with = Required<{ field::name("new.tuning") }, 3>)]
    pub tuning: GuestTuning,
    /// Its other settings.
    #[rkyv(with = Required<{ field::name("new.details") }, 5>)]
    pub details: super::GuestDetails,
}

/// A report about a guest from its owner.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct GuestReport {
    /// The guest.
    pub guest: GuestId,
    /// The reporting node.
    pub node: NodeId,
    /// The epoch under which the node owns the guest.
    pub epoch: Epoch,
    /// The state of the guest.
    pub state: ObservedState,
    /// The generation that is in effect.
    pub generation: Generation,
    /// An event to raise.
    #[rkyv(with = Required<{ field::name("report.note") }, 3>)]
    pub note: Option<GuestNote>,
}

/// Commands about pools, volumes, networks and placement rules.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ResourceCommand {
    /// Register a pool.
    CreatePool {
        /// Its id.
        id: PoolId,
        /// Its name.
        name: String,
        /// Whether the nodes share its files.
        kind: PoolKind,
        /// Its path on every node that can access it.
        path: String,
    },
    /// Remove a pool, which must be empty, from the cluster's state.
    DeletePool {
        /// The pool.
        id: PoolId,
    },
    /// Register a volume.
    CreateVolume {
        /// Its id.
        id: VolumeId,
        /// Its name.
        name: String,
        /// Its pool.
        pool: PoolId,
        /// The node that has the volume; required for a local pool, `None` for a shared one.
        node: Option<NodeId>,
        /// Its size in bytes.
        size_bytes: u64,
        /// Whether it has data.
        #[rkyv(with = Required<{ field::name("create.content") }, 3>)]
        content: Option<VolumeContent>,
        /// The number of replicas. 0 in a pool that is not local, and below feature level 3.
        #[rkyv(with = Required<{ field::name("create.replicas") }, 3>)]
        replicas: u8,
        /// The image that it is a copy of.
        #[rkyv(with = Required<{ field::name("create.image") }, 4>)]
        image: Option<ImageId>,
    },
    /// Have a node that can access the volume delete its image, then remove the volume from the
    /// cluster's state. No guest may use it.
    EraseVolume {
        /// The volume.
        id: VolumeId,
    },
    /// Remove a volume from the cluster's state; no guest may use it. Its image, if it has one, is
    /// kept.
    DeleteVolume {
        /// The volume.
        id: VolumeId,
    },
    /// Register a network.
    CreateNetwork {
        /// Its id.
        id: NetworkId,
        /// Its name.
        name: String,
        /// The name of the bridge on every node that has the network.
        bridge: String,
        /// The subnet of a NAT network, in CIDR notation; `None` for the default one.
        #[rkyv(with = Required<{ field::name("create.subnet") }, 3>)]
        subnet: Option<String>,
        /// The VLAN of a bridged network.
        #[rkyv(with = Required<{ field::name("create.vlan") }, 3>)]
        vlan: Option<u16>,
        /// The options of a NAT network.
        #[rkyv(with = Required<{ field::name("create.nat") }, 5>)]
        nat: super::NatOptions,
    },
    /// Remove a network from the cluster's state; no guest may be attached to it.
    DeleteNetwork {
        /// The network.
        id: NetworkId,
    },
    /// Create a rule. It applies to later placements; running guests stay where they are.
    CreateRule {
        /// Its id.
        id: RuleId,
        /// Its name.
        name: String,
        /// Labels that select the guests.
        guests: Labels,
        /// The content of the rule.
        kind: RuleKind,
        /// Whether the rule is required or preferred.
        strength: Strength,
    },
    /// Delete a rule.
    DeleteRule {
        /// The rule.
        id: RuleId,
    },
    /// Register an RBD pool.
    CreateRbdPool {
        /// Its id.
        id: PoolId,
        /// Its name.
        name: String,
        /// The Ceph pool.
        rbd: Box<super::RbdPool>,
    },
    /// Replace the options and the key of an RBD pool.
    UpdateRbdPool {
        /// The pool.
        id: PoolId,
        /// The same Ceph pool as before.
        rbd: Box<super::RbdPool>,
    },
    /// Grow a volume. A file without replica metadata must have been extended before; an RBD image grows at the next boot.
    GrowVolume {
        /// The volume.
        id: VolumeId,
        /// Its new size.
        size_bytes: u64,
    },
    /// Reserve the quota for a larger volume, and have a node extend its file.
    BeginGrowth {
        /// The volume.
        id: VolumeId,
        /// Its new size.
        size_bytes: u64,
    },
    /// Abandon a resize, unless the file has already grown.
    CancelGrowth {
        /// The volume.
        id: VolumeId,
        /// [`Growth::began`](super::Growth::began).
        began: Revision,
    },
    /// Give a volume its new size, or release the reservation.
    EndGrowth(Box<super::GrowthReport>),
    /// Change a retained copy.
    ChangeRetained(crate::id::RetainedCopyId, Box<super::RetentionChange>),
    /// Create a local pool with options, change them, or report on a local pool.
    ChangePool(PoolId, Box<super::PoolChange>),
    /// Create a volume that presents a disk of a backup. Requires feature level 5.
    CreateBackupVolume(Box<super::NewBackupVolume>),
    /// Give a bridged network this bridge and this VLAN. Requires feature level 5.
    ChangeNetwork(NetworkId, Box<(String, Option<u16>)>),
    /// Set the MTU of a NAT network, and of those that share its subnet.
    SetNetworkMtu(NetworkId, u16),
    /// Replace [`Project::address_limit`](super::Project::address_limit).
    LimitAddresses(crate::id::ProjectId, Option<u32>),
}
record!(ResourceCommand, Kind::ResourceCommand, version = 1);

/// Commands about the cluster as a whole.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ClusterCommand {
    /// Change the settings.
    Configure {
        /// The new settings; they replace all others.
        settings: Desired,
        /// The revision that the author read.
        expected: Option<Revision>,
    },
    /// Raise the baseline of new guests to the features that all members have, after a member with
    /// fewer has left.
    RaiseBaseline,
    /// Pause an operation: it begins nothing new.
    PauseOperation {
        /// The operation.
        operation: OperationId,
    },
    /// Resume an operation.
    ResumeOperation {
        /// The operation.
        operation: OperationId,
    },
    /// Abort an operation; completed steps are not undone.
    AbortOperation {
        /// The operation.
        operation: OperationId,
        /// The reason, for people.
        reason: String,
    },
    /// Report the guests that block an operation.
    ReportBlockers {
        /// The operation.
        operation: OperationId,
        /// The first few blockers.
        blockers: Vec<Blocker>,
        /// The new plan of the drain, if it has changed.
        #[rkyv(with = Required<{ field::name("blockers.plan") }, 3>)]
        plan: Option<Box<DrainPlan>>,
        /// The first few volumes whose replicas cannot move.
        #[rkyv(with = Required<{ field::name("blockers.volumes") }, 3>)]
        volumes: Vec<super::VolumeBlocker>,
    },
    /// A leader was elected. Its reign begins at the revision of this command, and the previous
    /// reign ends.
    Lead {
        /// The leader.
        node: NodeId,
    },
    /// A member has admitted a host, which may now join.
    Admit {
        /// The current report of the member, which is applied too.
        by: Box<NodeReport>,
        /// The host.
        machine: AdmittedMachine,
    },
    /// Revoke the admission of a host that has not joined. Requires feature level 3.
    Revoke {
        /// The ID in the host's certificate.
        node: NodeId,
    },
    /// From a node whose clock is well behind the cluster time: return to the leader's clock. Requires feature level 4.
    SetTimeBack {
        /// The node.
        node: NodeId,
        /// Its clock, which must agree with the leader's.
        clock: crate::id::Timestamp,
    },
}
record!(ClusterCommand, Kind::ClusterCommand, version = 1);
