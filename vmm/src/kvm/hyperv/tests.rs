//! The ignored tests need a KVM with Hyper-V support. `.ci/run hyperv_host` runs them in the emulated host.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use godwit_proto::state::vcpu::VcpuState;
use kvm_bindings::{kvm_mp_state, kvm_regs};
use vm_memory::{Bytes, GuestAddress};

use super::*;
use crate::bus::Bus;
use crate::cpu::{CpuProfile, Options};
use crate::memory::{GuestRam, HugePages};
use crate::processor::{self, DirtyTracking, Moment, ProcessorChoice, ProcessorError};
use crate::testing::outside;
use crate::vcpu::Exit;

const TIME_REF_COUNT: u32 = 0x4000_0020;
const TIMER_CONFIG: u32 = *TIMERS.start();
const TIMER_COUNT: u32 = TIMER_CONFIG + 1;
const AUTO_ENABLE: u64 = 1 << 3;
/// In units of 100 ns.
const HOUR: u64 = 36_000_000_000;

const CODE: u64 = 0x1000;
const HYPERCALL_PAGE: u64 = 0x2000;
const TSC_PAGE: u64 = 0x3000;
const MESSAGE_PAGE: u64 = 0x4000;
const USED_BYTES: usize = 0x2_0000;

/// A VM whose two vCPUs execute single instructions in 32-bit mode, with interrupts disabled.
struct Machine {
    vcpus: Vec<processor::Vcpu>,
    vm: processor::Vm,
    ram: GuestRam,
}

impl Machine {
    fn new() -> Self {
        let hypervisor = processor::Hypervisor::open(ProcessorChoice::Kvm).unwrap();
        hypervisor.check_hyperv().unwrap();
        let ram = GuestRam::allocate(64 << 20, HugePages::None).unwrap();
        let vm = hypervisor
            .create_vm(2, &ram, DirtyTracking::Bitmap)
            .unwrap();
        let options = Options {
            hyperv: true,
            ..Options::default()
        };
        let host = hypervisor.host_cpu().unwrap();
        let cpu = CpuProfile::Host.apply(&host, 2, options).unwrap();
        let create = |index| {
            let (mut vcpu, _) = vm.create_vcpu(index).unwrap();
            vcpu.set_cpuid(cpu.for_vcpu(index)).unwrap();
            vcpu
        };
        let vcpus = (0..2).map(create).collect();
        Self { vcpus, vm, ram }
    }

    fn kvm(&self, vcpu: usize) -> &Vcpu {
        let processor::Vcpu::Kvm(vcpu) = &self.vcpus[vcpu] else {
            unreachable!("the machine uses KVM");
        };
        vcpu
    }

    /// Executes `code`, and returns EDX:EAX.
    fn execute(&mut self, vcpu: usize, code: &[u8], mut regs: kvm_regs) -> u64 {
        let end = CODE + code.len() as u64;
        // `out 0x80, al`
        let code = [code, b"\xe6\x80"].concat();
        let memory = self.ram.memory();
        memory.write_slice(&code, GuestAddress(CODE)).unwrap();
        let kvm = self.kvm(vcpu);
        let mut sregs = kvm.sregs().unwrap();
        sregs.cr0 |= 1;
        for segment in [&mut sregs.cs, &mut sregs.ss] {
            (segment.base, segment.limit, segment.g, segment.db) = (0, u32::MAX, 1, 1);
        }
        (regs.rip, regs.rsp, regs.rflags) = (CODE, CODE, 2);
        kvm.set_registers(&regs, &sregs).unwrap();
        kvm.fd().set_mp_state(kvm_mp_state::default()).unwrap();
        let outside = outside(Bus::new(), Arc::default());
        while !(end..=end + 2).contains(&regs.rip) {
            let exit = self.vcpus[vcpu].run(&outside, &AtomicU64::new(0));
            assert_eq!(exit, Exit::Served, "{regs:x?}");
            regs = self.kvm(vcpu).fd().get_regs().unwrap();
        }
        regs.rdx << 32 | regs.rax
    }

    fn read(&mut self, vcpu: usize, msr: u32) -> u64 {
        self.execute(vcpu, b"\x0f\x32", operands(msr, 0))
    }

    fn write(&mut self, vcpu: usize, msr: u32, value: u64) {
        self.execute(vcpu, b"\x0f\x30", operands(msr, value));
    }

    /// Makes a hypercall with its parameters in registers, and returns its status.
    fn hypercall(&mut self, code: u64, first: u32, second: u64) -> u64 {
        let regs = kvm_regs {
            rsi: second,
            rbp: HYPERCALL_PAGE,
            ..operands(first, 1 << 16 | code)
        };
        // `call ebp`
        self.execute(0, b"\xff\xd5", regs)
    }

