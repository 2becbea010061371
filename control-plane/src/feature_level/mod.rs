//! Decides when the cluster's feature level rises, and which commands and nodes it admits.
//!
//! The leader makes these checks before it writes to the log, because a member that cannot read an entry cannot read past
//! it either, even if the state would reject the command.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::cluster::{
    BackupCommand, ClusterCommand, Command, FeatureLevel, GuestCommand, GuestControl,
    HealthCommand, HostFinding, Identity, Image, Job, MigrationCommand, MigrationReason, Node,
    NodeCommand, NodeProcessor, NotifyCommand, Object, RaiseLevel, Rebalance, ReplicaChange,
    SecurityGroup, SecurityGroupCommand, StandbyChange, Task, WriterReport,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;

use crate::state::State;

/// The most nodes that an error names.
const MAX_NAMED: usize = 8;
const MIGRATING_VOLUMES: &str = "migrating a VM with local volumes";
const STOP_BLOCKED: (FeatureLevel, &str) = (FeatureLevel::OPERATIONS, "stopping VMs for a drain");

/// What a command needs that not every version has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// The lowest level that has it.
    pub level: FeatureLevel,
    /// Its name in messages.
    pub feature: Cow<'static, str>,
}

impl Requirement {
    /// The error of a node that does not know which members lack the level.
    #[must_use]
    pub fn error(&self) -> CodedError {
        let Self { level, feature } = self;
        let text = format!("{feature} requires feature level {level} on every node");
        CodedError::new(ErrorCode::FeatureLevel, text)
            .with_fix("upgrade and start all nodes (`godwit doctor` lists them), then try again")
    }
}

/// The releases below feature level 3, in messages. This version reads their data, but does not support their processes.
pub const UNSUPPORTED_RELEASES: &str = "an unsupported Godwit release (0126b1b or 249b1025)";

/// What the migration of a VM with local volumes needs: they migrate as replicas.
pub const LOCAL_VOLUMES: Requirement = Requirement {
    level: FeatureLevel::COMMITTED,
    feature: Cow::Borrowed(MIGRATING_VOLUMES),
};

