//! Transfers frames from the guest to the tap.

use std::io;
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use virtio_queue::QueueT;
use vmm_sys_util::timerfd::TimerFd;

use super::batching::Batching;
use super::config::{HEADER_BYTES, MAX_FRAME_BYTES};
use super::shared::Shared;
use super::tap::TapQueue;
use crate::devices::output::OutputGate;
use crate::devices::virtio::chain::{self, Chain, ChainError};
use crate::devices::virtio::rate_limiter::Account;
use crate::devices::virtio::ring::RingError;
use crate::devices::virtio::used::UsedChains;
use crate::devices::virtio::worker::{Handler, Poller, Source};
use crate::devices::virtio::{ActiveQueue, QueuePosition, VirtioInterrupt};
use crate::memory::GuestMemory;
use crate::memory::iovec::GuestIo;

const KICK: u64 = 0;
const TIMER: u64 = 1;
/// Length of an Ethernet header, bytes; anything shorter is not a frame.
const MIN_FRAME_BYTES: usize = 14;
/// After this many bytes the driver gets an interrupt, so that it refills the ring while the rest
/// is sent.
const SIGNAL_BYTES: u64 = 256 << 10;
/// How often a full [`OutputGate`] is checked.
const GATE_POLL: Duration = Duration::from_millis(1);

/// Serves one transmit queue.
pub(super) struct TxWorker {
    shared: Arc<Shared>,
    tap: Arc<TapQueue>,
    queue: ActiveQueue,
    io: GuestIo,
    interrupt: Arc<dyn VirtioInterrupt>,
    chain: Chain,
    used: UsedChains,
    account: Account,
    unsignalled_bytes: u64,
    batching: Batching,
    /// Ends a pause between two batches.
    timer: TimerFd,
}

impl TxWorker {
    pub(super) fn new(
        shared: Arc<Shared>,
        tap: Arc<TapQueue>,
        queue: ActiveQueue,
        memory: GuestMemory,
        interrupt: Arc<dyn VirtioInterrupt>,
        account: Account,
    ) -> io::Result<Self> {
        Ok(Self {
            shared,
            tap,
            queue,
            io: GuestIo::new(memory),
            interrupt,
            chain: Chain::default(),
            used: UsedChains::default(),
            account,
            unsignalled_bytes: 0,
            batching: Batching::default(),
            timer: TimerFd::new()?,
        })
    }

    pub(super) fn position(&self) -> QueuePosition {
        self.queue.position()
    }

    /// Returns the queue. No frame is in flight between calls.
    pub(super) fn finish(self) -> ActiveQueue {
        self.queue
    }

    fn serve(&mut self, poller: &mut Poller) -> Result<(), RingError> {
        let mut budget = usize::from(self.queue.queue.size());
        loop {
            self.queue.queue.disable_notification(self.io.memory())?;
            let (start, mut bytes) = (Instant::now(), 0);
            loop {
                // Notifications stay disabled, because the timer brings the worker back.
                if let Some(delay) = self.delay() {
                    poller.again_after(KICK, delay);
                    return Ok(());
                }
                if !self.chain_available(poller, &mut budget)? {
                    break;
                }
                bytes += chain::total_len(&self.chain.readable);
                self.send()?;
            }
            if poller.stop_requested() {
                return Ok(());
            }
            if budget == 0 {
                poller.again(KICK);
                return Ok(());
            }
            // Notifications stay disabled during a pause.
            if let Some(pause) = self.batching.after_batch(bytes, start, Instant::now())
                && self.timer.reset(pause, None).is_ok()
            {
                return Ok(());
            }
            if !self.queue.queue.enable_notification(self.io.memory())? {
                return Ok(());
            }
        }
    }

    /// How long the next frame has to stay in the ring.
    fn delay(&mut self) -> Option<Duration> {
        let is_full = self.shared.holding_gate().is_some_and(OutputGate::is_full);
        self.account.delay().or(is_full.then_some(GATE_POLL))
    }

    fn chain_available(&mut self, poller: &Poller, budget: &mut usize) -> Result<bool, RingError> {
        if *budget == 0 || poller.stop_requested() {
            return Ok(false);
        }
        *budget -= 1;
        Ok(self.chain.pop(&mut self.queue.queue, self.io.memory())?)
    }

    /// Sends the frame in `self.chain`, or drops it, and returns the chain.
    fn send(&mut self) -> Result<(), RingError> {
        let head = self.chain.head;
        if !self.chain.writable.is_empty() {
            let need = "is a transmit frame with a writable part";
            return Err(ChainError::Shape { head, need }.into());
        }
        let len = chain::total_len(&self.chain.readable);
        let longest = (HEADER_BYTES + MAX_FRAME_BYTES) as u64;
        let is_frame = len >= (HEADER_BYTES + MIN_FRAME_BYTES) as u64 && len <= longest;
        let sent = (is_frame && self.shared.link_up()).then(|| self.write(len as usize));
        let counters = &self.shared.counters;
        if let Some(Ok(())) = sent {
            if self.shared.first_frame.sent() {
                self.shared.switch.wake();
            }
            counters.tx_packets.add(1);
            counters.tx_bytes.add(len - HEADER_BYTES as u64);
            if self.account.charge(len - HEADER_BYTES as u64) {
                counters.tx_throttled.add(1);
            }
        } else {
            counters.tx_dropped.add(1);
        }
        if let Some(Err(error)) = sent {
            tracing::warn!(net = self.shared.id, len, %error, "the tap device rejected a frame");
        }
        self.used
            .add(&mut self.queue.queue, self.io.memory(), head, 0)?;
        self.unsignalled_bytes += len;
        if self.unsignalled_bytes >= SIGNAL_BYTES {
            self.signal();
        }
        Ok(())
    }

    fn write(&mut self, len: usize) -> io::Result<()> {
        if let Some(gate) = self.shared.holding_gate() {
            let mut frame = vec![0; len];
            chain::gather(self.io.memory(), &self.chain.readable, &mut frame)
                .map_err(io::Error::other)?;
            return gate.send_frame(&self.tap, frame);
        }
        loop {
            match self.io.write_packet(self.tap.as_fd(), &self.chain.readable) {
                Ok(_) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn signal(&mut self) {
        self.unsignalled_bytes = 0;
        let memory = self.io.memory();
        if self.used.wants_interrupt(&self.queue.queue, memory)
            && let Err(error) = self.interrupt.used(self.queue.index)
        {
            tracing::error!(net = self.shared.id, %error, "cannot raise a transmit interrupt");
        }
    }
}

impl Handler for TxWorker {
    fn sources(&self) -> Vec<Source> {
        vec![
            Source::kick(&self.queue.kick, KICK),
            Source::readable_edge(&self.timer, TIMER),
        ]
    }

    fn handle(&mut self, _token: u64, poller: &mut Poller) -> ControlFlow<()> {
        let result = self.serve(poller);
        self.signal();
        if let Err(error) = &result {
            let net = &self.shared.id;
            tracing::warn!(net, %error, "the NIC needs a reset by the guest driver");
        }
        self.interrupt.continue_or_reset(result)
    }
}
