//! A guest with firmware for Cloud Hypervisor: its machine, and what goes with its state.

use std::path::Path;

use godwit_proto::codes::ErrorCode;
use godwit_proto::guest::{DiskSpec, GuestSpec, Kernel};
use godwit_vmm::devices::terminal::InputPort;
use godwit_vmm::processor::ProcessorChoice;

use crate::support::{Running, firmware_spec, on, refusal};

/// 32-bit code that answers each byte from the serial port with a line of two: the low byte of the host bridge's device
/// id, and a letter, which is the next one each time.
const CODE: &[&[u8]] = &[
    b"\xb3\x61",                                 // mov bl, 'a'
    b"\x66\xba\xfd\x03\xec\xa8\x01\x74\xfb", // next: mov dx, 0x3fd; wait: in al, dx; test al, 1; jz wait
    b"\x66\xba\xf8\x03\xec",                 // mov dx, 0x3f8; in al, dx
    b"\x66\xba\xf8\x0c\xb8\x00\x00\x00\x80\xef", // mov dx, 0xcf8; mov eax, 0x80000000; out dx, eax
    b"\x66\xba\xfe\x0c\xec",                 // mov dx, 0xcfe; in al, dx
    b"\x66\xba\xf8\x03\xee",                 // mov dx, 0x3f8; out dx, al
    b"\x88\xd8\xee\xfe\xc3\xb0\x0a\xee", // mov al, bl; out dx, al; inc bl; mov al, 10; out dx, al
    b"\xeb\xd4",                         // jmp next
];
/// Where the code is in the file, which is loaded at 1 MiB.
const CODE_AT: usize = 0x1800;

/// An ELF with the headers of `CLOUDHV.fd` (edk2, `OvmfPkg/CloudHv/CloudHvElfHeader.fdf.inc`), a firmware volume without
/// content, and the code.
fn firmware() -> Vec<u8> {
    let mut image = vec![0; 8192];
    let entry = 0x10_0000 + CODE_AT as u32;
    let segment = |kind: u32, flags: u32, offset: u64, len: u64| {
        let mut header = [kind.to_le_bytes(), flags.to_le_bytes()].concat();
        for value in [offset, 0x10_0000 + offset, 0x10_0000 + offset, len, len, 4] {
            header.extend(value.to_le_bytes());
        }
        header
    };
    let code = CODE.concat();
    for (at, part) in [
        (0, &b"\x7fELF\x02\x01\x01\x03"[..]),
        (16, &[2, 0, 3, 0, 1]),
        (24, &entry.to_le_bytes()),
        (32, &[64]),
        (52, &[64, 0, 56, 0, 2]),
        (64, &segment(1, 7, 0, 8192)),
        (120, &segment(4, 4, 176, 20)),
        (176, b"\x04\0\0\0\x04\0\0\0\x12\0\0\0Xen\0"),
        (192, &entry.to_le_bytes()),
        (4096 + 40, b"_FVH"),
        (CODE_AT, &code),
    ] {
        image[at..at + part.len()].copy_from_slice(part);
    }
    image
}

fn disk(dir: &Path, id: &str, read_only: bool) -> DiskSpec {
    let path = dir.join(id);
    std::fs::write(&path, vec![0; 1 << 20]).unwrap();
    DiskSpec {
        read_only,
        discard: false,
        ..DiskSpec::new(id, path.to_str().unwrap())
    }
}

/// A guest with a disk, a CD, and a disk for variables, which its firmware does not use.
fn with_firmware(dir: &Path) -> GuestSpec {
    let path = dir.join("CLOUDHV.fd");
    std::fs::write(&path, firmware()).unwrap();
    let mut spec = firmware_spec(Kernel::CloudHv, &path);
    spec.disks = vec![
        disk(dir, "system", false),
        disk(dir, "cdrom0", true),
        disk(dir, DiskSpec::UEFI_VARIABLES, false),
    ];
    spec
}

/// Asks the guest for its next line.
fn next(guest: &mut Running) -> String {
    assert_eq!(guest.guest.serial().offer(b"?"), 1);
    guest.line("")
}

#[test]
fn a_guest_goes_on_in_its_machine_when_it_is_restored_and_begins_again_when_it_is_reset() {
    let place = tempfile::tempdir().unwrap();
    let spec = with_firmware(place.path());
    for (name, processor, lazy) in [
        ("host", ProcessorChoice::Auto, false),
        ("software", ProcessorChoice::Software, true),
    ] {
        let mut original = Running::build_with(&spec, on(processor)).resumed();
        assert!(original.guest.screen().is_none());
        // The firmware knows its machine by the host bridge 8086:0d57.
        assert_eq!(next(&mut original), "\x57a", "{name}");
        assert_eq!(next(&mut original), "\x57b", "{name}");
        let dir = place.path().join(name);
        original.guest.snapshot(&dir).unwrap();
        drop(original);

        let mut restored = Running::restore(&dir, lazy, on(processor)).resumed();
        assert_eq!(next(&mut restored), "\x57c", "{name}");
        restored.guest.reset().unwrap();
        assert_eq!(next(&mut restored), "\x57a", "{name}");
    }
    let variables = std::fs::read(place.path().join(DiskSpec::UEFI_VARIABLES)).unwrap();
    assert!(variables.iter().all(|byte| *byte == 0));
}

#[test]
fn a_guest_moves_to_the_same_machine_and_to_no_other() {
    let place = tempfile::tempdir().unwrap();
    let spec = with_firmware(place.path());
    let mut source = Running::start(&spec);
    assert_eq!(next(&mut source), "\x57a");
    source.guest.pause().unwrap();
    let state = source.guest.save().unwrap();

    let mut other = spec.clone();
    other.boot.kernel = Kernel::Firmware("OVMF_CODE_4M.fd".into());
    let other = Running::build_waiting(&other);
    let error = other.guest.take_state(&state).unwrap_err().coded();
    assert_eq!(error.code(), ErrorCode::SnapshotInvalid);
    assert!(error.to_string().contains("screens"), "{error}");
    drop(other);

    let mut target = source.successor(&spec);
    target.guest.take_state(&state).unwrap();
    source.guest.relinquish().unwrap();
    target.guest.resume().unwrap();
    assert_eq!(next(&mut target), "\x57b");
}

#[test]
fn firmware_of_the_other_kind_is_refused_at_a_start() {
    let place = tempfile::tempdir().unwrap();
    let mut spec = with_firmware(place.path());
    let Kernel::CloudHv(path) = spec.boot.kernel.clone() else {
        unreachable!("it has this firmware")
    };
    spec.boot.kernel = Kernel::Firmware(path.clone());
    assert_eq!(refusal(&spec).code(), ErrorCode::KernelImage);
    let mut volume = vec![0; 4096];
    volume[40..44].copy_from_slice(b"_FVH");
    std::fs::write(&path, volume).unwrap();
    spec.boot.kernel = Kernel::CloudHv(path);
    assert_eq!(refusal(&spec).code(), ErrorCode::KernelImage);
}
