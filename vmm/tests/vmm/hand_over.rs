//! A guest that replaces another one: it is built without a kernel, then gets the other's memory
//! and state.

use std::os::unix::fs::FileExt;
use std::path::Path;

use godwit_proto::cluster::ArchCapabilities;
use godwit_proto::codes::ErrorCode;
use godwit_proto::guest::GuestSpec;
use godwit_proto::record::{Record, RecordReader, RecordWriter};
use godwit_proto::state::vcpu::{CpuidEntry, VcpuState};
use godwit_proto::state::{clock, irqchip, memory, pci, power, serial};
use godwit_vmm::cpu::{Baseline, CpuProfile};
use godwit_vmm::guest::{Attachments, Guest, RestoreOptions};
use godwit_vmm::memory::post_copy::Arrival;
use godwit_vmm::processor::{Hypervisor, ProcessorChoice};

use crate::support::{Running, restore, spec};

const SELF_CHECK: &str = "heartbeat=20 every=50 check=8M,rate:20000,verify:50000 regs";

/// A paused guest that checks itself, and one that waits to replace it.
fn paused_and_waiting() -> (Running, Running) {
    let spec = GuestSpec {
        vcpus: 2,
        rng: true,
        ..spec(SELF_CHECK)
    };
    let mut source = Running::start(&spec);
    assert_eq!(source.report("check id=", "wrong"), 0);
    source.guest.pause().unwrap();
    (source, Running::build_waiting(&spec))
}

#[test]
fn a_waiting_guest_goes_on_as_the_one_whose_memory_and_state_it_gets() {
    let (source, mut target) = paused_and_waiting();
    assert_eq!(
        target.guest.resume().unwrap_err().code(),
        ErrorCode::WrongState
    );
    let (from, to) = (source.guest.ram(), target.guest.ram());
    let mut bytes = vec![0; 1 << 20];
    for offset in (0..from.bytes()).step_by(bytes.len()) {
        from.file().read_exact_at(&mut bytes, offset).unwrap();
        to.file().write_all_at(&bytes, offset).unwrap();
    }
    let state = source.guest.save().unwrap();
    target.guest.take_state(&state).unwrap();
    drop(source);
    target.guest.resume().unwrap();
    for _ in 0..3 {
        assert_eq!(target.report("check id=", "wrong"), 0);
        assert_eq!(target.report("regs id=", "wrong"), 0);
    }
}

#[test]
fn a_guest_keeps_its_cpuid_over_a_reset_on_a_host_that_would_give_it_another() {
    let here = spec("heartbeat=20");
    let hypervisor = Hypervisor::open(ProcessorChoice::Auto).unwrap();
    let host = hypervisor.host_cpu().unwrap();
    let elsewhere = GuestSpec {
        cpu_profile: CpuProfile::Baseline(Baseline::of(&[&host]).unwrap()).to_string(),
        ..here.clone()
    };
    let source = Guest::build(&elsewhere, Attachments::default()).unwrap();
    let mut target = Running::build_waiting(&here);
    assert_ne!(target.guest.cpuid(), source.cpuid());
    target.guest.take_state(&source.save().unwrap()).unwrap();
    // Before the second reset the vCPU has run, so KVM refuses another table.
    for _ in 0..2 {
        target.guest.reset().unwrap();
        target.line("godwit-payload ");
        target.line("heartbeat ");
    }
    target.guest.pause().unwrap();
    let next = Guest::build_waiting(&here, Attachments::default()).unwrap();
    next.take_state(&target.guest.save().unwrap()).unwrap();
    assert_eq!(target.guest.cpuid(), source.cpuid());
    assert_eq!(next.cpuid(), source.cpuid());
}

