//! What a worker may ask of other nodes, and propose to the leader (`docs/spec/workers.md`).

#[cfg(test)]
mod tests;

use godwit_control_plane::state::State;
use godwit_proto::cluster::{
    BackupCommand, CertificateCommand, ClusterCommand, Command, CordonCause, Entry, GuestCommand,
    GuestControl, GuestFact, HealthCommand, Job, JobPhase, Labels, MigrationCommand, Node,
    NodeCommand, NotifyCommand, OperationKind, OwnCordon, PoolChange, PreparationChange,
    ReplicaChange, ResourceCommand, RetentionChange, Task, released_text,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::firmware::Firmware;
use godwit_proto::id::{GuestId, JobId, MigrationId, NodeId};
use godwit_proto::peer::{DataRequest, HistoryRequest, PeerRequest, StandbyQuery};

/// Checks a request of a worker, before the checks that apply to all nodes.
pub(crate) fn check_request(
    state: &State,
    id: NodeId,
    request: &PeerRequest,
) -> Result<(), CodedError> {
    match (Worker { state, id }).may_request(request) {
        true => Ok(()),
        false => Err(denied(id, "send this request")),
    }
}

/// Checks an entry that a worker proposes, and names the worker as its author. [`super::authorize::check`] must pass too:
/// it decides which end of a migration, or which replica, a node may report on.
pub(crate) fn screen_entry(state: &State, id: NodeId, entry: &mut Entry) -> Result<(), CodedError> {
    if entry.header.identity.is_some() || !(Worker { state, id }).may_propose(&entry.command) {
        return Err(denied(id, "make this change"));
    }
    let name = state
        .node(id)
        .map_or_else(|| id.to_string(), |node| node.meta.name.clone());
    let forced = match &entry.command {
        Command::Guest(GuestCommand::Report(report)) => {
            match report.note.as_ref().and_then(|note| note.fact.as_ref()) {
                Some(GuestFact::ForcedOff(forced)) => Some(*forced),
                _ if state.has_level_4() => None,
                _ => released_text::forced_in(&entry.header.actor),
            }
        }
        _ => None,
    };
    // Below level 4, the state recognizes a worker's cordon by the exact actor.
    entry.header.actor = released_text::actor_with_forced(&format!("node {name}"), forced);
    if state.has_level_4()
        && let Some(change) = as_own_cordon(&entry.command)
    {
        entry.command = Command::Node(NodeCommand::OwnCordon {
            node: id,
            change: Box::new(change),
        });
    }
    Ok(())
}

/// The form of a cordon or uncordon that the state rejects if an operator's is ahead of it in the log.
fn as_own_cordon(command: &Command) -> Option<OwnCordon> {
    match command {
        Command::Node(NodeCommand::Cordon {
            reason,
            use_reserve,
            ..
        }) => Some(OwnCordon::Set {
            reason: reason.clone(),
            use_reserve: *use_reserve,
        }),
        Command::Node(NodeCommand::Uncordon { .. }) => Some(OwnCordon::Lift),
        _ => None,
    }
}

fn denied(id: NodeId, action: &str) -> CodedError {
    let text = format!("node {id} is a worker, and may not {action}");
    CodedError::new(ErrorCode::Denied, text)
        .with_fix("run the command on a node that is not a worker")
}

struct Worker<'a> {
    state: &'a State,
    id: NodeId,
}

