//! A supervisor is the thread for one guest process: it creates or adopts the process, passes on the agent's orders, and
//! reports the process's state. A process that does not answer delays no other.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use godwit_control_plane::agent::{Doing, End, Found, Launch, Sending, Stage};
use godwit_migration::transport::Token;
use godwit_proto::api::GuestMemory;
use godwit_proto::cluster::{DiskOwner, Forced, Standby};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, MigrationId, NodeId, PAGE_BYTES};
use godwit_proto::process::{
    self, Departure, DiskTerms, ExitReason, GuestState, Leaving, Mandate, MandateState,
    MigrateRequest, Parting, Proof,
};
use godwit_storage::Storage;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::control_group::ControlGroups;
use super::controls::Counters;
use super::orders::Orders;
use super::pace::Pace;
use super::readings::Readings;
use super::stage::stage;
use super::stall::StallWatch;
use super::standby::StandbyWatch;
use super::usage::{Meter, Traffic, TrafficMeter, Usage, processor_time};
use super::{end, revived};
use crate::network::nat_activation::NatActivation;
use crate::storage::volumes::Preparation;
use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_guest::guest_process::spawn::{GuestProcess, GuestProgram};
use godwit_guest::guest_process::{retained_memory, socket_buffers};
use godwit_system::wait::{self, Watched};

/// How long a process may take to end after it closed its connection, or reported the end of its guest.
const LAST_WORDS: Duration = Duration::from_secs(5);
/// The pause between attempts to reach a live process that does not answer.
const RETRY: Duration = Duration::from_secs(1);

/// An order from the agent to the supervisor.
#[derive(Debug)]
pub(super) enum Order {
    /// The guest may run under this epoch until this time of `CLOCK_BOOTTIME`, when the node's lease ends.
    Prove(Epoch, Duration),
    SetLeased(bool),
    Revive(Epoch),
    Send {
        migration: MigrationId,
        token: String,
        request: Box<MigrateRequest>,
    },
    /// Read the state, because a request on another connection may have changed it.
    Refresh,
    AllowSwitch,
    CancelSend,
    Standby {
        request: Box<process::StandbyRequest>,
        is_paused: bool,
    },
    /// Ask the guest to power off, and force it off after this grace period, which counts from the first such order.
    Stop(Duration),
    /// End the guest at once.
    End,
    Destroy,
}

/// How the supervisor gets its process.
pub(super) enum StartMode {
    /// Create the process, and boot the guest in it.
    Boot(Box<Launch>, Preparation),
    /// Create the process, and have it wait for the guest at this address.
    Receive(Box<Launch>, Incoming, IpAddr, Preparation),
    /// Take over the process that an earlier daemon created.
    Adopt,
}

/// An arriving guest: its migration and its source.
#[derive(Clone, Debug)]
pub(super) struct Incoming {
    pub(super) migration: MigrationId,
    pub(super) source: DiskOwner,
    /// All migrations of the guest that this node knows.
    pub(super) moves: Vec<MigrationId>,
    /// The directory of the source process, if the migration is in place.
    pub(super) source_dir: Option<PathBuf>,
    /// Whether its user has paused the VM, which must then not run here either.
    pub(super) is_paused: bool,
    /// Set if the VM arrives only by a takeover.
    pub(super) standby: Option<Box<Standby>>,
}

