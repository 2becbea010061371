//! Decides whether the workers or vhost-net serve a NIC.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use vmm_sys_util::epoll::{ControlOperation, Epoll, EpollEvent, EventSet};
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};

use super::super::data_path::DataPath;
use super::VhostFiles;
use super::backend::Backend;
use crate::devices::virtio::ActiveQueue;
use crate::devices::virtio::QueuePosition;
use crate::jail::calls::{Part, confine_thread};
use crate::locked;
use crate::memory::untracked::{UntrackedWriter, UntrackedWriters};

/// How long the workers keep the queues at least. It outlasts the announcements after a migration, which the tap would
/// count as the guest's frames, and limits how often a driver can cause a switch.
const DELAY: Duration = Duration::from_millis(if cfg!(test) { 20 } else { 1000 });

/// Holds the data path of a NIC. Without a [`SwitchThread`], the workers keep the queues.
#[derive(Default)]
pub(crate) struct Switch {
    state: Mutex<State>,
    wake: OnceLock<EventFd>,
}

#[derive(Default)]
struct State {
    backend: Option<Backend>,
    /// `None` while the NIC is idle or parked.
    path: Option<DataPath>,
    parked: Option<DataPath>,
    /// Whether the thread found no path the last time that it woke up.
    has_skipped: bool,
    /// When vhost-net may start; `None` if not before the next activation.
    not_before: Option<Instant>,
}

impl State {
    fn stop_vhost(&mut self) {
        if let (Some(backend), Some(path)) = (&mut self.backend, &mut self.path) {
            backend.stop(path);
        }
    }
}

impl Switch {
    /// Starts serving `path` with workers.
    pub(crate) fn activate(&self, mut path: DataPath) -> io::Result<()> {
        let mut state = locked(&self.state);
        path.start_workers()?;
        state.path = Some(path);
        state.not_before = Some(Instant::now() + DELAY);
        Ok(())
    }

    /// Tells the workers to stop, without waiting for them.
    pub(crate) fn request_quiesce(&self) {
        let state = locked(&self.state);
        state
            .path
            .iter()
            .chain(&state.parked)
            .for_each(DataPath::request_stop);
    }

    /// Stops serving the queues, but keeps the workers. `None` if the NIC is idle.
    pub(crate) fn park(&self) -> Option<Vec<QueuePosition>> {
        let path = self.take_path()?;
        let positions = path.park();
        locked(&self.state).parked = Some(path);
        Some(positions)
    }

    pub(crate) fn unpark(&self) {
        let mut state = locked(&self.state);
        let Some(path) = state.parked.take() else {
            return;
        };
        path.unpark();
        let has_left_vhost = path.workers.is_empty();
        state.path = Some(path);
        if has_left_vhost {
            state.not_before = state.not_before.map(|_| Instant::now() + DELAY);
        }
        if has_left_vhost || state.has_skipped {
            self.wake();
        }
    }

    /// A worker may be waiting for a missing page, which must not block readers of the counters. So it is awaited without the lock.
    fn take_path(&self) -> Option<DataPath> {
        let mut state = locked(&self.state);
        state.stop_vhost();
        state.path.take().or_else(|| state.parked.take())
    }

    /// Stops serving the queues, and returns them by rising index.
    pub(crate) fn quiesce(&self) -> Vec<ActiveQueue> {
        self.take_path().map_or_else(Vec::new, |mut path| {
            path.stop_workers();
            path.pairs.into_iter().flatten().collect()
        })
    }

    /// Adds the traffic of vhost-net to the NIC's counters.
    pub(crate) fn update_counters(&self) {
        let state = &mut *locked(&self.state);
        if let (Some(backend), Some(path)) = (&mut state.backend, &state.path) {
            backend.update_counters(path);
        }
    }

    #[cfg(test)]
    pub(crate) fn uses_vhost(&self) -> bool {
        locked(&self.state)
            .backend
            .as_ref()
            .is_some_and(|b| b.is_running)
    }

    /// Makes the thread decide again. Takes no lock, so workers may call it.
    pub(crate) fn wake(&self) {
        if let Some(wake) = self.wake.get() {
            // A write fails only when the counter is full, and then the thread is awake already.
            let _ = wake.write(1);
        }
    }

