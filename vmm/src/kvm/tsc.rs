//! Saves a guest's two clocks, kvmclock and the TSCs of its vCPUs, as of one moment, and restores them so
//! that they continue from it together.
//!
//! The clocks can only be read and set one after the other. If the host preempts the thread in between, one
//! clock jumps against the other. Linux guests compare the two and stop using a clock that is off by more
//! than half a millisecond. So a reading of the TSC counts only if the readings of kvmclock before and
//! after it are close together. After the TSC is set, its remaining error is measured and added to its
//! offset. That is exact for any TSC scaling and any delay. Both happen once per guest: the other vCPUs
//! differ from the first by their offsets, see [`TscAnchor`].
//!
//! Kernels before Linux 5.16 neither report TSC offsets nor let them be set. There each vCPU's TSC is read
//! on its own and set with one write, which is less exact.

use std::sync::Mutex;

use super::{KvmError, Vcpu, Vm, vcpu_attr};
use crate::locked;

/// If two readings of kvmclock are at most this far apart, the thread was not preempted between them, ns.
const UNDISTURBED_NS: u64 = 50_000;
/// How often such readings are tried: a busy host can preempt the thread at any moment.
const CLOCK_TRIES: u32 = 16;
/// Saved TSCs that differ by at most this much are the same, read inexactly (by a kernel that does not
/// report offsets), ns. A guest that wrote one of its TSCs keeps a greater difference.
const SAME_TSC_NS: u64 = 1_000_000;

/// The state that a guest's vCPU threads share while each saves or restores its own vCPU.
///
/// The first vCPU reads both clocks; the others follow from their offsets. If all vCPUs have the same
/// offset, KVM gives the guest one clock for all (its "master clock"); otherwise the guest can read
/// kvmclock only with a system call.
#[derive(Debug)]
pub(crate) struct TscAnchor {
    clock_ns: u64,
    first: Mutex<Option<First>>,
}

/// The vCPU that was first, from which the TSCs of the others are derived.
#[derive(Clone, Copy, Debug)]
struct First {
    /// Its TSC at the anchor's moment.
    saved_tsc: u64,
    khz: u32,
    offset: u64,
}

impl TscAnchor {
    /// An anchor at the moment when kvmclock showed `clock_ns`.
    #[must_use]
    pub(crate) fn new(clock_ns: u64) -> Self {
        Self {
            clock_ns,
            first: Mutex::new(None),
        }
    }
}

/// Both clocks at nearly the same moment.
struct Reading {
    clock_ns: u64,
    tsc: u64,
    /// The time between the readings of kvmclock before and after that of the TSC. `clock_ns` is its
    /// middle.
    within_ns: u64,
}

impl Vcpu {
    /// The TSC at the moment of `anchor`, which is not long ago; `None` when this vCPU's TSC cannot be
    /// read.
    pub(super) fn save_tsc(
        &self,
        khz: u32,
        anchor: &TscAnchor,
        vm: &Vm,
    ) -> Result<Option<u64>, KvmError> {
        let offset = self.tsc_offset()?;
        let mut first = locked(&anchor.first);
        if let (Some(first), Some(offset)) = (first.filter(|first| first.khz == khz), offset) {
            let ahead = offset.wrapping_sub(first.offset);
            return Ok(Some(first.saved_tsc.wrapping_add(ahead)));
        }
        let saved = self.tsc_as_of(anchor.clock_ns, khz, vm)?;
        if let (Some(saved_tsc), Some(offset)) = (saved, offset) {
            first.get_or_insert(First {
                saved_tsc,
                khz,
                offset,
            });
        }
        Ok(saved)
    }

    /// The TSC when kvmclock showed `clock_ns`.
    fn tsc_as_of(&self, clock_ns: u64, khz: u32, vm: &Vm) -> Result<Option<u64>, KvmError> {
        let reading = self.read_clocks(vm)?;
        Ok(reading.map(|now| {
            let since = now.clock_ns.saturating_sub(clock_ns);
            now.tsc.wrapping_sub(cycles(since, khz))
        }))
    }

