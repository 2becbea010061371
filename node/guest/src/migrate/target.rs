//! The target of a migration: takes a guest over.

use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use godwit_migration::driver::{self, FirstFrame, Prepared, TargetHost};
use godwit_migration::fault::Faults;
use godwit_migration::page::DigestTable;
use godwit_migration::ports::{self, FollowingMemory};
use godwit_migration::target::{Limits, Outcome};
use godwit_migration::transport::{Addresses, Invitation, Receiver, TransportError, Tuning};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::{GuestSpec, SerialSpec};
use godwit_proto::id::{GuestId, MigrationId};
use godwit_proto::migrate::{Mode, Offer, VERSIONS};
use godwit_proto::process::{DiskOverride, ExitReason, NetOverride};
use godwit_proto::record::Record;
use godwit_vmm::guest::{Guest, InheritedResources};
use godwit_vmm::memory::ram::MAX_BYTES;
use godwit_vmm::memory::{heap, post_copy};
use godwit_vmm::processor::ProcessorChoice;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::disk_hints::DisksPort;
use super::disks::{Disks, MemoryAndDisks};
use super::threads::{Threads, processors};
use super::{Arrived, FollowingPort, GuestPort, MemoryPort, fault, fit, joined, run_on};
use crate::guest_process::client::Client;
use crate::guest_process::guest_slot::{GuestSlot, GuestSlotOptions};
use crate::guest_process::retained_memory;
use crate::locked;
use godwit_system::signals::Signals;
use godwit_system::wait::{self, Flag, Watched};

/// The most forecasts that can be made with a token before the guest comes.
const MAX_FORECASTS: u32 = 1000;

/// The most guests that are taken over for one benchmark.
const MAX_BENCH_GUESTS: u32 = 10_000;

/// Settings of the guest that differ on this host.
#[derive(Clone, Debug, Default)]
pub struct Here {
    /// Other paths of disks.
    pub disks: Vec<DiskOverride>,
    /// Other taps of network cards.
    pub nets: Vec<NetOverride>,
    /// Another end of the serial port.
    pub serial: Option<SerialSpec>,
    /// Whether to accept a guest that may need more memory than is free.
    pub overcommit: bool,
    /// Whether the source sends only its memory, which this process then retains.
    pub retains_memory: bool,
    /// The processor that runs the vCPUs of a benchmark's test guests. Other guests use that of
    /// their machine.
    pub processor: ProcessorChoice,
}

/// Where to wait for a guest, and for how long.
#[derive(Clone, Debug)]
pub struct Door {
    /// The addresses to listen on.
    pub listen: Addresses,
    /// How long to wait for a source.
    pub patience: Duration,
    /// How long a source that lost its link may take to connect again; `None`: as long as the
    /// source's user chose.
    pub recovery_window: Option<Duration>,
    /// The only guest that is accepted; `None`: any guest.
    pub guest: Option<GuestId>,
}

/// The rest of a migration whose guest runs here.
pub struct Rest(mpsc::Receiver<Told>);

impl Rest {
    /// How long to wait for a source that does not know the outcome yet.
    const PATIENCE: Duration = Duration::from_secs(5);

    /// Waits until the source knows the outcome. To be called before the process ends.
    pub fn settle(self) {
        // When the migration is over, the channel is closed.
        let _ = self.0.recv_timeout(Self::PATIENCE);
    }
}

/// A message from the thread that takes the guest over.
enum Told {
    /// The guest runs here; some of its memory may still be missing.
    Runs,
    Ended(Result<Outcome, CodedError>),
}

