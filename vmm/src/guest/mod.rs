//! A guest: building, running, pausing, saving, restoring, resetting and stopping it.
//!
//! ```text
//!  build / restore        resume            pause, or an event
//! ------------------> Created ----> Running ------------------> Paused
//!                                      ^                           |
//!                                      '---------------------------'
//!                                            resume, reset+resume
//!
//! build_waiting   await_memory?   take_state
//! --------------> Waiting --------------------> Paused
//! ```
//!
//! The owner waits for events in [`Guest::wait`] and may pause, save and resume from other threads; one change happens
//! at a time. Pausing stops the vCPUs first and the devices after them, so that every request of the guest to a device
//! is completed; resuming goes the other way.

mod bios;
mod boot_order;
mod boot_source;
mod capture;
mod chipset;
mod devices;
mod error;
mod event;
mod files;
mod first_frame;
mod hardware;
mod hot_plug;
mod incoming_memory;
mod io_limits;
mod optional;
mod output;
mod pause;
mod power_on;
mod resize;
mod restore;
mod save;
mod screen;
mod snapshot;
mod stats;
mod storage_probe;
mod time;
mod waiting;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use godwit_proto::guest::GuestSpec;
use godwit_proto::process::{GuestState, GuestStats, Overrides, SnapshotReport, VcpuStats};
use godwit_proto::state::memory::MemoryLayout;

use crate::bus::Bus;
use crate::config::GuestConfig;
use crate::devices::chipset::pm::Event;
use crate::devices::serial::Serial;
use crate::devices::terminal::Sink;
use crate::devices::virtio::console::Console;
use crate::fence::{Fence, Stall};
use crate::interrupt::LevelLine;
use crate::locked;
use crate::memory::dirty_rate::DirtyRate;
use crate::memory::lazy::LazyFill;
use crate::memory::post_copy::PostCopy;
use crate::memory::{DirtyLog, GuestRam};
use crate::opened::OpenedFiles;
use crate::processor::ProcessorChoice;
use crate::vcpu::Throttle;

pub use crate::devices::output::OutputGate;
pub use crate::devices::virtio::block::{
    DiskContent, DiskHistory, DiskMirror, DiskRoute, PointInTime,
};
pub use crate::devices::virtio::console::AgentChannel;
pub use crate::devices::virtio::input::Pointer;
pub use crate::processor::DirtyTracking;
pub use capture::Capture;
pub use error::GuestError;
pub use event::GuestEvent;
pub use files::open_files;
pub use first_frame::FirstFrameWatch;
pub use hot_plug::open_disk_file;
pub use io_limits::IoLimits;
pub use restore::snapshot_spec;
pub use save::SavedState;
pub use screen::{Screen, Shown};
pub use snapshot::PartialSnapshot;

use event::{Inbox, Signal, Signals};
use hardware::{Claiming, Hardware};

/// The connections of a guest to this process and its host. By default, the serial port's output is dropped, and there is
/// no console.
#[derive(Default)]
pub struct Attachments {
    /// Where the serial port's output goes. Input goes through [`Guest::serial`].
    pub serial: Box<dyn Sink>,
    /// The virtio console, if the guest's spec has one; with `None` the guest has no console.
    pub console: Option<Console>,
    /// The kind of processor that runs its vCPUs.
    pub processor: ProcessorChoice,
    /// How written pages are reported.
    pub dirty_tracking: DirtyTracking,
    /// The memory file and taps of the same guest in another process of this host. [`Guest::build_waiting`] uses them
    /// instead of new ones.
    pub inherited: Option<InheritedResources>,
    /// The queues of taps that were created for its network cards, by the cards' ids. With `None`, cards open the taps
    /// of their specs. Otherwise every card must have its tap here, or building the guest fails.
    pub taps: Option<TapQueues>,
    /// The result of [`open_files`], for one guest at a time. Other files are opened by their paths; files in this set
    /// never are, not for a reset either.
    pub files: OpenedFiles,
    /// Whether a lease keeps other guests away from its disks, also when this host dies.
    pub has_lease: bool,
    /// Whether failed requests to shared disks are retried for a while, because a cluster may migrate the VM meanwhile.
    pub retries_disk_errors: bool,
    /// The largest packets that the networks of its cards carry, bytes, by the cards' ids. Other cards use the MTU of
    /// the tap that they open, or 1500 if the tap is in `taps` or `inherited`.
    pub mtus: BTreeMap<String, u16>,
    /// The mirrors of the disks that can have replicas, by disk ID.
    pub mirrors: BTreeMap<String, Arc<dyn DiskMirror>>,
    /// Devices that only a test suite needs. They are neither saved nor reset.
    pub test_devices: Option<TestDevices>,
}