#[test]
fn every_vcpu_keeps_the_capabilities_of_its_baseline_and_write_back_memory_over_a_reset() {
    if !godwit_testkit::has_kvm_or_skip() {
        return;
    }
    let kvm = Hypervisor::open(ProcessorChoice::Kvm).unwrap();
    let host = kvm.host_cpu().unwrap();
    // RSBA and RRSBA without any guarantee: valid on every host, and the default of none.
    let value = host
        .arch_capabilities()
        .and(Some(ArchCapabilities(0x8_0004)));
    if value.is_none() {
        godwit_testkit::skipped!("the capabilities: this KVM does not offer the MSR");
    }
    let baseline = Baseline::of(&[&host])
        .unwrap()
        .with_arch_capabilities(value);
    let mut spec = spec("heartbeat=20");
    (spec.vcpus, spec.cpu_profile) = (2, CpuProfile::Baseline(baseline).to_string());
    let mut running = Running::start(&spec);
    running.line("heartbeat ");
    running.guest.reset().unwrap();
    running.line("godwit-payload ");
    running.guest.pause().unwrap();
    assert_eq!(running.guest.arch_capabilities(), value);
    let state = running.guest.save().unwrap();
    let vcpus: Vec<VcpuState> = RecordReader::new(&state).unwrap().many().unwrap();
    assert_eq!(vcpus.len(), 2);
    for vcpu in vcpus {
        let has = |index, value| {
            vcpu.msrs
                .iter()
                .any(|msr| (msr.index, msr.value) == (index, value))
        };
        assert!(has(0x2ff, 0x806));
        assert!(value.is_none_or(|value| has(ArchCapabilities::MSR, value.0)));
    }
}

/// Changes a CPUID leaf in the snapshot of a guest with one vCPU, as if another host had taken it.
fn edit_cpuid(dir: &Path, function: u32, edit: impl FnOnce(&mut CpuidEntry)) {
    fn copy<R: Record>(from: &mut RecordReader<'_>, to: &mut RecordWriter) {
        to.push(&from.one::<R>().unwrap()).unwrap();
    }
    let state = std::fs::read(dir.join("state")).unwrap();
    let (mut from, mut to) = (RecordReader::new(&state).unwrap(), RecordWriter::new());
    let mut vcpu: VcpuState = from.one().unwrap();
    let mut leaves = vcpu.cpuid.iter_mut();
    let leaf = leaves.find(|leaf| (leaf.function, leaf.index) == (function, 0));
    edit(leaf.unwrap());
    to.push(&vcpu).unwrap();
    for copy in [
        copy::<GuestSpec>,
        copy::<memory::MemoryLayout>,
        copy::<memory::SnapshotMemory>,
        copy::<irqchip::IrqchipState>,
        copy::<clock::ClockState>,
        copy::<serial::SerialState>,
        copy::<power::GedState>,
        copy::<pci::PciRootState>,
    ] {
        copy(&mut from, &mut to);
    }
    std::fs::write(dir.join("state"), to.finish().unwrap()).unwrap();
}

#[test]
fn a_snapshot_is_restored_only_on_a_host_with_its_cpu_features() {
    if !godwit_testkit::has_kvm_or_skip() {
        return;
    }
    let place = tempfile::tempdir().unwrap();
    let dir = place.path().join("snapshot");
    Running::build(&spec("")).guest.snapshot(&dir).unwrap();
    // No CPU has both MPX and WAITPKG.
    edit_cpuid(&dir, 7, |leaf| {
        leaf.ebx |= 1 << 14;
        leaf.ecx |= 1 << 5;
    });
    let mut options = RestoreOptions::default();
    let restored = Guest::restore(&dir, &options, Attachments::default());
    let error = restored.map(drop).unwrap_err();
    assert_eq!(error.code(), ErrorCode::CpuIncompatible, "{error}");
    let text = error.to_string();
    assert!(text.contains("mpx") || text.contains("waitpkg"), "{text}");

    options.ignore_cpu_features = true;
    Guest::restore(&dir, &options, Attachments::default()).unwrap();
}

