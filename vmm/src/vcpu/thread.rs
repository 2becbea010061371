//! The thread that owns a vCPU, and the handle through which the machine sends it requests.

use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{
    self, Receiver, RecvError, RecvTimeoutError, Sender, SyncSender, TryRecvError,
};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use godwit_proto::state::vcpu::VcpuState;
use vmm_sys_util::signal::{Killable, SIGRTMIN};

use super::{Crash, CrashCause, Exit, Outside, VcpuEvent};
use crate::boot::BootRegisters;
use crate::fence;
use crate::jail::calls::{Part, confine_thread};
use crate::kvm::KICK_SIGNAL;
use crate::memory::DirtyLog;
use crate::processor::{Kicker, Moment, ProcessorError, Vcpu, Vm};

/// How long a vCPU may take to answer. The kernel leaves a guest within microseconds after a signal; the
/// slowest thing in between is a page fault on lazily restored memory.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a waiting thread checks whether the answer can still come.
const HOPE_CHECK: Duration = Duration::from_millis(50);

/// Why a vCPU did not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum VcpuError {
    /// Its thread could not be started.
    #[error("cannot start the thread for vCPU {index}")]
    Spawn {
        /// Which vCPU.
        index: u32,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// Its thread has ended or is stuck.
    #[error("vCPU {index} did not respond to the {request} request")]
    NoAnswer {
        /// Which vCPU.
        index: u32,
        /// The request.
        request: &'static str,
    },
    /// The processor refused.
    #[error("cannot {request} vCPU {index}")]
    Refused {
        /// Which vCPU.
        index: u32,
        /// The request.
        request: &'static str,
        /// Why.
        #[source]
        source: ProcessorError,
    },
}

/// The state that all vCPU threads of a machine share.
pub(crate) struct VcpuShared {
    /// The buses and the fence.
    pub outside: Arc<Outside>,
    /// The dirty log, which harvests full rings.
    pub dirty_log: Arc<DirtyLog>,
    /// The machine, for its clock.
    pub vm: Arc<Vm>,
    /// Called on the vCPU's thread with the reason when a vCPU stops by itself.
    pub report: Box<dyn Fn(VcpuEvent) + Send + Sync>,
}

enum Request {
    Run,
    /// Stay out of the guest for this duration.
    Sleep(Duration),
    Pause(SyncSender<()>),
    Park(SyncSender<()>),
    Unpark,
    /// Save with the clocks of this moment.
    Save(Arc<Moment>, SyncSender<Result<VcpuState, ProcessorError>>),
    /// Restore with the clocks of this moment, if given.
    Restore(
        Box<VcpuState>,
        Option<Arc<Moment>>,
        SyncSender<Result<(), ProcessorError>>,
    ),
    SyncTsc(SyncSender<Result<(), ProcessorError>>),
    Boot(Box<BootRegisters>, SyncSender<Result<(), ProcessorError>>),
    Exit,
}