/// Adds devices to the port bus and the memory bus. The last argument returns the line of an I/O APIC pin.
pub type TestDevices = fn(&mut Bus, &mut Bus, &dyn Fn(u32) -> Arc<dyn LevelLine>);

/// The queues of taps, by the ids of their network cards.
pub type TapQueues = Vec<(String, Vec<File>)>;

/// The descriptors with which another process of this host takes over a guest without copying its memory.
#[derive(Debug)]
pub struct InheritedResources {
    /// Its memory file.
    pub memory: File,
    /// The queues of its network cards' taps, by the cards' ids; `None` if the other process opens the taps.
    pub taps: Option<TapQueues>,
}

/// How a snapshot is restored.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Let the guest run before all its memory has been read.
    pub lazy: bool,
    /// Let its clocks continue from the saved time, as if no time had passed. Otherwise they are set to the current
    /// time.
    pub keep_time: bool,
    /// Resume it even if this host's CPU lacks features that it has seen.
    pub ignore_cpu_features: bool,
    /// What differs from the saved spec.
    pub overrides: Overrides,
}

/// The guest's current state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// It has neither a kernel nor restored state yet.
    Waiting,
    Created,
    Running,
    Paused,
    /// Its memory is damaged, or a reset failed half-way; it can never run again.
    Lost,
}

impl Phase {
    fn name(self) -> &'static str {
        match self {
            Self::Waiting => "is waiting for its state",
            Self::Created => "has not been started",
            Self::Running => "is running",
            Self::Paused => "is paused",
            Self::Lost => "can no longer run",
        }
    }
}

/// A guest. Dropping it ends it.
pub struct Guest {
    spec: Mutex<Arc<GuestSpec>>,
    /// Set while its user has paused it.
    hold: Mutex<Option<Stall>>,
    /// Held while the phase is being changed, or while it must not change.
    turn: Mutex<()>,
    /// The current phase; locked only to read or to set it.
    phase: Mutex<Phase>,
    /// Fills the memory of a lazily restored guest. Declared before `machine`, whose threads may wait for it.
    lazy: Mutex<Option<LazyFill>>,
    /// Receives memory in the post-copy phase of a migration. Declared before `machine` for the same reason.
    arriving: Mutex<Option<Arc<PostCopy>>>,
    machine: Hardware,
    inbox: Inbox,
    signals: Signals,
    started: Mutex<Option<Instant>>,
    /// When the guest was last resumed.
    resumed: Mutex<Option<Instant>>,
    /// Throttles vCPUs; created on first use.
    throttle: Mutex<Option<Throttle>>,
    /// How fast the guest writes to its memory.
    dirty_rate: DirtyRate,
    storage_probe: storage_probe::StorageProbe,
}

impl Guest {
    /// Builds the guest of `spec` and loads its kernel, without running it.
    ///
    /// # Errors
    /// [`GuestError`]; everything that was created is removed.
    pub fn build(spec: &GuestSpec, attachments: Attachments) -> Result<Self, GuestError> {
        let spec = boot_source::select(spec, &attachments.files)?;
        let guest = Self::assemble(spec, attachments, Claiming::Now, Phase::Created)?;
        guest.ram().resume_huge_pages();
        guest.machine.boot()?;
        Ok(guest)
    }

