//! A supervisor is the thread for one guest process: it creates or adopts the process, passes on the agent's orders, and
//! reports the process's state. A process that does not answer delays no other.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use godwit_control_plane::agent::{Doing, End, Found, Launch};
use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_guest::guest_process::socket_buffers;
use godwit_guest::guest_process::spawn::{GuestProcess, GuestProgram};
use godwit_guest::guest_process::stuck_exit::has_only_stuck_calls;
use godwit_proto::cluster::{DiskOwner, Forced, Standby};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, MigrationId, NodeId};
use godwit_proto::process::{self, ExitReason, MigrateRequest};
use godwit_storage::Storage;
use godwit_system::wait::{self, Watched};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::control_group::ControlGroups;
use super::end;
use super::known::Shared;
use super::orders::Orders;
use super::pace::Pace;
use super::readings::Readings;
use crate::network::nat_activation::NatActivation;
use crate::storage::volumes::Preparation;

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

pub(super) struct GuestSupervisor {
    pub(super) program: GuestProgram,
    pub(super) node: NodeId,
    pub(super) storage: Arc<Storage>,
    pub(super) nat_activation: Arc<NatActivation>,
    pub(super) firewall: Arc<super::firewall::Firewall>,
    pub(super) groups: Option<Arc<ControlGroups>>,
    pub(super) swap: super::swap::Swap,
    pub(super) readings: Arc<Readings>,
    pub(super) changes: crate::jobs::changes::ChangeRecords,
    pub(super) ended_logs: super::ended_logs::EndedLogs,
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
            // A client that learns of the end may ask for the log immediately.
            if let Some(super::ProcessKey(guest, epoch)) = super::ProcessKey::parse(&self.dir) {
                self.ended_logs.keep(&self.dir, guest, epoch);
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
        let is_stuck = self.shared.known().pid.is_some_and(has_only_stuck_calls);
        // Reaps the process if it is a child of this daemon.
        let unreaped = process.and_then(|mut process| {
            let has_ended = !is_stuck && !matches!(process.wait(Duration::from_secs(10)), Ok(None));
            (!has_ended).then_some(process)
        });
        if let Some(groups) = &self.groups {
            groups.remove(&self.name());
        }
        if let Some(super::ProcessKey(guest, epoch)) = super::ProcessKey::parse(&self.dir) {
            self.changes.keep(&self.dir, guest, epoch);
            self.ended_logs.keep(&self.dir, guest, epoch);
        }
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            tracing::warn!(%error, dir = %self.dir.display(), "cannot remove the directory of an exited VM process");
        }
        self.shared.known().gone = true;
        self.shared.changed.notify_one();
        // A disk that hangs keeps the process, and so its cgroup.
        if let Some(mut process) = unreaped {
            while matches!(process.wait(Duration::from_hours(1)), Ok(None)) {}
            if let Some(groups) = &self.groups {
                groups.remove(&self.name());
            }
        }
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
        let pid = self.shared.known().pid;
        let is_stuck = || pid.is_some_and(has_only_stuck_calls);
        let deadline = Some(Instant::now() + patience);
        is_stuck()
            || wait::ready([Watched::readable(&*process)], deadline).is_ok_and(|[dead]| dead)
            || is_stuck()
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
}

/// Whether the process must fail when it loses a disk. A migration's paused source may still serve memory.
fn needs_disks(process: &Found) -> bool {
    match process.doing {
        Doing::Running => true,
        Doing::Ended(_) => false,
        _ => !process.is_unread && process.sending.is_none(),
    }
}
