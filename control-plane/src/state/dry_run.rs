//! Stands in for the nodes in a dry run (API-44), by applying the reports that they would send if all went well.

use godwit_proto::cluster::{
    Applied, Command, Entry, EntryHeader, FeatureLevel, GrowthReport, Guest, GuestCommand,
    GuestControl, GuestReport, HardwareReport, Migration, MigrationCommand, MigrationPhase, Node,
    NodeState, ObjectRef, ObservedState, Owner, PoolChange, ReplicaChange, ReplicaCommand,
    ResourceCommand, RunIntent, WriterReport, limits,
};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{GuestId, NetworkId, NodeId, VolumeId};

use super::{Context, State};
use crate::feature_level::requirement;
use crate::plan::check_room;

const ACTOR: &str = "dry run";
/// One for each volume, and a few for the VM.
const MAX_REPORTS: usize = limits::MAX_GUEST_VOLUMES + 16;

/// A copy of the state in which all work succeeds instantly. Nodes that are down do nothing.
#[derive(Debug)]
pub struct DryRun(State);

impl DryRun {
    /// Also finishes the work in progress, for which a client would wait.
    #[must_use]
    pub fn new(state: State) -> Self {
        let mut copy = Self(state);
        let volumes: Vec<_> = copy.0.volumes().map(|volume| volume.id).collect();
        volumes.into_iter().for_each(|id| copy.finish_volume(id));
        let vms: Vec<_> = copy.0.guests().map(|vm| vm.id).collect();
        vms.into_iter().for_each(|id| copy.finish_vm(id));
        copy
    }

    /// The copy.
    #[must_use]
    pub const fn state(&self) -> &State {
        &self.0
    }

    /// Applies an entry after the leader's checks, and finishes the work that it begins.
    ///
    /// # Errors
    /// The cluster would reject the entry.
    pub fn apply(&mut self, entry: &Entry) -> Result<Applied, CodedError> {
        // Lower levels are not in the log: only the leader knows whether the nodes support them.
        let needed = requirement(&self.0, &entry.command);
        if let Some(needed) = needed.filter(|needed| needed.level >= FeatureLevel::COMMITTED) {
            return Err(needed.error());
        }
        check_room(&self.0, &entry.command)?;
        let applied = self.0.apply(entry).into_result()?;
        match applied.object {
            ObjectRef::Guest(id) => self.finish_vm(id),
            ObjectRef::Volume(id) => self.finish_volume(id),
            ObjectRef::Migration(id) => {
                if let Some(vm) = self.0.migration(id).map(|migration| migration.guest) {
                    self.finish_vm(vm);
                }
            }
            ObjectRef::Network(id) => self.discover_network(id),
            ObjectRef::Pool(id) if self.0.pool(id).is_some() && creates_pool(&entry.command) => {
                self.update_hosts(|node| insert(&mut node.pools, id));
            }
            _ => {}
        }
        Ok(applied)
    }

    /// Records that a node is known to lack the bridge of a network.
    pub fn disconnect(&mut self, host: NodeId, network: NetworkId) {
        self.update_hosts(|node| {
            let is_meant = node.id == host;
            node.networks.retain(|id| !is_meant || *id != network);
            is_meant
        });
    }

    /// Every host is assumed to have the bridge, unless another network shows which do.
    fn discover_network(&mut self, id: NetworkId) {
        let Some(new) = self.0.network(id) else {
            return;
        };
        let twin = self
            .0
            .networks()
            .find(|other| other.id != id && other.bridge == new.bridge && other.vlan.is_none());
        let twin = twin.map(|twin| twin.id);
        self.update_hosts(|node| {
            twin.is_none_or(|twin| node.networks.contains(&twin)) && insert(&mut node.networks, id)
        });
    }

    fn update_hosts(&mut self, update: impl Fn(&mut Node) -> bool) {
        let context = Context {
            revision: self.0.revision,
            now: self.0.now,
            actor: ACTOR,
            identity: None,
        };
        self.0.strip_nodes(&context, |node| {
            node.state == NodeState::Ready && !node.is_witness() && update(node)
        });
    }