    /// Sets the TSC to `saved`, its value at `anchor`, plus the time that kvmclock has advanced since.
    pub(super) fn restore_tsc(
        &self,
        saved: u64,
        khz: u32,
        anchor: &TscAnchor,
        vm: &Vm,
    ) -> Result<(), KvmError> {
        // Write once only: KVM takes a second value close to the first for the same.
        let since = undisturbed_clock_ns(vm)?.saturating_sub(anchor.clock_ns);
        self.write_tsc(saved.wrapping_add(cycles(since, khz)))?;
        self.align_tsc(saved, khz, anchor, vm)
    }

    /// Sets the TSC offset to its current value. After the TSC of one vCPU is set, KVM keeps its master clock, and with it
    /// the Hyper-V reference TSC page, only if every other vCPU is then given the same offset.
    pub(crate) fn sync_tsc(&self) -> Result<(), KvmError> {
        self.tsc_offset()?
            .map_or(Ok(()), |offset| self.set_tsc_offset(offset))
    }

    /// Corrects the remaining error of the TSC, if the kernel has offsets.
    fn align_tsc(&self, saved: u64, khz: u32, anchor: &TscAnchor, vm: &Vm) -> Result<(), KvmError> {
        let Some(offset) = self.tsc_offset()?.filter(|_| khz != 0) else {
            return Ok(());
        };
        let mut first = locked(&anchor.first);
        if let Some(first) = first.filter(|first| first.khz == khz) {
            return self.set_tsc_offset(first.offset.wrapping_add(apart(&first, saved)));
        }
        let Some(now) = self.read_clocks(vm)? else {
            return Ok(());
        };
        let since = now.clock_ns.saturating_sub(anchor.clock_ns);
        let off = saved.wrapping_add(cycles(since, khz)).wrapping_sub(now.tsc);
        // An error below the precision of the reading cannot be corrected.
        let doubt = cycles(now.within_ns.div_ceil(2), khz);
        let offset = match off.cast_signed().unsigned_abs() > doubt {
            true => offset.wrapping_add(off),
            false => offset,
        };
        self.set_tsc_offset(offset)?;
        first.get_or_insert(First {
            saved_tsc: saved,
            khz,
            offset,
        });
        Ok(())
    }

    /// The reading with the least delay out of a few; `None` when this vCPU's TSC cannot be read.
    fn read_clocks(&self, vm: &Vm) -> Result<Option<Reading>, KvmError> {
        let mut best: Option<Reading> = None;
        let mut before = vm.clock_ns()?;
        for _ in 0..CLOCK_TRIES {
            let Some(tsc) = self.read_tsc()? else {
                return Ok(None);
            };
            let after = vm.clock_ns()?;
            let within_ns = after.saturating_sub(before);
            if best.as_ref().is_none_or(|best| within_ns < best.within_ns) {
                best = Some(Reading {
                    clock_ns: before.midpoint(after),
                    tsc,
                    within_ns,
                });
            }
            if within_ns <= UNDISTURBED_NS {
                break;
            }
            before = after;
        }
        Ok(best)
    }

    fn tsc_offset(&self) -> Result<Option<u64>, KvmError> {
        vcpu_attr::tsc_offset(self.fd()).map_err(KvmError::ioctl("read the offset of a vCPU's TSC"))
    }

    fn set_tsc_offset(&self, offset: u64) -> Result<(), KvmError> {
        vcpu_attr::set_tsc_offset(self.fd(), offset)
            .map_err(KvmError::ioctl("set the offset of a vCPU's TSC"))
    }
}

/// How far a vCPU's offset is from that of the first: as far as their saved TSCs, if the guest set them
/// apart.
fn apart(first: &First, saved: u64) -> u64 {
    let apart = saved.wrapping_sub(first.saved_tsc);
    match apart.cast_signed().unsigned_abs() > cycles(SAME_TSC_NS, first.khz) {
        true => apart,
        false => 0,
    }
}

/// Reads kvmclock at a moment when the host does not preempt this thread.
fn undisturbed_clock_ns(vm: &Vm) -> Result<u64, KvmError> {
    let mut now = vm.clock_ns()?;
    for _ in 0..CLOCK_TRIES {
        let before = std::mem::replace(&mut now, vm.clock_ns()?);
        if now.saturating_sub(before) <= UNDISTURBED_NS {
            break;
        }
    }
    Ok(now)
}