/// The machine's handle of a vCPU.
pub(crate) struct VcpuHandle {
    index: u32,
    /// Its thread locks it for each use.
    vcpu: Arc<Mutex<Vcpu>>,
    requests: Sender<Request>,
    kicker: Arc<Kicker>,
    exits: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl VcpuHandle {
    /// Starts the thread of `vcpu`, paused.
    ///
    /// # Errors
    /// [`VcpuError::Spawn`].
    pub(crate) fn spawn(
        vcpu: Vcpu,
        kicker: Kicker,
        shared: Arc<VcpuShared>,
    ) -> Result<Self, VcpuError> {
        let index = vcpu.index();
        let (requests, inbox) = mpsc::channel();
        let kicker = Arc::new(kicker);
        let exits = Arc::new(AtomicU64::new(0));
        let vcpu = Arc::new(Mutex::new(vcpu));
        let runner = Runner {
            vcpu: vcpu.clone(),
            kicker: kicker.clone(),
            exits: exits.clone(),
            inbox,
            shared,
            running: false,
            is_parked: false,
            asleep_until: None,
        };
        let thread = thread::Builder::new()
            .name(format!("vcpu{index}"))
            .spawn(move || runner.serve())
            .map_err(|source| VcpuError::Spawn { index, source })?;
        Ok(Self {
            index,
            vcpu,
            requests,
            kicker,
            exits,
            thread: Some(thread),
        })
    }

    /// The number of exits to userspace.
    pub(crate) fn exits(&self) -> u64 {
        self.exits.load(Ordering::Relaxed)
    }

    /// # Errors
    /// [`VcpuError::NoAnswer`] when the thread is gone.
    pub(crate) fn check_alive(&self) -> Result<(), VcpuError> {
        match self
            .thread
            .as_ref()
            .is_some_and(|thread| !thread.is_finished())
        {
            true => Ok(()),
            false => Err(VcpuError::NoAnswer {
                index: self.index,
                request: "run",
            }),
        }
    }

    /// Lets the vCPU run; returns at once.
    ///
    /// # Errors
    /// [`VcpuError::NoAnswer`] when the thread is gone.
    pub(crate) fn run(&self) -> Result<(), VcpuError> {
        self.send(Request::Run, "run")
    }

    /// Asks the vCPU to pause; the answer arrives when it has paused. To stop all vCPUs at the same time,
    /// ask all of them before waiting for any.
    ///
    /// # Errors
    /// [`VcpuError::NoAnswer`] when the thread is gone.
    pub(crate) fn pause(&self) -> Result<Answer<()>, VcpuError> {
        self.interrupt(Request::Pause)
    }

    /// As [`VcpuHandle::pause`], for a light pause. The guest is not told, because that would disable its lockup detector,
    /// and a throttled vCPU keeps the rest of its sleep.
    pub(crate) fn park(&self) -> Result<Answer<()>, VcpuError> {
        self.interrupt(Request::Park)
    }

    /// Ends a light pause. A vCPU that has stopped by itself stays stopped.
    pub(crate) fn unpark(&self) {
        // If the thread is gone, `park` has reported it, or the next one does.
        let _ = self.requests.send(Request::Unpark);
    }

    fn interrupt(&self, request: fn(SyncSender<()>) -> Request) -> Result<Answer<()>, VcpuError> {
        let answer = self.ask("pause", request)?;
        self.kick();
        Ok(answer)
    }

    /// Asks a paused vCPU for its state, with its TSC as of `moment`. All vCPUs share `moment`, which must
    /// be after the pause.
    ///
    /// # Errors
    /// [`VcpuError::NoAnswer`] when the thread is gone.
    pub(crate) fn save(
        &self,
        moment: Arc<Moment>,
    ) -> Result<Answer<Result<VcpuState, ProcessorError>>, VcpuError> {
        self.ask("save", |reply| Request::Save(moment, reply))
    }

    /// As [`VcpuHandle::save`], on the calling thread. Waking the vCPU's thread and waiting for it takes longer than saving.
    ///
    /// # Errors
    /// [`VcpuError`].
    pub(crate) fn save_here(&self, moment: &Moment, vm: &Vm) -> Result<VcpuState, VcpuError> {
        self.call_here("save", |vcpu| vcpu.save(Some(moment), vm))
    }

    /// As [`VcpuHandle::restore`], on the calling thread. There is no timeout, so no guest memory may be missing.
    ///
    /// # Errors
    /// [`VcpuError`].
    pub(crate) fn restore_here(
        &self,
        state: &VcpuState,
        moment: &Moment,
        vm: &Vm,
    ) -> Result<(), VcpuError> {
        self.call_here("restore", |vcpu| vcpu.restore(state, Some(moment), vm))
    }

    fn call_here<T>(
        &self,
        request: &'static str,
        call: impl FnOnce(&mut Vcpu) -> Result<T, ProcessorError>,
    ) -> Result<T, VcpuError> {
        let index = self.index;
        let Ok(mut vcpu) = self.vcpu.lock() else {
            return Err(VcpuError::NoAnswer { index, request });
        };
        call(&mut vcpu).map_err(|source| VcpuError::Refused {
            index,
            request,
            source,
        })
    }

    /// Restores the state of a paused vCPU. With `moment`, which all vCPUs share, the TSC in `state` is of
    /// that moment, and kvmclock must have been restored already.
    ///
    /// # Errors
    /// [`VcpuError::NoAnswer`] when the thread is gone.
    pub(crate) fn restore(
        &self,
        state: VcpuState,
        moment: Option<Arc<Moment>>,
    ) -> Result<Restoring, VcpuError> {
        let state = Box::new(state);
        self.ask("restore", |reply| Request::Restore(state, moment, reply))
    }

    /// Makes KVM compare the TSC of a paused vCPU with the one that was set last.
    ///
    /// # Errors
    /// [`VcpuError`].
    pub(crate) fn sync_tsc(&self) -> Result<(), VcpuError> {
        let answer = self.ask("synchronize the TSC", Request::SyncTsc)?;
        answer.wait_done()
    }

    /// Points a paused vCPU at a kernel's entry.
    ///
    /// # Errors
    /// [`VcpuError::NoAnswer`] when the thread is gone.
    pub(crate) fn boot(
        &self,
        registers: BootRegisters,
    ) -> Result<Answer<Result<(), ProcessorError>>, VcpuError> {
        self.ask("boot", |reply| Request::Boot(Box::new(registers), reply))
    }

    /// Keeps a running vCPU out of the guest for `duration`, or until its next request.
    pub(super) fn sleep(&self, duration: Duration) {
        // If the thread has ended, there is nothing to slow down.
        if self.requests.send(Request::Sleep(duration)).is_ok() {
            self.kick();
        }
    }

    /// Tells the thread to end, without waiting for it; dropping the handle waits.
    pub(crate) fn request_exit(&self) {
        if self.requests.send(Request::Exit).is_ok() {
            self.kick();
        }
    }

    /// Sends a request that carries the channel for its answer.
    fn ask<T>(
        &self,
        name: &'static str,
        request: impl FnOnce(SyncSender<T>) -> Request,
    ) -> Result<Answer<T>, VcpuError> {
        let (reply, answer) = mpsc::sync_channel(1);
        self.send(request(reply), name)?;
        Ok(Answer {
            index: self.index,
            request: name,
            answer,
        })
    }

    fn send(&self, request: Request, name: &'static str) -> Result<(), VcpuError> {
        self.requests
            .send(request)
            .map_err(|_| VcpuError::NoAnswer {
                index: self.index,
                request: name,
            })
    }

    /// Makes the vCPU leave the guest, and check its requests and the fence.
    pub(crate) fn kick(&self) {
        self.kicker.raise();
        if let Some(thread) = &self.thread
            && let Err(error) = thread.kill(SIGRTMIN() + KICK_SIGNAL)
        {
            // The thread has ended, so there is nothing to interrupt.
            tracing::debug!(vcpu = self.index, %error, "kick not delivered");
        }
    }
}

impl Drop for VcpuHandle {
    fn drop(&mut self) {
        self.request_exit();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!(vcpu = self.index, "the vCPU thread panicked");
        }
    }
}

