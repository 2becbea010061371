//! Liveness after healing: the cluster is in the state that users asked for, and nothing is left
//! over.

use godwit_proto::cluster::{NodeState, ObservedState, Owner, RunIntent};

use crate::world::World;

impl World {
    pub(crate) fn check_healed(&mut self) {
        let wrong = self.unhealed();
        if let Some(what) = wrong.first() {
            self.fail(format!("healed: {what}, and {} more", wrong.len() - 1));
        }
    }

    /// The differences from the state that users asked for.
    pub(crate) fn unhealed(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        let state = &self.truth;
        for node in state.nodes().filter(|node| node.state != NodeState::Ready) {
            wrong.push(format!("node {} is {:?}", node.meta.name, node.state));
        }
        for migration in state.migrations().filter(|m| !m.phase.is_finished()) {
            wrong.push(format!("migration {} goes on", migration.meta.name));
        }
        for operation in state.operations().filter(|o| !o.state.is_finished()) {
            let blockers = &operation.blockers;
            wrong.push(format!("{} goes on: {blockers:?}", operation.meta.name));
        }
        if let Some(rebalance) = state.active_rebalance() {
            let (name, moves) = (&rebalance.meta.name, &rebalance.moves);
            wrong.push(format!("{name} is unfinished: {moves:?}"));
        }
        for job in state.unfinished_jobs() {
            wrong.push(format!("job {} is {:?}", job.meta.name, job.phase));
        }
        let volumes = state.volumes().filter(|volume| !volume.erasing);
        let vms = state.guests().map(|guest| &guest.meta.name);
        let names = vms.chain(volumes.map(|volume| &volume.meta.name));
        let leftovers = names.filter(|name| name.starts_with("verify-"));
        wrong.extend(leftovers.map(|name| format!("a boot test has left {name}")));
        let mut wanted = Vec::new();
        for guest in state.guests() {
            let (name, owner) = (&guest.meta.name, guest.ownership.owner);
            wrong.extend(self.lacks_standby(guest));
            if let Some(standby) = &guest.controls.standby.current {
                wanted.push((self.host_of(standby.node), (guest.id, standby.epoch)));
            }
            match (guest.intent, owner) {
                (RunIntent::Running, Owner::Node { node, epoch }) => {
                    if guest.observed.state != ObservedState::Running {
                        wrong.push(format!("guest {name} is {:?}", guest.observed.state));
                    }
                    if guest.controls.is_rebooting || guest.controls.is_changing() {
                        wrong.push(format!("guest {name} stays busy: {:?}", guest.controls));
                    }
                    let (host, key) = (self.host_of(node), (guest.id, epoch));
                    let process = self.hosts[host].processes.get(&key);
                    if process.is_some_and(|it| !self.matches_template(guest, &it.hardware)) {
                        wrong.push(format!("guest {name} differs from its template"));
                    }
                    wanted.push((host, key));
                }
                (RunIntent::Stopped, Owner::Nobody) => {}
                (intent, owner) => wrong.push(format!("guest {name}: {intent:?}, {owner:?}")),
            }
        }
        let mut found = Vec::new();
        for (number, host) in self.hosts.iter().enumerate() {
            for (key, process) in &host.processes {
                found.push((number, *key));
                if !process.runs() && !process.vm.is_standby() {
                    wrong.push(format!("guest {} stands still on host {number}", key.0));
                }
            }
        }
        wanted.sort_unstable();
        if found != wanted {
            wrong.push(format!("processes are {found:?} and not {wanted:?}"));
        }
        wrong
    }
}