/// The requirement of a command, if it is above the committed level. A new command gets an arm here. A new field declares
/// its own level, and a new kind of resource sets [`Object::REQUIRES`].
#[must_use]
pub fn requirement(state: &State, command: &Command) -> Option<Requirement> {
    const NOTHING: (FeatureLevel, &str) = (FeatureLevel::INITIAL, "");
    let is_emulated = |node: &Node| node.cpu.processor != NodeProcessor::Kvm;
    let (level, feature) = match command {
        Command::Resource(command) => command.requires().unwrap_or(NOTHING),
        Command::Replica(command) => match command.change {
            ReplicaChange::Confirm(..)
            | ReplicaChange::Report(
                _,
                WriterReport::Generation(..)
                | WriterReport::Diverged(_)
                | WriterReport::UnconfirmedFlush(_)
                | WriterReport::CannotScrub
                | WriterReport::Conflict { .. }
                | WriterReport::Damage { .. },
            ) => (FeatureLevel::OPERATIONS, "verifying a replica"),
            ReplicaChange::AddMetadata
            | ReplicaChange::Mismatch { .. }
            | ReplicaChange::Report(_, WriterReport::Mismatch { .. }) => {
                (FeatureLevel::HEALTH, "verifying data against its digests")
            }
            ReplicaChange::Yield(..) => (FeatureLevel::HEALTH, "ending a copy in a full pool"),
            ReplicaChange::Shared(..) => {
                (FeatureLevel::HEALTH, "sharing the blocks of a new replica")
            }
            ReplicaChange::CancelScrub => (FeatureLevel::OPERATIONS, "canceling a scrub"),
            ReplicaChange::ClearDamage => (FeatureLevel::OPERATIONS, "clearing a volume's damage"),
            _ => (FeatureLevel::COMMITTED, "replicating a volume"),
        },
        Command::Backup(BackupCommand::StopForRollback { .. }) => {
            (FeatureLevel::OPERATIONS, "stopping a VM for a rollback")
        }
        Command::Backup(
            BackupCommand::ReportFindings { .. }
            | BackupCommand::ReportLost { .. }
            | BackupCommand::ReportBackups { .. }
            | BackupCommand::AnnounceDeletion { .. }
            | BackupCommand::ReportFound { .. }
            | BackupCommand::ChangeLastBackup(_),
        ) => (FeatureLevel::OPERATIONS, "recording damage to backups"),
        Command::Backup(BackupCommand::CreateJob(_, task))
            if matches!(**task, Task::Repair { .. }) =>
        {
            (FeatureLevel::OPERATIONS, "repairing backups")
        }
        Command::Backup(BackupCommand::CreateJob(_, task))
            if matches!(**task, Task::RestoreInPlace { .. }) =>
        {
            (FeatureLevel::HEALTH, "restoring over an existing VM")
        }
        Command::Backup(BackupCommand::ReplicateJob { .. }) => {
            (FeatureLevel::OPERATIONS, "replicating the volumes of a job")
        }
        Command::Guest(GuestCommand::Release { .. }) => {
            (FeatureLevel::OPERATIONS, "releasing a fenced VM")
        }
        Command::Roll(_) => godwit_proto::cluster::Roll::REQUIRES.unwrap_or(NOTHING),
        Command::Notify(NotifyCommand::Change(..)) => (FeatureLevel::HEALTH, "changing a receiver"),
        Command::Notify(NotifyCommand::Report(_, findings))
            if findings.iter().any(HostFinding::needs_level_5) =>
        {
            (
                FeatureLevel::HEALTH,
                "reporting the expiry of a trusted certificate",
            )
        }
        Command::Notify(_) => godwit_proto::cluster::Receiver::REQUIRES.unwrap_or(NOTHING),
        Command::Health(HealthCommand::Report(..)) => {
            (FeatureLevel::HEALTH, "reporting a node's conditions")
        }
        Command::Health(_) => (FeatureLevel::HEALTH, "pausing HA"),
        Command::Rebalance(_) => Rebalance::REQUIRES.unwrap_or(NOTHING),
        Command::SecurityGroup(SecurityGroupCommand::ConfirmOpen(_)) => {
            (FeatureLevel::OPERATIONS, "confirming an open VM")
        }
        Command::Node(NodeCommand::Drain {
            stop_blocked_s: Some(_),
            ..
        }) => STOP_BLOCKED,
        Command::Guest(GuestCommand::Control { control, .. })
            if matches!(**control, GuestControl::Park(_)) =>
        {
            STOP_BLOCKED
        }
        Command::Guest(GuestCommand::Control { control, .. })
            if let GuestControl::Standby(command) = &**control =>
        {
            match command.change {
                StandbyChange::SwitchOver | StandbyChange::ArmOutdated => {
                    (FeatureLevel::HEALTH, "a switchover in a drain")
                }
                _ => (FeatureLevel::OPERATIONS, "a standby"),
            }
        }
        Command::SecurityGroup(_) => SecurityGroup::REQUIRES.unwrap_or(NOTHING),
        Command::Backup(_) => Job::REQUIRES.unwrap_or(NOTHING),
        Command::Access(_) => Identity::REQUIRES.unwrap_or(NOTHING),
        Command::Certificate(_) => (
            FeatureLevel::COMMITTED,
            "rotating certificates or replacing the CA",
        ),
        Command::Guest(GuestCommand::StopWithin { .. }) => (
            FeatureLevel::OPERATIONS,
            "storing the grace period of a stop",
        ),
        Command::Node(NodeCommand::PrepareDrain { .. }) => {
            (FeatureLevel::HEALTH, "preparing a drain")
        }
        Command::Node(NodeCommand::OwnCordon { .. }) => {
            (FeatureLevel::OPERATIONS, "storing the cause of a cordon")
        }
        Command::Guest(GuestCommand::Configure { .. }) => (
            FeatureLevel::HEALTH,
            "changing several settings of a VM atomically",
        ),
        Command::Guest(GuestCommand::Control { control, .. })
            if matches!(**control, GuestControl::Describe(_)) =>
        {
            (FeatureLevel::HEALTH, "this setting")
        }
        Command::Guest(GuestCommand::Control { control, .. })
            if matches!(**control, GuestControl::Rescue(_)) =>
        {
            (FeatureLevel::HEALTH, "a rescue boot")
        }
        Command::Guest(GuestCommand::Tune { .. }) => (
            FeatureLevel::COMMITTED,
            "setting a VM's limits, start priority or pinning",
        ),
        Command::Guest(GuestCommand::Control { control, .. })
            if matches!(**control, GuestControl::UseVolume(..)) =>
        {
            (FeatureLevel::OPERATIONS, "recording the use of a volume")
        }
        Command::Guest(GuestCommand::Control { .. }) => (
            FeatureLevel::COMMITTED,
            "pausing, rebooting, renaming, protecting or changing a running VM",
        ),
        Command::Migration(
            MigrationCommand::Prepare { reason, .. }
            | MigrationCommand::PrepareWithVolumes { reason, .. }
            | MigrationCommand::PrepareOffline { reason, .. },
        ) if matches!(
            reason,
            MigrationReason::HostFault | MigrationReason::PlacementRule
        ) =>
        {
            (FeatureLevel::HEALTH, "migrating a VM off a faulty host")
        }
        Command::Migration(MigrationCommand::PrepareInPlace { .. }) => {
            (FeatureLevel::COMMITTED, "upgrading a VM in place")
        }
        Command::Migration(MigrationCommand::PrepareWithSize { .. }) => (
            FeatureLevel::OPERATIONS,
            "resizing a VM as part of a migration",
        ),
        Command::Image(_) => Image::REQUIRES.unwrap_or(NOTHING),
        Command::Migration(MigrationCommand::PrepareWithVolumes { .. }) => {
            (LOCAL_VOLUMES.level, MIGRATING_VOLUMES)
        }
        Command::Migration(MigrationCommand::PrepareOffline { .. }) => {
            (FeatureLevel::COMMITTED, "migrating a stopped VM")
        }
        Command::Node(NodeCommand::Join { report, .. })
            if report.cpu.processor != NodeProcessor::Kvm
                && !state.node(report.id).is_some_and(is_emulated) =>
        {
            (FeatureLevel::IMAGES, "a node without KVM")
        }
        Command::Cluster(ClusterCommand::Configure { settings, .. })
            if settings.reserve_failover_capacity == Some(true)
                && !state.keeps_room_for_node_loss() =>
        {
            (FeatureLevel::IMAGES, "reserving failover capacity (N+1)")
        }
        Command::Cluster(ClusterCommand::SetTimeBack { .. }) => {
            (FeatureLevel::OPERATIONS, "setting the cluster time back")
        }
        Command::Cluster(ClusterCommand::Revoke { .. }) => {
            (FeatureLevel::COMMITTED, "revoking an admission")
        }
        _ => NOTHING,
    };
    let needed = match command.newest_field() {
        Some(field) if field.level > level => Requirement {
            level: field.level,
            feature: match field.name.to_string().as_str() {
                "new.details" => "a description, a LAN address or the setting `ports`".into(),
                "create.nat" => "a separate or private network, or its MTU".into(),
                "rule.outbound" => "an outbound rule".into(),
                name => format!("setting the field `{name}`").into(),
            },
        },
        _ => Requirement {
            level,
            feature: feature.into(),
        },
    };
    (needed.level > state.feature_level()).then_some(needed)
}