/// The pending answer to a request.
pub(crate) struct Answer<T> {
    index: u32,
    request: &'static str,
    answer: Receiver<T>,
}

impl<T> Answer<T> {
    /// Waits for the answer, up to a time limit.
    ///
    /// # Errors
    /// [`VcpuError::NoAnswer`].
    pub(crate) fn wait(self) -> Result<T, VcpuError> {
        self.wait_unless(&|| false)
    }

    /// Waits for the answer, but gives up when `hopeless` returns true.
    fn wait_unless(self, hopeless: &dyn Fn() -> bool) -> Result<T, VcpuError> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        loop {
            match self.answer.recv_timeout(HOPE_CHECK) {
                Ok(answer) => return Ok(answer),
                Err(RecvTimeoutError::Timeout) if Instant::now() < deadline && !hopeless() => {}
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {
                    return Err(VcpuError::NoAnswer {
                        index: self.index,
                        request: self.request,
                    });
                }
            }
        }
    }
}

/// A vCPU whose thread restores its state.
pub(crate) type Restoring = Answer<Result<(), ProcessorError>>;

impl<T> Answer<Result<T, ProcessorError>> {
    /// Waits until the request is done, and returns its result.
    ///
    /// # Errors
    /// [`VcpuError`].
    pub(crate) fn wait_done(self) -> Result<T, VcpuError> {
        self.wait_done_unless(&|| false)
    }

    /// [`Answer::wait_done`] that gives up when `hopeless` returns true, for instance because the vCPU
    /// waits for memory that never arrives.
    ///
    /// # Errors
    /// [`VcpuError`].
    pub(crate) fn wait_done_unless(self, hopeless: &dyn Fn() -> bool) -> Result<T, VcpuError> {
        let (index, request) = (self.index, self.request);
        self.wait_unless(hopeless)?
            .map_err(|source| VcpuError::Refused {
                index,
                request,
                source,
            })
    }
}

struct Runner {
    vcpu: Arc<Mutex<Vcpu>>,
    kicker: Arc<Kicker>,
    exits: Arc<AtomicU64>,
    inbox: Receiver<Request>,
    shared: Arc<VcpuShared>,
    running: bool,
    is_parked: bool,
    /// A throttled or fenced vCPU stays out of the guest until then.
    asleep_until: Option<Instant>,
}