    /// Builds the guest of `spec` with the memory and the state that [`Guest::capture`] has written to `file`.
    ///
    /// # Errors
    /// [`GuestError`]; everything that was created is removed.
    pub fn build_from_memory(
        spec: &GuestSpec,
        attachments: Attachments,
        file: &File,
    ) -> Result<Self, GuestError> {
        restore::from_capture(spec, attachments, file)
    }

    /// Builds the hardware of `spec`, with no kernel and zero memory. It waits for the memory and the state of the
    /// guest that it replaces, which keeps the disks until then.
    ///
    /// # Errors
    /// [`GuestError`]; everything that was created is removed.
    pub fn build_waiting(spec: &GuestSpec, attachments: Attachments) -> Result<Self, GuestError> {
        Self::assemble(
            spec.clone(),
            attachments,
            Claiming::AtResume,
            Phase::Waiting,
        )
    }

    /// Restores the state that [`Guest::save`] returned elsewhere into a guest of [`Guest::build_waiting`]. The memory
    /// must be in place. The guest is paused afterwards.
    ///
    /// # Errors
    /// [`GuestError`] when the state is damaged or of another machine; the guest is then unusable.
    pub fn take_state(&self, state: &[u8]) -> Result<(), GuestError> {
        self.take_checkpoint(state, Duration::ZERO)
    }

    fn assemble(
        spec: GuestSpec,
        attachments: Attachments,
        claiming: Claiming,
        phase: Phase,
    ) -> Result<Self, GuestError> {
        let config = GuestConfig::try_from(&spec)?;
        let (signals, inbox) = Inbox::new();
        let machine = Hardware::new(config, attachments, claiming, &signals)?;
        // Restoring the timer of an incoming VM would wait for this, during the downtime.
        machine
            .vm
            .configure_timer(matches!(phase, Phase::Created))?;
        Ok(Self {
            spec: Mutex::new(Arc::new(spec)),
            hold: Mutex::default(),
            turn: Mutex::new(()),
            phase: Mutex::new(phase),
            lazy: Mutex::new(None),
            arriving: Mutex::new(None),
            machine,
            inbox,
            signals,
            started: Mutex::new(None),
            resumed: Mutex::new(None),
            throttle: Mutex::new(None),
            dirty_rate: DirtyRate::default(),
            storage_probe: storage_probe::StorageProbe::default(),
        })
    }

    /// Builds the guest of the snapshot at `dir`, ready to resume where it was saved.
    ///
    /// # Errors
    /// [`GuestError`]; everything that was created is removed.
    pub fn restore(
        dir: &Path,
        options: &RestoreOptions,
        attachments: Attachments,
    ) -> Result<Self, GuestError> {
        restore::restore(dir, options, attachments)
    }

    /// The specification of the guest, with the hardware that it has now.
    pub fn spec(&self) -> Arc<GuestSpec> {
        locked(&self.spec).clone()
    }

    /// Releases the right to use its disks, which only one running guest can have, so that another process can run the
    /// guest. Only while paused; [`Guest::resume`] claims the disks again if they are still free.
    ///
    /// # Errors
    /// [`GuestError::WrongState`] when the guest is not paused.
    pub fn relinquish(&self) -> Result<(), GuestError> {
        let _turn = self.turn();
        match self.current() {
            Phase::Paused => self.machine.release_disks(),
            other => Err(wrong_state("abandon", other)),
        }
    }

    /// The content of the disk with this id, for a move that takes it along.
    #[must_use]
    pub fn disk_content(&self, id: &str) -> Option<DiskContent> {
        self.machine.disk_content(id)
    }

    /// Duplicates of the descriptors with which another process of this host can take over the guest without copying
    /// its memory. This process keeps its own.
    ///
    /// # Errors
    /// [`GuestError::HandOver`] when there are too many open files, [`GuestError::WrongState`] while memory is still
    /// being read from a snapshot.
    pub fn inherited(&self) -> Result<InheritedResources, GuestError> {
        let _turn = self.turn();
        let filling = self
            .lazy()
            .as_ref()
            .is_some_and(|fill| !fill.progress().complete.load(Ordering::Acquire));
        match self.current() {
            Phase::Running | Phase::Paused if !filling => {
                self.machine.inherited().map_err(GuestError::HandOver)
            }
            Phase::Running | Phase::Paused => Err(GuestError::WrongState {
                request: "hand over",
                is: "is still loading its memory from a snapshot",
            }),
            other => Err(wrong_state("hand over", other)),
        }
    }

