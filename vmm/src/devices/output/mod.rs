//! Holds a VM's output until its standby has the state that produced it (`docs/spec/standby.md`).
//!
//! ```text
//! NICs, consoles --> unmarked --mark()--> marked --release()--> taps, sinks
//! ```
//!
//! A full gate never blocks a thread, because the checkpoint that empties it must pause them all. NICs leave frames in
//! their rings, and console output stalls the vCPUs.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use super::terminal::Sink;
use crate::fence::{Fence, Stall};
use crate::locked;
use crate::memory::untracked::{SuspensionSlot, UntrackedWriters};

/// The console output that stalls the vCPUs. It is half of what a console's hub accepts in one burst.
const STALL_TEXT_BYTES: usize = 32 << 10;
/// More is dropped. Only what the guest has queued before the stall can reach this.
const MAX_TEXT_BYTES: usize = 2 << 20;

/// The gate for all output of one VM. While it is open, each write costs one atomic load.
#[derive(Default)]
pub struct OutputGate {
    /// Mirrors `state.wake`.
    is_holding: AtomicBool,
    /// Keeps concurrent releases in order. Locked before `state`.
    sending: Mutex<()>,
    state: Mutex<State>,
    released: Condvar,
    fence: Arc<Fence>,
    writers: Arc<UntrackedWriters>,
    /// vhost-net would bypass the gate.
    suspension: SuspensionSlot,
}

/// A destination of held output.
pub(crate) trait Outlet: Send + Sync {
    fn emit(&self, bytes: &[u8]) -> io::Result<()>;
}

#[derive(Default)]
struct State {
    /// `None` while the gate is open.
    wake: Option<Arc<dyn Fn() + Send + Sync>>,
    held: VecDeque<Held>,
    last_mark: u64,
    released_mark: u64,
    has_unmarked: bool,
    frames: usize,
    frame_bytes: usize,
    text_bytes: usize,
    stall: Option<Stall>,
}

struct Held {
    /// The first mark after it.
    mark: u64,
    since: Instant,
    is_frame: bool,
    /// Weak, so that the tap of a removed NIC closes.
    outlet: Weak<dyn Outlet>,
    bytes: Vec<u8>,
}

impl OutputGate {
    /// NICs stop at this many held frames. They leave in one burst, and the tap that receives it queues 1000.
    pub const MAX_FRAMES: usize = 768;
    /// NICs also stop at this size of their held frames. Each transmit queue can exceed both limits by one frame.
    pub const MAX_FRAME_BYTES: usize = 2 << 20;

    pub(crate) fn new(fence: Arc<Fence>, writers: Arc<UntrackedWriters>) -> Arc<Self> {
        Arc::new(Self {
            fence,
            writers,
            ..Self::default()
        })
    }

    /// Holds all output from now on. The thread that produces the first output after a mark calls `wake`.
    pub fn hold(&self, wake: Box<dyn Fn() + Send + Sync>) {
        let _sending = locked(&self.sending);
        self.suspension.begin(&self.writers);
        locked(&self.state).wake = Some(wake.into());
        self.is_holding.store(true, Ordering::Release);
    }

    /// Whether output is being held.
    pub fn is_holding(&self) -> bool {
        self.is_holding.load(Ordering::Acquire)
    }

    /// Whether anything waits for the next mark.
    pub fn has_unmarked(&self) -> bool {
        locked(&self.state).has_unmarked
    }

    /// Marks the output so far. Call it in the pause of a checkpoint.
    pub fn mark(&self) -> u64 {
        locked(&self.state).mark()
    }

    /// Sends the output before `mark`, and returns the age of the oldest.
    pub fn release(&self, mark: u64) -> Option<Duration> {
        let _sending = locked(&self.sending);
        let output = locked(&self.state).take(mark);
        let age = output.first().map(|held| held.since.elapsed());
        self.send(output);
        age
    }

    /// Sends all output, and stops holding.
    pub fn open(&self) {
        let _sending = locked(&self.sending);
        // Stays locked, so that new output cannot overtake.
        let mut state = locked(&self.state);
        let mark = state.mark();
        self.send(state.take(mark));
        state.wake = None;
        self.is_holding.store(false, Ordering::Release);
        drop(state);
        self.suspension.end();
    }

    /// Waits until no takeover can undo what the VM has done before this call. Returns false after `timeout`.
    pub fn wait_released(&self, timeout: Duration) -> bool {
        let Some(state) = self.holding() else {
            return true;
        };
        let mark = state.last_mark + 1;
        request_mark(state);
        let is_held = |state: &mut State| state.released_mark < mark;
        let waited = self
            .released
            .wait_timeout_while(locked(&self.state), timeout, is_held);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }

