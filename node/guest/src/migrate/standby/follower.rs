//! The standby's end: applies checkpoints to a VM that has never run, and resumes it at a takeover.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use godwit_control_plane::ownership::standby::{Follower, heartbeat_interval};
use godwit_migration::checkpoint::{self, CheckpointReceiver, Event, Signal};
use godwit_migration::fault::Side;
use godwit_migration::ports::PAGE_BYTES;
use godwit_migration::transport::{Invitation, Receiver};
use godwit_proto::cluster::Standby;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::GuestSpec;
use godwit_proto::migrate::{Mode, Offer, VERSIONS};
use godwit_proto::process::{AwaitRequest, ExitReason, Response, StandbyPhase};
use godwit_proto::record::Record;
use godwit_vmm::guest::Guest;
use godwit_vmm::memory::heap;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::{StatusCell, cannot_connect, heartbeat_runtime, signal, timeout, while_alive};
use crate::guest_process::guest_slot::GuestSlot;
use crate::guest_process::mirrors::Mirrors;
use crate::locked;
use crate::migrate::disk_hints::DisksPort;
use crate::migrate::{MemoryPort, all, fit};

/// A standby.
pub(crate) struct FollowerEnd {
    standby: Standby,
    request: AwaitRequest,
    status: Arc<StatusCell>,
    began: Instant,
    rules: Mutex<Follower>,
    signals: watch::Sender<Signal>,
    /// Whether to take over. Only the first decision counts.
    decision: mpsc::SyncSender<bool>,
}

/// The VM at its last checkpoint.
struct Followed {
    guest: Arc<Guest>,
    state: Vec<u8>,
    arrived: Instant,
}

impl FollowerEnd {
    /// Listens for the primary, and follows it in another thread. Also returns the response to the request.
    pub(crate) fn start(
        slot: Arc<GuestSlot>,
        mirrors: Mirrors,
        status: Arc<StatusCell>,
        standby: Standby,
        request: AwaitRequest,
    ) -> Result<(Arc<Self>, Response), CodedError> {
        let listen = request.listen.parse::<SocketAddr>();
        let listen = listen.map_err(|error| CodedError::from_error(ErrorCode::Usage, &error))?;
        let runtime = heartbeat_runtime()?;
        let tuning = checkpoint::tuning(timeout(&standby));
        let bound = runtime
            .block_on(async { Receiver::bind(listen, Invitation::default(), tuning, VERSIONS) });
        let mut listener = bound.map_err(|error| cannot_connect(&error))?;
        let (address, token) = (listener.addresses().to_string(), listener.token().to_text());
        let rules = Follower::new(token.clone(), timeout(&standby), Duration::ZERO);
        status.enter(&standby, rules.phase());
        let (decision, decided) = mpsc::sync_channel(1);
        let end = Arc::new(Self {
            standby,
            request,
            status,
            began: Instant::now(),
            rules: Mutex::new(rules),
            signals: watch::Sender::new(Signal::Alive(0)),
            decision,
        });
        let follower = end.clone();
        let run = move || {
            let followed = follower.follow(&slot, &runtime, &mut listener);
            if let Err(error) = &followed {
                follower.update(|rules| rules.fail(error.clone()));
            }
            if decided.recv() == Ok(true)
                && let Err(error) = followed.and_then(|vm| follower.resume(&slot, &mirrors, &vm))
            {
                slot.end(ExitReason::Failed(
                    error.causing("the standby cannot take over"),
                ));
            }
        };
        crate::spawn("standby", run)?;
        Ok((end, Response::Awaiting { address, token }))
    }

    /// Stops following. The VM resumes if `takes_over`; otherwise the process is exiting.
    pub(crate) fn decide(&self, takes_over: bool) {
        self.update(|rules| rules.goodbye(None));
        // The request may be a repetition.
        let _ = self.decision.try_send(takes_over);
    }