    /// Returns the machine to its power-on state, boots again, and runs it.
    ///
    /// # Errors
    /// [`GuestError`], for instance when the kernel's file is missing. The guest cannot be resumed then.
    pub fn reset(&self) -> Result<(), GuestError> {
        let _turn = self.turn();
        self.has_all_memory("reset")?;
        match self.current() {
            Phase::Running => self.pause_in_turn()?,
            Phase::Created | Phase::Paused => {}
            other @ (Phase::Waiting | Phase::Lost) => return Err(wrong_state("reset", other)),
        }
        // The guest must not run unless the whole reset succeeds.
        *self.phase() = Phase::Lost;
        // Memory that has not been read from a snapshot yet is not needed.
        drop(self.lazy().take());
        self.ram().resume_huge_pages();
        self.machine.reset()?;
        self.inbox.clear();
        // A request for ticks may have been among the signals.
        self.machine.optional.ticks.arm();
        *self.phase() = Phase::Created;
        self.resume_in_turn()
    }

    /// The guest's state without its memory, as a sequence of records. Only while paused.
    ///
    /// # Errors
    /// [`GuestError::WrongState`], or the error of the part that cannot be saved.
    pub fn save(&self) -> Result<Vec<u8>, GuestError> {
        let _turn = self.turn();
        match self.current() {
            Phase::Paused | Phase::Created => save::records(self)?.finish().map_err(Into::into),
            other => Err(wrong_state("save", other)),
        }
    }

    /// Writes state and memory to `dir`, which must not exist. A running guest is paused meanwhile and continues
    /// afterwards, also when writing fails. The snapshot does not include the content of disks.
    ///
    /// # Errors
    /// [`GuestError`]; nothing is left at `dir`.
    pub fn snapshot(&self, dir: &Path) -> Result<SnapshotReport, GuestError> {
        snapshot::take(self, dir)
    }

    /// As [`Guest::snapshot`], into the two files of a [`PartialSnapshot`], whose creator publishes it afterwards. The
    /// files are not synced here.
    ///
    /// # Errors
    /// [`GuestError`], also when a file is not empty; the content of the files is then unusable.
    pub fn snapshot_into(&self, memory: &File, state: &File) -> Result<SnapshotReport, GuestError> {
        snapshot::take_into(self, memory, state)
    }

    /// Makes the current [`Guest::wait`] of another thread return `None`, or else the next one.
    pub fn interrupt(&self) {
        self.signals.send(Signal::Interrupt);
    }

    /// Stops the vCPUs permanently, without waiting for them.
    pub fn halt(&self) {
        std::mem::forget(self.machine.shared.outside.fence.stall());
    }

    /// Presses the power button. The guest decides how to react.
    ///
    /// # Errors
    /// [`GuestError::Interrupt`].
    pub fn press_power_button(&self) -> Result<(), GuestError> {
        match &self.machine.optional.chipset {
            Some(chipset) => Ok(chipset.line(Event::PowerButton).trigger()?),
            None => Ok(self.machine.power.press_power_button()?),
        }
    }

    /// The channel to the guest agent, if the VM has one.
    pub fn agent(&self) -> Option<&AgentChannel> {
        self.machine.agent()
    }

    /// The serial port, for input.
    pub fn serial(&self) -> &Arc<Serial> {
        &self.machine.serial
    }

    /// The guest's screen, keyboard and pointer; `None` without firmware.
    pub fn screen(&self) -> Option<Screen> {
        self.machine.screen()
    }

    /// The layout of the guest's memory.
    pub fn memory_layout(&self) -> MemoryLayout {
        save::layout(self)
    }

    /// The log of written pages.
    pub fn dirty_log(&self) -> &Arc<DirtyLog> {
        &self.machine.dirty_log
    }

