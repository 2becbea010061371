//! Tracks which pages were written: by the guest, as KVM logs it, and by devices, as vm-memory marks it.
//!
//! ```text
//!   start() --> collect() --> arm(pages) --> read the pages --> collect() ... --> stop()
//! ```
//!
//! A page that was collected must be armed before it is read, so that the next `collect` reports a write that follows
//! the read. The kernel's logging methods differ only in when pages are protected again: by `collect` (plain bitmap,
//! ring) or by `arm` (manual bitmap, which makes `collect` cheap and spreads the cost of protection over the copying).
//! Right after `start`, `collect` may report every page; this costs nothing, because a migration copies all memory at
//! that point anyway.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use godwit_proto::PageSet;
use vm_memory::GuestMemoryBackend;

use super::layout::PAGE_SIZE;
use super::untracked::{Suspension, SuspensionSlot};
use super::{GuestRam, MemorySlot};
use crate::kvm::{DirtyRing, KvmError};
use crate::locked;
use crate::processor::{ProcessorError, Vm};

/// Pages that are cleared with one system call. The kernel holds a lock meanwhile for which a vCPU waits when it touches a
/// page that has just been protected: some 0.2 ms for this many.
const ARM_CHUNK_PAGES: u64 = 16 * 1024;
/// How long vCPUs can have the lock after that many pages were protected. Without a break they stand still until all
/// memory is protected, because the lock is not fair.
const ARM_BREAK: Duration = Duration::from_micros(50);
/// How long vCPUs run undisturbed after the log of a large slot was started or stopped, which takes about as long.
const SLOT_BREAK: Duration = Duration::from_millis(1);
/// How many times in a row a reset of the rings may reset no page before it counts as failed.
const MAX_RESETS_IN_VAIN: u32 = 1000;

/// The dirty log of one guest.
pub struct DirtyLog {
    vm: Arc<Vm>,
    ram: Arc<GuestRam>,
    /// The slots of the vCPUs' log. The devices' log follows the mappings of `ram`, which may be larger.
    slots: Vec<MemorySlot>,
    rings: Mutex<Rings>,
    suspension: SuspensionSlot,
}

/// The vCPUs' rings, and the pages that were harvested from them already because a ring was full.
struct Rings {
    rings: Vec<DirtyRing>,
    drained: PageSet,
    /// Per ring, the number of pages that it was the first to report in a collection, since the last call of
    /// [`DirtyLog::written_by_vcpu`].
    written: Vec<u64>,
    /// The rings of vCPUs that were removed come last, and are not reported.
    vcpus: usize,
}

impl DirtyLog {
    /// A log that is not started yet. `rings` are those of the vCPUs if the machine uses dirty rings.
    pub fn new(vm: Arc<Vm>, ram: Arc<GuestRam>, rings: Vec<DirtyRing>) -> Self {
        let rings = Rings {
            drained: PageSet::empty(ram.bytes() / PAGE_SIZE),
            written: vec![0; rings.len()],
            vcpus: rings.len(),
            rings,
        };
        Self {
            slots: vm.slots(&ram),
            vm,
            ram,
            rings: Mutex::new(rings),
            suspension: SuspensionSlot::default(),
        }
    }

    /// Suspends vhost-net, as [`DirtyLog::start`] does. A migration that never starts the log would otherwise stop
    /// vhost-net during its downtime.
    pub fn prepare(&self) -> Suspension {
        self.ram.untracked_writers().suspend()
    }

    /// Starts logging, one slot at a time. The guest may be running.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub fn start(&self) -> Result<(), ProcessorError> {
        self.suspension.begin(self.ram.untracked_writers());
        for (region, slot) in self.ram.memory().iter().zip(self.ram.slots()) {
            self.vm
                .take_device_log(slot, || region.get_mmap().bitmap().take());
        }
        locked(&self.rings).written.fill(0);
        self.vm.attach(&self.ram, true, SLOT_BREAK)
    }

    /// Stops logging; the guest runs at full speed again.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub fn stop(&self) -> Result<(), ProcessorError> {
        self.suspension.end();
        self.vm.attach(&self.ram, false, SLOT_BREAK)
    }

    /// Adds every page to `into` that was written since it was last armed.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub fn collect(&self, into: &mut PageSet) -> Result<(), ProcessorError> {
        // Collect the devices' log first: a software processor that notices a device's write to code moves the mark to
        // its own log.
        for (region, slot) in self.ram.memory().iter().zip(self.ram.slots()) {
            let take = || region.get_mmap().bitmap().take();
            for (word, bits) in self.vm.take_device_log(slot, take) {
                into.insert_words(slot.first_page + word as u64 * 64, &bits);
            }
        }
        if self.vm.ring_entries() > 0 {
            let mut rings = locked(&self.rings);
            rings.drain(&self.vm, &self.slots)?;
            into.union(&rings.drained);
            rings.drained.clear();
        } else {
            for slot in &self.slots {
                into.insert_words(slot.first_page, &self.vm.dirty_bitmap(slot)?);
            }
        }
        Ok(())
    }

    /// The number of pages that each vCPU was the first to write since they were armed, for the collections since the
    /// last call; `None` unless each vCPU has its own ring, because a bitmap does not tell which vCPU wrote.
    pub fn written_by_vcpu(&self) -> Option<Vec<u64>> {
        if self.vm.ring_entries() == 0 {
            return self.vm.written_by_vcpu();
        }
        let mut rings = locked(&self.rings);
        let none = vec![0; rings.rings.len()];
        let mut written = std::mem::replace(&mut rings.written, none);
        written.truncate(rings.vcpus);
        Some(written)
    }

    /// Follows a change of the number of vCPUs. `ring` is that of a vCPU that was just created.
    pub(crate) fn set_vcpus(&self, vcpus: usize, ring: Option<DirtyRing>) {
        let rings = &mut *locked(&self.rings);
        rings.rings.extend(ring);
        rings.written.resize(rings.rings.len(), 0);
        rings.vcpus = vcpus;
    }

    /// Harvests the rings. A vCPU calls this when its ring is full, because it cannot continue before.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub(crate) fn drain_rings(&self) -> Result<(), ProcessorError> {
        locked(&self.rings).drain(&self.vm, &self.slots)
    }

    /// Logs writes to `pages` again. Call this before reading collected pages.
    ///
    /// # Errors
    /// [`ProcessorError::Kvm`].
    pub fn arm(&self, pages: &PageSet) -> Result<(), ProcessorError> {
        if !self.vm.clears_manually() {
            return Ok(());
        }
        let mut protected = 0;
        for slot in &self.slots {
            arm_slot(&self.vm, slot, pages, &mut protected)?;
        }
        Ok(())
    }
}