/// The state of a process, which the supervisor shares with the rest of the daemon.
pub(super) struct Known {
    pub(super) found: Found,
    /// A pidfd to kill the process with, once it exists.
    pub(super) process: Option<Arc<OwnedFd>>,
    /// The pid of the process.
    pub(super) pid: Option<i32>,
    /// The resources that the guest uses, once it runs.
    pub(super) usage: Option<Usage>,
    /// Whether the VM waits for disk space or for memory.
    pub(super) stall: StallWatch,
    pub(super) standby: StandbyWatch,
    /// Those of its balloon and its watchdog.
    pub(super) counters: Counters,
    /// Computes the CPU load.
    meter: Meter,
    /// Computes the use of disks and networks.
    traffic_meter: TrafficMeter,
    /// The last proof that the process has accepted: the epoch, and the end in `CLOCK_BOOTTIME`.
    pub(super) proved: Option<(Epoch, Duration)>,
    /// The progress of a migration away, as JSON.
    pub(super) progress: Option<String>,
    /// The receipt of a migration away, as JSON.
    pub(super) receipt: Option<(MigrationId, String)>,
    /// The migration whose receipt was already taken from the process.
    receipted: Option<MigrationId>,
    /// A migration away, and how long the guest's memory is kept here after it.
    retain: Option<(MigrationId, Duration)>,
    /// Whether the process has given its guest's memory away, and ends by itself.
    gave_memory: bool,
    /// Why the daemon forced the guest off, if it did.
    pub(super) forced: Option<Forced>,
    /// Whether the daemon has killed the process in order to destroy it.
    pub(super) is_destroyed: bool,
    /// Whether the process has ended and its directory is removed.
    gone: bool,
}

/// The state of a process, and the notification of its changes.
pub(super) struct Shared {
    known: Mutex<Known>,
    changed: Arc<tokio::sync::Notify>,
}

impl Shared {
    pub(super) fn new(found: Found, changed: Arc<tokio::sync::Notify>) -> Arc<Self> {
        Arc::new(Self {
            known: Mutex::new(Known {
                found,
                process: None,
                pid: None,
                usage: None,
                stall: StallWatch::default(),
                standby: StandbyWatch::default(),
                counters: Counters::default(),
                meter: Meter::default(),
                traffic_meter: TrafficMeter::default(),
                proved: None,
                progress: None,
                receipt: None,
                receipted: None,
                retain: None,
                gave_memory: false,
                forced: None,
                is_destroyed: false,
                gone: false,
            }),
            changed,
        })
    }

    pub(super) fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the process was destroyed, and its directory removed.
    pub(super) fn is_gone(&self) -> bool {
        self.known().gone
    }

    /// Records that the guest migrates away by `migration`. Returns whether that is new.
    pub(super) fn begin_sending(&self, migration: MigrationId) -> bool {
        let found = &mut self.known().found;
        let is_news = found
            .sending
            .as_ref()
            .is_none_or(|sending| sending.migration != migration);
        if is_news {
            let stage = Stage::Copying;
            found.sending = Some(Sending { migration, stage });
        }
        is_news
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Known)) {
        let mut known = self.known();
        let before = known.found.clone();
        change(&mut known);
        if known.found != before {
            self.changed.notify_one();
        }
    }
}

pub(super) struct GuestSupervisor {
    pub(super) program: GuestProgram,
    pub(super) node: NodeId,
    pub(super) storage: Arc<Storage>,
    pub(super) nat_activation: Arc<NatActivation>,
    pub(super) firewall: Arc<super::firewall::Firewall>,
    pub(super) groups: Option<Arc<ControlGroups>>,
    pub(super) readings: Arc<Readings>,
    pub(super) changes: crate::jobs::changes::ChangeRecords,
    pub(super) dir: PathBuf,
    pub(super) shared: Arc<Shared>,
    pub(super) orders: Orders,
}

/// Why a supervisor stops controlling its process.
pub(super) enum Termination {
    Ended(End),
    Destroyed,
}