    fn enable_x2apic(&mut self, vcpu: usize) {
        let base = self.read(vcpu, 0x1b);
        self.write(vcpu, 0x1b, base | 3 << 10);
        self.write(vcpu, 0x80f, 0x1ff);
    }

    fn is_pending(&mut self, vcpu: usize, vector: u32) -> bool {
        self.read(vcpu, 0x820 + vector / 32) >> (vector % 32) & 1 == 1
    }

    fn word(&self, address: u64) -> u32 {
        self.ram.memory().read_obj(GuestAddress(address)).unwrap()
    }

    fn save(&mut self, moment: Option<&Moment>) -> Vec<VcpuState> {
        let vcpus = self.vcpus.iter_mut();
        vcpus
            .map(|vcpu| vcpu.save(moment, &self.vm).unwrap())
            .collect()
    }

    /// A new machine with the state of this one, `passed` units of reference time later.
    fn restored(mut self, passed: u64) -> Self {
        let mut target = Self::new();
        let (mut bytes, start) = (vec![0; USED_BYTES], GuestAddress(0));
        self.ram.memory().read_slice(&mut bytes, start).unwrap();
        target.ram.memory().write_slice(&bytes, start).unwrap();
        let mut clock = self.vm.save_clock().unwrap();
        let states = self.save(Some(&Moment::new(clock.clock_ns)));
        clock.clock_ns += passed * 100;
        target.vm.restore_clock(&clock).unwrap();
        let moment = Moment::new(clock.clock_ns);
        for (vcpu, state) in target.vcpus.iter_mut().zip(&states) {
            vcpu.restore(state, Some(&moment), &target.vm).unwrap();
        }
        target
    }

    fn assert_msrs(&mut self, expected: &[(usize, u32, u64)]) {
        for &(vcpu, msr, value) in expected {
            assert_eq!(self.read(vcpu, msr), value, "{msr:#x} of vCPU {vcpu}");
        }
    }
}

fn operands(ecx: u32, edx_eax: u64) -> kvm_regs {
    kvm_regs {
        rcx: ecx.into(),
        rdx: edx_eax >> 32,
        rax: edx_eax & 0xffff_ffff,
        ..Default::default()
    }
}

/// A distinct value for each writable MSR of each vCPU.
fn samples() -> Vec<(usize, u32, u64)> {
    let mut samples = vec![
        (0, GUEST_OS_ID, 0x8100 << 48),
        (0, HYPERCALL, HYPERCALL_PAGE | 1),
        (0, REFERENCE_TSC, TSC_PAGE | 1),
    ];
    for vcpu in 0..2_u64 {
        let mut add = |msr, value| samples.push((vcpu as usize, msr, value));
        add(SCONTROL, 1);
        for (msr, page) in [VP_ASSIST_PAGE, SIMP - 1, SIMP].into_iter().zip(0x10_u64..) {
            add(msr, (page + 4 * vcpu) << 12 | 1);
        }
        for (msr, vector) in SINTS.zip(0x40_u64..) {
            add(msr, vector + 16 * vcpu);
        }
        for (config, sint) in TIMERS.step_by(2).zip(1_u64..) {
            add(config + 1, sint * HOUR + vcpu);
            add(config, (sint + vcpu) << 16 | 1);
        }
    }
    samples
}

#[test]
fn shared_msrs_are_saved_once_and_those_of_other_enlightenments_never() {
    let listed = [0x10, HYPERCALL, SCONTROL, 0x4000_0118, 0x4b56_4d01];
    for (vcpu, msr, _) in samples() {
        let saved = msr_indices(&listed, vcpu as u32);
        assert_eq!(saved.iter().filter(|index| **index == msr).count(), 1);
    }
    let second = msr_indices(&listed, 1);
    let kept = listed.map(|index| second.contains(&index));
    assert_eq!(kept, [true, false, true, false, true]);
}

#[test]
fn the_os_id_and_timer_configurations_are_restored_last() {
    let msr = |index| Msr { index, value: 0 };
    let saved = [0x10, GUEST_OS_ID, HYPERCALL, TIMER_CONFIG, TIMER_COUNT].map(msr);
    let writes = restore_sequence(&saved);
    assert_eq!((writes[0].index, writes[0].value), (GUEST_OS_ID, 1));
    let expected = [0x10, HYPERCALL, TIMER_COUNT, GUEST_OS_ID, TIMER_CONFIG];
    assert_eq!(writes[1..], expected.map(msr));
}

