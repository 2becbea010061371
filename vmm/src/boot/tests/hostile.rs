//! Images, initrds and command lines that must be refused, each with cause and fix.

use linux_loader::bootparam::setup_header;
use proptest::prelude::*;

use super::*;
use crate::opened::OpenedFiles;

fn refused(kernel: &[u8]) -> String {
    refusal(Guest::new(64 << 20).load(kernel))
}

#[track_caller]
fn assert_refused(kernel: &[u8], complaint: &str) {
    let text = refused(kernel);
    assert!(text.contains(complaint), "{text}");
}

/// As [`assert_refused`], for the small ELF after a `change`.
#[track_caller]
fn elf_refused(complaint: &str, change: impl FnOnce(&mut Elf)) {
    let mut elf = Elf::small();
    change(&mut elf);
    assert_refused(&elf.bytes(), complaint);
}

#[track_caller]
fn bzimage_refused(complaint: &str, change: impl FnOnce(&mut setup_header)) {
    assert_refused(&bzimage_with(change), complaint);
}

#[test]
fn files_that_are_not_kernels_are_named() {
    let mut arm64 = vec![0; 64];
    arm64[0x38..0x3c].copy_from_slice(b"ARM\x64");
    let mut disk = vec![0; 512];
    disk[510..].copy_from_slice(b"\x55\xaa");
    let cases: [(&[u8], &str); 9] = [
        (b"\x1f\x8b\x08\0", "a gzip file"),
        (b"\x28\xb5\x2f\xfd\0", "a zstd file"),
        (&arm64, "an arm64 Image"),
        (b"070701", "a cpio archive"),
        (b"#!/bin/sh", "a script"),
        (b"MZ\0\0", "an EFI or Windows executable"),
        (&disk, "a boot sector or raw disk image"),
        (b"\x01\x02\x03\x04\x05", "data starting with 01 02 03 04"),
        (b"x", "data starting with 78 00 00 00"),
    ];
    for (image, what) in cases {
        let text = refused(image);
        assert!(text.contains(what), "{text}");
        assert!(text.contains("; "), "names a fix: {text}");
    }
}

#[test]
fn an_empty_or_missing_kernel_is_named() {
    assert!(refused(b"").contains("the kernel is empty"));
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("vmlinuz");
    let missing = open_kernel(&path, &OpenedFiles::default()).unwrap_err();
    assert_eq!(
        missing.to_string(),
        format!(
            "cannot open kernel {}; check the path and its permissions",
            path.display()
        )
    );
    let error = open_kernel(directory.path(), &OpenedFiles::default()).unwrap_err();
    assert!(matches!(error, BootError::NotAFile { .. }), "{error}");
}

#[test]
fn a_pipe_is_refused_without_waiting_for_a_writer() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("pipe");
    let made = std::process::Command::new("mkfifo").arg(&path).status();
    assert!(made.unwrap().success());
    let error = open_initrd(&path, &OpenedFiles::default()).unwrap_err();
    assert!(matches!(error, BootError::NotAFile { .. }), "{error}");
}

#[test]
fn an_elf_for_another_machine_is_named() {
    elf_refused("an ELF for machine 183", |elf| elf.header.e_machine = 183);
    elf_refused("a 32-bit ELF", |elf| elf.header.e_ident[4] = 1);
    elf_refused("a big-endian ELF", |elf| elf.header.e_ident[5] = 2);
    let linked = "a dynamically linked executable";
    elf_refused(linked, |elf| elf.programs[0].p_type = 3);
}

#[test]
fn an_elf_cut_anywhere_is_refused() {
    let whole = Elf::small().pvh(LOAD).bytes();
    let guest = Guest::new(16 << 20);
    guest.load(&whole).unwrap();
    for len in (0..whole.len()).step_by(7).chain([whole.len() - 1]) {
        let text = refusal(guest.load(&whole[..len]));
        if len >= 4 {
            assert!(text.contains("truncated"), "{len}: {text}");
        }
    }
}

