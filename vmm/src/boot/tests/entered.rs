//! Runs the first instructions of loaded kernels.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use super::*;
use crate::bus::{Bus, BusDevice};
use crate::cpu::{self, CpuProfile};
use crate::devices::firmware::VariableFlash;
use crate::memory::layout::Platform;
use crate::memory::{GuestRam, HugePages};
use crate::processor::{DirtyTracking, Hypervisor, ProcessorChoice};
use crate::testing::outside;
use crate::vcpu::Exit;

/// `mov ax, 0x18; mov ds, ax; push rax; pop rax; mov dx, 0x3f8`: uses the GDT and the stack, and
/// selects the port. The bytes are the same in 32- and 64-bit code.
const PROLOGUE: &[u8] = b"\x66\xb8\x18\x00\x8e\xd8\x50\x58\x66\xba\xf8\x03";
/// `mov eax, [ebx]; out dx, eax; hlt`: the magic number of the start info.
const PVH: &[u8] = b"\x8b\x03\xef\xf4";
/// `mov eax, [rsi + 0x202]; out dx, eax; hlt`: the magic number of the setup header.
const LINUX: &[u8] = b"\x8b\x86\x02\x02\x00\x00\xef\xf4";

/// A serial port that keeps the data written to it and ends the run with the first write.
struct Port {
    written: Mutex<Vec<u8>>,
    yield_requested: Arc<AtomicBool>,
}

impl BusDevice for Port {
    fn read(&self, _: u64, _: &mut [u8]) {}

    fn write(&self, _: u64, data: &[u8]) {
        self.written.lock().unwrap().extend(data);
        self.yield_requested.store(true, Ordering::SeqCst);
    }
}

/// Loads and starts `kernel` and returns the first data that it writes to the serial port.
fn first_words(hypervisor: &Hypervisor, kernel: &[u8]) -> Vec<u8> {
    let size = 64 << 20;
    let ram = GuestRam::allocate(size, HugePages::None).unwrap();
    let (source, cmdline) = (KernelSource::Bytes(kernel), Cmdline::new("").unwrap());
    let ranges = ram_ranges(size);
    let entry = load(ram.memory(), &ranges, source, None, &cmdline, None).unwrap();
    first_written(hypervisor, &ram, &entry)
}

/// Starts the guest in `ram` at `entry` and returns the first data that it writes to the serial port.
fn first_written(hypervisor: &Hypervisor, ram: &GuestRam, entry: &Entry) -> Vec<u8> {
    let vm = hypervisor.create_vm(1, ram, DirtyTracking::Auto).unwrap();
    let (mut vcpu, _kicker) = vm.create_vcpu(0).unwrap();
    let host = hypervisor.host_cpu().unwrap();
    let cpu = CpuProfile::Host
        .apply(&host, 1, cpu::Options::default())
        .unwrap();
    vcpu.set_cpuid(cpu.for_vcpu(0)).unwrap();
    vcpu.boot(&entry.registers()).unwrap();
    let yield_requested = Arc::<AtomicBool>::default();
    let port = Arc::new(Port {
        written: Mutex::default(),
        yield_requested: yield_requested.clone(),
    });
    let mut pio = Bus::new();
    pio.insert(0x3f8, 4, port.clone()).unwrap();
    let exit = vcpu.run(&outside(pio, yield_requested), &AtomicU64::new(0));
    assert_eq!(exit, Exit::Served, "{}", vcpu.registers().unwrap());
    let written = port.written.lock().unwrap();
    written.clone()
}

#[test]
fn a_kernel_runs_from_its_first_instruction_with_its_boot_structure_in_hand() {
    // The processor of this host, and the software processor, which every host has.
    for choice in [ProcessorChoice::Auto, ProcessorChoice::Software] {
        runs_from_its_first_instruction(&Hypervisor::open(choice).unwrap());
    }
}

