//! The conflict table: which action on a VM is possible during which activity (OPS-03).
//!
//! Commands are rejected by it, and jobs and planners wait by it. A stop and a failover have no row: they wait for nothing.
//! A restore in place counts as a rollback.

/// Something that a user, a job or a planner is about to do to a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VmAction {
    /// Start it.
    Start,
    /// Change its configuration while it is stopped.
    Edit,
    /// Delete it.
    Delete,
    /// Pause it.
    Pause,
    /// Resume it.
    Resume,
    /// Reboot it.
    Reboot,
    /// Reset it.
    Reset,
    /// Rename it. A migration's target of a released version compares the name with the source's.
    Rename,
    /// Turn failover on or off, which a migration's target would not learn.
    SetFailover,
    /// Change its hardware while it runs.
    ChangeHardware,
    /// Give it the size for which it has migrated. Jobs that were queued meanwhile wait for that.
    ResizeMigrated,
    /// Grow one of its disks. Both ends of a migration must see the same size.
    ResizeDisk,
    /// Scrub or recover one of its disks, cancel its move, or remove a replica.
    EditReplicas,
    /// Move one of its disks to another pool. A rollback would replace it with a disk that does not move.
    MoveDisk,
    /// Migrate it at a user's request.
    Migrate,
    /// Migrate it live for an urgent drain, such as that of a host that is shutting down. It waits for no job.
    Evacuate,
    /// Migrate it for a drain, or back afterwards. A backup may take hours, so it does not delay maintenance.
    Drain,
    /// Migrate it for a rebalance, which yields to every job.
    Rebalance,
    /// Move it to a new process on its node.
    Upgrade,
    /// Queue a job that reads its disks.
    QueueRead,
    /// Begin to read its disks, for a job or an export.
    Read,
    /// Queue a rollback.
    QueueRollback,
    /// Begin a rollback.
    BeginRollback,
    /// Complete a rollback.
    ReplaceDisks,
    /// Have a standby. It blocks nothing: an activity that excludes it removes it.
    Standby,
}

/// What an operation in progress is doing to a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// It is migrating live, or to a new process on its node.
    Migration,
    /// It has migrated, and still needs memory from the source.
    PostCopy,
    /// It is stopped, and its disks are migrating.
    OfflineMigration,
    /// It is shutting down to start again.
    Reboot,
    /// Its node is changing its hardware.
    HardwareChange,
    /// One of its disks is moving to another pool.
    VolumeMove,
    /// A job will read its disks, or is replicating what it has read.
    PendingRead,
    /// A snapshot, clone or template is reading its disks. An interruption fails it.
    Copy,
    /// The same for a snapshot that includes its memory.
    MemorySnapshot,
    /// A backup is reading its disks. It starts again after an interruption.
    Backup,
    /// A rollback has yet to begin.
    QueuedRollback,
    /// A rollback is preparing its new disks.
    Rollback,
    /// One of its snapshots is being cloned.
    SnapshotClone,
    /// One of its disks is growing, so the length of the file is not known.
    Resize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    Allow,
    /// The action proceeds, and the activity fails or starts again.
    Interrupt,
    /// These cells are frozen: an old log entry must keep its result.
    Exclude,
    ExcludeFromLevel4,
}