#[test]
fn segments_outside_of_low_ram_are_refused() {
    let end = 64 << 20;
    let page = [0x90; 4096];
    for (start, len) in [
        (0, 4096),
        (boot::PAGE_TABLES, 4096),
        (boot::HIGH_MEMORY_START - 1, 4096),
        (end - 4095, 4096),
        (end, 4096),
        (0xe000_0000, 4096),
        (1 << 32, 4096),
        (u64::MAX - 4095, 4096),
        (u64::MAX, 4096),
        (LOAD + 0x10_0000, u64::MAX),
    ] {
        let text = refused(&Elf::small().segment(start, &page, len).bytes());
        assert!(text.contains("does not fit in RAM"), "{start:#x}: {text}");
    }
    let fits = Elf::small().segment(end - 4096, &page, 4096).bytes();
    Guest::new(end).load(&fits).unwrap();
}

#[test]
fn a_segment_in_the_pci_hole_is_refused_though_ram_lies_on_both_sides() {
    let guest = Guest::new(5 << 30);
    let page = [0x90; 4096];
    for (start, len) in [
        (0xc000_0000, 4096),
        (0xbfff_f000, 8192),
        (0xfec0_0000, 4096),
        (LOAD + 0x10_0000, 4 << 30),
    ] {
        let text = refusal(guest.load(&Elf::small().segment(start, &page, len).bytes()));
        assert!(text.contains("does not fit in RAM"), "{start:#x}: {text}");
    }
}

#[test]
fn elf_headers_that_contradict_themselves_are_refused() {
    elf_refused("larger in the file", |elf| elf.programs[0].p_memsz = 4095);
    let far = u64::MAX - 5000;
    elf_refused("truncated", |elf| elf.programs[0].p_offset = far);
    elf_refused("truncated", |elf| elf.header.e_phoff = u64::MAX - 8);
    elf_refused("overlap the ELF header", |elf| elf.header.e_phoff = 8);
    elf_refused("unknown size", |elf| elf.header.e_phentsize = 32);
    elf_refused("no program headers", |elf| elf.programs.clear());
    let many = vec![Elf::small().programs[0]; 65];
    elf_refused("more than 64", |elf| elf.programs = many);
    elf_refused("overlap", |elf| elf.programs.push(elf.programs[0]));
    let with_notes = |notes: &[u8]| Elf::small().notes(notes).bytes();
    assert_refused(&with_notes(&vec![0; 65537]), "notes are larger");
    assert_refused(&with_notes(&note(b"Xen\0", 18, &[1, 2])), "32-bit address");
    assert_refused(&Elf::small().pvh(1 << 32).bytes(), "32-bit address");
}

#[test]
fn an_entry_outside_of_the_loaded_bytes_is_refused() {
    let outside = "is outside the loaded segments";
    for entry in [0, LOAD - 1, LOAD + 4096, LOAD + 8192, u64::MAX] {
        elf_refused(outside, |elf| elf.header.e_entry = entry);
    }
    assert_refused(&Elf::small().pvh(LOAD + 4096).bytes(), outside);
}

#[test]
fn bzimages_that_cannot_be_entered_in_64_bit_mode_are_refused() {
    bzimage_refused("boot protocol 2.11", |header| header.version = 0x020b);
    bzimage_refused("no 64-bit entry point", |header| header.xloadflags = 0);
    bzimage_refused("zImage", |header| header.loadflags = 0);
}

#[test]
fn bzimages_with_absurd_headers_are_refused() {
    for pref_address in [1 << 30, 0xffff_f000, u64::MAX - 4096, u64::MAX] {
        let text = refused(&bzimage_with(|header| header.pref_address = pref_address));
        assert!(
            text.contains("needs RAM") || text.contains("end of the address space"),
            "{text}"
        );
    }
    let more = "give the VM at least 4112 MiB";
    bzimage_refused(more, |header| header.init_size = u32::MAX);
    for bytes in [0, 3] {
        bzimage_refused("power of two", |header| header.kernel_alignment = bytes);
    }
    bzimage_refused("below 1 MiB", |header| {
        header.relocatable_kernel = 0;
        header.pref_address = 0x1000;
    });
}

#[test]
fn a_bzimage_cut_short_is_refused() {
    let whole = bzimage(header());
    for len in [0x206, 0x26b, 0x26c, 1024, 1024 + 0x200, whole.len() - 16] {
        let text = refused(&whole[..len]);
        assert!(text.contains("truncated"), "{len:#x}: {text}");
    }
}

