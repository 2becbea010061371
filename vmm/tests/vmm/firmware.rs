//! A guest with firmware: its ports and the memory behind its reset vector go with its state.

use std::fs::File;
use std::path::{Path, PathBuf};

use godwit_proto::codes::ErrorCode;
use godwit_proto::guest::{DiskSpec, GuestSpec, Kernel};
use godwit_proto::record::{Record, RecordReader, RecordWriter};
use godwit_proto::state::clock::ClockState;
use godwit_proto::state::firmware::{FirmwarePortsState, VariableFlashState};
use godwit_proto::state::irqchip::IrqchipState;
use godwit_proto::state::memory::{MemoryLayout, SnapshotMemory};
use godwit_proto::state::pci::{PciDeviceState, PciRootState};
use godwit_proto::state::power::GedState;
use godwit_proto::state::screen::ScreenState;
use godwit_proto::state::serial::SerialState;
use godwit_proto::state::vcpu::VcpuState;
use godwit_vmm::devices::terminal::InputPort;
use godwit_vmm::guest::Guest;
use godwit_vmm::processor::ProcessorChoice;

use crate::support::{Running, disk, firmware_spec, on, refusal, restore, spec};

/// 16-bit code that writes the configuration device's signature to the serial port: one letter, in a line, for each byte
/// that it receives there.
const SPELLS: &[&[u8]] = &[
    b"\xba\x10\x05\x31\xc0\xef", // mov dx, 0x510; xor ax, ax; out dx, ax
    b"\xba\xfd\x03\xec\xa8\x01\x74\xfb", // next: mov dx, 0x3fd; wait: in al, dx; test al, 1; jz wait
    b"\xba\xf8\x03\xec",                 // mov dx, 0x3f8; in al, dx
    b"\xba\x11\x05\xec",                 // mov dx, 0x511; in al, dx
    b"\xba\xf8\x03\xee\xb0\x0a\xee",     // mov dx, 0x3f8; out dx, al; mov al, 10; out dx, al
    b"\xeb\xe7",                         // jmp next
];
/// `jmp` from the reset vector to the code, which is 0x100 bytes behind the start of the last page.
const RESET: &[u8] = b"\xe9\x0d\xf1";

/// Code that answers each byte from the serial port with a line of two: that which it has in the flash for variables, and
/// that in memory. Then it stores the new one in both.
const REMEMBERS: &[&[u8]] = &[
    b"\x2e\x66\x0f\x01\x16\x60\xf1",         // lgdt cs:[0xf160]
    b"\x0f\x20\xc0\x0c\x01\x0f\x22\xc0",     // mov eax, cr0; or al, 1; mov cr0, eax
    b"\x66\xea\x18\xf1\xff\xff\x08\x00",     // jmp 8:0xfffff118
    b"\x90",                                 // nop
    b"\x66\xb8\x10\x00\x8e\xd8",             // mov ax, 0x10; mov ds, ax
    b"\xbe\x00\x50\xc0\xff",                 // mov esi, 0xffc05000
    b"\xbf\x00\x00\x10\x00",                 // mov edi, 0x100000
    b"\x66\xba\xfd\x03\xec\xa8\x01\x74\xfb", // next: mov dx, 0x3fd; wait: in al, dx; test al, 1; jz wait
    b"\x66\xba\xf8\x03\xec\x88\xc3",         // mov dx, 0x3f8; in al, dx; mov bl, al
    b"\x8a\x0e\x8a\x2f\x88\x1f",             // mov cl, [esi]; mov ch, [edi]; mov [edi], bl
    b"\xc6\x06\x10\x88\x1e\xc6\x06\xff",     // mov [esi], 0x10; mov [esi], bl; mov [esi], 0xff
    b"\x88\xc8\xee\x88\xe8\xee\xb0\x0a\xee", // mov al, cl; out dx, al; mov al, ch; out dx, al; mov al, 10; out dx, al
    b"\xeb\xd7",                             // jmp next
];
/// For `lgdt`, at 0xfffff160: the limit and the address of the table behind it, which has flat segments for code and data.
const SEGMENTS: &[u8] = b"\x17\x00\x68\xf1\xff\xff\x00\x00\
    \x00\x00\x00\x00\x00\x00\x00\x00\
    \xff\xff\x00\x00\x00\x9b\xcf\x00\
    \xff\xff\x00\x00\x00\x93\xcf\x00";

fn firmware(code: &[&[u8]]) -> Vec<u8> {
    let mut image = vec![0; 4096];
    let code = code.concat();
    for (at, part) in [
        (40, b"_FVH".as_slice()),
        (0x100, &code),
        (0x160, SEGMENTS),
        (0xff0, RESET),
    ] {
        image[at..at + part.len()].copy_from_slice(part);
    }
    image
}