/// Waits at `door` for one guest, and returns when it runs in `machine`. A thread completes the
/// migration, and ends the machine if memory is lost. `invite` gets the addresses and the token for
/// the source.
///
/// # Errors
/// No source came in time or before a signal, or the migration failed. The guest is then still at
/// its source.
pub fn receive_guest(
    machine: &Arc<GuestSlot>,
    door: &Door,
    here: Here,
    faults: Faults,
    signals: Signals,
    invite: impl FnOnce(&Addresses, &str),
) -> Result<Rest, CodedError> {
    let Listening {
        runtime,
        threads,
        mut receiver,
        limits,
    } = Listening::at(door, &faults, invite)?;
    let limits = match machine.described() {
        // A forecast also counts the pages of the disks, which follow from the VM that is built here.
        Some(_) => Limits {
            max_pages: Limits::new(u64::MAX).max_pages,
            ..limits
        },
        None => limits,
    };
    let patience = door.patience;
    machine.await_as(receiver.token().target);
    let (teller, told) = mpsc::channel();
    let host = Host::new(machine, threads, here, teller.clone());
    let over = Flag::new().map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
    let over = Arc::new(over);
    let stop = StopSignal::new(signals, over.clone());
    let (machine, ending) = (machine.clone(), machine.ending());
    let take_over = move || {
        let ended = run_on(&runtime, async move {
            for _ in 0..=MAX_FORECASTS {
                let watched = driver::Watched {
                    ended: ending.clone(),
                    faults: faults.clone(),
                };
                let link = tokio::select! {
                    link = receiver.accept(patience) => link,
                    () = stop.received() => {
                        let text = "stopped while waiting for an incoming migration";
                        return Err(CodedError::new(ErrorCode::Cancelled, text));
                    }
                };
                let mut link =
                    link.map_err(|error| CodedError::from_error(ErrorCode::PeerProtocol, &error))?;
                driver::settle(&mut link.control).await?;
                let cancelled = stop.received();
                let received =
                    driver::receive(link, receiver, host.clone(), limits, watched, cancelled);
                heap::keep_freed();
                let (outcome, again) = received.await;
                if !outcome.is_forecast() {
                    fault::report_missed(&faults);
                    return Ok(outcome);
                }
                if let Some(copy) = locked(&host.copy).take() {
                    host.machine.retain_copy(copy);
                }
                tracing::info!("a source completed a forecast; still waiting for the migration");
                receiver = again;
            }
            let text =
                format!("the token was used for {MAX_FORECASTS} forecasts without a migration");
            Err(CodedError::new(ErrorCode::PeerProtocol, text))
        });
        if let Ok(Outcome::NeverRan(error)) = &ended {
            machine.end(ExitReason::Failed(error.clone()));
        }
        over.raise();
        // The receiver may be gone.
        let _ = teller.send(Told::Ended(ended));
        // A thread may be waiting for memory that never arrives.
        runtime.shutdown_background();
    };
    thread::Builder::new()
        .name("receive".into())
        .spawn(take_over)
        .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
    match told.recv() {
        Ok(Told::Runs) => Ok(Rest(told)),
        Ok(Told::Ended(Ok(outcome))) => outcome_of(outcome).map(|()| Rest(told)),
        Ok(Told::Ended(Err(error))) => Err(error),
        Err(mpsc::RecvError) => Err(CodedError::new(
            ErrorCode::Other,
            "the incoming migration thread exited without a result",
        )),
    }
}