fn runs_from_its_first_instruction(hypervisor: &Hypervisor) {
    let code = |tail: &[u8]| [PROLOGUE, tail, &[0xf4; 16]].concat();
    let elf = |tail: &[u8]| {
        let mut elf = Elf::small();
        elf.body[..PROLOGUE.len() + tail.len() + 16].copy_from_slice(&code(tail));
        elf
    };
    let pvh = elf(PVH).pvh(LOAD).bytes();
    assert_eq!(first_words(hypervisor, &pvh), 0x336e_c578u32.to_le_bytes());
    let linux = elf(LINUX).bytes();
    assert_eq!(first_words(hypervisor, &linux), *b"HdrS");
    let mut compressed = bzimage(header());
    let at = 1024 + 0x200;
    compressed[at..at + code(LINUX).len()].copy_from_slice(&code(LINUX));
    assert_eq!(first_words(hypervisor, &compressed), *b"HdrS");
}

#[test]
fn firmware_runs_from_the_reset_vector_and_finds_its_image_there() {
    // `mov eax, cs:[0xf028]; mov dx, 0x3f8; out dx, eax; hlt`: the signature, 4 KiB before the end.
    const CODE: &[u8] = b"\x2e\x66\xa1\x28\xf0\xba\xf8\x03\x66\xef\xf4";
    let mut image = vec![0; 4096];
    image[40..44].copy_from_slice(b"_FVH");
    image[4080..4080 + CODE.len()].copy_from_slice(CODE);
    for choice in [ProcessorChoice::Auto, ProcessorChoice::Software] {
        let size = 128 << 20;
        let ram = GuestRam::for_platform(Platform::Q35, size, HugePages::None).unwrap();
        let mut file = file_of(&image);
        let entry =
            firmware::load(ram.memory(), &VariableFlash::new(None), &mut file, None).unwrap();
        let hypervisor = Hypervisor::open(choice).unwrap();
        assert_eq!(first_written(&hypervisor, &ram, &entry), *b"_FVH");
    }
}

#[test]
fn files_that_are_no_firmware_are_refused_by_name() {
    let size = 128 << 20;
    let ram = GuestRam::for_platform(Platform::Q35, size, HugePages::None).unwrap();
    let refused = |len: usize, signature: &[u8]| {
        let mut image = vec![0; len];
        let end = (40 + signature.len()).min(len);
        image[40.min(len)..end].copy_from_slice(&signature[..end - 40.min(len)]);
        let mut file = file_of(&image);
        let error =
            firmware::load(ram.memory(), &VariableFlash::new(None), &mut file, None).unwrap_err();
        assert_eq!(error.part(), Some(Part::Firmware));
        error.to_string()
    };
    assert!(refused(0, b"").contains("not x86-64 UEFI firmware"));
    assert!(refused(42, b"_F").contains("not x86-64 UEFI firmware"));
    assert!(refused(4096, b"QFI\xfb").contains("not x86-64 UEFI firmware"));
    assert!(refused(4095, b"_FVH").contains("multiple of 4 KiB"));
    assert!(refused((4 << 20) + 4096, b"_FVH").contains("at most 4 MiB"));
    assert!(refused(4 << 20, b"_FVH").contains("variable store"));
}

#[test]
fn firmware_finds_the_cpu_signature_in_rdx() {
    for choice in [ProcessorChoice::Software, ProcessorChoice::Auto] {
        let hypervisor = Hypervisor::open(choice).unwrap();
        let ram = GuestRam::for_platform(Platform::Direct, 16 << 20, HugePages::None).unwrap();
        let vm = hypervisor.create_vm(1, &ram, DirtyTracking::Auto).unwrap();
        let (mut vcpu, _kicker) = vm.create_vcpu(0).unwrap();
        let cpu =
            CpuProfile::Host.apply(&hypervisor.host_cpu().unwrap(), 1, cpu::Options::default());
        let cpuid = cpu.unwrap().for_vcpu(0);
        let expected = format!("rdx={:016x}", cpuid[1].eax);
        vcpu.set_cpuid(cpuid).unwrap();
        vcpu.boot(&Entry::Reset.registers()).unwrap();
        let registers = vcpu.registers().unwrap().to_string();
        assert!(registers.contains(&expected), "{registers}");
    }
}