/// A new directory, and the file in it that has the [`firmware`] with this code.
fn install(code: &[&[u8]]) -> (tempfile::TempDir, PathBuf) {
    let place = tempfile::tempdir().unwrap();
    let path = place.path().join("firmware.fd");
    std::fs::write(&path, firmware(code)).unwrap();
    (place, path)
}

fn with_firmware(path: &Path) -> GuestSpec {
    firmware_spec(Kernel::Firmware, path)
}

/// As [`with_firmware`], with a new file for the variables.
fn with_variables(path: &Path, variables: &Path) -> GuestSpec {
    File::create(variables).unwrap().set_len(1 << 20).unwrap();
    let mut spec = with_firmware(path);
    spec.disks.push(disk(DiskSpec::UEFI_VARIABLES, variables));
    spec
}

/// Asks the guest for its next letter.
fn next(guest: &mut Running) -> String {
    tell(guest, b'?')
}

/// Sends a byte, and returns the guest's answer.
fn tell(guest: &mut Running, byte: u8) -> String {
    assert_eq!(guest.guest.serial().offer(&[byte]), 1);
    guest.line("")
}

#[test]
fn a_restored_guest_goes_on_in_its_firmware_and_a_reset_begins_it_again() {
    let (place, path) = install(SPELLS);
    for (name, processor, lazy) in [
        ("host", ProcessorChoice::Auto, false),
        ("software", ProcessorChoice::Software, true),
    ] {
        let mut original = Running::build_with(&with_firmware(&path), on(processor)).resumed();
        assert_eq!(next(&mut original), "Q");
        assert_eq!(next(&mut original), "E");
        original.guest.pause().unwrap();
        let dir = place.path().join(name);
        original.guest.snapshot(&dir).unwrap();
        drop(original);
        let mut restored = Running::restore(&dir, lazy, on(processor)).resumed();
        assert_eq!(next(&mut restored), "M");
        restored.guest.reset().unwrap();
        assert_eq!(next(&mut restored), "Q");
    }
}

/// KVM delivers all of a `rep ins` in one exit.
#[test]
fn a_string_input_reads_its_port_once_for_each_element() {
    const CODE: &[&[u8]] = &[
        b"\xbf\x00\x10\x89\xfe",         // mov di, 0x1000; mov si, di
        b"\xba\x10\x05\x31\xc0\xef",     // mov dx, 0x510; xor ax, ax; out dx, ax
        b"\x42\xb9\x04\x00\xf3\x6c",     // inc dx; mov cx, 4; rep insb
        b"\xba\xf8\x0c\x66\xb8def\0",    // mov dx, 0xcf8 (the PCI address); mov eax, "def"
        b"\x66\xef\xb1\x02\xf3\x66\x6d", // out dx, eax; mov cl, 2; rep insd
        b"\xba\xff\x03\xb0x\xee", // mov dx, 0x3ff (the UART's scratch register); mov al, 'x'; out dx, al
        b"\xb1\x03\xf3\x6c",      // mov cl, 3; rep insb
        b"\xb2\xf8\xb1\x0f\xf3\x6e", // mov dl, 0xf8; mov cl, 15; rep outsb
        b"\xb0\x0a\xee\xf4",      // mov al, 10; out dx, al; hlt
    ];
    let (_dir, path) = install(CODE);
    for processor in [ProcessorChoice::Auto, ProcessorChoice::Software] {
        let mut running = Running::build_with(&with_firmware(&path), on(processor)).resumed();
        assert_eq!(running.line(""), "QEMUdef\0def\0xxx", "{processor}");
    }
}

/// The state of a guest, not finished and without its devices, and these.
fn split(state: &[u8]) -> (RecordWriter, Vec<PciDeviceState>) {
    fn copy<R: Record>(from: &mut RecordReader<'_>, to: &mut RecordWriter) {
        let records = from.many::<R>().unwrap();
        records.iter().for_each(|record| to.push(record).unwrap());
    }
    let (mut from, mut to) = (RecordReader::new(state).unwrap(), RecordWriter::new());
    for copy in [
        copy::<GuestSpec>,
        copy::<MemoryLayout>,
        copy::<SnapshotMemory>,
        copy::<VcpuState>,
        copy::<IrqchipState>,
        copy::<ClockState>,
        copy::<SerialState>,
        copy::<GedState>,
        copy::<FirmwarePortsState>,
        copy::<ScreenState>,
        copy::<VariableFlashState>,
        copy::<PciRootState>,
    ] {
        copy(&mut from, &mut to);
    }
    let devices: Vec<PciDeviceState> = from.many().unwrap();
    from.finish().unwrap();
    (to, devices)
}

/// The state of a guest without its last device.
fn without_last_device(state: &[u8]) -> Vec<u8> {
    let (mut to, devices) = split(state);
    let kept = &devices[..devices.len() - 1];
    kept.iter().for_each(|device| to.push(device).unwrap());
    to.finish().unwrap()
}