#[test]
#[ignore = "needs KVM with Hyper-V support"]
fn msrs_survive_a_restore_and_an_added_vcpu_but_not_a_reset() {
    let mut machine = Machine::new();
    let power_on = machine.save(None);
    let mut samples = samples();
    let mut initial = samples.clone();
    for (vcpu, msr, value) in &mut initial {
        *value = u64::from(SINTS.contains(msr)) << 16;
        assert_eq!(machine.read(*vcpu, *msr), *value, "{msr:#x}");
    }
    for &(vcpu, msr, value) in &samples {
        machine.write(vcpu, msr, value);
    }
    let (before, sequence) = (machine.read(0, TIME_REF_COUNT), machine.word(TSC_PAGE));

    let mut machine = machine.restored(0);
    let tsc_hz = u64::from(power_on[0].tsc_khz) * 1000;
    machine.assert_msrs(&[(1, VP_INDEX, 1), (0, VP_INDEX, 0), (0, 0x4000_0022, tsc_hz)]);
    machine.assert_msrs(&samples);
    assert!((before..before + HOUR / 60).contains(&machine.read(1, TIME_REF_COUNT)));
    // 0 would send the guest to the much slower MSR.
    assert!(machine.word(TSC_PAGE) > sequence);

    machine.vcpus[1]
        .restore(&power_on[1], None, &machine.vm)
        .unwrap();
    samples.retain(|(vcpu, ..)| *vcpu == 0);
    machine.assert_msrs(&samples);
    machine.vcpus[0]
        .restore(&power_on[0], None, &machine.vm)
        .unwrap();
    machine.assert_msrs(&initial);
}

#[test]
#[ignore = "needs KVM with Hyper-V support"]
fn a_restored_timer_sends_one_message_which_is_in_the_dirty_log() {
    const TIMER_EXPIRED: u32 = 0x8000_0010;
    const SLOT: u64 = MESSAGE_PAGE + 2 * 256;
    let mut machine = Machine::new();
    machine.enable_x2apic(1);
    machine.write(1, SCONTROL, 1);
    machine.write(1, SIMP, MESSAGE_PAGE | 1);
    machine.write(1, SINTS.start() + 2, 0x52);
    machine.write(1, TIMER_CONFIG, 2 << 16 | AUTO_ENABLE);
    machine.write(1, TIMER_COUNT, HOUR);
    assert!(!machine.is_pending(1, 0x52));

    let mut machine = machine.restored(HOUR);
    let (vm, slot) = (&machine.vm, machine.vm.slots(&machine.ram).remove(0));
    vm.attach(&machine.ram, true, Duration::ZERO).unwrap();
    vm.clear_dirty(&slot, 0, 64, &[u64::MAX]).unwrap();
    assert!(machine.is_pending(1, 0x52));
    let dirty = machine.vm.dirty_bitmap(&slot).unwrap()[0];
    assert_eq!(dirty >> (MESSAGE_PAGE >> 12), 1);
    let header = [TIMER_EXPIRED, machine.word(SLOT + 4)];

    // A second expiration would set the header's pending flag.
    let mut machine = machine.restored(0);
    assert!(machine.is_pending(1, 0x52));
    assert_eq!([machine.word(SLOT), machine.word(SLOT + 4)], header);
}

#[test]
#[ignore = "needs KVM with Hyper-V support"]
fn hypercalls_work_after_a_restore_and_unsupported_ones_fail() {
    const SEND_IPI: u64 = 0xb;
    const SIGNAL_EVENT: u64 = 0x5d;
    let mut machine = Machine::new();
    machine.enable_x2apic(1);
    machine.write(0, GUEST_OS_ID, 1);
    machine.write(0, HYPERCALL, HYPERCALL_PAGE | 1);
    let mut machine = machine.restored(0);
    assert_eq!(machine.hypercall(SEND_IPI, 0x61, 1 << 1), 0);
    assert!(machine.is_pending(1, 0x61));
    assert_eq!(
        machine.hypercall(SIGNAL_EVENT, 7, 0),
        INVALID_HYPERCALL_CODE
    );
    for code in (0x16..0x100).chain(0x8000..0x8010) {
        assert_ne!(machine.hypercall(code, 7, 0), 0, "{code:#x}");
    }
}

#[test]
#[ignore = "needs KVM with Hyper-V support"]
fn damaged_msrs_are_restored_or_rejected_by_number() {
    let mut machine = Machine::new();
    let power_on = machine.save(None).remove(0);
    let (mut value, mut rejected) = (71_u64, 0);
    for damaged in msr_indices(&[], 0).repeat(4) {
        value = value.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23);
        let mut state = power_on.clone();
        let msr = state.msrs.iter_mut().find(|msr| msr.index == damaged);
        msr.unwrap().value = value;
        match machine.vcpus[0].restore(&state, None, &machine.vm) {
            Ok(()) => assert!(machine.read(0, TIME_REF_COUNT) < HOUR),
            Err(ProcessorError::Kvm(KvmError::Msr { index, .. })) if index == damaged => {
                rejected += 1;
            }
            Err(error) => panic!("{damaged:#x}: {error}"),
        }
    }
    assert!(rejected > 0);
}