#[test]
fn an_initrd_that_is_empty_or_does_not_fit_is_refused_with_sizes() {
    let guest = Guest::new(16 << 20);
    let kernel = Elf::small().pvh(LOAD).bytes();
    let text = refusal(guest.load_with(&kernel, Some(&mut file_of(b"")), ""));
    assert!(text.contains("the initrd is empty"), "{text}");

    let room = (16 << 20) - (LOAD + 8192);
    let mut initrd = tempfile::tempfile().unwrap();
    initrd.set_len(room + 1).unwrap();
    let text = refusal(guest.load_with(&kernel, Some(&mut initrd), ""));
    assert!(text.contains(&format!("{} bytes", room + 1)), "{text}");
    assert!(text.contains(&format!("{room} bytes")), "{text}");
    initrd.set_len(room).unwrap();
    guest
        .load_with(&kernel, Some(&mut initrd), "")
        .expect("fits exactly");
}

#[test]
fn command_lines_that_a_kernel_cannot_take_are_refused() {
    let max = boot::CMDLINE_MAX - 1;
    Cmdline::new(&"x".repeat(max)).unwrap();
    let text = Cmdline::new(&"x".repeat(max + 1)).unwrap_err().to_string();
    assert!(text.contains("2048 bytes"), "{text}");
    assert!(text.contains("the limit is 2047"), "{text}");
    for (line, complaint) in [
        ("a\0b", "0x00 at offset 1"),
        ("naïve", "0xc3 at offset 2"),
        ("a\nb", "0x0a at offset 1"),
        ("a\x7f", "0x7f at offset 1"),
    ] {
        let text = Cmdline::new(line).unwrap_err().to_string();
        assert!(text.contains(complaint), "{text}");
    }

    let short = bzimage_with(|header| header.cmdline_size = 255);
    let guest = Guest::new(64 << 20);
    guest.load_with(&short, None, &"x".repeat(255)).unwrap();
    let text = refusal(guest.load_with(&short, None, &"x".repeat(256)));
    assert!(text.contains("the limit is 255"), "{text}");
}

#[test]
fn a_guest_without_ram_above_1_mib_is_refused() {
    for size in [0, 1 << 20] {
        let ram = ram_ranges(size);
        let guest = Guest {
            ram,
            ..Guest::new(16 << 20)
        };
        let text = refusal(guest.load(&Elf::small().bytes()));
        assert!(text.contains("at least 16 MiB"), "{text}");
    }
}

/// Checks that no image has changed the structures that the loader wrote below 1 MiB.
fn boot_area_is_intact(guest: &Guest, entry: &Entry) {
    let descriptor: u64 = guest.memory.value_at(entry.registers().gdt.base);
    assert_eq!(descriptor, 0);
    assert_eq!(guest.memory.bytes_at(boot::RSDP, 4096), [0xac; 4096]);
    let rip = entry.registers().general.rip;
    assert!(
        (boot::HIGH_MEMORY_START..64 << 20).contains(&rip),
        "{rip:#x}"
    );
}

fn try_image(image: &[u8]) {
    let guest = Guest::new(64 << 20);
    guest.memory.put(boot::RSDP, &[0xac; 4096]);
    match guest.load(image) {
        Ok(entry) => boot_area_is_intact(&guest, &entry),
        Err(error) => assert!(!error.to_string().contains('\n')),
    }
}

/// `image` with some of its bytes replaced, mostly in the headers and by extreme values.
fn mutated(image: Vec<u8>) -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![Just(0u8), Just(0xff), Just(0x7f), Just(0x80), any::<u8>()];
    let header = image.len().min(0x300);
    let edits = prop::collection::vec((0..header, 1usize..9, byte), 1..6);
    (Just(image), edits).prop_map(|(mut image, edits)| {
        for (at, len, byte) in edits {
            let end = (at + len).min(image.len());
            image[at..end].fill(byte);
        }
        image
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..2048)) {
        try_image(&bytes);
        try_image(&[b"\x7fELF\x02\x01\x01".as_slice(), &bytes].concat());
        let mut bzimage = bytes;
        bzimage.resize(2048, 0);
        bzimage[0x202..0x206].copy_from_slice(b"HdrS");
        try_image(&bzimage);
    }

    #[test]
    fn a_mutated_elf_never_panics_nor_leaves_its_place(image in mutated(
        Elf::small().segment(LOAD + 0x4000, &[1; 64], 128).pvh(LOAD).bytes()
    )) {
        try_image(&image);
    }

    #[test]
    fn a_mutated_bzimage_never_panics_nor_leaves_its_place(image in mutated(bzimage(header()))) {
        try_image(&image);
    }
}
