//! Pauses VMs for their users, starts their hardware changes, sizes their balloons, and raises events for their panics and
//! watchdog resets. Each request runs in a task of its own, so that a process that hangs delays no other.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::agent::Doing;
use godwit_control_plane::agent::hardware::Change;
use godwit_control_plane::feature_level::UNSUPPORTED_RELEASES;
use godwit_guest::guest_process::client::Client;
use godwit_proto::cluster::{
    Command, DesiredGuest, DesiredState, GuestCommand, GuestNote, GuestReport, ObservedState, Role,
};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{Epoch, Generation, GuestId, NodeId, Revision};
use godwit_proto::process::{Control, DeviceStats, GuestStats};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::Guests;
use super::reclaim::{self, Balloon};
use super::supervisor::Order;
use crate::consensus::cluster_log::ClusterLog;
use crate::host::poll::next_poll;
use crate::host::resources;
use crate::storage::volumes::Volumes;

const INTERVAL: Duration = Duration::from_millis(500);
/// The time between two steps of the balloons, in which the host's figures can follow.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two events of one VM, whose guest could otherwise fill the cluster's log.
const EVENT_INTERVAL: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_secs(1);

/// The VMs of the last desired state, with its revision.
#[derive(Default)]
pub(super) struct Wanted(watch::Sender<(Revision, Vec<Arc<DesiredGuest>>)>);

impl Wanted {
    pub(super) fn is_paused(&self, id: GuestId) -> bool {
        self.0
            .borrow()
            .1
            .iter()
            .any(|guest| guest.id == id && guest.controls.is_paused)
    }

    /// Whether `guest` is still what the cluster wants.
    pub(super) fn is_current(&self, guest: &DesiredGuest) -> bool {
        self.0.borrow().1.iter().any(|now| {
            (now.id, now.epoch, now.generation) == (guest.id, guest.epoch, guest.generation)
        })
    }
}

/// What a process has said about its balloon and its watchdog.
#[derive(Clone, Copy, Default)]
pub(super) struct Counters {
    read_at: Option<Instant>,
    /// The memory that the guest has plugged, which may be less than it was given.
    memory_bytes: u64,
    panics: u64,
    watchdog_resets: u64,
    balloon_requested: u64,
    balloon_actual: u64,
}

impl Counters {
    pub(super) fn of(stats: &GuestStats, read_at: Instant) -> Self {
        let devices = &stats.devices;
        let value = |name| {
            devices
                .iter()
                .fold(0, |most: u64, device| most.max(device.counter(name)))
        };
        Self {
            read_at: Some(read_at),
            memory_bytes: stats.memory_bytes,
            panics: value(DeviceStats::PANICS),
            watchdog_resets: value(DeviceStats::WATCHDOG_RESETS),
            balloon_requested: value(DeviceStats::BALLOON_REQUESTED),
            balloon_actual: value(DeviceStats::BALLOON_ACTUAL),
        }
    }
}

/// A VM, and its live process.
#[derive(Clone)]
pub(super) struct Subject {
    pub(super) guest: Arc<DesiredGuest>,
    pub(super) revision: Revision,
    pub(super) dir: PathBuf,
    /// The epoch for which the process was created, after which its taps are named.
    pub(super) first_epoch: Epoch,
    is_paused: bool,
    counters: Counters,
}

impl Subject {
    pub(super) fn connect(&self) -> Result<Client, CodedError> {
        Client::connect(&self.dir.join("guest.sock")).map_err(|error| error.coded())
    }

    fn send(&self, control: Control) -> Result<(), CodedError> {
        self.connect()?
            .control(control)
            .map_err(|error| error.coded())
    }

    /// Whether both the cluster and the process say that the VM runs.
    fn is_running(&self) -> bool {
        self.guest.observed == ObservedState::Running && !self.is_paused
    }

