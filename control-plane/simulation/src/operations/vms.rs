//! The VM processes of a node: they boot, write, change, stop and migrate.

use godwit_control_plane::state::State;
use godwit_proto::cluster::{
    AbortCause, Command, Guest, GuestCommand, GuestControl, GuestReport, Handoff, HardwareReport,
    MigrationCommand, ObjectRef, ObservedState, Owner, RunIntent, Volume, VolumeReplica, Window,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, NodeId};

use super::checks::Violation;
use super::files::replication;
use super::setup::NODE_WITHOUT_TPM;
use super::world::{Proposer, World};
use crate::commands::{abort, control};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Process {
    Running,
    Stopped,
    Receiving,
    NeverRan,
    HandedOver,
}

/// The replica that the process with `epoch` reads.
fn replica_of(volume: &Volume, epoch: Epoch) -> Option<&VolumeReplica> {
    let found = replication(volume);
    let mut writers = found.writers();
    let writer = writers.find(|writer| found.is_plain() || writer.epoch == Some(epoch))?;
    found.replica(writer.replica)
}

impl World {
    pub(super) fn process(
        &mut self,
        node: NodeId,
        guest: GuestId,
        epoch: Epoch,
    ) -> Option<Process> {
        self.host(node).processes.get(&(guest, epoch)).copied()
    }

    fn set_process(&mut self, node: NodeId, guest: GuestId, epoch: Epoch, process: Process) {
        self.is_busy = true;
        self.host(node).processes.insert((guest, epoch), process);
    }

    pub(super) fn run_vms(&mut self, state: &State, me: NodeId) {
        if !state.holds_lease(me) {
            return;
        }
        let mut commands = Vec::new();
        for guest in state.guests_on(me) {
            let can_run = me != NODE_WITHOUT_TPM || !guest.template.hardware.pc.tpm;
            self.require(can_run, Violation::TpmMissing, guest);
            match guest.ownership.owner {
                Owner::Nobody => {}
                Owner::Node { epoch, .. } => commands.extend(self.own(state, guest, me, epoch)),
                Owner::Moving(handoff) => {
                    if handoff.source == me {
                        commands.extend(self.send(state, guest, handoff));
                    }
                    if handoff.target == me {
                        commands.extend(self.receive(state, guest, handoff));
                    }
                }
            }
        }
        for migration in state.served_by(me) {
            commands.push(Command::Migration(MigrationCommand::MemoryArrived {
                migration: migration.id,
            }));
        }
        for command in commands {
            self.propose(Proposer::Node, command);
        }
    }

    fn own(&mut self, state: &State, guest: &Guest, node: NodeId, epoch: Epoch) -> Option<Command> {
        if self.host(node).begun.insert((guest.id, epoch)) {
            self.set_process(node, guest.id, epoch, Process::Running);
        }
        let generation = guest.meta.generation;
        let observed = match self.run_guest(state, guest, node, epoch) {
            Some(Process::Running)
                if guest.intent == RunIntent::Stopped || guest.controls.is_rebooting =>
            {
                self.set_process(node, guest.id, epoch, Process::Stopped);
                ObservedState::Stopped
            }
            Some(Process::Stopped) => ObservedState::Stopped,
            Some(Process::Running)
                if guest.observed.state != ObservedState::Running
                    || guest.observed.generation < generation =>
            {
                ObservedState::Running
            }
            Some(Process::Running) => {
                let change = guest.controls.change.as_ref();
                let wanted = &change.filter(|_| guest.controls.is_changing())?.wanted;
                let disks = guest.template.volumes.iter();
                let devices = disks.map(|disk| disk.id.clone()).collect();
                let report = HardwareReport {
                    node,
                    epoch,
                    generation,
                    devices,
                    vcpus: wanted.vcpus,
                    memory_bytes: wanted.memory_bytes,
                    problem: None,
                };
                return Some(control(guest.id, GuestControl::Report(report)));
            }
            _ => ObservedState::Failed(CodedError::new(ErrorCode::Other, "the process is gone")),
        };
        Some(Command::Guest(GuestCommand::Report(GuestReport {
            guest: guest.id,
            node,
            epoch,
            state: observed,
            generation,
            note: None,
        })))
    }

