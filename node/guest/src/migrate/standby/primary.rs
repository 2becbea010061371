//! The end that runs the VM: takes checkpoints, and releases output when they are acknowledged.

use std::cell::RefCell;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use godwit_control_plane::ownership::standby::{Primary, heartbeat_interval};
use godwit_migration::checkpoint::{self, CheckpointSender, DirtyPages, Event, Signal, StallGuest};
use godwit_migration::fault::Side;
use godwit_migration::options::Options;
use godwit_migration::transport::{BulkSender, ByteCount, Dialer, Framed, SourceLink, Token};
use godwit_proto::cluster::Standby;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::Epoch;
use godwit_proto::migrate::{Accept, Offer, VERSIONS};
use godwit_proto::process::{DeviceStats, NamedCounter, StandbyPhase, StandbyStatus};
use godwit_vmm::guest::{Guest, GuestError};
use godwit_vmm::memory::heap;
use tokio::sync::watch;

use super::{StatusCell, cannot_connect, heartbeat_runtime, signal, timeout, while_alive};
use crate::guest_process::mirrors::Mirrors;
use crate::locked;
use crate::migrate::disk_hints::DisksPort;
use crate::migrate::{Leaver, LogPort, MemoryPort, source};

/// After this many bytes of disk writes, a checkpoint is due, so that the standby's node can free its undo data.
const DUE_DISK_BYTES: u64 = 8 << 20;
/// How often dirty pages and disk writes are counted between checkpoints.
const IDLE_POLL: Duration = Duration::from_millis(25);

/// The time between checkpoints of a VM that has no output, and hardly writes to its memory.
const IDLE_VM_INTERVAL: Duration = Duration::from_millis(500);

/// The primary of one standby.
pub(crate) struct PrimaryEnd {
    standby: Standby,
    status: Arc<StatusCell>,
    mirrors: Mirrors,
    /// False only to prove that the tests notice.
    holds_output: bool,
    began: Instant,
    rules: Mutex<Primary>,
    /// The output mark of a checkpoint that was just acknowledged.
    releasable: Mutex<Option<u64>>,
    /// Separate from `rules`, so that heartbeats never wait for a device.
    releasing: Mutex<()>,
    signals: watch::Sender<Signal>,
    thread: OnceLock<Thread>,
    counters: Mutex<Counters>,
}

#[derive(Default)]
struct Counters {
    checkpoints: u64,
    paused: Duration,
    sent: ByteCount,
    releases: u64,
    held: Duration,
}

impl PrimaryEnd {
    pub(crate) fn new(
        standby: Standby,
        status: Arc<StatusCell>,
        mirrors: Mirrors,
        holds_output: bool,
    ) -> Arc<Self> {
        let rules = Primary::new(timeout(&standby), Duration::ZERO);
        status.enter(&standby, rules.phase());
        Arc::new(Self {
            standby,
            status,
            mirrors,
            holds_output,
            began: Instant::now(),
            rules: Mutex::new(rules),
            releasable: Mutex::default(),
            releasing: Mutex::default(),
            signals: watch::Sender::new(Signal::Alive(0)),
            thread: OnceLock::new(),
            counters: Mutex::default(),
        })
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.standby.epoch
    }

    pub(crate) fn has_ended(&self) -> bool {
        locked(&self.rules).has_ended()
    }

    /// Ends the stream with a goodbye. Output stays held.
    pub(crate) fn end(&self, error: Option<CodedError>) {
        self.update(|rules| rules.end(error));
    }

    /// Ends the stream so that the standby takes over, because the VM cannot continue here.
    pub(crate) fn abandon(&self, error: CodedError) {
        signal(&self.signals, Signal::Lost(error.clone()));
        self.end(Some(error));
    }

    /// Ends the stream and stops holding output. The standby must be unable to take over.
    pub(crate) fn release(&self, guest: &Guest) {
        self.end(None);
        let _releasing = locked(&self.releasing);
        self.mirrors.end_barriers();
        guest.output().open();
    }