    /// The command that raises an event. It also reports the VM as running.
    fn event(&self, node: NodeId, message: String) -> Command {
        Command::Guest(GuestCommand::Report(GuestReport {
            guest: self.guest.id,
            node,
            epoch: self.guest.epoch,
            state: ObservedState::Running,
            generation: self.guest.observed_generation,
            note: Some(GuestNote {
                message,
                fact: None,
            }),
        }))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Hold,
    Change,
    Balloon,
    Event,
}

/// What was last done of one job for one process.
#[derive(Default)]
struct Done {
    is_running: bool,
    /// The generation for which the job has nothing left to do.
    generation: Option<Generation>,
    ended: Option<Instant>,
    not_before: Option<Instant>,
}

type Key = (PathBuf, Job);

/// The jobs in progress, and what those before them have achieved.
#[derive(Default)]
struct Jobs {
    done: BTreeMap<Key, Done>,
    running: JoinSet<(Key, Generation, Result<bool, CodedError>)>,
}

impl Jobs {
    /// Starts a job unless it is running, done for this generation, or has just failed. `work` returns whether it is done.
    fn start(
        &mut self,
        subject: &Subject,
        job: Job,
        work: impl FnOnce(&Subject) -> Result<bool, CodedError> + Send + 'static,
    ) {
        let (key, generation) = ((subject.dir.clone(), job), subject.guest.generation);
        let done = self.done.entry(key.clone()).or_default();
        // Counters from before the last event still include it.
        let is_stale =
            job == Job::Event && done.ended.is_some() && subject.counters.read_at <= done.ended;
        if done.is_running
            || done.generation == Some(generation)
            || is_stale
            || done.not_before.is_some_and(|at| Instant::now() < at)
        {
            return;
        }
        done.is_running = true;
        let subject = subject.clone();
        self.running
            .spawn_blocking(move || (key, generation, work(&subject)));
    }

    fn end(&mut self, key: &Key, generation: Generation, result: &Result<bool, CodedError>) {
        let Some(done) = self.done.get_mut(key) else {
            return;
        };
        let pause = match (result, key.1) {
            (Err(error), job) => {
                tracing::debug!(%error, ?job, dir = %key.0.display(), "cannot control a VM; trying again");
                RETRY
            }
            (Ok(_), Job::Event) => EVENT_INTERVAL,
            (Ok(false), _) => INTERVAL / 2,
            (Ok(true), _) => Duration::ZERO,
        };
        let now = Instant::now();
        *done = Done {
            is_running: false,
            generation: matches!(result, Ok(true)).then_some(generation),
            ended: Some(now),
            not_before: Some(now + pause),
        };
    }
}

impl Guests {
    pub(crate) fn want_controls(&self, desired: &DesiredState) {
        self.controls.0.send_replace((
            desired.revision,
            desired.guests.iter().cloned().map(Arc::new).collect(),
        ));
    }

    /// Never returns.
    pub(crate) async fn control(self: Arc<Self>, log: Arc<ClusterLog>, volumes: Arc<Volumes>) {
        let (mut jobs, mut wanted, mut reclaimed) =
            (Jobs::default(), self.controls.0.subscribe(), Instant::now());
        loop {
            tokio::select! {
                _ = next_poll(INTERVAL) => {}
                _ = wanted.changed() => {}
                Some(Ok((key, generation, result))) = jobs.running.join_next() => {
                    jobs.end(&key, generation, &result);
                    self.refresh(&key.0);
                }
            }
            let subjects = self.subjects();
            jobs.done.retain(|(dir, _), done| {
                done.is_running || subjects.iter().any(|subject| subject.dir == *dir)
            });
            for subject in &subjects {
                self.start_jobs(&mut jobs, subject, &log, &volumes);
            }
            if reclaimed.elapsed() >= RECLAIM_INTERVAL {
                reclaimed = Instant::now();
                size_balloons(&mut jobs, &subjects);
            }
        }
    }

    /// The state of an idle process is read rarely, and would show the effect of a job late.
    fn refresh(&self, dir: &Path) {
        if let Some(process) = self.processes().values().find(|process| process.dir == dir) {
            // If the supervisor has ended, its process is gone.
            let _ = process.orders.send(Order::Refresh);
        }
    }

    fn subjects(&self) -> Vec<Subject> {
        let (revision, wanted) = self.controls.0.borrow().clone();
        let processes = self.processes();
        let subjects = processes.iter().filter_map(|(key, process)| {
            let known = process.shared.known();
            let found = &known.found;
            let guest = wanted
                .iter()
                .find(|guest| (guest.id, guest.epoch) == (found.guest, found.epoch))?;
            (matches!(found.doing, Doing::Running | Doing::Paused) && !found.is_unread).then(|| {
                Subject {
                    guest: guest.clone(),
                    revision,
                    dir: process.dir.clone(),
                    first_epoch: key.1,
                    is_paused: found.doing == Doing::Paused,
                    counters: known.counters,
                }
            })
        });
        subjects.collect()
    }