#[test]
fn a_snapshot_is_restored_only_on_a_host_with_its_address_bits() {
    if !godwit_testkit::has_kvm_or_skip() {
        return;
    }
    let kvm = Hypervisor::open(ProcessorChoice::Kvm).unwrap();
    let place = tempfile::tempdir().unwrap();
    let dir = place.path().join("snapshot");
    Running::build(&spec("")).guest.snapshot(&dir).unwrap();
    let set_bits = |bits: u8| {
        edit_cpuid(&dir, 0x8000_0008, |leaf| {
            leaf.eax = leaf.eax & 0xff00 | u32::from(bits);
        });
    };
    let here = kvm.host_cpu().unwrap().physical_bits();
    set_bits(here + 1);
    let restored = restore(&dir, false, Attachments::default());
    let error = restored.map(drop).unwrap_err();
    assert_eq!(error.code(), ErrorCode::CpuIncompatible, "{error}");

    set_bits(here.min(39));
    let mut narrow = Running::resume_from(&dir, false);
    narrow.line("heartbeat ");
}

#[test]
fn the_state_of_another_machine_is_refused() {
    let source = Running::build(&spec(""));
    let state = source.guest.save().unwrap();
    for change in [
        |s: &mut GuestSpec| s.vcpus = 2,
        |s: &mut GuestSpec| s.memory.size_bytes = 32 << 20,
        |s: &mut GuestSpec| s.rng = true,
    ] {
        let mut other = spec("");
        change(&mut other);
        let waiting = Guest::build_waiting(&other, Attachments::default()).unwrap();
        let error = waiting.take_state(&state).unwrap_err();
        assert_eq!(error.code(), ErrorCode::SnapshotInvalid, "{error}");
    }
    let waiting = Guest::build_waiting(&spec(""), Attachments::default()).unwrap();
    assert!(waiting.take_state(&state[..state.len() / 2]).is_err());
    assert!(waiting.take_state(&[]).is_err());
}

#[test]
fn a_guest_runs_while_its_memory_follows_and_is_not_reset_before_it_is_there() {
    const PAGE: usize = 4096;
    let (source, mut target) = paused_and_waiting();
    let from = source.guest.ram().clone();
    let pages = from.bytes() / PAGE as u64;
    let (sender, faults) = std::sync::mpsc::channel();
    let tell = move |arrival| sender.send(arrival).unwrap();
    target.guest.give_up_memory([(0, pages)]).unwrap();
    if let Err(error) = godwit_vmm::memory::post_copy::check() {
        return godwit_testkit::skipped!("no userfaultfd: {error}");
    }
    let memory = target.guest.await_memory([(0, pages)], tell).unwrap();
    let install = {
        let memory = memory.clone();
        move |number: u64| {
            let (mut page, offset) = ([0; PAGE], number * PAGE as u64);
            from.file().read_exact_at(&mut page, offset).unwrap();
            memory.install(number, &page, |_, _| {}).unwrap();
        }
    };
    let server = std::thread::spawn({
        let install = install.clone();
        move || {
            for arrival in faults {
                let Arrival::Fault(number) = arrival else {
                    panic!("{arrival:?}");
                };
                install(number);
            }
        }
    });
    let state = source.guest.save().unwrap();
    target.guest.take_state(&state).unwrap();
    target.guest.resume().unwrap();
    for _ in 0..2 {
        assert_eq!(target.report("check id=", "wrong"), 0);
        assert_eq!(target.report("regs id=", "wrong"), 0);
    }
    let never = std::env::temp_dir().join("godwit-never-written");
    for refused in [
        target.guest.reset().unwrap_err(),
        target.guest.snapshot(&never).unwrap_err(),
    ] {
        assert_eq!(refused.code(), ErrorCode::WrongState, "{refused}");
    }
    // The remaining pages; installed ones keep their content.
    (0..pages).for_each(&install);
    target.guest.memory_arrived();
    server.join().unwrap();
    assert_eq!(target.report("check id=", "wrong"), 0);
    target.guest.reset().unwrap();
}