    fn finish_volume(&mut self, id: VolumeId) {
        let Some(volume) = self.0.volume(id) else {
            return;
        };
        let vm = volume.attached;
        let command = match (volume.growing(), volume.erasing) {
            (_, true) => ResourceCommand::DeleteVolume { id },
            (Some(growth), _) if let Some(node) = self.0.growth_node(volume) => {
                ResourceCommand::EndGrowth(Box::new(GrowthReport {
                    volume: id,
                    began: growth.began,
                    node,
                    error: None,
                    may_have_grown: false,
                }))
            }
            _ => return vm.into_iter().for_each(|vm| self.finish_vm(vm)),
        };
        self.report(Command::Resource(command));
        vm.into_iter().for_each(|vm| self.finish_vm(vm));
    }

    fn finish_vm(&mut self, id: GuestId) {
        for _ in 0..MAX_REPORTS {
            let next = self.0.guest(id).and_then(|vm| next_report(&self.0, vm));
            if !next.is_some_and(|command| self.report(command)) {
                return;
            }
        }
    }

    /// If the report is rejected, the client sees that the work is unfinished.
    fn report(&mut self, command: Command) -> bool {
        let header = EntryHeader {
            now: self.0.now,
            actor: ACTOR.into(),
            request: None,
            identity: None,
        };
        self.0.try_apply(&Entry { header, command }).is_ok()
    }
}

fn creates_pool(command: &Command) -> bool {
    match command {
        Command::Resource(ResourceCommand::ChangePool(_, change)) => {
            matches!(**change, PoolChange::Create { .. })
        }
        command => matches!(
            command,
            Command::Resource(ResourceCommand::CreatePool { .. })
        ),
    }
}

fn insert<T: Ord>(sorted: &mut Vec<T>, id: T) -> bool {
    sorted.push(id);
    sorted.sort_unstable();
    sorted.dedup();
    true
}

fn next_report(state: &State, vm: &Guest) -> Option<Command> {
    if let Some(migration) = state.migration_of(vm) {
        return Some(next_of_migration(state, vm, migration));
    }
    if let Some(migration) = state.follows(vm.id).map(|migration| migration.id) {
        return Some(Command::Migration(MigrationCommand::MemoryArrived {
            migration,
        }));
    }
    let Owner::Node { node, epoch } = vm.ownership.owner else {
        return None;
    };
    let (guest, generation) = (vm.id, vm.meta.generation);
    let report = |state| {
        GuestCommand::Report(GuestReport {
            guest,
            node,
            epoch,
            state,
            generation,
            note: None,
        })
    };
    let command = if vm.intent == RunIntent::Stopped || vm.controls.is_rebooting {
        report(ObservedState::Stopped)
    } else if vm.observed.state == ObservedState::Starting {
        report(ObservedState::Running)
    } else {
        let target = state
            .hardware_target(vm)
            .filter(|_| vm.controls.is_changing())?;
        let disks = vm.template.volumes.iter().map(|disk| &disk.id);
        let devices = disks.chain(vm.template.networks.iter().map(|nic| &nic.id));
        let control = GuestControl::Report(HardwareReport {
            node,
            epoch,
            generation,
            devices: devices
                .filter(|id| !target.remove.contains(id))
                .cloned()
                .collect(),
            vcpus: target.vcpus,
            memory_bytes: target.memory_bytes,
            problem: None,
        });
        GuestCommand::Control {
            guest,
            control: Box::new(control),
            expected: None,
        }
    };
    state.holds_lease(node).then_some(Command::Guest(command))
}

fn next_of_migration(state: &State, vm: &Guest, found: &Migration) -> Command {
    let copy = state
        .replicated_volumes(vm)
        .find_map(|(volume, replication)| {
            let replica = replication
                .on(found.target)
                .filter(|replica| !replica.is_in_sync())?;
            let admit = WriterReport::Admit {
                replica: replica.id,
                version: replication.version,
                bytes: 0,
                damage: None,
            };
            let change = ReplicaChange::Report(replication.writer.term, admit);
            Some(Command::Replica(ReplicaCommand {
                volume: volume.id,
                change,
            }))
        });
    let migration = found.id;
    copy.unwrap_or_else(|| {
        Command::Migration(match found.phase {
            MigrationPhase::Prepared if !found.offline => {
                MigrationCommand::OpenWindow { migration }
            }
            MigrationPhase::Prepared if found.token.is_none() => MigrationCommand::TargetReady {
                migration,
                token: ACTOR.into(),
            },
            _ => MigrationCommand::Complete {
                migration,
                epoch: found.successor,
                receipt: None,
            },
        })
    })
}