    fn follow(
        self: &Arc<Self>,
        slot: &Arc<GuestSlot>,
        runtime: &Runtime,
        listener: &mut Receiver,
    ) -> Result<Followed, CodedError> {
        let (mut link, offer) = runtime.block_on(while_alive(&self.signals, async {
            let accepted = listener
                .accept(Duration::from_millis(self.request.patience_ms))
                .await;
            let mut link = accepted.map_err(|error| cannot_connect(&error))?;
            let offer = checkpoint::receive_offer(&mut link.control).await?;
            Ok((link, offer))
        }))?;
        let built = self.build(slot, &offer);
        runtime.block_on(checkpoint::answer_offer(
            &mut link.control,
            built.as_ref().err().cloned(),
        ))?;
        let guest = built?;
        heap::keep_freed();

        let bulk = link.bulk.pop().ok_or_else(|| {
            CodedError::new(
                ErrorCode::PeerProtocol,
                "the primary opened no stream for checkpoints",
            )
        })?;
        let end = self.clone();
        runtime.spawn(checkpoint::exchange_signals(
            Side::Target,
            (link.control, link.peer),
            heartbeat_interval(timeout(&self.standby)),
            self.signals.subscribe(),
            move |event| end.handle(event),
        ));
        let bulk_runtime = bulk.runtime().clone();
        let receiver = CheckpointReceiver::new(&offer, Arc::new(MemoryPort::new(&guest)), bulk);
        bulk_runtime.spawn(receiver.read_disks(DisksPort::of(&guest), link.fault));
        let applied = runtime.block_on(bulk_runtime.spawn(self.clone().apply_all(receiver)));
        let (state, arrived) =
            applied.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))??;
        Ok(Followed {
            guest,
            state,
            arrived,
        })
    }

    /// Builds the VM as this node describes it, with the checks of a migration.
    fn build(&self, slot: &Arc<GuestSlot>, offer: &Offer) -> Result<Arc<Guest>, CodedError> {
        let mismatch = || {
            CodedError::new(
                ErrorCode::Refused,
                "the primary offered a different VM than its standby expects",
            )
        };
        let is_expected = slot
            .holder()
            .mandate()
            .is_some_and(|mandate| mandate.guest == offer.guest)
            && offer.epoch == self.standby.primary_epoch
            && offer.mode != Mode::Local;
        let described = slot
            .described()
            .filter(|_| is_expected)
            .ok_or_else(mismatch)?;
        let offered = GuestSpec::decode(&offer.spec);
        let spec = described
            .of(&offered
                .map_err(|error| CodedError::from_error(ErrorCode::PeerProtocol, &error))?)?;
        let reasons = fit::reasons(offer, &spec, self.request.overcommit, slot.processor());
        if !reasons.is_empty() {
            return Err(all(&reasons));
        }
        let guest = slot.create_waiting(&spec, None)?;
        (guest.ram().bytes() / PAGE_BYTES as u64 == offer.pages)
            .then_some(guest)
            .ok_or_else(mismatch)
    }

    /// Returns the last device state and its time of arrival, when the link is closed.
    async fn apply_all(
        self: Arc<Self>,
        mut receiver: CheckpointReceiver,
    ) -> Result<(Vec<u8>, Instant), CodedError> {
        let mut arrived = Instant::now();
        while let Some(number) = receiver.receive().await?
            && self.update(|rules| rules.accept(number))
        {
            arrived = Instant::now();
            receiver.apply()?;
            signal(&self.signals, Signal::Alive(number));
        }
        Ok((receiver.state(), arrived))
    }

    fn handle(&self, event: Event) {
        self.update(|rules| match event {
            Event::Tick => rules.tick(self.began.elapsed()),
            Event::Heard(Signal::Alive(_)) => rules.heard(),
            Event::Heard(Signal::Goodbye(error)) => rules.goodbye(error),
            Event::Heard(Signal::Lost(error)) => rules.lose_primary(error),
        });
    }

    fn resume(
        &self,
        slot: &Arc<GuestSlot>,
        mirrors: &Mirrors,
        followed: &Followed,
    ) -> Result<(), CodedError> {
        let (guest, began) = (&followed.guest, Instant::now());
        let checkpoint = locked(&self.rules).takeover();
        let checkpoint = checkpoint
            .ok_or_else(|| CodedError::new(ErrorCode::WrongState, "it has not asked to"))?;
        // Frames that arrive from now on are meant for this process.
        guest.discard_input();
        mirrors.take_over_at(checkpoint)?;
        let disks = began.elapsed();
        guest
            .take_checkpoint(&followed.state, followed.arrived.elapsed())
            .map_err(|error| error.coded())?;
        slot.holder()
            .handed_over(|| guest.resume().map_err(|error| error.coded()))?;
        if let Err(error) = guest.announce_takeover() {
            tracing::warn!(%error, "cannot announce the VM's new location on its networks");
        }
        tracing::info!(checkpoint, ?disks, total = ?began.elapsed(), "took over the VM");
        guest.memory_arrived();
        slot.has_arrived(None);
        self.status.set(None);
        Ok(())
    }

    fn update<T>(&self, change: impl FnOnce(&mut Follower) -> T) -> T {
        let mut rules = locked(&self.rules);
        let before = rules.phase();
        let result = change(&mut rules);
        let phase = rules.phase();
        if phase != before {
            let last = match &phase {
                StandbyPhase::Ended(error) => Signal::Goodbye(error.clone()),
                _ => Signal::Lost(CodedError::new(
                    ErrorCode::LinkLost,
                    "the standby has lost its primary",
                )),
            };
            signal(&self.signals, last);
            self.status.enter(&self.standby, phase);
        }
        result
    }
}