impl Rings {
    /// Moves the content of the rings to `drained`. Both steps happen under the lock, so the reset affects exactly the
    /// harvested entries.
    fn drain(&mut self, vm: &Vm, slots: &[MemorySlot]) -> Result<(), ProcessorError> {
        let Self {
            rings,
            drained,
            written,
            ..
        } = self;
        let mut harvested = 0;
        for (ring, written) in rings.iter_mut().zip(written) {
            // Some kernels report a page once per write, but it counts only once.
            harvested += ring.harvest(|slot, page| {
                let slot = slots.get(slot as usize);
                let is_new = slot.is_some_and(|slot| drained.insert(slot.first_page + page));
                *written += u64::from(is_new);
            });
        }
        reset_all(harvested, || vm.reset_dirty_rings())
    }
}

/// Calls `reset` until all `harvested` pages are reset. From Linux 6.17 on, a pending signal ends the call early, and
/// it returns only the number of pages that it has reset. Writes to the others would not be logged again.
fn reset_all(
    harvested: u32,
    mut reset: impl FnMut() -> Result<u32, ProcessorError>,
) -> Result<(), ProcessorError> {
    let (mut left, mut in_vain) = (harvested, 0);
    while left > 0 {
        match reset()? {
            // The pending signal is delivered between two calls.
            0 if in_vain < MAX_RESETS_IN_VAIN => in_vain += 1,
            0 => {
                let text = format!("{left} dirty ring pages were not reset");
                let source = std::io::Error::other(text);
                let operation = "reset the dirty rings";
                return Err(KvmError::Ioctl { operation, source }.into());
            }
            done => (left, in_vain) = (left.saturating_sub(done), 0),
        }
    }
    Ok(())
}

/// `protected` is the number of pages that were protected since the last break.
fn arm_slot(
    vm: &Vm,
    slot: &MemorySlot,
    set: &PageSet,
    protected: &mut u64,
) -> Result<(), ProcessorError> {
    let all = slot.len / PAGE_SIZE;
    let mut from = slot.first_page;
    while let Some((page, _)) = set.next_run(from)
        && page < slot.first_page + all
    {
        let first = (page - slot.first_page) / ARM_CHUNK_PAGES * ARM_CHUNK_PAGES;
        from = slot.first_page + first + ARM_CHUNK_PAGES;
        let pages = (all - first).min(ARM_CHUNK_PAGES);
        let words = &set.words(slot.first_page + first, pages);
        let count: u64 = words.iter().map(|word| u64::from(word.count_ones())).sum();
        if *protected + count > ARM_CHUNK_PAGES {
            thread::sleep(ARM_BREAK);
            *protected = 0;
        }
        vm.clear_dirty(slot, first, pages as u32, words)?;
        *protected += count;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::HugePages;
    use crate::processor::{DirtyTracking, Hypervisor, ProcessorChoice};

    #[test]
    fn rings_are_reset_until_all_of_them_is_although_signals_come_between() {
        let mut answers = [3, 0, 0, 4, 0, 3].into_iter();
        reset_all(10, || Ok(answers.next().unwrap())).unwrap();
        assert_eq!(answers.next(), None);
        reset_all(0, || unreachable!("nothing was harvested")).unwrap();
        let mut calls = 0;
        let stuck = reset_all(10, || {
            calls += 1;
            Ok(u32::from(calls == 1))
        });
        let error = stuck.unwrap_err();
        assert!(
            format!("{error:?}").contains("9 dirty ring pages"),
            "{error:?}"
        );
    }

    #[test]
    fn vhost_is_suspended_while_writes_are_logged() {
        let ram = Arc::new(GuestRam::allocate(16 << 20, HugePages::None).unwrap());
        let writers = ram.untracked_writers();
        let hypervisor = Hypervisor::open(ProcessorChoice::default()).unwrap();
        let vm = hypervisor.create_vm(1, &ram, DirtyTracking::default());
        let log = DirtyLog::new(Arc::new(vm.unwrap()), ram.clone(), Vec::new());
        assert!(writers.are_allowed());
        let early = log.prepare();
        log.start().unwrap();
        drop(early);
        assert!(!writers.are_allowed());
        log.stop().unwrap();
        assert!(writers.are_allowed());
    }
}