    fn start_jobs(
        self: &Arc<Self>,
        jobs: &mut Jobs,
        subject: &Subject,
        log: &Arc<ClusterLog>,
        volumes: &Arc<Volumes>,
    ) {
        let guest = &subject.guest;
        let proposer = || {
            let (log, runtime) = (log.clone(), Handle::current());
            move |command| runtime.block_on(log.propose_as_node(command)).map(drop)
        };
        // A VM that runs and was never held needs no request, which the process of a released version would not know.
        if guest.controls.is_paused
            || subject.is_paused
            || jobs.done.contains_key(&(subject.dir.clone(), Job::Hold))
        {
            let (node, propose) = (self.node, proposer());
            jobs.start(subject, Job::Hold, move |subject| {
                let (name, is_wanted) = (&subject.guest.name, subject.guest.controls.is_paused);
                if crate::host::binary::recorded(&subject.dir).is_some() {
                    subject.send(Control::Hold(is_wanted))?;
                } else if let Some(text) = ignored_pause(name, is_wanted, subject.is_running()) {
                    propose(subject.event(node, text))?;
                }
                Ok(true)
            });
        }
        if Change::of(guest).is_some() {
            let (guests, volumes, propose) = (self.clone(), volumes.clone(), proposer());
            jobs.start(subject, Job::Change, move |subject| {
                match guests.change_hardware(subject, &volumes)? {
                    Some(command) => propose(command).map(|()| true),
                    None => Ok(false),
                }
            });
        }
        let (panics, watchdog_resets) = (subject.counters.panics, subject.counters.watchdog_resets);
        if (panics > 0 || watchdog_resets > 0) && subject.is_running() {
            let (node, propose) = (self.node, proposer());
            jobs.start(subject, Job::Event, move |subject| {
                let text = incident(&subject.guest.name, panics, watchdog_resets);
                propose(subject.event(node, text))?;
                subject
                    .send(Control::Reported {
                        panics,
                        watchdog_resets,
                    })
                    .map(|()| false)
            });
        }
    }
}

/// The event for a VM whose process is of a released version. The cluster accepts its pause, because only its node knows that.
fn ignored_pause(name: &str, is_wanted: bool, is_running: bool) -> Option<String> {
    (is_wanted && is_running).then(|| {
        format!(
            "VM {name} keeps running, because it was started by {UNSUPPORTED_RELEASES}; \
             run `godwit vm resume`, then stop the VM and start it again"
        )
    })
}

fn incident(name: &str, panics: u64, watchdog_resets: u64) -> String {
    let times = |count: u64| match count {
        1 => String::new(),
        _ => format!(" {count} times"),
    };
    let panicked =
        (panics > 0).then(|| format!("the kernel of VM {name} has panicked{}", times(panics)));
    let reset = (watchdog_resets > 0)
        .then(|| format!("the watchdog has reset VM {name}{}", times(watchdog_resets)));
    Vec::from_iter(panicked.into_iter().chain(reset)).join("; ")
}

fn size_balloons(jobs: &mut Jobs, subjects: &[Subject]) {
    // During a migration or with a standby, nothing returns to the host.
    let has_balloon = |subject: &&Subject| {
        subject.guest.role == Role::Owner
            && subject.guest.controls.standby.is_none()
            && (subject.guest.machine.hardware.min_memory_bytes > 0
                || subject.counters.balloon_requested > 0)
    };
    let subjects: Vec<_> = subjects.iter().filter(has_balloon).collect();
    if subjects.is_empty() {
        return;
    }
    let (Ok(capacity), Some(usage)) = (resources::capacity(), resources::usage()) else {
        return;
    };
    let balloons = Vec::from_iter(subjects.iter().map(|subject| {
        let (machine, counters) = (&subject.guest.machine, subject.counters);
        let size = counters.memory_bytes.min(machine.memory_bytes);
        Balloon {
            most: match machine.hardware.min_memory_bytes {
                0 => 0,
                least => size.saturating_sub(least),
            },
            requested: counters.balloon_requested,
            actual: counters.balloon_actual,
        }
    }));
    let sizes = reclaim::next_sizes(&balloons, capacity.memory_bytes, usage.available_bytes);
    let wanted = subjects.into_iter().zip(sizes);
    for (subject, bytes) in wanted.filter(|(one, bytes)| one.counters.balloon_requested != *bytes) {
        jobs.start(subject, Job::Balloon, move |subject| {
            subject.send(Control::Balloon(bytes)).map(|()| false)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_that_a_released_process_ignores_becomes_an_event() {
        let text = ignored_pause("web", true, true).unwrap();
        assert!(text.contains("VM web keeps running"), "{text}");
        assert_eq!(ignored_pause("web", false, true), None);
        // The event would report a stalled VM as running.
        assert_eq!(ignored_pause("web", true, false), None);
    }
}