impl Worker<'_> {
    /// There is no wildcard, so that each new request needs a decision.
    fn may_request(&self, request: &PeerRequest) -> bool {
        match request {
            // Their handlers check the content. Of the Raft calls, a node without a vote may only fetch the log.
            PeerRequest::Raft(_)
            | PeerRequest::Propose(_)
            | PeerRequest::Heartbeat(_)
            | PeerRequest::MigrationToken(_) => true,
            PeerRequest::Relay(relayed) => relayed.origin == self.id,
            // What a viewer can read too.
            PeerRequest::ReadRevision
            | PeerRequest::Progress { .. }
            | PeerRequest::WatchProgress { .. }
            | PeerRequest::GuestUsage { .. }
            | PeerRequest::NodeUsage
            | PeerRequest::History { .. }
            | PeerRequest::WasRecovered => true,
            // The file of a volume is made from its image before the state has the volume.
            PeerRequest::ReadImage { .. } => true,
            PeerRequest::TakeFrames | PeerRequest::OpenTunnel(_) => true,
            // The certificate is issued for the ID of the connection.
            PeerRequest::RenewCertificate(_) => true,
            // The offer admits only the frames of the sender's own VMs.
            PeerRequest::KernelTunnel => true,
            PeerRequest::Standby(query) => match **query {
                StandbyQuery::Links { primary, standby } => [primary, standby].contains(&self.id),
                StandbyQuery::Primary(guest, _) => {
                    self.state.standbys_on(self.id).any(|vm| vm.id == guest)
                }
            },
            // The receiver drops the measurements of other nodes and their VMs.
            PeerRequest::StoredHistory(request) => matches!(
                **request,
                HistoryRequest::Record(_) | HistoryRequest::Read(_)
            ),
            PeerRequest::Cancel { migration } => self.takes_part_in(*migration),
            PeerRequest::AwaitForecast { guest } => self.hosts(*guest),
            PeerRequest::AwaitMemory(copy) => self.hosts(copy.guest),
            PeerRequest::EndGuest { guest } => self.may_stop(*guest),
            PeerRequest::ReadCephKey { .. } => self.node().is_some_and(Node::may_have_ceph_keys),
            PeerRequest::Data(request) => match &**request {
                DataRequest::Revision | DataRequest::Progress(_) => true,
                // Its handler checks that the job runs on the sender, once this node has learned of the job.
                DataRequest::Clone(_) => true,
                DataRequest::Secret(_) => self.node().is_some_and(Node::may_have_backup_keys),
                DataRequest::Changes { guest, .. } => {
                    self.tasks().any(|task| task.guest() == Some(*guest))
                }
                DataRequest::Region(volume, _) => self
                    .state
                    .volume(*volume)
                    .is_some_and(|volume| volume.current_nodes().any(|node| node == self.id)),
                DataRequest::Flows(query) => {
                    self.hosts(query.guest)
                        || self
                            .state
                            .standbys_on(self.id)
                            .any(|vm| vm.id == query.guest)
                }
                DataRequest::GuestAgent(_)
                | DataRequest::PoolUsage(_)
                | DataRequest::DataUsage(_)
                | DataRequest::Export(_)
                | DataRequest::ReceiverKey(_)
                | DataRequest::QuorumAlert(_)
                | DataRequest::Notify(_)
                | DataRequest::PrepareGrowth(..)
                | DataRequest::Audit(_) => false,
            },
            PeerRequest::Join(_)
            | PeerRequest::Wake
            | PeerRequest::Forecast { .. }
            | PeerRequest::Console { .. }
            | PeerRequest::ConsoleSession(_)
            | PeerRequest::Connect { .. }
            | PeerRequest::SerialLog { .. }
            | PeerRequest::EndedSerialLog(_)
            | PeerRequest::AgentCommand(_)
            | PeerRequest::ResetGuest { .. }
            | PeerRequest::Restart
            | PeerRequest::HostReport
            | PeerRequest::ImageBytes(_)
            | PeerRequest::KeepAuthorityKey(_)
            | PeerRequest::MakeVolume(_)
            | PeerRequest::SettleVolume { .. }
            | PeerRequest::ReadVolume { .. }
            | PeerRequest::ReadDiskLease { .. } => false,
        }
    }

    fn may_propose(&self, command: &Command) -> bool {
        match command {
            Command::Node(command) => self.may_change_node(command),
            Command::Notify(NotifyCommand::Report(node, _)) => *node == self.id,
            Command::Health(HealthCommand::Report(node, _)) => *node == self.id,
            Command::Certificate(CertificateCommand::Report(node, _)) => *node == self.id,
            Command::Guest(GuestCommand::Report(report)) => report.node == self.id,
            Command::Guest(GuestCommand::Control { guest, control, .. }) => {
                matches!(
                    **control,
                    GuestControl::Report(_)
                        | GuestControl::Progress(..)
                        | GuestControl::UseVolume(..)
                ) && self.hosts(*guest)
                    || matches!(&**control, GuestControl::Standby(command) if command.node == self.id)
            }
            Command::Guest(GuestCommand::Start {
                guest,
                node,
                use_reserve: false,
                ..
            }) => {
                *node == self.id
                    && self
                        .tasks()
                        .any(|task| matches!(task, Task::BootTest(test) if test.new.id == *guest))
            }
            Command::Guest(GuestCommand::Stop { guest, .. }) => self.may_stop(*guest),
            Command::Migration(
                MigrationCommand::TargetReady { migration, .. }
                | MigrationCommand::OpenWindow { migration }
                | MigrationCommand::MemoryArrived { migration }
                | MigrationCommand::NoteReceipt { migration, .. }
                | MigrationCommand::Complete { migration, .. }
                | MigrationCommand::Abort { migration, .. },
            ) => self.takes_part_in(*migration),
            Command::Replica(command) => matches!(
                command.change,
                ReplicaChange::Adopt(..)
                    | ReplicaChange::Available(..)
                    | ReplicaChange::Unavailable(..)
                    | ReplicaChange::Confirm(..)
                    | ReplicaChange::Erased(_)
                    | ReplicaChange::Mismatch { .. }
                    | ReplicaChange::Yield(..)
                    | ReplicaChange::Shared(..)
                    | ReplicaChange::Report(..)
            ),
            Command::Backup(BackupCommand::BeginJob(_, node)) => *node == self.id,
            Command::Backup(
                BackupCommand::FinishJob { job, attempt, .. }
                | BackupCommand::FinishTemplate { job, attempt, .. }
                | BackupCommand::CreateTestVm { job, attempt, .. }
                | BackupCommand::ReplicateJob { job, attempt, .. }
                | BackupCommand::StopForRollback { job, attempt }
                | BackupCommand::ReportFindings { job, attempt, .. }
                | BackupCommand::ReportBackups { job, attempt, .. }
                | BackupCommand::ReportLost { job, attempt, .. }
                | BackupCommand::FailJob { job, attempt, .. },
            ) => self.has_job(*job, *attempt),
            Command::Resource(ResourceCommand::ChangePool(_, change)) => {
                matches!(**change, PoolChange::Report(node, _) if node == self.id)
            }
            Command::Resource(ResourceCommand::EndGrowth(report)) => report.node == self.id,
            Command::Resource(ResourceCommand::ChangeRetained(_, change)) => matches!(
                **change,
                RetentionChange::Expire
                    | RetentionChange::Restored
                    | RetentionChange::Gone
                    | RetentionChange::Damaged(_)
            ),
            // The node has removed the file of a volume that a user has deleted.
            Command::Resource(ResourceCommand::DeleteVolume { id }) => {
                self.state.volume(*id).is_some_and(|volume| {
                    let eraser = volume
                        .node
                        .or_else(|| self.state.node_with_pool(volume.pool));
                    volume.erasing && eraser == Some(self.id)
                })
            }
            // A host that shuts down gives up its drain after a timeout. The node stays cordoned.
            Command::Cluster(ClusterCommand::AbortOperation { operation, .. }) => {
                self.state.operation(*operation).is_some_and(
                    |found| matches!(found.kind, OperationKind::Drain { node } if node == self.id),
                )
            }
            _ => false,
        }
    }

    fn may_change_node(&self, command: &NodeCommand) -> bool {
        let is_shut_down =
            self.node().and_then(Node::cordon_cause) == Some(CordonCause::HostShutdown);
        match command {
            // The labels of a report count only when the node is new.
            NodeCommand::Join {
                report,
                lower_baseline,
            } => {
                report.id == self.id
                    && !lower_baseline
                    && !report.cpu.witness
                    && (self.node().is_some() || assigned(&report.labels).next().is_none())
            }
            NodeCommand::SetLabels {
                node,
                labels,
                expected,
            } => {
                *node == self.id
                    && self.node().is_some_and(|own| {
                        *expected == Some(own.meta.revision)
                            && assigned(labels).eq(assigned(&own.meta.labels))
                    })
            }
            // It must not replace an operator's cordon with one that it may lift.
            NodeCommand::Cordon { node, .. } | NodeCommand::OwnCordon { node, .. } => {
                *node == self.id && self.node().is_some_and(Node::may_change_own_cordon)
            }
            NodeCommand::Uncordon { node, plan: None } => *node == self.id && is_shut_down,
            // A later restore brings the VMs of the plan to the worker.
            NodeCommand::Drain {
                node,
                plan,
                stop_blocked_s: None,
                ..
            } => {
                let mut moves = plan.iter().flat_map(|plan| &plan.moves);
                *node == self.id && moves.all(|one| self.holds(one.guest))
            }
            NodeCommand::PrepareDrain { node, change } => match **change {
                PreparationChange::MemoryCopied(by, _) | PreparationChange::MemoryLost(by, _) => {
                    by == self.id
                }
                PreparationChange::MemoryFailed(..) => *node == self.id,
                PreparationChange::Start { .. } | PreparationChange::Expire(_) => false,
            },
            NodeCommand::Remove { node, force: false } => *node == self.id,
            _ => false,
        }
    }

    fn node(&self) -> Option<&Node> {
        self.state.node(self.id)
    }

    fn hosts(&self, guest: GuestId) -> bool {
        self.state.guests_on(self.id).any(|found| found.id == guest)
    }

    /// Whether the VM runs on the worker, or has a local volume there.
    fn holds(&self, guest: GuestId) -> bool {
        let disks = self
            .state
            .guest(guest)
            .into_iter()
            .flat_map(|found| &found.template.volumes);
        let mut volumes = disks.filter_map(|disk| self.state.volume(disk.volume));
        self.hosts(guest) || volumes.any(|volume| volume.node == Some(self.id))
    }

    fn takes_part_in(&self, migration: MigrationId) -> bool {
        self.state
            .migration(migration)
            .is_some_and(|found| [found.source, found.target].contains(&self.id))
    }

    /// Another node may begin the next attempt before the worker's entry is committed.
    fn has_job(&self, job: JobId, attempt: u32) -> bool {
        self.state
            .object::<Job>(job)
            .is_some_and(|job| job.node == Some(self.id) && job.attempt == attempt)
    }

    /// The tasks of the jobs that are running on the worker.
    fn tasks(&self) -> impl Iterator<Item = &Task> {
        let jobs = self.state.unfinished_jobs();
        jobs.filter(|job| job.phase == JobPhase::Running && job.node == Some(self.id))
            .map(|job| &job.task)
    }

    fn may_stop(&self, vm: GuestId) -> bool {
        self.tasks().any(|task| match task {
            Task::BootTest(test) => test.new.id == vm,
            _ => task.replaced_guest() == Some(vm),
        })
    }
}

/// The labels that only an administrator may give to a worker, because placement rules and access to keys depend on them.
fn assigned(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    let reported = [Firmware::NODE_LABEL.0, Firmware::BIOS_NODE_LABEL.0];
    labels
        .iter()
        .filter(move |(key, _)| !reported.contains(key))
}
