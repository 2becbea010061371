//! More commands for tests, without the options that most tests do not care about. None expects a revision.

use godwit_proto::cluster::{
    BackupCommand, Command, DrainPlan, Entry, EntryHeader, FailoverPolicy, FeatureLevel,
    GuestCommand, GuestTemplate, GuestTuning, ImageCommand, Labels, MigrationCommand, NodeCommand,
    PoolChange, RaiseLevel, ResourceCommand,
};
use godwit_proto::id::{Epoch, GuestId, ImageId, JobId, MigrationId, NodeId, PoolId, Timestamp};

pub(crate) use crate::commands::*;
use crate::state::State;

/// An entry without a request ID or an identity.
pub(crate) fn entry(now: Timestamp, command: Command) -> Entry {
    let header = EntryHeader {
        now,
        actor: "test".into(),
        request: None,
        identity: None,
    };
    Entry { header, command }
}

/// Raises the feature level with the support of all members.
pub(crate) fn raise_level(state: &State, level: FeatureLevel) -> Command {
    let supporters = state.nodes().map(|node| node.id).collect();
    Command::RaiseLevel(RaiseLevel { level, supporters })
}

/// Ends a node's current lease in the name of the current leader.
pub(crate) fn lapse(state: &State, node: NodeId) -> Command {
    let incarnation = state.lease(node).map(|lease| lease.incarnation);
    Command::Node(NodeCommand::LapseLease {
        node,
        incarnation: incarnation.unwrap_or_default(),
        reign: state.reign(),
    })
}

pub(crate) fn cordon(node: NodeId, reason: &str) -> Command {
    Command::Node(NodeCommand::Cordon {
        node,
        reason: reason.into(),
        use_reserve: false,
    })
}

/// Uncordons a node, and calls the VMs of `plan` back to it.
pub(crate) fn restore(plan: DrainPlan) -> Command {
    let (node, plan) = (plan.node, Some(Box::new(plan)));
    Command::Node(NodeCommand::Uncordon { node, plan })
}

pub(crate) fn uncordon(node: NodeId) -> Command {
    Command::Node(NodeCommand::Uncordon { node, plan: None })
}

pub(crate) fn remove(node: NodeId, force: bool) -> Command {
    Command::Node(NodeCommand::Remove { node, force })
}

pub(crate) fn stop(guest: GuestId) -> Command {
    let expected = None;
    Command::Guest(GuestCommand::Stop { guest, expected })
}

pub(crate) fn stop_within(guest: GuestId, grace_seconds: u32) -> Command {
    Command::Guest(GuestCommand::StopWithin {
        guest,
        grace_seconds,
        expected: None,
    })
}

pub(crate) fn delete(guest: GuestId) -> Command {
    let expected = None;
    Command::Guest(GuestCommand::Delete { guest, expected })
}

pub(crate) fn update(guest: GuestId, template: GuestTemplate) -> Command {
    Command::Guest(GuestCommand::Update {
        guest,
        template,
        expected: None,
    })
}

/// Sets the default tuning, except for `edit`.
pub(crate) fn tune(guest: GuestId, edit: impl FnOnce(&mut GuestTuning)) -> Command {
    let mut tuning = Box::default();
    edit(&mut tuning);
    Command::Guest(GuestCommand::Tune {
        guest,
        tuning,
        expected: None,
    })
}

/// Sets the labels and the failover policy, and resets the options.
pub(crate) fn set_policy(guest: GuestId, labels: Labels, failover: FailoverPolicy) -> Command {
    Command::Guest(GuestCommand::SetPolicy {
        guest,
        labels,
        failover,
        expected: None,
        options: Default::default(),
    })
}

pub(crate) fn prepare_in_place(migration: MigrationId, guest: GuestId) -> Command {
    Command::Migration(MigrationCommand::PrepareInPlace { migration, guest })
}

/// Completes a migration without a receipt, so its memory has yet to arrive.
pub(crate) fn complete(migration: MigrationId, epoch: Epoch) -> Command {
    Command::Migration(MigrationCommand::Complete {
        migration,
        epoch,
        receipt: None,
    })
}

pub(crate) fn change_pool(pool: PoolId, change: PoolChange) -> Command {
    Command::Resource(ResourceCommand::ChangePool(pool, Box::new(change)))
}

pub(crate) fn create_image(id: ImageId, name: &str, size_bytes: u64, home: NodeId) -> Command {
    Command::Image(ImageCommand::Create {
        id,
        name: name.into(),
        size_bytes,
        digest: [7; 32],
        home,
        startup: None,
        provisioning: Default::default(),
    })
}

/// Ends the first attempt of a job with an empty result.
pub(crate) fn finish_job(job: JobId, sizes: Vec<u64>) -> Command {
    Command::Backup(BackupCommand::FinishJob {
        job,
        attempt: 1,
        sizes,
        result: Box::default(),
    })
}