/// A new action or activity does not compile until each of its cells is decided.
#[rustfmt::skip]
pub(super) const fn rule(action: VmAction, activity: Activity) -> Rule {
    use Rule::{Allow as OK, Exclude as NO, ExcludeFromLevel4 as NO4, Interrupt as INT};
    let [migration, post_copy, offline, reboot, hardware, volume_move, pending, copy, backup, queued, rollback, clone, resize] = match action {
        //                           migr post offl boot hw   move pend copy back q.rb rb   clon size
        VmAction::Start          => [OK,  OK,  NO,  OK,  OK,  OK,  OK,  INT, INT, OK,  OK,  OK,  OK],
        VmAction::Edit           => [OK,  OK,  NO,  OK,  OK,  OK,  OK,  INT, INT, NO4, NO4, OK,  OK],
        VmAction::Delete         => [OK,  OK,  NO,  OK,  OK,  OK,  INT, INT, INT, OK,  OK,  OK,  OK],
        VmAction::Pause          => [NO,  OK,  OK,  NO,  OK,  OK,  NO,  NO,  NO,  NO,  NO,  NO,  OK],
        VmAction::Resume         => [NO,  OK,  OK,  NO,  OK,  OK,  OK,  OK,  OK,  OK,  OK,  OK,  OK],
        VmAction::Reboot         => [NO,  OK,  OK,  NO,  INT, OK,  OK,  INT, INT, OK,  OK,  OK,  OK],
        VmAction::Reset          => [NO,  NO,  NO,  NO,  OK,  OK,  NO,  NO,  NO,  NO,  NO,  NO,  OK],
        VmAction::Rename         => [NO,  OK,  NO,  OK,  OK,  OK,  NO,  NO,  NO,  NO,  NO,  NO,  OK],
        VmAction::SetFailover    => [NO,  OK,  OK,  OK,  OK,  OK,  OK,  OK,  OK,  OK,  OK,  OK,  OK],
        VmAction::ChangeHardware => [NO,  NO,  OK,  NO,  OK,  OK,  NO,  NO,  NO,  NO,  NO,  NO,  OK],
        VmAction::ResizeMigrated => [NO,  NO,  OK,  NO,  OK,  OK,  OK,  NO,  NO,  OK,  NO,  OK,  OK],
        VmAction::ResizeDisk     => [NO,  NO,  NO,  OK,  OK,  OK,  NO,  NO,  NO,  NO,  NO,  NO,  OK],
        VmAction::EditReplicas   => [NO,  OK,  NO,  OK,  OK,  OK,  OK,  OK,  OK,  OK,  OK,  OK,  OK],
        VmAction::MoveDisk       => [NO,  OK,  NO,  OK,  OK,  OK,  OK,  OK,  OK,  NO4, NO4, OK,  OK],
        VmAction::Migrate        => [NO,  OK,  NO,  NO,  NO,  NO,  OK,  INT, INT, OK,  NO4, OK,  NO4],
        VmAction::Evacuate       => [NO,  OK,  NO,  NO,  NO,  NO,  OK,  INT, INT, OK,  INT, OK,  NO4],
        VmAction::Drain          => [NO,  OK,  NO,  NO,  NO,  NO,  OK,  NO4, INT, OK,  NO4, OK,  NO4],
        VmAction::Rebalance      => [NO,  NO4, NO,  NO,  NO,  NO,  NO4, NO4, NO4, NO4, NO4, OK,  NO4],
        VmAction::Upgrade        => [NO,  NO,  NO,  NO,  NO,  NO,  OK,  NO4, INT, OK,  NO4, OK,  NO4],
        VmAction::QueueRead      => [OK,  OK,  OK,  OK,  OK,  OK,  OK,  OK,  OK,  NO4, NO4, OK,  OK],
        VmAction::Read           => [NO,  NO,  NO,  NO,  NO,  OK,  OK,  OK,  OK,  OK,  NO4, OK,  NO4],
        VmAction::QueueRollback  => [OK,  OK,  OK,  OK,  OK,  NO4, NO4, NO4, NO4, NO,  NO,  OK,  OK],
        VmAction::BeginRollback  => [NO4, OK,  NO4, OK,  NO4, OK,  OK,  NO4, NO4, OK,  OK,  OK,  NO4],
        VmAction::ReplaceDisks   => [OK,  OK,  NO,  OK,  OK,  OK,  OK,  NO4, NO4, OK,  OK,  OK,  NO4],
        VmAction::Standby        => [NO,  NO,  NO,  NO,  NO,  NO,  OK,  OK,  OK,  OK,  OK,  OK,  NO],
    };
    match activity {
        Activity::Migration => migration,
        Activity::PostCopy => post_copy,
        Activity::OfflineMigration => offline,
        Activity::Reboot => reboot,
        Activity::HardwareChange => hardware,
        Activity::VolumeMove => volume_move,
        Activity::PendingRead => pending,
        // Both need the dirty log.
        Activity::MemorySnapshot if matches!(action, VmAction::Standby) => NO,
        Activity::Copy | Activity::MemorySnapshot => copy,
        Activity::Backup => backup,
        Activity::QueuedRollback => queued,
        Activity::Rollback => rollback,
        Activity::SnapshotClone => clone,
        Activity::Resize => resize,
    }
}

impl Activity {
    /// Whether it takes seconds, whatever the size of the VM's disks.
    #[must_use]
    pub const fn is_brief(self) -> bool {
        matches!(
            self,
            Self::PostCopy | Self::Reboot | Self::HardwareChange | Self::Resize
        )
    }
}