    pub(crate) fn stats(&self) -> DeviceStats {
        let counters = locked(&self.counters);
        let values = [
            (StandbyStatus::CHECKPOINTS, counters.checkpoints),
            (StandbyStatus::PAUSE_NS, counters.paused.as_nanos() as u64),
            (StandbyStatus::SENT_BYTES, counters.sent.bytes()),
            (StandbyStatus::RELEASES, counters.releases),
            (StandbyStatus::HELD_NS, counters.held.as_nanos() as u64),
        ];
        DeviceStats {
            id: StandbyStatus::DEVICE.into(),
            counters: values
                .map(|(name, value)| NamedCounter {
                    name: name.into(),
                    value,
                })
                .into(),
        }
    }

    /// Sends checkpoints until the stream ends. Nothing else may use the dirty log meanwhile.
    pub(crate) fn run(
        self: &Arc<Self>,
        guest: &Arc<Guest>,
        leaver: &Leaver,
    ) -> Result<(), CodedError> {
        self.thread.get_or_init(thread::current);
        guest.complete_memory().map_err(|error| error.coded())?;
        let offer = source::offer(guest, &Options::default(), leaver)?;
        let runtime = heartbeat_runtime()?;
        let (mut link, accept) =
            runtime.block_on(while_alive(&self.signals, self.connect(&offer)))?;
        let (bulk, end) = (link.bulk.remove(0), self.clone());
        let heartbeats = runtime.spawn(checkpoint::exchange_signals(
            Side::Source,
            (link.control, link.peer),
            heartbeat_interval(timeout(&self.standby)),
            self.signals.subscribe(),
            move |event| end.handle(event),
        ));
        self.end(
            self.replicate(
                guest,
                &offer,
                bulk,
                accept.reads_disks.then_some(link.fault),
            )
            .err(),
        );
        let may_open = locked(&self.rules).may_open();
        if may_open {
            self.release(guest);
        }
        runtime
            .block_on(heartbeats)
            .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))
    }

    async fn connect(&self, offer: &Offer) -> Result<(SourceLink, Accept), CodedError> {
        let token = self
            .standby
            .token
            .as_deref()
            .unwrap_or_default()
            .parse::<Token>();
        let token = token.map_err(|error| CodedError::from_error(ErrorCode::Usage, &error))?;
        let addresses = source::addresses("", &token)?;
        let dialer = Dialer::new(token, checkpoint::tuning(timeout(&self.standby)), VERSIONS);
        let dialer = dialer.map_err(|error| cannot_connect(&error))?;
        let mut link = dialer
            .open(addresses)
            .await
            .map_err(|error| cannot_connect(&error))?;
        let accept = checkpoint::send_offer(&mut link.control, offer).await?;
        Ok((link, accept))
    }

    fn handle(&self, event: Event) {
        self.update(|rules| match event {
            Event::Tick => {
                rules.tick(self.began.elapsed());
                // This node may be the one that is cut off or loses packets, and then only a takeover helps (SBY-14).
                if let StandbyPhase::Ended(Some(error)) = rules.phase() {
                    signal(&self.signals, Signal::Lost(error));
                }
            }
            Event::Heard(Signal::Alive(applied)) if applied < rules.checkpoint() => rules.heard(),
            Event::Heard(Signal::Alive(applied)) => {
                *locked(&self.releasable) = rules.acknowledge(applied);
                self.wake();
            }
            Event::Heard(Signal::Goodbye(error)) => rules.end(error),
            Event::Heard(Signal::Lost(error)) => rules.end(Some(error)),
        });
    }

    fn replicate(
        &self,
        guest: &Arc<Guest>,
        offer: &Offer,
        bulk: BulkSender,
        disk_requests: Option<Framed>,
    ) -> Result<(), CodedError> {
        heap::keep_freed();
        locked(&self.counters).sent = bulk.written().clone();
        let stalled = guest.clone();
        let stall: StallGuest = Box::new(move || Box::new(stalled.stall()));
        let dirty = DirtyPages::start(Arc::new(LogPort::new(guest)), offer.pages, stall)?;
        let mut sender =
            CheckpointSender::new(offer, Arc::new(MemoryPort::new(guest)), dirty, bulk);
        sender.seed(disk_requests.map(|stream| (DisksPort::of(guest), stream)))?;
        self.mirrors.end_barriers();
        if self.holds_output {
            let thread = thread::current();
            self.unless_ended(|| guest.output().hold(Box::new(move || thread.unpark())));
        }
        let mut rests_until = Instant::now();
        loop {
            if guest.fence().is_closed() {
                // Otherwise the cluster would soon boot the VM on another node.
                let error = CodedError::new(
                    ErrorCode::NoLease,
                    "the VM's node could not renew its lease",
                );
                self.abandon(
                    error.with_fix("check that its daemon runs, and can reach the leader"),
                );
            }
            let is_urgent = guest.output().has_unmarked()
                || self.mirrors.bytes_since_barrier() > DUE_DISK_BYTES;
            let due_in = |is_urgent| locked(&self.rules).due_in(self.began.elapsed(), is_urgent);
            // Output that can leave now does not wait for a poll.
            let wait = match due_in(is_urgent) {
                Some(wait) if !wait.is_zero() || !is_urgent => due_in(sender.poll()? || is_urgent),
                other => other,
            };
            match wait {
                None => return Ok(()),
                Some(_) if !is_urgent && sender.is_idle() && Instant::now() < rests_until => {
                    thread::park_timeout(IDLE_POLL);
                }
                Some(wait) if wait.is_zero() => {
                    self.checkpoint(guest, &mut sender)?;
                    rests_until = Instant::now() + IDLE_VM_INTERVAL;
                }
                Some(wait) => thread::park_timeout(wait.min(IDLE_POLL)),
            }
        }
    }

    /// Returns when one more checkpoint is acknowledged, or the stream has ended.
    fn checkpoint(&self, guest: &Guest, sender: &mut CheckpointSender) -> Result<(), CodedError> {
        sender.prepare()?;
        let (number, began) = (locked(&self.rules).checkpoint(), self.began.elapsed());
        let taken = guest.checkpoint(|| {
            let mark = guest.output().mark();
            locked(&self.rules).begin(began, mark);
            self.unless_ended(|| self.mirrors.barrier(self.standby.node, number));
            sender.capture()
        });
        let paused = self.began.elapsed().saturating_sub(began);
        let state = match taken {
            Ok((state, captured)) => captured.map(|()| state)?,
            // The guest is about to reset or power off.
            Err(GuestError::WrongState { .. }) => {
                self.end(None);
                return Ok(());
            }
            Err(error) => return Err(error.coded()),
        };
        sender.send(&state.encode().map_err(|error| error.coded())?)?;

        let sender = RefCell::new(sender);
        let give_up = || {
            if let Err(error) = sender.borrow_mut().poll() {
                self.end(Some(error));
            }
            self.has_ended()
        };
        self.mirrors.wait_barrier(number, &give_up)?;
        // After the end, the barrier may be missing.
        if self.has_ended() {
            return Ok(());
        }
        sender.borrow_mut().commit(number)?;
        let mark = loop {
            if let Some(mark) = locked(&self.releasable).take() {
                break mark;
            }
            if give_up() {
                return Ok(());
            }
            thread::park_timeout(DirtyPages::POLL_INTERVAL);
        };
        sender.borrow_mut().acknowledged();
        let held = guest.output().release(mark);
        self.unless_ended(|| self.mirrors.commit_barrier(number));

        let mut counters = locked(&self.counters);
        counters.checkpoints += 1;
        counters.paused += paused;
        counters.releases += u64::from(held.is_some());
        counters.held += held.unwrap_or_default();
        Ok(())
    }

    /// Does something that must not follow [`Self::release`].
    fn unless_ended(&self, act: impl FnOnce()) {
        let _not_releasing = locked(&self.releasing);
        if !self.has_ended() {
            act();
        }
    }

    fn update(&self, change: impl FnOnce(&mut Primary)) {
        let mut rules = locked(&self.rules);
        let before = rules.phase();
        change(&mut rules);
        let phase = rules.phase();
        if phase != before {
            if let StandbyPhase::Ended(error) = &phase {
                signal(&self.signals, Signal::Goodbye(error.clone()));
                self.wake();
            }
            self.status.enter(&self.standby, phase);
        }
    }

    fn wake(&self) {
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }
}