/// The error for the daemon of `node`, which supports less than feature level 3.
#[must_use]
pub fn unsupported_daemon(node: &str) -> CodedError {
    let text = format!("node {node} runs {UNSUPPORTED_RELEASES}");
    CodedError::new(ErrorCode::FeatureLevel, text).with_fix(
        "upgrade the cluster to 0.2.0 first, or stop all VMs and nodes, and start the nodes with this version",
    )
}

/// The error for a request that needs a newer process than that of `vm`.
#[must_use]
pub fn unsupported_process(vm: &str) -> CodedError {
    let text = format!("VM {vm} was started by {UNSUPPORTED_RELEASES}");
    CodedError::new(ErrorCode::WrongState, text).with_fix("stop the VM and start it again")
}

/// The error for the migration of `vm` before its volumes have been converted (REP-12).
#[must_use]
pub fn unconverted_disks(vm: &str) -> CodedError {
    let text = format!(
        "VM {vm} cannot migrate: its local disks have not been converted since the upgrade from 0126b1b or 249b1025"
    );
    CodedError::new(ErrorCode::WrongState, text).with_fix(
        "upgrade and start all nodes; if the VM was started before the upgrade, stop it and start it again",
    )
}

/// Checks that a host that supports up to `supported` may become a member.
///
/// # Errors
/// It could not read the cluster's log, or its release is not supported.
pub fn check_new_node(state: &State, supported: FeatureLevel) -> Result<(), CodedError> {
    let level = state.feature_level();
    let text = if supported < FeatureLevel::COMMITTED {
        format!("this host runs {UNSUPPORTED_RELEASES}, which supports at most level 2")
    } else if supported < level {
        format!(
            "the cluster is at feature level {level}, but this host's version of Godwit supports at most level {supported}"
        )
    } else {
        return Ok(());
    };
    Err(CodedError::new(ErrorCode::FeatureLevel, text)
        .with_fix("install the version that the cluster's nodes run, then try again"))
}