impl Runner {
    fn vcpu(&self) -> MutexGuard<'_, Vcpu> {
        // Saving changes nothing, and a guest never runs after a failed restore.
        self.vcpu.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn serve(mut self) {
        self.vcpu().begin_thread();
        confine_thread(Part::Vcpu);
        // KVM finishes its setup in the first run, which would otherwise add to the downtime of an incoming migration.
        self.complete_exit();
        loop {
            let request = if self.running && !self.is_parked {
                match self.next_request() {
                    Ok(request) => request,
                    Err(RecvError) => return,
                }
            } else {
                match self.inbox.recv() {
                    Ok(request) => Some(request),
                    Err(_) => return,
                }
            };
            match request {
                Some(request) => {
                    if self.obey(request).is_break() {
                        return;
                    }
                }
                None => {
                    if let Some(event) = self.run_until_kicked() {
                        self.running = false;
                        (self.shared.report)(event);
                    }
                }
            }
        }
    }

    /// The next request to a running vCPU, if there is one. While the vCPU has to sleep, waits for a
    /// request.
    fn next_request(&mut self) -> Result<Option<Request>, RecvError> {
        let Some(until) = self.asleep_until.take() else {
            return match self.inbox.try_recv() {
                Ok(request) => Ok(Some(request)),
                Err(TryRecvError::Empty) => Ok(None),
                Err(TryRecvError::Disconnected) => Err(RecvError),
            };
        };
        match self
            .inbox
            .recv_timeout(until.saturating_duration_since(Instant::now()))
        {
            Ok(request) => {
                self.asleep_until = Some(until);
                Ok(Some(request))
            }
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => Err(RecvError),
        }
    }

    fn obey(&mut self, request: Request) -> ControlFlow<()> {
        match request {
            Request::Run => self.running = true,
            Request::Sleep(duration) => self.asleep_until = Some(Instant::now() + duration),
            Request::Pause(reply) => {
                if self.running {
                    self.complete_exit();
                    self.vcpu().mark_paused();
                    self.running = false;
                }
                self.asleep_until = None;
                let _ = reply.send(());
            }
            Request::Park(reply) => {
                if self.running {
                    self.complete_exit();
                }
                self.is_parked = true;
                let _ = reply.send(());
            }
            Request::Unpark => self.is_parked = false,
            Request::Save(moment, reply) => {
                let _ = reply.send(self.vcpu().save(Some(&moment), &self.shared.vm));
            }
            Request::Restore(state, moment, reply) => {
                let restored = self
                    .vcpu()
                    .restore(&state, moment.as_deref(), &self.shared.vm);
                let _ = reply.send(restored);
            }
            Request::SyncTsc(reply) => {
                let _ = reply.send(self.vcpu().sync_tsc());
            }
            Request::Boot(registers, reply) => {
                let _ = reply.send(self.vcpu().boot(&registers));
            }
            Request::Exit => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    }

    /// Runs the guest until there may be a request (`None`) or the guest cannot continue.
    fn run_until_kicked(&mut self) -> Option<VcpuEvent> {
        loop {
            if self.shared.outside.fence.is_stalled() {
                // Otherwise the guest's watchdog would report the lost time as a lockup.
                self.vcpu().mark_paused();
                self.asleep_until = Some(Instant::now() + fence::LOOK);
                return None;
            }
            if self.shared.outside.fence.is_closed() {
                // The request to pause is late and will come soon.
                self.asleep_until = Some(Instant::now() + fence::LOOK);
                return None;
            }
            let exit = self.vcpu().run(&self.shared.outside, &self.exits);
            let cause = match exit {
                Exit::Served => {
                    if self.shared.outside.yield_requested.load(Ordering::Acquire) {
                        self.complete_exit();
                        return Some(VcpuEvent::Yielded);
                    }
                    continue;
                }
                Exit::Kicked => {
                    self.kicker.lower();
                    return None;
                }
                Exit::RingFull => match self.shared.dirty_log.drain_rings() {
                    Ok(()) => continue,
                    Err(error) => CrashCause::RunFailed {
                        error: error.to_string(),
                    },
                },
                Exit::Stopped(cause) => cause,
            };
            return Some(VcpuEvent::Crashed(self.crash(cause)));
        }
    }

    /// Completes the last exit, so that the registers are those after the instruction.
    fn complete_exit(&self) {
        self.kicker.raise();
        self.vcpu().complete_exit(&self.shared.outside);
        self.kicker.lower();
    }

    fn crash(&self, cause: CrashCause) -> Crash {
        let registers = match self.vcpu().registers() {
            Ok(registers) => registers.to_string(),
            Err(error) => error.to_string(),
        };
        Crash {
            cause,
            vcpu: self.vcpu().index(),
            registers,
        }
    }
}