/// Takes guests over at `door` with one token, one after the other, and ends each when all of it has arrived.
/// Returns their number when no source has come in time, or after a signal.
///
/// # Errors
/// A migration failed, or this process cannot listen at `door`.
pub fn receive_for_bench(
    door: &Door,
    here: &Here,
    signals: Signals,
    invite: impl FnOnce(&Addresses, &str),
) -> Result<u32, CodedError> {
    let other = |error: &dyn std::error::Error| CodedError::from_error(ErrorCode::Other, error);
    let Listening {
        runtime,
        threads,
        mut receiver,
        limits,
    } = Listening::at(door, &Faults::default(), invite)?;
    let over = Arc::new(Flag::new().map_err(|error| other(&error))?);
    let stop = StopSignal::new(signals, over.clone());
    let (patience, here) = (door.patience, here.clone());
    let taken = run_on(&runtime, async move {
        for taken in 0..=MAX_BENCH_GUESTS {
            let link = tokio::select! {
                link = receiver.accept(patience) => link,
                () = stop.received() => return Ok(taken),
            };
            let mut link = match link {
                Ok(link) => link,
                Err(TransportError::Stalled { .. }) if taken > 0 => return Ok(taken),
                Err(error) => {
                    return Err(CodedError::from_error(ErrorCode::PeerProtocol, &error));
                }
            };
            driver::settle(&mut link.control).await?;
            let options = GuestSlotOptions {
                processor: here.processor,
                ..GuestSlotOptions::default()
            };
            let machine = GuestSlot::new(options).map_err(|error| other(&error))?;
            let (teller, _) = mpsc::channel();
            let host = Host::new(&machine, threads.clone(), here.clone(), teller);
            let watched = driver::Watched {
                ended: machine.ending(),
                faults: Faults::default(),
            };
            let cancelled = stop.received();
            let received = driver::receive(link, receiver, host, limits, watched, cancelled);
            let (outcome, again) = received.await;
            again.renew();
            receiver = again;
            let ended = spawn_blocking(move || machine.end(ExitReason::Stopped));
            ended.await.map_err(|error| other(&error))?;
            if !outcome.is_forecast() {
                outcome_of(outcome)?;
            }
        }
        Ok(MAX_BENCH_GUESTS)
    });
    over.raise();
    runtime.shutdown_background();
    taken
}

/// A process that listens for a guest.
struct Listening {
    runtime: Runtime,
    threads: Arc<Threads>,
    receiver: Receiver,
    limits: Limits,
}

impl Listening {
    /// Listens at `door`, and passes the addresses and the token to `invite`.
    fn at(
        door: &Door,
        faults: &Faults,
        invite: impl FnOnce(&Addresses, &str),
    ) -> Result<Self, CodedError> {
        let failed =
            |error: &dyn std::error::Error| CodedError::from_error(ErrorCode::PeerProtocol, error);
        let limits = Limits {
            recovery_window: door.recovery_window,
            ..Limits::new(MAX_BYTES / 4096)
        };
        let (runtime, threads) = Threads::start()?;
        let tuning = Tuning {
            bulk_streams: godwit_proto::migrate::MAX_STREAMS as u8,
            bulk_connections: Tuning::connections_for(processors()),
            cable: faults.cable(),
            threads: Some(threads.clone()),
            pre_copy_timeout: Some(Tuning::PRE_COPY_TIMEOUT),
            ..Tuning::default()
        };
        let invitation = Invitation {
            guest: door.guest,
            ..Invitation::default()
        };
        let receiver = {
            let _entered = runtime.enter();
            let bound = Receiver::bind(door.listen.clone(), invitation, tuning, VERSIONS);
            bound.map_err(|error| failed(&error))?
        };
        invite(receiver.addresses(), &receiver.token().to_text());
        Ok(Self {
            runtime,
            threads,
            receiver,
            limits,
        })
    }
}

/// # Errors
/// The reason why the guest is not here.
fn outcome_of(outcome: Outcome) -> Result<(), CodedError> {
    match outcome {
        Outcome::Completed => Ok(()),
        Outcome::Refused(reasons) => Err(all(&reasons)),
        Outcome::NeverRan(error) | Outcome::PagesLost { error, .. } => Err(error),
    }
}

/// A signal that asks the program to end. A migration that is past its handover ignores it, so each wait sees it anew.
struct StopSignal(watch::Receiver<()>);

impl StopSignal {
    /// Watches `signals` until `over` is raised.
    fn new(signals: Signals, over: Arc<Flag>) -> Self {
        let (tell, told) = watch::channel(());
        thread::spawn(move || {
            let watched = [Watched::readable(&signals), Watched::readable(&*over)];
            if let Ok([true, _]) = wait::ready(watched, None) {
                tell.send_replace(());
            }
        });
        Self(told)
    }