    /// Whether NICs must wait for a release.
    pub(crate) fn is_full(&self) -> bool {
        self.holding().is_some_and(|state| {
            state.frames >= Self::MAX_FRAMES || state.frame_bytes >= Self::MAX_FRAME_BYTES
        })
    }

    /// Holds a frame, or sends it if the gate is open.
    pub(crate) fn send_frame(
        &self,
        tap: &Arc<impl Outlet + 'static>,
        frame: Vec<u8>,
    ) -> io::Result<()> {
        let Some(mut state) = self.holding() else {
            return tap.emit(&frame);
        };
        state.frames += 1;
        state.frame_bytes += frame.len();
        let tap = Arc::downgrade(tap);
        state.push(tap, frame, true);
        request_mark(state);
        Ok(())
    }

    /// Puts this gate in front of `sink`.
    pub(crate) fn wrap(self: &Arc<Self>, sink: Box<dyn Sink>) -> Box<dyn Sink> {
        Box::new(GatedSink {
            gate: self.clone(),
            sink: Arc::new(Mutex::new(sink)),
        })
    }

    fn holding(&self) -> Option<MutexGuard<'_, State>> {
        let state = self.is_holding().then(|| locked(&self.state));
        state.filter(|state| state.wake.is_some())
    }

    fn send(&self, output: Vec<Held>) {
        for held in output {
            // The process can freeze at any point. A frame after a takeover would draw the VM's traffic back here.
            if held.is_frame && self.fence.is_closed() {
                tracing::warn!("dropped a held frame because the VM's lease has expired");
            } else if let Some(outlet) = held.outlet.upgrade()
                && let Err(error) = outlet.emit(&held.bytes)
            {
                tracing::warn!(%error, "the tap device rejected a held frame");
            }
        }
        self.released.notify_all();
    }
}

impl State {
    fn mark(&mut self) -> u64 {
        self.has_unmarked = false;
        self.last_mark += 1;
        self.last_mark
    }

    fn push(&mut self, outlet: Weak<dyn Outlet>, bytes: Vec<u8>, is_frame: bool) {
        self.held.push_back(Held {
            mark: self.last_mark + 1,
            since: Instant::now(),
            is_frame,
            outlet,
            bytes,
        });
    }

    fn push_text(&mut self, outlet: Weak<dyn Outlet>, bytes: &[u8]) {
        self.text_bytes += bytes.len();
        match self.held.back_mut() {
            // A serial port writes single bytes.
            Some(last) if last.mark > self.last_mark && last.outlet.ptr_eq(&outlet) => {
                last.bytes.extend_from_slice(bytes);
            }
            _ => self.push(outlet, bytes.to_vec(), false),
        }
    }

    fn take(&mut self, mark: u64) -> Vec<Held> {
        self.released_mark = mark.clamp(self.released_mark, self.last_mark);
        let count = self
            .held
            .partition_point(|held| held.mark <= self.released_mark);
        let output: Vec<_> = self.held.drain(..count).collect();
        for held in &output {
            if held.is_frame {
                self.frames -= 1;
                self.frame_bytes -= held.bytes.len();
            } else {
                self.text_bytes -= held.bytes.len();
            }
        }
        if self.text_bytes < STALL_TEXT_BYTES {
            self.stall = None;
        }
        output
    }
}

fn request_mark(mut state: MutexGuard<'_, State>) {
    if !std::mem::replace(&mut state.has_unmarked, true)
        && let Some(wake) = state.wake.clone()
    {
        // It may take a lock whose holder is calling the gate.
        drop(state);
        wake();
    }
}

struct GatedSink {
    gate: Arc<OutputGate>,
    sink: Arc<Mutex<Box<dyn Sink>>>,
}

impl Sink for GatedSink {
    fn write(&mut self, bytes: &[u8]) {
        let Some(mut state) = self.gate.holding() else {
            return locked(&self.sink).write(bytes);
        };
        if state.text_bytes >= MAX_TEXT_BYTES {
            return tracing::warn!(
                "dropped console output because too much is waiting for the standby"
            );
        }
        let sink = Arc::downgrade(&self.sink);
        state.push_text(sink, bytes);
        if state.text_bytes >= STALL_TEXT_BYTES {
            state.stall.get_or_insert_with(|| self.gate.fence.stall());
        }
        request_mark(state);
    }

    fn flush(&mut self) {
        locked(&self.sink).flush();
    }
}

impl Outlet for Mutex<Box<dyn Sink>> {
    fn emit(&self, bytes: &[u8]) -> io::Result<()> {
        locked(self).write(bytes);
        Ok(())
    }
}
