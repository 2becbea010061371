//! The SATA CD-ROM drive of a PC, and its legacy interrupt.

use godwit_proto::device::{Connection, DiskBus, Requested};
use godwit_proto::pc::MachineType;

use super::*;

/// Firmware that stores pairs of an address and a value, up to address 0, and then prints a dot whenever it has been woken.
const MAIN: &[&[u8]] = &[
    b"\x2e\x0f\x01\x16\x00\x01\xb0\x01\x0f\x22\xc0", // lgdt cs:[0x100]; mov al, 1; mov cr0, eax
    b"\xbb\x08\x00\x8e\xe3\x48\x0f\x22\xc0",         // mov bx, 8; mov fs, bx; dec ax; mov cr0, eax
    b"\xbc\x00\x70\xbe\x10\x01",                     // mov sp, 0x7000; mov si, 0x110
    b"\x2e\x66\xad\x66\x93\x2e\x66\xad",             // next: cs lodsd; xchg ebx, eax; cs lodsd
    b"\x64\x67\x66\x89\x03\x66\x85\xdb\x75\xee",     // mov fs:[ebx], eax; test ebx, ebx; jnz next
    b"\xfb\xf4\xb0\x2e\xee\xeb\xfa", // sti; idle: hlt; mov al, '.'; out dx, al; jmp idle
];
/// Its interrupt handler prints `i`, waits for a key, and acknowledges the events whose bits the key has.
const HANDLER: &[&[u8]] = &[
    b"\xba\xf8\x03\xb0\x69\xee",     // mov dx, 0x3f8; mov al, 'i'; out dx, al
    b"\xb2\xfd\xec\xa8\x01\x74\xfb", // mov dl, 0xfd; wait: in al, dx; test al, 1; jz wait
    b"\xb2\xf8\xec\x64\x67\xa2\x10\x01\x10\xc0", // mov dl, 0xf8; in al, dx; mov fs:[PxIS], al
    b"\x64\x67\x66\x89\x1d\xb0\x00\xe0\xfe", // mov fs:[EOI], ebx
    // A KVM that emulates real mode repeats the interrupt a few instructions late, so always return to the one after `hlt`.
    b"\x58\x6a\x2e\xcf", // pop ax; push idle + 1; iret
];
/// A GDT with a flat data segment, and its own address in the first entry.
const GDT: &[u8] = b"\x0f\x00\x00\x01\x0f\x00\x00\x00\xff\xff\x00\x00\x00\x93\xcf\x00";
const STORES: &[[u32; 2]] = &[
    // The handler of vector 0x40, the local APIC, and level-triggered pin 21.
    [0x100, 0xf000_0040],
    [0xfee0_00f0, 0x1ff],
    [0xfec0_0000, 0x10 + 2 * 21],
    [0xfec0_0010, 0xa040],
    // The command register of slot 1; GHC, PxIE, PxCMD and PxCI. The command is all zeros, and is aborted.
    [0xe000_8004, 6],
    [0xc010_0004, 2],
    [0xc010_0114, 1],
    [0xc010_0118, 1],
    [0xc010_0138, 1],
];

/// A PC with `cdrom0` on SATA in `slot`.
fn with_sata(disks: &[(&str, &str)], slot: u8) -> Option<GuestSpec> {
    let mut spec = spec(disks)?;
    spec.hardware.pc.machine = MachineType::Pc;
    let drive = Requested {
        id: "cdrom0",
        slot: Some(slot),
        connection: Connection::on(DiskBus::Sata),
    };
    spec.slots = spec.device_set().arrange(&[drive]).unwrap();
    Some(spec)
}

#[test]
fn a_legacy_interrupt_repeats_across_handovers_until_it_is_acknowledged() {
    let mut rom = vec![0; 0x1_0000];
    for (at, bytes) in [
        (0, MAIN.concat()),
        (0x40, HANDLER.concat()),
        (0x100, GDT.to_vec()),
        (
            0x110,
            STORES
                .iter()
                .flatten()
                .flat_map(|word| word.to_le_bytes())
                .collect(),
        ),
        (0xfff0, b"\xea\x00\x00\x00\xf0".to_vec()),
    ] {
        rom[at..][..bytes.len()].copy_from_slice(&bytes);
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, rom).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let Some(mut spec) = with_sata(&[("cdrom0", &echo_disk(dir.path(), 'A'))], 1) else {
        return;
    };
    spec.boot.kernel = Kernel::Bios(file.path().to_str().unwrap().into());
    for processor in [ProcessorChoice::Software, ProcessorChoice::Auto] {
        let mut pc = Pc::start_on(&spec, processor);
        // A KVM that ends interrupts as it delivers them repeats the last one.
        for key in ["0", "0", "0", "11"] {
            pc.expect("i");
            pc.hand_over();
            pc.type_in(key);
        }
        pc.expect(".");
    }
}

#[test]
fn a_sata_cd_boots_before_a_disk_in_a_lower_slot() {
    let dir = tempfile::tempdir().unwrap();
    let disk = echo_disk(dir.path(), 'A');
    let Some(spec) = with_sata(&[("cdrom0", GRUB), ("system", &disk)], 12) else {
        return;
    };
    let mut pc = Pc::start(&spec);
    pc.expect("Booting from DVD/CD");
    pc.hand_over();
    pc.expect("GRUB");
}
