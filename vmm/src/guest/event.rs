//! Events that a guest reports to its owner.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Mutex, PoisonError, TryLockError};
use std::time::Instant;

use crate::devices::power::PowerEvent;
use crate::memory::lazy::Failure;
use crate::vcpu::{Crash, VcpuEvent};

/// Why a guest stopped running. The guest is paused when its owner gets the event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GuestEvent {
    /// The guest powered off.
    PowerOff,
    /// The guest asked for a reset; [`super::Guest::reset`] performs it.
    Reset,
    /// The guest cannot continue.
    Crashed(Crash),
    /// Memory of a lazily restored guest is damaged. The process must end without accessing the
    /// guest again: a thread may wait for the missing memory forever.
    MemoryLost {
        /// What is damaged, with the cause.
        cause: String,
    },
}

/// A report of a part of the machine.
pub(super) enum Signal {
    Power(PowerEvent),
    Vcpu(VcpuEvent),
    Memory(Failure),
    /// A device has stalled the vCPUs.
    Stalled,
    /// A device needs the periodic tick.
    TicksNeeded,
    Interrupt,
}

/// The parts of a machine send their reports here.
#[derive(Clone)]
pub(super) struct Signals(Sender<Signal>);

impl Signals {
    pub(super) fn send(&self, signal: Signal) {
        // Without a receiver the guest is being dropped, and the signal does not matter.
        let _ = self.0.send(signal);
    }
}

/// Why a wait has ended.
pub(super) enum Woken {
    Event(GuestEvent),
    Deadline,
    TicksNeeded,
    Interrupted,
}

/// The owner's end of the channel.
pub(super) struct Inbox(Mutex<Receiver<Signal>>);

impl Inbox {
    pub(super) fn new() -> (Signals, Self) {
        let (sender, receiver) = channel();
        (Signals(sender), Self(Mutex::new(receiver)))
    }

    /// Waits for the next event. Calls `stalled` for each stall meanwhile.
    pub(super) fn wait(&self, deadline: Option<Instant>, stalled: impl Fn()) -> Woken {
        let receiver = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let signal = match deadline {
                None => receiver.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(deadline) => {
                    receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()))
                }
            };
            return Woken::Event(match signal {
                Ok(Signal::Power(PowerEvent::PowerOff)) => GuestEvent::PowerOff,
                Ok(Signal::Power(PowerEvent::Reset)) => GuestEvent::Reset,
                Ok(Signal::Vcpu(VcpuEvent::Crashed(crash))) => GuestEvent::Crashed(crash),
                Ok(Signal::Memory(failure)) => GuestEvent::MemoryLost {
                    cause: chain(&failure),
                },
                // The device that ended the run has reported the reason.
                Ok(Signal::Vcpu(VcpuEvent::Yielded)) => continue,
                Ok(Signal::Stalled) => {
                    stalled();
                    continue;
                }
                Ok(Signal::TicksNeeded) => return Woken::TicksNeeded,
                Ok(Signal::Interrupt) | Err(RecvTimeoutError::Disconnected) => {
                    return Woken::Interrupted;
                }
                Err(RecvTimeoutError::Timeout) => return Woken::Deadline,
            });
        }
    }

    /// Discards signals from before a reset. If another thread is in `wait`, it takes the signals
    /// itself, and `clear` must not block on it.
    pub(super) fn clear(&self) {
        let receiver = match self.0.try_lock() {
            Ok(receiver) => receiver,
            Err(TryLockError::Poisoned(receiver)) => receiver.into_inner(),
            Err(TryLockError::WouldBlock) => return,
        };
        while receiver.try_recv().is_ok() {}
    }
}

fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    Vec::from_iter(causes.map(ToString::to_string)).join(": ")
}
