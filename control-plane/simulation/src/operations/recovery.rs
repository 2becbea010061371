//! The time after the faults, in which the cluster must reach what its users asked for. A dead node is never removed.

use godwit_proto::cluster::{
    ObjectRef, ObservedState, OperationType as Type, Owner, ReplicaChange, RunIntent, Scheduling,
};

use super::checks::{Violation, disks, redundancy, unfinished};
use super::files::replication;
use super::setup::{NODES, VMS};
use super::world::World;

/// Covers the replacement of an absent replica, and the longest pauses between retries.
const LIMIT_S: u64 = 2 * 3600;
/// Ends a run in which the nodes never come to rest.
const MAX_ROUNDS: u32 = 1500;
/// How long the operator watches an idle cluster before ending its maintenance.
const OPERATOR_TIMEOUT_S: u64 = 64;

impl World {
    pub(super) fn recover(&mut self) {
        self.recover_except(None);
    }

    /// Runs until nothing is left to do but the `ignored` goal.
    pub(super) fn recover_except(&mut self, ignored: Option<Violation>) {
        self.slowness = 1;
        let (deadline, mut pause) = (self.now + LIMIT_S, 0);
        for _ in 0..MAX_ROUNDS {
            self.round();
            if self.is_busy {
                pause = 0;
                continue;
            }
            let is_ignored = |(goal, _): &(Violation, ObjectRef)| Some(*goal) == ignored;
            if self.now > deadline || self.unmet_goals().iter().all(is_ignored) {
                break;
            }
            if pause >= OPERATOR_TIMEOUT_S && self.end_maintenance() {
                pause = 0;
            }
            // Only timers are left.
            self.skip(pause);
            pause = (2 * pause).clamp(1, 4 * OPERATOR_TIMEOUT_S);
        }
        let state = self.state.clone();
        for (goal, object) in self.unmet_goals() {
            self.note(|| format!("{:?}", Vec::from_iter(state.volumes())));
            let holds = Some(goal) == ignored;
            match object {
                ObjectRef::Volume(id) => self.require(holds, goal, &state.volume(id)),
                ObjectRef::Guest(id) => self.require(holds, goal, &state.guest(id)),
                _ => {
                    let record = state.open_records().find(|one| one.subject == object);
                    let progress = record.map(|one| state.progress(one));
                    self.require(holds, goal, &(object, progress));
                }
            }
        }
        self.check_state();
    }

    /// A blocked drain or restore and a stopped roll wait for the operator by design, but must say why. Returns whether there was anything to do.
    fn end_maintenance(&mut self) -> bool {
        let before = self.state.revision();
        let roll = self.state.active_roll();
        let has_stopped = roll.is_some_and(|roll| roll.error.is_some());
        let is_blocked = |record: &&_| {
            self.state
                .progress(record)
                .is_some_and(|progress| !progress.waits_for.is_empty())
        };
        let records = self.state.open_records();
        let records = records.filter(|one| {
            matches!(one.kind, Type::Drain | Type::NodeRestore)
                || one.kind == Type::Roll && has_stopped
        });
        for record in Vec::from_iter(records.filter(is_blocked).cloned()) {
            self.cancel(&record);
        }
        for node in NODES {
            if self.state.node(node).unwrap().scheduling != Scheduling::Enabled
                && (self.state.drain_of(node).is_none() || !self.state.has_level_4())
            {
                self.uncordon(node);
            }
        }
        // Godwit leaves the file of an earlier replica, which a restored pool may have, to the operator.
        for volume in Vec::from_iter(self.state.volumes().cloned()) {
            for replica in &replication(&volume).replicas {
                let header = self.file(&volume, replica).and_then(|file| file.header);
                if replica.problem.is_some()
                    && header.is_some_and(|header| header.replica < replica.id)
                {
                    self.ask_change(volume.id, ReplicaChange::Discard(replica.id));
                }
            }
        }
        self.state.revision() > before
    }

    fn unmet_goals(&self) -> Vec<(Violation, ObjectRef)> {
        let state = &*self.state;
        // A resync that never ends is `ReplicasNeverRestored`, which some runs expect.
        let records = state.open_records().filter(|one| one.kind != Type::Resync);
        let subjects = unfinished(state)
            .into_iter()
            .map(|(subject, _)| subject)
            .chain(records.map(|record| record.subject));
        let mut unmet =
            Vec::from_iter(subjects.map(|subject| (Violation::OperationNeverEnds, subject)));
        for vm in VMS.into_iter().filter_map(|id| state.guest(id)) {
            let runs = vm.intent == RunIntent::Running
                && vm.observed.state == ObservedState::Running
                && vm.ownership.hosts().all(|node| self.is_up(node));
            let homes = || {
                state
                    .replicated_volumes(vm)
                    .map(|(_, found)| Vec::from_iter(state.working_nodes(found)))
            };
            let goal = if vm.intent == RunIntent::Stopped && vm.ownership.owner != Owner::Nobody {
                Violation::VmNeverStops
            } else if runs == self.checks.should_run.contains(&vm.id) {
                continue;
            } else if runs {
                Violation::VmNeverStops
            } else if homes().all(|nodes| !nodes.is_empty())
                && !NODES
                    .iter()
                    .any(|node| homes().all(|nodes| nodes.contains(node)))
            {
                Violation::DisksNeverGathered
            } else {
                Violation::VmNeverRuns
            };
            unmet.push((goal, ObjectRef::Guest(vm.id)));
        }
        if let Some(volume) = self.outdated_replica() {
            unmet.push((Violation::WriteLost, ObjectRef::Volume(volume.id)));
        }
        for (.., volume) in disks(state) {
            let found = replication(volume);
            if redundancy(state, volume) < found.wanted.into()
                || found.in_sync().any(|one| !self.is_up(one.node))
            {
                let subject = ObjectRef::Volume(volume.id);
                unmet.push((Violation::ReplicasNeverRestored, subject));
            }
        }
        unmet
    }
}