/// Checks that the cluster can have a node in this `role`: a witness or a worker.
///
/// # Errors
/// A member may be unable to read a witness's record, or would trust a worker like any other node.
pub fn check_new_role(state: &State, role: &str) -> Result<(), CodedError> {
    let needed = FeatureLevel::COMMITTED;
    if state.feature_level() >= needed {
        return Ok(());
    }
    let text = format!("a {role} requires feature level {needed} on every node");
    Err(CodedError::new(ErrorCode::FeatureLevel, text).with_fix(
        "upgrade and start all nodes (`godwit doctor` lists them), then try again; the token is still valid",
    ))
}

/// The levels that members have reported to the leader. They are not in the log, which older members must be able to read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reports(BTreeMap<NodeId, FeatureLevel>);

impl Reports {
    /// Records the highest level that a node supports.
    pub fn insert(&mut self, node: NodeId, level: FeatureLevel) {
        self.0.insert(node, level);
    }

    /// Takes newer reports, and forgets nodes that are no longer members.
    pub fn update(&mut self, state: &State, newer: &Self) {
        self.0.extend(&newer.0);
        self.0.retain(|node, _| state.node(*node).is_some());
    }

    /// The members that are not known to support `level`.
    pub fn below<'a>(
        &'a self,
        state: &'a State,
        level: FeatureLevel,
    ) -> impl Iterator<Item = &'a Node> {
        let is_below = move |node: &&Node| self.0.get(&node.id).is_none_or(|has| *has < level);
        state.nodes().filter(is_below)
    }

    /// The command that raises the level as far as every member supports, if that is possible.
    ///
    /// A removed node stays among the `voters` for a moment. If it could not read the command, it could not acknowledge any
    /// later entry either, including the one that ends its vote.
    #[must_use]
    pub fn raise(&self, state: &State, voters: &BTreeSet<NodeId>) -> Option<RaiseLevel> {
        let mut level = FeatureLevel::SUPPORTED;
        for node in state.nodes().map(|node| &node.id).chain(voters) {
            level = level.min(*self.0.get(node)?);
        }
        (level > state.feature_level() && level >= FeatureLevel::COMMITTED).then(|| RaiseLevel {
            level,
            supporters: state.nodes().map(|node| node.id).collect(),
        })
    }

    /// Checks that no member has reported a release below feature level 3.
    ///
    /// # Errors
    /// The error names those that have.
    pub fn check_supported(&self, state: &State) -> Result<(), CodedError> {
        let below = self.below(state, FeatureLevel::COMMITTED);
        let known = below.filter(|node| self.0.contains_key(&node.id));
        let names: Vec<&str> = known.map(|node| node.meta.name.as_str()).collect();
        match names.is_empty() {
            true => Ok(()),
            false => Err(unsupported_daemon(&list(&names))),
        }
    }

    /// Checks whether a command that needs more than the committed level may be written.
    ///
    /// Level 2 cannot be in the log. It is assumed, so that a node that is down takes no features from a cluster that has been
    /// using them.
    ///
    /// # Errors
    /// The error names the nodes to upgrade.
    pub fn check(&self, state: &State, needed: Requirement) -> Result<(), CodedError> {
        self.check_supported(state)?;
        let Requirement { level, feature } = needed;
        if level < FeatureLevel::COMMITTED {
            return Ok(());
        }
        let below = self.below(state, level);
        let names: Vec<&str> = below.map(|node| node.meta.name.as_str()).collect();
        let fix = match names.is_empty() {
            true => "try again in a few seconds, when the leader has raised the level".into(),
            false => format!(
                "upgrade and start these nodes, or remove them: {}",
                list(&names)
            ),
        };
        let text = format!("{feature} requires feature level {level} on every node");
        Err(CodedError::new(ErrorCode::FeatureLevel, text).with_fix(fix))
    }
}

/// The first few names, and the number of the others.
#[must_use]
pub fn list(names: &[&str]) -> String {
    match names.split_at_checked(MAX_NAMED) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
}