impl GuestSupervisor {
    /// Controls the process until it is destroyed and its directory is removed.
    pub(super) fn run(self, mode: StartMode) {
        let mut process = None;
        let over = match self.begin(mode, &mut process) {
            Ok(client) => self.supervise(client),
            Err(over) => over,
        };
        if let Some(sending) = &self.shared.known().found.sending {
            self.readings.end(sending.migration);
        }
        if let Termination::Ended(mut end) = over {
            // Report the end only once the process has ended.
            if !self.is_dead(LAST_WORDS) {
                self.kill();
            }
            if let Some(error) = process.as_mut().and_then(end::forbidden) {
                tracing::error!(%error, dir = %self.dir.display(), "a VM process tried to escape its jail and was killed");
                end = End::Failed(error);
            }
            self.shared.update(|known| {
                end::keep_if_powered_off(&self.dir, &mut known.found);
                known.found.doing = Doing::Ended(end);
                known.found.is_unread = false;
            });
            // Report the end until the agent destroys the process. If the daemon ends first, the next one reports it.
            loop {
                match self.orders.queue.recv() {
                    Ok(Order::Destroy) => break,
                    Ok(_) => {}
                    Err(mpsc::RecvError) => return,
                }
            }
        }
        self.kill();
        if let Some(process) = &mut process {
            // Reaps the process if it is a child of this daemon.
            let _ = process.wait(Duration::from_secs(10));
        }
        if let Some(groups) = &self.groups {
            groups.remove(&self.name());
        }
        if let Some(super::ProcessKey(guest, epoch)) = super::ProcessKey::parse(&self.dir) {
            self.changes.keep(&self.dir, guest, epoch);
        }
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            tracing::warn!(%error, dir = %self.dir.display(), "cannot remove the directory of an exited VM process");
        }
        self.shared.known().gone = true;
        self.shared.changed.notify_one();
    }

    fn begin(
        &self,
        mode: StartMode,
        process: &mut Option<GuestProcess>,
    ) -> Result<Client, Termination> {
        let made = match mode {
            StartMode::Adopt => {
                let (adopted, is_unwanted) = self.adopt().map_err(|error| self.ended(|| error))?;
                *process = Some(adopted);
                return match is_unwanted {
                    true => Err(Termination::Destroyed),
                    false => self.end_if_abandoned(self.reach()?),
                };
            }
            StartMode::Boot(launch, volumes) => self.make(&launch, None, volumes, process),
            StartMode::Receive(launch, incoming, address, volumes) => {
                self.make(&launch, Some((&incoming, address)), volumes, process)
            }
        };
        made.map_err(|error| {
            // The process has no guest, and would wait for one that nobody sends.
            self.kill();
            self.ended(|| error)
        })
    }

    /// Opens a pidfd of the process, so that a signal can reach no other process.
    pub(super) fn hold(&self, number: i32) -> Result<(), CodedError> {
        let pid = Pid::from_raw(number).expect("a process has a number");
        let process = pidfd_open(pid, PidfdFlags::empty())
            .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
        let mut known = self.shared.known();
        (known.process, known.pid) = (Some(Arc::new(process)), Some(number));
        Ok(())
    }

    /// The name of the process's directory, which is also that of its control group.
    pub(super) fn name(&self) -> String {
        let name = self.dir.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }

    fn kill(&self) {
        if let Some(process) = &self.shared.known().process {
            // The process may have ended.
            let _ = pidfd_send_signal(process, Signal::KILL);
        }
    }

    /// Passes orders to the process and reads its state, until it ends or must end.
    fn supervise(&self, mut client: Client) -> Termination {
        socket_buffers::serve(&self.dir);
        let mut stopping: Option<(Instant, Duration)> = None;
        let rbd = godwit_rbd::HelperWatch::new(&self.dir);
        let (mut pace, has_rbd) = (Pace::new(), godwit_rbd::has_attachments(&self.dir));
        loop {
            match self.look(&mut client) {
                Ok(()) => {}
                Err(ClientError::Exited(reason)) => {
                    return Termination::Ended(end::of(&self.dir, reason));
                }
                Err(error) => match self.lost(&error) {
                    Ok(again) => client = again,
                    Err(over) => return over,
                },
            }
            if needs_disks(&self.shared.known().found)
                && let Some(error) = rbd.failure()
            {
                self.kill();
                return Termination::Ended(End::Failed(error));
            }
            // No event announces the end of a grace period, or of Ceph's client.
            if has_rbd || stopping.is_some() {
                pace.note_activity();
            }
            let pause = pace.pause(&self.shared.known());
            let order = self.orders.next(&client, pause);
            if !matches!(order, Ok(Order::Prove(..)) | Err(_)) {
                pace.note_activity();
            }
            match order {
                Ok(Order::Destroy) => return Termination::Destroyed,
                Ok(Order::Stop(grace)) => {
                    let since = stopping.map_or_else(Instant::now, |(since, _)| since);
                    stopping = Some((since, grace));
                    if let Err(error) = client.press_power_button() {
                        tracing::debug!(%error, "cannot ask the guest to power off; it will be ended instead");
                    }
                }
                Ok(Order::End) => return self.force_off(client, Forced::OnRequest),
                Ok(order) => {
                    if let Err(error) = self.carry_out(&mut client, order)
                        && !self.shared.known().gave_memory
                    {
                        tracing::warn!(%error, dir = %self.dir.display(), "a VM process failed to execute an agent command");
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                // The daemon is ending. The guest runs on.
                Err(RecvTimeoutError::Disconnected) => loop {
                    std::thread::park();
                },
            }
            if let Some((since, grace)) = stopping
                && since.elapsed() >= grace
            {
                return self.force_off(client, Forced::After(grace));
            }
        }
    }

    fn force_off(&self, client: Client, why: Forced) -> Termination {
        match client.stop() {
            Ok(ExitReason::Stopped) => {
                self.shared.known().forced = Some(why);
                Termination::Ended(End::Stopped)
            }
            Ok(reason) => Termination::Ended(end::of(&self.dir, reason)),
            Err(error) => self.ended(|| end::gone(&self.dir, &error)),
        }
    }

    /// Handles a failed request to the process. Returns a new connection if the process lives.
    fn lost(&self, error: &ClientError) -> Result<Client, Termination> {
        if self.is_dead(LAST_WORDS) {
            return Err(self.ended(|| end::gone(&self.dir, error)));
        }
        tracing::warn!(%error, dir = %self.dir.display(), "unexpected response from a VM process; reconnecting");
        self.reach()
    }

    /// Connects to the process as soon as it answers. A process that hangs has not ended, and may run its guest again
    /// at any moment.
    fn reach(&self) -> Result<Client, Termination> {
        loop {
            let error = match Client::connect(&self.dir.join("guest.sock")) {
                Ok(client) => return Ok(client),
                Err(error) => error,
            };
            if self.is_dead(RETRY) {
                return Err(self.ended(|| end::gone(&self.dir, &error)));
            }
            tracing::debug!(%error, dir = %self.dir.display(), "a guest process does not answer");
            // Drop the orders that arrived meanwhile: the agent repeats those that still matter.
            loop {
                match self.orders.queue.try_recv() {
                    Ok(Order::Destroy) => return Err(Termination::Destroyed),
                    Ok(_) => {}
                    Err(_) => break,
                }
            }
        }
    }

    /// Whether the process has ended or never existed. Waits up to `patience` for its end.
    fn is_dead(&self, patience: Duration) -> bool {
        let Some(process) = self.shared.known().process.clone() else {
            return true;
        };
        let deadline = Some(Instant::now() + patience);
        wait::ready([Watched::readable(&*process)], deadline).is_ok_and(|[dead]| dead)
    }

    fn ended(&self, error: impl FnOnce() -> CodedError) -> Termination {
        if self.shared.known().is_destroyed {
            return Termination::Destroyed;
        }
        let is_forced = self.shared.known().forced.is_some();
        if is_forced || self.shared.known().gave_memory {
            return Termination::Ended(End::Stopped);
        }
        if let Some(failure) = self.shared.known().stall.failure.clone() {
            return Termination::Ended(End::Failed(failure));
        }
        Termination::Ended(end::of_dead(&self.dir, error))
    }

    fn carry_out(&self, client: &mut Client, order: Order) -> Result<(), ClientError> {
        match order {
            Order::Prove(epoch, _) if !takes_proof(&self.shared.known().found, epoch) => Ok(()),
            Order::Prove(epoch, until) => {
                client.prove(Proof {
                    epoch,
                    until_ns: u64::try_from(until.as_nanos()).unwrap_or(u64::MAX),
                })?;
                self.shared.known().proved = Some((epoch, until));
                Ok(())
            }
            Order::SetLeased(leased) => {
                client.set_leased(leased)?;
                self.shared.update(|known| known.found.leased = leased);
                Ok(())
            }
            Order::Revive(epoch) => {
                client.cancel_migration()?;
                if let Err(error) = revived::write(&self.dir, epoch) {
                    let error = CodedError::from_error(ErrorCode::Other, &error);
                    return Err(ClientError::Refused(error));
                }
                let Some(before) = client.standing()?.mandate else {
                    return Err(ClientError::WrongAnswer {
                        request: "standing",
                    });
                };
                let was = before.epoch;
                client.mandate(Mandate {
                    epoch,
                    origin: process::Origin::Fresh,
                    disk: before.disk.map(|terms| DiskTerms {
                        predecessor: Some(DiskOwner {
                            node: terms.node,
                            epoch: was,
                        }),
                        ..terms
                    }),
                    ..before
                })?;
                self.shared.update(|known| {
                    known.found.epoch = epoch;
                    known.found.sending = None;
                });
                Ok(())
            }
            Order::Send {
                migration,
                token,
                mut request,
            } => {
                let address = token.parse::<Token>().ok();
                let address = address.and_then(|token| token.addresses().first().copied());
                if let Some(address) = address {
                    request.to = address.to_string();
                }
                request.token = token;
                let retain = Duration::from_millis(request.terms.retain_ms.unwrap_or(0));
                self.shared.known().retain = Some((migration, retain));
                let begun = client.leave(migration, *request);
                if let Err(error) = &begun {
                    let stage = Stage::Kept(error.coded());
                    let sending = Some(Sending { migration, stage });
                    self.shared.update(|known| known.found.sending = sending);
                }
                begun
            }
            Order::AllowSwitch => client.open_window(),
            Order::CancelSend => client.cancel_migration(),
            Order::Standby { request, is_paused } => {
                self.request_standby(client, *request, is_paused)
            }
            Order::Refresh | Order::Stop(_) | Order::End | Order::Destroy => Ok(()),
        }
    }

    /// Starts a keeper process for the memory that a guest leaves here, if the guest was moved by `migration` and that
    /// was requested. The guest's own process cannot do it: its jail lets it start no other process.
    fn keep_memory(&self, migration: MigrationId, parting: &Parting) {
        let asked = self
            .shared
            .known()
            .retain
            .take_if(|(of, _)| *of == migration);
        let Some((_, time)) = asked.filter(|(_, time)| !time.is_zero()) else {
            return;
        };
        if *parting != Parting::Moved {
            return;
        }
        let taken = Client::connect(&self.dir.join("guest.sock")).and_then(Client::take_over);
        let kept = taken.map_err(io::Error::other).and_then(|(left, by)| {
            if by != Some(migration) {
                return Err(io::Error::other(
                    "the VM process returned memory from a different migration",
                ));
            }
            retained_memory::start(&left.memory, migration, time)
        });
        self.shared.known().gave_memory = kept.is_ok();
        if let Err(error) = kept {
            tracing::warn!(%error, %migration, "cannot retain the memory of a migrated VM for a return migration");
        }
    }

    /// Reads the state of the process.
    fn look(&self, client: &mut Client) -> Result<(), ClientError> {
        let status = client.standing()?;
        if let MandateState::Ended(reason) = status.state {
            return Err(ClientError::Exited(reason));
        }
        if let Some(Departure {
            migration,
            stage: Leaving::Ended { parting, .. },
        }) = &status.departure
        {
            self.keep_memory(*migration, parting);
        }
        self.watch_standby(status.standby.as_ref());
        let requested = Instant::now();
        let stats = match client.stats() {
            Ok(stats) => Some(stats),
            // The process has no guest yet.
            Err(ClientError::Refused(_)) => None,
            Err(error) => return Err(error),
        };
        let progress = match &status.departure {
            Some(Departure {
                stage: Leaving::Copying | Leaving::AwaitsWindow | Leaving::MaySwitch,
                migration,
            }) => {
                let progress = client.migration_progress()?;
                if let Some(progress) = &progress {
                    self.readings.add(*migration, progress);
                }
                progress
            }
            Some(Departure {
                stage: Leaving::Ended { .. },
                migration,
            }) => {
                self.readings.end(*migration);
                None
            }
            None => None,
        };
        let runs = stats.as_ref().map(|stats| stats.state);
        let pid = self.shared.known().pid;
        // The process has just answered, so the pid still belongs to it.
        let processor_time = pid.and_then(processor_time).unwrap_or_default();
        self.shared.update(|known| {
            known.progress = progress;
            let mandate = status.mandate.as_ref();
            let is_stalled = known.stall.update(requested, stats.as_ref(), mandate);
            if let (Some(error), Some(process)) = (&known.stall.failure, &known.process) {
                tracing::error!(%error, dir = %self.dir.display(), "killing a VM whose memory is lost");
                let _ = pidfd_send_signal(process, Signal::KILL);
            }
            known.counters = stats.as_ref().map(|stats| Counters::of(stats, requested)).unwrap_or_default();
known.usage = stats.map(|stats| Usage {
                resident_bytes: stats.resident_bytes,
                processor_time,
                processor_permille: known.meter.share(Instant::now(), processor_time),
                dirty_bytes_per_second: stats
                    .dirty_pages_per_second
                    .map(|pages| pages * PAGE_BYTES),
                traffic: known
                    .traffic_meter
                    .rate(Instant::now(), Traffic::of(&stats.devices)),
                total_traffic: Traffic::of(&stats.devices),guest_memory: GuestMemory::of(&stats.devices),
            });
            let found = &mut known.found;
            found.is_unread = false;
            found.standby = status.standby.or_else(|| known.standby.rejection.clone());
            if let Some(mandate) = &status.mandate {
                found.epoch = mandate.epoch;
                found.leased = mandate.leased;
            }
            let over = status.state == MandateState::Over;
            let comes_by = match status.mandate.as_ref().map(|mandate| mandate.origin) {
                Some(process::Origin::Moved(migration)) if !status.ran => Some(migration),
                _ => None,
            };
            let is_standby = comes_by == Some(Standby::session(found.guest, found.epoch));
            found.doing = match (status.state, comes_by, runs) {
                (MandateState::Waiting, ..) if is_standby => Doing::Starting,
                (MandateState::Waiting, Some(migration), _) => match &found.doing {
                    Doing::Receiving { .. } => found.doing.clone(),
                    // The daemon was restarted and has lost the token, so the guest cannot arrive.
                    _ => Doing::Receiving {
                        migration,
                        token: None,
                    },
                },
                (MandateState::Over, Some(_), _) => Doing::Ended(End::NeverRan(CodedError::new(
                    ErrorCode::NoLease,
                    "the VM was handed over to this node, but the node had no lease to run it",
                ))),
                (_, _, Some(GuestState::Running)) if !is_stalled => Doing::Running,
                (MandateState::Waiting, _, _) | (_, _, None) => Doing::Starting,
                _ => Doing::Paused,
            };
            // The process may still report an earlier migration than the one that was requested last.
            if let Some(Departure {
                migration,
                stage: leaving,
            }) = status.departure
                && found
                    .sending
                    .as_ref()
                    .is_none_or(|sending| sending.migration == migration)
            {
                let stage = stage(&leaving, over);
                found.sending = Some(Sending { migration, stage });
                if let Leaving::Ended { receipt, .. } = leaving
                    && known.receipted.replace(migration) != Some(migration)
                {
                    known.receipt = Some((migration, receipt));
                }
            }
        });
        Ok(())
    }
}

/// Whether a lease proof for `epoch` may be sent to the process. A proof of a later epoch would destroy a VM that is about
/// to be revived under it, and the epoch of an adopted process is certain only once the process has reported it.
pub(super) fn takes_proof(process: &Found, epoch: Epoch) -> bool {
    !process.is_unread && process.epoch == epoch
}

/// Whether the process must fail when it loses a disk. A migration's paused source may still serve memory.
fn needs_disks(process: &Found) -> bool {
    match process.doing {
        Doing::Running => true,
        Doing::Ended(_) => false,
        _ => !process.is_unread && process.sending.is_none(),
    }
}