/// The number of cycles that a TSC of `khz` counts in `ns` nanoseconds; modulo 2^64, as the counter itself.
fn cycles(ns: u64, khz: u32) -> u64 {
    (u128::from(ns) * u128::from(khz) / 1_000_000) as u64
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use godwit_proto::state::clock::ClockState;

    use super::*;
    use crate::kvm::{Hypervisor, Kicker};
    use crate::memory::layout::Platform;
    use godwit_testkit::skipped;

    const CLOCK_NS: u64 = 5_000_000_000;
    const SAVED_TSC: u64 = 1 << 50;
    /// Linux marks a clock source unstable from half a millisecond on.
    const TOLERATED_NS: u64 = 100_000;

    #[test]
    fn cycles_follow_from_the_frequency_whatever_the_time() {
        assert_eq!(cycles(1_000_000_000, 2_500_000), 2_500_000_000);
        assert_eq!(cycles(3, 2_500_000), 7);
        assert_eq!(cycles(1_000_000_000, 0), 0);
        // Years of uptime, and a frequency that no CPU has: neither overflows.
        assert_eq!(cycles(u64::MAX, 1_000_000), u64::MAX);
        cycles(u64::MAX, u32::MAX);
    }

    #[test]
    fn a_tsc_that_was_read_less_than_exactly_is_the_same_and_one_that_was_written_is_not() {
        let first = First {
            saved_tsc: 5,
            khz: 2_000_000,
            offset: 0,
        };
        for same in [5, 2_000_005, 5_u64.wrapping_sub(2_000_000)] {
            assert_eq!(apart(&first, same), 0, "{same}");
        }
        assert_eq!(apart(&first, 2_000_006), 2_000_001);
        let behind = 0_u64.wrapping_sub(2_000_001);
        assert_eq!(apart(&first, 5_u64.wrapping_add(behind)), behind);
        // Half the range of the counter apart: neither ahead nor behind.
        assert_eq!(apart(&first, 5 + (1 << 63)), 1 << 63);
    }

    /// A machine whose kvmclock shows a bit more than [`CLOCK_NS`], and the frequency of its TSCs.
    struct Machine {
        vm: Vm,
        vcpus: Vec<(Vcpu, Kicker)>,
        khz: u32,
    }

    /// `None`, with a message, if the kernel has no TSC offsets or ignores the ones it is given.
    fn machine(vcpus: u32) -> Option<Machine> {
        if !godwit_testkit::has_kvm_or_skip() {
            return None;
        }
        let hypervisor = Hypervisor::open().unwrap();
        let vm = hypervisor.create_vm().unwrap();
        vm.create_irqchip(Platform::Direct.kvm_pages()).unwrap();
        let vcpus: Vec<_> = (0..vcpus).map(|it| vm.create_vcpu(it).unwrap()).collect();
        let probe = &vcpus[0].0;
        let khz = probe.tsc_khz();
        let taken = match probe.tsc_offset().unwrap() {
            None => false,
            Some(before) => {
                let other = before.wrapping_add(1 << 40);
                probe.set_tsc_offset(other).unwrap();
                probe.tsc_offset().unwrap() == Some(other)
            }
        };
        if khz == 0 || !taken {
            skipped!("TSC and kvmclock: this KVM does not let the offset of a TSC be set");
            return None;
        }
        let clock = ClockState {
            clock_ns: CLOCK_NS,
            flags: 0,
            realtime_ns: 0,
            host_tsc: 0,
        };
        vm.restore_clock(&clock).unwrap();
        Some(Machine { vm, vcpus, khz })
    }

    impl Machine {
        /// The difference between the TSC of `vcpu` and the value that follows from kvmclock, ns.
        fn off_ns(&self, vcpu: usize, saved: u64) -> u64 {
            let vcpu = &self.vcpus[vcpu].0;
            let then = vcpu.tsc_as_of(CLOCK_NS, self.khz, &self.vm).unwrap();
            let off = then.unwrap().wrapping_sub(saved).cast_signed();
            off.unsigned_abs() * 1_000_000 / u64::from(self.khz)
        }

        fn offsets(&self) -> Vec<u64> {
            let offset = |(vcpu, _): &(Vcpu, Kicker)| vcpu.tsc_offset().unwrap().unwrap();
            self.vcpus.iter().map(offset).collect()
        }
    }

    #[test]
    fn a_tsc_that_was_set_too_late_agrees_with_kvmclock_in_the_end() {
        let Some(machine) = machine(1) else { return };
        let vcpu = &machine.vcpus[0].0;
        for late in [Duration::ZERO, Duration::from_millis(30)] {
            let anchor = TscAnchor::new(CLOCK_NS);
            let since = machine.vm.clock_ns().unwrap() - CLOCK_NS;
            // As if the host had preempted the thread between the two.
            thread::sleep(late);
            let value = SAVED_TSC.wrapping_add(cycles(since, machine.khz));
            // Set the offset: the kernel's heuristics would ignore a written value this close.
            let host = vcpu.read_tsc().unwrap().unwrap();
            let offset = vcpu.tsc_offset().unwrap().unwrap();
            vcpu.set_tsc_offset(offset.wrapping_add(value.wrapping_sub(host)))
                .unwrap();
            let before = machine.off_ns(0, SAVED_TSC);
            assert!(before >= late.as_nanos() as u64 / 2, "{before} ns");
            vcpu.align_tsc(SAVED_TSC, machine.khz, &anchor, &machine.vm)
                .unwrap();
            let after = machine.off_ns(0, SAVED_TSC);
            assert!(after < TOLERATED_NS, "{after} ns, before {before} ns");
        }
    }

    #[test]
    fn vcpus_with_one_offset_are_saved_with_one_tsc_and_another_as_far_away_as_it_is() {
        let Some(machine) = machine(3) else { return };
        let ahead = 1 << 33;
        for (number, offset) in [77, 77, 77 + ahead].into_iter().enumerate() {
            machine.vcpus[number].0.set_tsc_offset(offset).unwrap();
        }
        let anchor = TscAnchor::new(machine.vm.clock_ns().unwrap());
        let save = |(vcpu, _): &(Vcpu, Kicker)| {
            let saved = vcpu.save_tsc(machine.khz, &anchor, &machine.vm).unwrap();
            thread::sleep(Duration::from_millis(3));
            saved.unwrap()
        };
        let saved: Vec<_> = machine.vcpus.iter().map(save).collect();
        assert_eq!([saved[1], saved[2]], [saved[0], saved[0] + ahead]);
    }

    #[test]
    fn vcpus_that_are_restored_at_the_same_time_have_one_offset_and_agree_with_kvmclock() {
        let Some(mut machine) = machine(4) else {
            return;
        };
        let anchor = TscAnchor::new(CLOCK_NS);
        thread::scope(|scope| {
            for (number, (vcpu, _)) in machine.vcpus.iter_mut().enumerate() {
                let (anchor, vm, khz) = (&anchor, &machine.vm, machine.khz);
                scope.spawn(move || {
                    // The vCPUs are saved one after the other and read inexactly.
                    let saved = SAVED_TSC + cycles(40_000, khz) * number as u64;
                    vcpu.restore_tsc(saved, khz, anchor, vm).unwrap();
                });
            }
        });
        let offsets = machine.offsets();
        assert!(offsets.iter().all(|it| *it == offsets[0]), "{offsets:?}");
        for vcpu in 0..machine.vcpus.len() {
            // Any of the vCPUs may be the first, whose reading counts.
            let off = machine.off_ns(vcpu, SAVED_TSC);
            assert!(off < 3 * 40_000 + TOLERATED_NS, "vcpu {vcpu}: {off} ns");
        }
    }

    #[test]
    fn a_tsc_that_the_guest_wrote_stays_as_far_from_the_others() {
        let Some(machine) = machine(2) else { return };
        let anchor = TscAnchor::new(CLOCK_NS);
        // Less than a second apart, which the kernel takes for the same value.
        let ahead = cycles(20_000_000, machine.khz);
        for (number, saved) in [SAVED_TSC, SAVED_TSC + ahead].into_iter().enumerate() {
            let vcpu = &machine.vcpus[number].0;
            vcpu.restore_tsc(saved, machine.khz, &anchor, &machine.vm)
                .unwrap();
        }
        let offsets = machine.offsets();
        assert_eq!(offsets[1].wrapping_sub(offsets[0]), ahead);
        assert!(machine.off_ns(1, SAVED_TSC + ahead) < TOLERATED_NS);
    }
}
