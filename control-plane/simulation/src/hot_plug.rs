//! Pauses, reboots and hardware changes: the users' requests, and the daemon's side, which takes one step per poll.

use std::time::Duration;

use godwit_control_plane::agent::Action;
use godwit_control_plane::agent::hardware::Change;
use godwit_control_plane::workload::{change_of, random_change};
use godwit_proto::cluster::{
    ChangeStatus, Command, DesiredGuest, Guest, GuestCommand, GuestControl,
};
use godwit_proto::id::Generation;

use super::hardware::{Request, RequestError};
use super::world::World;
use super::{Broken, commands};

/// How long an attempt waits for the guest. The real daemon waits longer, which would leave fewer changes in a run.
const GUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a proposal may take before it is repeated.
const RETRY: Duration = Duration::from_millis(400);

/// How far a daemon has come with one generation of a VM.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    generation: Generation,
    deadline: Duration,
    failure: Option<String>,
    /// It does nothing until then.
    idle_until: Duration,
}

impl World {
    pub(super) fn control_wish(&mut self) -> Command {
        if self.setup.has_standbys {
            return self.standby_control_wish();
        }
        if let Some(migration) = self.migration_during_change() {
            return migration;
        }
        let mut guests = Vec::from_iter(self.truth.guests());
        // Only the VMs with a shared disk can get more of them.
        if self.random.one_in(2) {
            guests.retain(|guest| ["g2", "g5", "red/g5"].contains(&guest.meta.name.as_str()));
        }
        let guest: &Guest = self.random.one_of(&guests);
        let control = match self.random.below(20) {
            0..12 if guest.controls.is_paused => GuestControl::Resume,
            0 => GuestControl::Pause,
            1 => GuestControl::Reboot,
            // The VMs start without a NIC that could be removed.
            2..8 if !guest.template.networks.is_empty() => {
                change_of(guest, |vm| vm.networks.clear())
            }
            _ => random_change(&mut self.random, &self.truth, guest),
        };
        commands::control(guest.id, control)
    }

    /// Other requests rarely migrate a VM before its guest has released a device.
    fn migration_during_change(&mut self) -> Option<Command> {
        let waits = |guest: &&Guest| {
            let target = self.truth.hardware_target(guest);
            !guest.controls.is_rebooting
                && !guest.controls.is_changing()
                && target.is_some_and(|target| !target.remove.is_empty())
        };
        let guest = self.truth.guests().find(waits)?.clone();
        self.random.one_in(2).then(|| self.migration_wish(&guest))?
    }

    /// Counts a command that the state has accepted.
    pub(super) fn count_control(&mut self, command: &Command) {
        let what = match command {
            Command::Guest(GuestCommand::FailOver { guest, .. })
                if let Some(vm) = self.truth.guest(*guest)
                    && vm.controls.change.is_some() =>
            {
                "failovers with a pending change"
            }
            Command::Guest(GuestCommand::Control { control, .. }) => match &**control {
                GuestControl::Pause => "pauses",
                GuestControl::Reboot => "reboots",
                GuestControl::Progress(..) => "late responses of guests",
                GuestControl::Report(report) => match report.problem {
                    None => "hardware changes",
                    Some(ChangeStatus::Failed(_)) => "failed hardware changes",
                    Some(_) => "hardware changes that await the guest",
                },
                _ => return,
            },
            _ => return,
        };
        self.count(what);
    }

    pub(super) fn apply_controls(&mut self, host: usize) {
        let daemon = self.hosts[host].daemon.as_ref();
        let desired = daemon.and_then(|daemon| daemon.agent.desired());
        let (mut holds, mut changing) = (Vec::new(), Vec::new());
        for guest in desired.into_iter().flat_map(|desired| &desired.guests) {
            holds.push(((guest.id, guest.epoch), guest.controls.is_paused));
            changing.extend(Change::of(guest).map(|_| guest.clone()));
        }
        for (key, is_held) in holds {
            if let Some(process) = self.process(host, key)
                && process.is_held != is_held
                && !process.fresh
                && process.stopped_until.is_none()
            {
                process.is_held = is_held;
                self.look(host, key);
            }
        }
        for guest in changing {
            self.advance_change(host, &guest);
        }
    }

    fn advance_change(&mut self, host: usize, guest: &DesiredGuest) {
        let (clock, key) = (self.clock(host), (guest.id, guest.epoch));
        let (Some(daemon), Some(change)) = (&mut self.hosts[host].daemon, Change::of(guest)) else {
            return;
        };
        let known = daemon.changes.remove(&key);
        let known = known.filter(|attempt| attempt.generation == guest.generation);
        let mut attempt = known.unwrap_or(Attempt {
            generation: guest.generation,
            deadline: clock + GUEST_TIMEOUT,
            failure: None,
            idle_until: clock,
        });
        if clock >= attempt.idle_until
            && let Some(command) = self.next_command(host, guest, change, &mut attempt)
        {
            attempt.idle_until = match self.setup.broken {
                Broken::SingleReport => Duration::MAX,
                _ => clock + RETRY,
            };
            self.take_up(host, Action::Propose(command));
        }
        if let Some(daemon) = &mut self.hosts[host].daemon {
            daemon.changes.insert(key, attempt);
        }
    }

    fn next_command(
        &mut self,
        host: usize,
        guest: &DesiredGuest,
        change: Change<'_>,
        attempt: &mut Attempt,
    ) -> Option<Command> {
        let (node, key) = (self.hosts[host].id, (guest.id, guest.epoch));
        if !guest.controls.is_changing {
            return change.progress(node, &self.request(host, key, Request::Inspect).ok()?);
        }
        match self.approach(host, guest, change) {
            Ok(is_reached) if is_reached || self.clock(host) >= attempt.deadline => {}
            // An earlier attempt was sealed, and its report may have been lost.
            Err(RequestError::Outdated) => {}
            Err(RequestError::Failed) => attempt.failure = Some("cannot open the device".into()),
            Err(RequestError::TimedOut) if self.random.one_in(3) => {
                attempt.failure = Some("the process did not respond".into());
            }
            Ok(_) | Err(RequestError::Migrating | RequestError::TimedOut) => return None,
        }
        let status = self
            .request(host, key, Request::Seal(guest.generation))
            .ok()?;
        Some(change.report(node, &status, attempt.failure.take()))
    }

    /// Returns whether the guest has done its part.
    fn approach(
        &mut self,
        host: usize,
        guest: &DesiredGuest,
        change: Change<'_>,
    ) -> Result<bool, RequestError> {
        let (key, mut target) = ((guest.id, guest.epoch), change.target.clone());
        if self.setup.broken == Broken::UnadmittedGrowth {
            let vm = self.truth.guest(guest.id);
            let pending = vm.and_then(|vm| vm.controls.change.as_ref());
            target.vcpus = pending.map_or(target.vcpus, |change| change.wanted.vcpus);
        }
        let status = self.request(host, key, Request::Approach(guest.generation, target))?;
        for id in change.missing(&status) {
            let disk = guest.machine.disks.iter().find(|disk| disk.id == id);
            let plug = Request::Plug(guest.generation, id.into(), disk.map(|disk| disk.volume));
            self.request(host, key, plug)?;
        }
        Ok(change.awaited(&status).is_none())
    }
}