#[test]
fn a_cd_is_in_a_drive_if_the_guest_has_firmware_and_else_a_disk_as_in_older_builds() {
    let (place, path) = install(SPELLS);
    let disk = |id: &str, read_only| {
        let path = place.path().join(id);
        std::fs::write(&path, [0; 4096]).unwrap();
        DiskSpec {
            read_only,
            ..disk(id, path)
        }
    };
    // Virtio types: block 2, SCSI 8, pointer 18.
    for (mut spec, expected) in [
        (with_firmware(&path), &[2, 8, 2, 2, 18][..]),
        (spec(""), &[2, 2, 2, 2]),
    ] {
        spec.disks = vec![
            disk("system", false),
            disk("cdrom0", true),
            disk("cdrom1", false),
            disk("cdroms", true),
        ];
        let guest = Guest::build(&spec, on(ProcessorChoice::Software)).unwrap();
        guest.resume().unwrap();
        let dir = tempfile::tempdir_in(&place).unwrap();
        let dir = dir.path().join("snapshot");
        guest.snapshot(&dir).unwrap();
        drop(guest);
        let (_, devices) = split(&std::fs::read(dir.join("state")).unwrap());
        let types = devices.iter().map(|device| device.transport.device_type);
        assert_eq!(types.collect::<Vec<_>>(), expected);
        drop(restore(&dir, false, on(ProcessorChoice::Software)).unwrap());
    }
}

#[test]
fn a_guest_with_firmware_but_no_pointer_is_refused_by_name() {
    let (place, path) = install(SPELLS);
    let guest = Guest::build(&with_firmware(&path), on(ProcessorChoice::Software)).unwrap();
    guest.resume().unwrap();
    let dir = place.path().join("snapshot");
    guest.snapshot(&dir).unwrap();
    drop(guest);
    drop(restore(&dir, false, on(ProcessorChoice::Software)).unwrap());
    let state = dir.join("state");
    let older = without_last_device(&std::fs::read(&state).unwrap());
    std::fs::write(&state, older).unwrap();
    let error = restore(&dir, false, on(ProcessorChoice::Software))
        .err()
        .unwrap()
        .coded();
    assert_eq!(error.code(), ErrorCode::SnapshotInvalid);
    assert!(error.to_string().contains("no pointer"), "{error}");
}

#[test]
fn variables_outlast_a_reset_which_clears_memory_and_the_end_of_the_guest_and_return_with_a_snapshot()
 {
    let (place, path) = install(REMEMBERS);
    for (name, processor) in [
        ("host", ProcessorChoice::Auto),
        ("software", ProcessorChoice::Software),
    ] {
        let spec = with_variables(&path, &place.path().join(format!("{name}.uefi")));
        let build = || Running::build_with(&spec, on(processor)).resumed();
        let mut first = build();
        assert_eq!(tell(&mut first, b'a'), "\u{fffd}\0", "{name}: erased, zero");
        assert_eq!(tell(&mut first, b'b'), "aa", "{name}");
        first.guest.reset().unwrap();
        assert_eq!(tell(&mut first, b'c'), "b\0", "{name}: after the reset");
        assert_eq!(tell(&mut first, b'd'), "cc", "{name}");
        let dir = place.path().join(name);
        first.guest.snapshot(&dir).unwrap();
        assert_eq!(tell(&mut first, b'e'), "dd", "{name}");
        drop(first);

        let mut second = build();
        assert_eq!(tell(&mut second, b'f'), "e\0", "{name}: the next start");
        drop(second);
        drop(Running::restore(&dir, false, on(processor)).resumed());
        let mut last = build();
        assert_eq!(tell(&mut last, b'g'), "d\0", "{name}: the snapshot's");
    }
}

#[test]
fn a_guest_that_is_moved_has_its_variables_there_and_in_the_file_there() {
    let (place, path) = install(REMEMBERS);
    let [here, there] =
        ["here", "there"].map(|name| with_variables(&path, &place.path().join(name)));
    let mut source = Running::start(&here);
    tell(&mut source, b'a');
    source.guest.pause().unwrap();
    let mut target = source.successor(&there);
    let state = source.guest.save().unwrap();
    target.guest.take_state(&state).unwrap();
    source.guest.relinquish().unwrap();
    target.guest.resume().unwrap();
    assert_eq!(tell(&mut target, b'b'), "aa");
    drop((source, target));
    let mut next = Running::start(&there);
    assert_eq!(tell(&mut next, b'c'), "b\0");
}

#[test]
fn a_file_that_is_no_firmware_is_refused() {
    let place = tempfile::tempdir().unwrap();
    let path = place.path().join("disk.img");
    std::fs::write(&path, [0; 8192]).unwrap();
    let error = refusal(&with_firmware(&path));
    assert_eq!(error.code(), ErrorCode::KernelImage);
    assert!(
        error.to_string().contains("not x86-64 UEFI firmware"),
        "{error}"
    );
}
