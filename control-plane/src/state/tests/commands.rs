//! Commands for tests, without the options that most tests do not care about. None expects a revision.

use godwit_proto::cluster::{
    AbortCause, BackupCommand, ClusterCommand, Command, Desired, Entry, EntryHeader,
    FailoverPolicy, FeatureLevel, GuestCommand, GuestControl, GuestTemplate, GuestTuning,
    ImageCommand, Labels, MigrationCommand, MigrationReason, NodeCommand, NodeReport, PoolKind,
    RaiseLevel, ResourceCommand,
};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{
    Epoch, GuestId, ImageId, JobId, MigrationId, NodeId, PoolId, Timestamp, VolumeId,
};
use godwit_proto::migrate::Terms;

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

/// Changes only the settings that `edit` sets.
pub(crate) fn configure(state: &State, edit: impl FnOnce(&mut Desired)) -> Command {
    let (mut settings, expected) = (state.settings().unchanged(), None);
    edit(&mut settings);
    Command::Cluster(ClusterCommand::Configure { settings, expected })
}

/// Raises the feature level with the support of all members.
pub(crate) fn raise_level(state: &State, level: FeatureLevel) -> Command {
    let supporters = state.nodes().map(|node| node.id).collect();
    Command::RaiseLevel(RaiseLevel { level, supporters })
}

pub(crate) fn join(report: NodeReport, lower_baseline: bool) -> Command {
    Command::Node(NodeCommand::Join {
        report: Box::new(report),
        lower_baseline,
    })
}

pub(crate) fn grant_lease(node: NodeId) -> Command {
    Command::Node(NodeCommand::GrantLease { node })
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

pub(crate) fn uncordon(node: NodeId) -> Command {
    Command::Node(NodeCommand::Uncordon { node, plan: None })
}

pub(crate) fn remove(node: NodeId, force: bool) -> Command {
    Command::Node(NodeCommand::Remove { node, force })
}

pub(crate) fn start(guest: GuestId, node: NodeId) -> Command {
    Command::Guest(GuestCommand::Start {
        guest,
        node,
        expected: None,
        use_reserve: false,
    })
}

pub(crate) fn stop(guest: GuestId) -> Command {
    let expected = None;
    Command::Guest(GuestCommand::Stop { guest, expected })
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

pub(crate) fn control(guest: GuestId, control: GuestControl) -> Command {
    Command::Guest(GuestCommand::Control {
        guest,
        control: Box::new(control),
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

/// Begins a migration that a user has asked for, on the default terms.
pub(crate) fn prepare(migration: MigrationId, guest: GuestId, target: NodeId) -> Command {
    Command::Migration(MigrationCommand::Prepare {
        migration,
        guest,
        target,
        reason: MigrationReason::Asked,
        terms: Terms::default(),
        expected: None,
    })
}

pub(crate) fn open_window(migration: MigrationId) -> Command {
    Command::Migration(MigrationCommand::OpenWindow { migration })
}

/// Completes a migration without a receipt, so its memory has yet to arrive.
pub(crate) fn complete(migration: MigrationId, epoch: Epoch) -> Command {
    Command::Migration(MigrationCommand::Complete {
        migration,
        epoch,
        receipt: None,
    })
}

pub(crate) fn abort(migration: MigrationId, cause: AbortCause, error: CodedError) -> Command {
    Command::Migration(MigrationCommand::Abort {
        migration,
        cause,
        error,
    })
}

pub(crate) fn create_pool(id: PoolId, name: &str, kind: PoolKind, path: &str) -> Command {
    Command::Resource(ResourceCommand::CreatePool {
        id,
        name: name.into(),
        kind,
        path: path.into(),
    })
}

/// Creates a volume without replicas, and without a record of its content.
pub(crate) fn create_volume(
    id: VolumeId,
    name: &str,
    pool: PoolId,
    node: Option<NodeId>,
    size_bytes: u64,
) -> Command {
    Command::Resource(ResourceCommand::CreateVolume {
        id,
        name: name.into(),
        pool,
        node,
        size_bytes,
        content: None,
        replicas: 0,
        image: None,
    })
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