    fn run(&self, epoll: &Epoll, ring_error: &EventFd, writers: &UntrackedWriters) {
        loop {
            let mut state = locked(&self.state);
            if state.backend.is_none() {
                return;
            }
            state.has_skipped = state.path.is_none();
            let wait = reconcile(&mut state, ring_error, writers);
            drop(state);
            let timeout_ms = wait.map_or(-1, |wait| wait.as_millis() as i32 + 1);
            // With valid arguments, only a signal makes this fail.
            let _ = epoll.wait(timeout_ms, &mut [EpollEvent::default(); 2]);
        }
    }
}

/// Gives the queues to their proper owner. Returns how long to wait, if only time keeps vhost-net from starting.
fn reconcile(
    state: &mut State,
    ring_error: &EventFd,
    writers: &UntrackedWriters,
) -> Option<Duration> {
    let is_broken = ring_error.read().is_ok();
    let (backend, path) = (state.backend.as_mut()?, state.path.as_mut()?);
    if is_broken {
        // The workers continue behind the chain that the kernel rejected.
        tracing::warn!(
            net = path.shared.id,
            "vhost-net rejected a descriptor of the guest; using worker threads"
        );
        backend.stop(path);
        state.not_before = None;
    }
    let is_limited = path.is_limited();
    if is_limited {
        backend.stop(path);
    }
    if backend.is_running {
        return None;
    }
    let is_ready = !is_limited
        && writers.are_allowed()
        && path.shared.first_frame.at().is_some()
        && Backend::supports(path);
    let start = state.not_before.filter(|_| is_ready);
    let wait = start.map(|start| start.saturating_duration_since(Instant::now()));
    if wait == Some(Duration::ZERO) {
        let Err(error) = backend.start(path, ring_error) else {
            tracing::debug!(net = path.shared.id, "switched to vhost-net");
            return None;
        };
        tracing::warn!(net = path.shared.id, %error, "cannot start vhost-net; using worker threads");
        backend.stop(path);
        state.not_before = None;
    }
    if let Err(error) = path.start_workers() {
        let cause = format!("cannot start the NIC's worker threads: {error}");
        path.interrupt.needs_reset(&cause);
        state.not_before = None;
    }
    wait
}

impl UntrackedWriter for Switch {
    fn suspend(&self) {
        let mut state = locked(&self.state);
        state.stop_vhost();
        state.not_before = state.not_before.map(|_| Instant::now() + DELAY);
        drop(state);
        // Workers that were started here would inherit the low priority of a migration thread.
        self.wake();
    }

    fn allow(&self) {
        self.wake();
    }
}

/// The thread that moves a NIC's queues to vhost-net, and restarts the workers. It sleeps between switches.
pub(crate) struct SwitchThread {
    switch: Arc<Switch>,
    thread: Option<JoinHandle<()>>,
}

impl SwitchThread {
    pub(crate) fn spawn(
        id: &str,
        switch: Arc<Switch>,
        files: VhostFiles,
        writers: Arc<UntrackedWriters>,
    ) -> io::Result<Self> {
        let event = || EventFd::new(EFD_CLOEXEC | EFD_NONBLOCK);
        let (wake, ring_error, epoll) = (event()?, event()?, Epoll::new()?);
        for source in [switch.wake.get_or_init(|| wake), &ring_error] {
            let edge = EpollEvent::new(EventSet::IN | EventSet::EDGE_TRIGGERED, 0);
            epoll.ctl(ControlOperation::Add, source.as_raw_fd(), edge)?;
        }
        locked(&switch.state).backend = Some(Backend::new(files));
        writers.register(Arc::<Switch>::downgrade(&switch));
        let shared = switch.clone();
        let thread = Builder::new().name(format!("switch-{id}")).spawn(move || {
            // Like a vCPU, it makes ioctls and starts workers.
            confine_thread(Part::Vcpu);
            shared.run(&epoll, &ring_error, &writers);
        })?;
        let thread = Some(thread);
        Ok(Self { switch, thread })
    }
}

impl Drop for SwitchThread {
    fn drop(&mut self) {
        locked(&self.switch.state).backend = None;
        self.switch.wake();
        if let Some(thread) = self.thread.take() {
            // The thread has reported a panic itself.
            let _ = thread.join();
        }
    }
}