    /// The fence, whose deadline ends all activity of the guest, whether it is paused or not.
    pub fn fence(&self) -> &Fence {
        &self.machine.shared.outside.fence
    }

    /// The guest's memory.
    pub fn ram(&self) -> &Arc<GuestRam> {
        &self.machine.ram
    }

    /// Makes every network card announce itself on its network, as after a migration: once now, and several times
    /// later.
    ///
    /// # Errors
    /// [`GuestError::Device`] when only the first announcement is made.
    pub fn announce(&self) -> Result<(), GuestError> {
        self.machine.announce_for(Duration::ZERO)
    }

    /// Watches for the first frame that the guest sends on any network card after its last resume.
    pub fn watch_first_frame(&self) -> FirstFrameWatch {
        let resumed = *locked(&self.resumed);
        FirstFrameWatch::new(resumed, self.machine.cards())
    }

    /// Makes vCPU `index` sleep `percent` of its time, at most 99, so that it writes less
    /// memory. An index without a vCPU is ignored.
    ///
    /// # Errors
    /// [`GuestError::Vcpu`] when the throttling thread cannot be started.
    pub fn throttle(&self, index: usize, percent: u8) -> Result<(), GuestError> {
        let mut throttle = locked(&self.throttle);
        if throttle.is_none() {
            *throttle = Some(Throttle::start(self.machine.vcpus())?);
        }
        if let Some(throttle) = &*throttle {
            throttle.set(index, percent);
        }
        Ok(())
    }

    /// The guest's statistics.
    pub fn stats(&self) -> GuestStats {
        let started = *locked(&self.started);
        let phase = self.current();
        GuestStats {
            state: match phase {
                Phase::Waiting | Phase::Created => GuestState::Created,
                // A process that was frozen past its lease may be asked before it has paused the guest.
                Phase::Running if locked(&self.hold).is_some() || self.fence().is_closed() => {
                    GuestState::Paused
                }
                Phase::Running => GuestState::Running,
                Phase::Paused => GuestState::Paused,
                Phase::Lost => GuestState::Stopped,
            },
            memory_bytes: self.ram().boot_bytes() + self.added_memory().0,
            resident_bytes: self.machine.ram.resident_bytes(),
            dirty_pages_per_second: self.dirty_rate.pages_per_second(&self.machine.ram),
            uptime_ns: started.map_or(0, |s| s.elapsed().as_nanos() as u64),
            vcpus: self
                .machine
                .vcpus()
                .iter()
                .map(|vcpu| VcpuStats {
                    exits: vcpu.exits(),
                })
                .collect(),
            devices: self.device_stats(),
        }
    }

    fn phase(&self) -> MutexGuard<'_, Phase> {
        locked(&self.phase)
    }

    fn current(&self) -> Phase {
        *self.phase()
    }

    fn turn(&self) -> MutexGuard<'_, ()> {
        locked(&self.turn)
    }

    fn arriving(&self) -> MutexGuard<'_, Option<Arc<PostCopy>>> {
        locked(&self.arriving)
    }

    /// Refuses a request that would lose pages which are still arriving.
    fn has_all_memory(&self, request: &'static str) -> Result<(), GuestError> {
        match &*self.arriving() {
            Some(_) => Err(GuestError::WrongState {
                request,
                is: "is still loading its memory",
            }),
            None => Ok(()),
        }
    }

    fn lazy(&self) -> MutexGuard<'_, Option<LazyFill>> {
        locked(&self.lazy)
    }
}

fn wrong_state(request: &'static str, phase: Phase) -> GuestError {
    GuestError::WrongState {
        request,
        is: phase.name(),
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // A vCPU may wait for memory that has not arrived: request its exit first, then end the wait, so that it never
        // runs with wrong memory content.
        for vcpu in self.machine.vcpus() {
            vcpu.request_exit();
        }
        drop(self.lazy().take());
        self.end_post_copy();
        drop(locked(&self.throttle).take());
        locked(&self.machine.vcpus).clear();
        locked(&self.machine.spare_vcpus).clear();
        self.machine.pci.quiesce_all();
        if let Some(flash) = &self.machine.flash {
            flash.end();
        }
    }
}