    /// A running guest reads each disk, and writes and flushes a block. Its process exits if a primary fails.
    fn run_guest(
        &mut self,
        state: &State,
        guest: &Guest,
        node: NodeId,
        epoch: Epoch,
    ) -> Option<Process> {
        let process = self.process(node, guest.id, epoch)?;
        let disks = guest.template.volumes.iter();
        for disk in disks.filter(|_| process == Process::Running) {
            let volume = state.volume(disk.volume)?;
            let own = replica_of(volume, epoch).filter(|own| own.node == node);
            let Some(file) = own.and_then(|own| self.connected(volume, own)) else {
                if own.is_none_or(|own| self.inspect(volume, own).is_err()) {
                    self.host(node).processes.remove(&(guest.id, epoch));
                    return None;
                }
                continue;
            };
            let (block, write) = (self.random.below(3) as usize, self.random.number() as u32);
            let expected = self.checks.expected_mut(ObjectRef::Guest(guest.id), disk);
            let is_current = file.content == Some(*expected);
            expected[block] = write;
            self.require(is_current, Violation::WriteLost, &(node, file, volume));
            self.change_members(volume, |file| {
                file.content
                    .iter_mut()
                    .for_each(|content| content[block] = write);
            });
        }
        Some(process)
    }

    fn send(&mut self, state: &State, guest: &Guest, handoff: Handoff) -> Option<Command> {
        let Handoff {
            migration,
            source,
            epoch,
            target,
            successor,
            window,
        } = handoff;
        let peer = self.process(target, guest.id, successor);
        match (self.run_guest(state, guest, source, epoch), window) {
            (Some(Process::Running), _) => {}
            (Some(Process::HandedOver), _) if peer.is_some() => return None,
            (_, Window::Open) => return Some(abort(migration, AbortCause::SourceGone)),
            (_, Window::Closed) => return self.own(state, guest, source, epoch),
        }
        let record = state.migration(migration)?;
        let is_lost = record.token.is_some() && peer != Some(Process::Receiving);
        if is_lost
            || guest.intent == RunIntent::Stopped
            || self.host(source).kept.contains(&migration)
        {
            return Some(abort(migration, AbortCause::SourceKept));
        }
        if window == Window::Closed {
            let is_ready = record.token.is_some() && self.copy_ends();
            return is_ready.then_some(Command::Migration(MigrationCommand::OpenWindow {
                migration,
            }));
        }
        for (volume, _) in state.replicated_volumes(guest) {
            self.connected(volume, replica_of(volume, successor)?)?;
        }
        self.set_process(source, guest.id, epoch, Process::HandedOver);
        self.set_process(target, guest.id, successor, Process::Running);
        None
    }

    fn receive(&mut self, state: &State, guest: &Guest, handoff: Handoff) -> Option<Command> {
        let Handoff {
            migration,
            source,
            epoch,
            target,
            successor,
            window,
        } = handoff;
        let record = state
            .migration(migration)
            .filter(|found| !state.is_copying_disks(found))?;
        if self.host(target).begun.insert((guest.id, successor)) {
            self.set_process(target, guest.id, successor, Process::Receiving);
        }
        Some(
            match (self.run_guest(state, guest, target, successor), window) {
                (Some(Process::Receiving), _) if record.token.is_none() => {
                    Command::Migration(MigrationCommand::TargetReady {
                        migration,
                        token: "token".into(),
                    })
                }
                (Some(Process::Receiving), _) => {
                    if self.process(source, guest.id, epoch).is_none() {
                        self.set_process(target, guest.id, successor, Process::NeverRan);
                    }
                    return None;
                }
                (Some(Process::Running), _) => Command::Migration(MigrationCommand::Complete {
                    migration,
                    epoch: successor,
                    receipt: None,
                }),
                (_, Window::Closed) => abort(migration, AbortCause::NotOpened),
                (Some(_), Window::Open) => abort(migration, AbortCause::TargetNeverRan),
                (None, Window::Open) => abort(migration, AbortCause::TargetGone),
            },
        )
    }
}