    /// Completes once the signal has come.
    async fn received(&self) {
        let mut told = self.0.clone();
        if told.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// All of `reasons` as one error.
pub(crate) fn all(reasons: &[CodedError]) -> CodedError {
    joined("rejected the VM", reasons)
}

/// Builds the guest in this process.
struct Host {
    machine: Arc<GuestSlot>,
    threads: Arc<Threads>,
    here: Here,
    guest: Mutex<Option<Arc<Guest>>>,
    /// The migration by which the guest comes, if the memory that it leaves behind can be reused.
    by: Mutex<Option<MigrationId>>,
    /// The memory that is to be retained once it is complete.
    copy: Mutex<Option<(MigrationId, File)>>,
    teller: mpsc::Sender<Told>,
}

impl Host {
    fn new(
        machine: &Arc<GuestSlot>,
        threads: Arc<Threads>,
        here: Here,
        teller: mpsc::Sender<Told>,
    ) -> Arc<Self> {
        Arc::new(Self {
            machine: machine.clone(),
            threads,
            here,
            guest: Mutex::new(None),
            by: Mutex::new(None),
            copy: Mutex::new(None),
            teller,
        })
    }

    fn spec(&self, offer: &Offer) -> Result<GuestSpec, CodedError> {
        let mut spec = GuestSpec::decode(&offer.spec)
            .map_err(|error| CodedError::from_error(ErrorCode::PeerProtocol, &error))?;
        // The source cannot change the node's own description.
        if let Some(described) = self.machine.described() {
            return described.of(&spec);
        }
        let no_such =
            |id: &str| CodedError::new(ErrorCode::Usage, format!("the VM has no device {id:?}"));
        for change in &self.here.disks {
            if !spec.move_disk(&change.id, &change.path) {
                return Err(no_such(&change.id));
            }
        }
        for change in &self.here.nets {
            let net = spec.nets.iter_mut().find(|net| net.id == change.id);
            net.ok_or_else(|| no_such(&change.id))?
                .tap
                .clone_from(&change.tap);
        }
        if let Some(serial) = &self.here.serial {
            spec.serial = serial.clone();
        }
        Ok(spec)
    }

    /// Takes over the memory and taps of a guest of another process of this host.
    fn hand_over(socket: &str) -> Result<InheritedResources, CodedError> {
        let client = Client::connect(Path::new(socket)).map_err(|error| {
            error
                .coded()
                .with_fix("use local mode only between processes of the same user on the same host")
        })?;
        match client.take_over() {
            Ok((inherited, None)) => Ok(inherited),
            Ok((_, Some(_))) => Err(CodedError::new(
                ErrorCode::PeerProtocol,
                "the VM is not in the process that the source specified",
            )),
            Err(error) => Err(error.coded()),
        }
    }

    /// Takes over the memory and taps of the guest that are on this host. With a node's description only
    /// the guest's own are taken, because a source could name those of another guest.
    fn inherited(&self, offer: &Offer) -> Result<Option<InheritedResources>, CodedError> {
        let described = self.machine.described();
        let is_its_own = |by: &MigrationId| described.is_none_or(|guest| guest.left(*by));
        match (offer.mode, &offer.local) {
            (Mode::Local, _) if described.is_some() => {
                self.machine.take_shared_memory().map(Some).ok_or_else(|| {
                    let text = "a cluster VM migrates in local mode only in an upgrade";
                    CodedError::new(ErrorCode::Refused, text)
                        .with_fix("choose another mode, such as hybrid")
                })
            }
            (Mode::Local, Some(socket)) => Self::hand_over(socket).map(Some),
            (Mode::Local, None) => {
                let text = "the source requested a local migration but did not specify a socket";
                Err(CodedError::new(ErrorCode::PeerProtocol, text))
            }
            _ => Ok(offer
                .retained
                .map(|retained| retained.migration)
                .filter(is_its_own)
                .and_then(retained_memory::take)),
        }
    }
}

impl TargetHost for Host {
    fn prepare(&self, offer: &Offer) -> Result<Prepared, Vec<CodedError>> {
        let spec = self.spec(offer).map_err(|error| vec![error])?;
        let reasons = fit::reasons(offer, &spec, self.here.overcommit, self.machine.processor());
        // A guest that cannot run here is not built.
        if !reasons.is_empty() {
            return Err(reasons);
        }
        let mirrors = self.machine.replicated_disks(&spec, Some(offer.mode));
        let mirrors = mirrors.map_err(|error| vec![error])?;
        let inherited = self.inherited(offer).map_err(|error| vec![error])?;
        let retained = inherited.is_some() && offer.mode != Mode::Local;
        let guest = self.machine.create_waiting(&spec, inherited);
        let guest = guest.map_err(|error| vec![error])?;
        *locked(&self.guest) = Some(guest.clone());
        *locked(&self.by) = Some(offer.migration);
        let holder = self.machine.holder().clone();
        // A node gives no mandate to the target of a forecast, whose disks are scratch files.
        let is_forecast = self.machine.described().is_some() && holder.mandate().is_none();
        let memory = MemoryPort::new(&guest);
        let port = Arc::new(GuestPort::arriving(guest.clone(), holder).with_mirrors(mirrors));
        if self.here.retains_memory {
            let file = guest.ram().file().try_clone();
            let file =
                file.map_err(|error| vec![CodedError::from_error(ErrorCode::Other, &error)])?;
            *locked(&self.copy) = Some((offer.migration, file));
        } else if is_forecast && let Some(disks) = Disks::of(&guest, &[]) {
            return Ok(Prepared {
                memory: Arc::new(MemoryAndDisks { memory, disks }),
                disks: DisksPort::of(&guest),
                retained: false,
                following: None,
                guest: port,
            });
        }
        let following = post_copy::check().map(|()| {
            let port: Arc<dyn FollowingMemory> = Arc::new(FollowingPort::new(guest.clone()));
            port
        });
        if let Err(error) = &following {
            tracing::info!(%error, "post-copy is not available on this host");
        }
        Ok(Prepared {
            memory: Arc::new(memory),
            disks: DisksPort::of(&guest),
            retained,
            following: following.ok(),
            guest: port,
        })
    }

    fn threads(&self) -> &dyn ports::Threads {
        &*self.threads
    }

    fn announce(&self) -> FirstFrame {
        // The receiver may be gone.
        let _ = self.teller.send(Told::Runs);
        let Some(guest) = locked(&self.guest).clone() else {
            return Box::new(|_| None);
        };
        if let Err(error) = guest.announce() {
            tracing::warn!(%error, "cannot announce the VM's new location on its networks");
        }
        let watch = guest.watch_first_frame();
        Box::new(move |patience| watch.wait(patience))
    }

    fn memory_whole(&self, arrived: &Arc<DigestTable>) {
        let guest = locked(&self.guest).take();
        // Memory of a guest that has ended may be missing, and its devices must not go on with
        // zeros.
        if let Some(guest) = guest
            && self.machine.exit_reason().is_none()
        {
            guest.memory_arrived();
        }
        let by = *locked(&self.by);
        self.machine.has_arrived(by.map(|by| Arrived {
            by,
            digests: arrived.clone(),
        }));
    }

    fn memory_lost(&self, error: &CodedError) {
        self.machine.lose_memory(error);
    }

    fn discard(&self) {
        // Two statements, so that the guest is not dropped under the lock.
        let guest = locked(&self.guest).take();
        drop(guest);
        // The guest never ran, so no thread waits for its memory.
        self.machine.has_arrived(None);
        self.machine.discard_waiting();
    }
}
