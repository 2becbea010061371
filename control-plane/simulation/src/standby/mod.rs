//! VMs with a standby. Each guest counts, flushes the count to a replicated disk, and then tells a client.
//!
//! | module | holds |
//! |---|---|
//! | `stream` | both ends of the checkpoint stream, around the production rules |
//! | `replicas` | the disks: terms, barriers and the reports of their nodes |
//! | `arbiter` | the queries about a broken stream, and a host that loses packets |
//! | `history` | what the client has seen, and the checks against it |
//! | `tests` | the cluster, random and single faults, and rules that are broken on purpose |
//! | `partial_fault_tests` | lossy links, outages of the whole network, and hosts that shut down |

mod arbiter;
mod history;
mod partial_fault_tests;
mod replicas;
mod stream;
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use godwit_control_plane::ownership::standby::Follower;
use godwit_control_plane::workload::change_of;
use godwit_proto::cluster::{
    Command, FailoverPolicy, Guest, GuestCommand, GuestControl, Replication, RunIntent,
    StandbyChange,
};
use godwit_proto::id::{Epoch, GuestId};
use godwit_proto::process::StandbyStatus;

use crate::Broken;
use crate::host::Key;
use crate::world::{Event, World};
use history::{History, Version};
use replicas::Replica;
use stream::{Frame, Sender};

/// What exists outside the processes.
#[derive(Default)]
pub(crate) struct Standbys {
    history: History,
    /// The host of the writer with each term.
    writers: BTreeMap<(GuestId, u64), usize>,
    replicas: BTreeMap<(GuestId, usize), Replica>,
    /// A host, and the percentage of its packets that are lost in each direction.
    lossy: Option<(usize, u64)>,
}

/// The part of a process that standbys concern.
#[derive(Default)]
pub(crate) struct Vm {
    /// `None` until the guest boots or arrives.
    pub(crate) memory: Option<Version>,
    /// Whether its standby has taken over. It may still run then, but without any effect.
    pub(crate) is_superseded: bool,
    is_flushed: bool,
    /// The replicas, as of the last time that this process was their writer.
    volume: Option<Replication>,
    sender: Option<Sender>,
    follower: Option<Follower>,
    /// The other end of the stream.
    peer: Option<(usize, Key)>,
    /// The frames from there, in order, each with its earliest arrival.
    inbox: VecDeque<(Duration, Frame)>,
}

impl Vm {
    pub(crate) const fn is_standby(&self) -> bool {
        self.follower.is_some()
    }

    pub(crate) fn status(&self, own: Epoch) -> Option<StandbyStatus> {
        let (epoch, phase) = match &self.follower {
            Some(follower) => (own, follower.phase()),
            None => (self.peer?.1.1, self.sender.as_ref()?.rules.phase()),
        };
        Some(StandbyStatus { epoch, phase })
    }
}

impl World {
    fn vm(&mut self, host: usize, key: Key) -> &mut Vm {
        &mut self.hosts[host].processes.get_mut(&key).unwrap().vm
    }

    /// Lets every process that is not frozen take a step.
    pub(crate) fn step_vms(&mut self) {
        for host in 0..self.hosts.len() {
            for key in self.keys(host) {
                let process = self.process(host, key);
                if process.is_none_or(|it| it.stopped_until.is_some()) {
                    continue;
                }
                let before = self.vm(host, key).status(key.1);
                self.step_follower(host, key);
                self.step_primary(host, key);
                self.step_guest(host, key);
                let after = self.vm(host, key).status(key.1);
                if after != before {
                    self.note(|| format!("host {host}: {key:?} is {after:?}"));
                    if self.hosts[host].stopped_until.is_none() {
                        self.act(host);
                    }
                }
            }
        }
        let delay = self.between(10, 50);
        self.after(delay, Event::StepVms);
    }

    fn step_guest(&mut self, host: usize, key: Key) {
        if !self.hosts[host].processes[&key].runs() {
            return;
        }
        let disk = self.replica(key.0, host).content;
        let vm = self.vm(host, key);
        let memory = match vm.memory {
            Some(memory) if vm.is_flushed => {
                self.check_disk_matches(host, key);
                memory.next()
            }
            Some(memory) => memory,
            None => {
                self.count("boots");
                self.continue_from(key, disk)
            }
        };
        let is_flushed = self.flush(host, key, memory);
        let holds = self.setup.broken != Broken::UnheldOutput;
        let vm = self.vm(host, key);
        (vm.memory, vm.is_flushed) = (Some(memory), is_flushed);
        match vm.sender.as_mut().and_then(|sender| sender.held.as_mut()) {
            _ if !is_flushed => {}
            Some(held) if holds => held.push_back(memory),
            _ => self.reply(key, memory),
        }
    }

    /// Called when the state has accepted a command.
    pub(crate) fn follow_standbys(&mut self, command: &Command) {
        if let Command::Guest(GuestCommand::Control { guest, control, .. }) = command
            && let GuestControl::Standby(command) = &**control
        {
            match command.change {
                StandbyChange::Arm => self.count("standbys armed"),
                StandbyChange::Drop(_) => self.count("standbys dropped"),
                StandbyChange::TakeOver(_) => {
                    let all = self.hosts.iter_mut().flat_map(|host| &mut host.processes);
                    for (_, process) in all.filter(|(key, _)| key.1 < command.epoch) {
                        let peer = process.vm.peer.map(|(_, peer)| peer);
                        process.vm.is_superseded |= peer == Some((*guest, command.epoch));
                    }
                }
                _ => {}
            }
        }
        self.follow_replicas(command);
    }

    pub(crate) fn standby_control_wish(&mut self) -> Command {
        let guest = self.random.one_of(&Vec::from_iter(self.truth.guests()));
        let control = match self.random.below(24) {
            0 => GuestControl::Pause,
            1 => GuestControl::Reboot,
            2 | 3 => change_of(guest, |wanted| wanted.vcpus = wanted.vcpus % 3 + 1),
            _ => GuestControl::Resume,
        };
        crate::commands::control(guest.id, control)
    }

    /// Why a VM is not protected, if it should be.
    pub(crate) fn lacks_standby(&self, guest: &Guest) -> Option<String> {
        let standby = &guest.controls.standby;
        let wants = guest.tuning.wants_standby
            && guest.failover != FailoverPolicy::Never
            && guest.intent == RunIntent::Running;
        (wants != standby.current.as_ref().is_some_and(|it| it.is_armed)).then(|| {
            let blocker = self.truth.standby_blocker(guest);
            format!("VM {} has {standby:?}: {blocker:?}", guest.meta.name)
        })
    }
}
