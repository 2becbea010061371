//! Firmware that is loaded as an ELF.

use super::*;

/// An ELF as `CLOUDHV.fd` is one: for a 32-bit processor by its header, with a firmware volume on its second page.
fn firmware() -> Elf {
    let mut segment = vec![0x90; 8192];
    // Two program headers come before the segment in the file.
    let volume = 4096 - (64 + 2 * 56);
    segment[volume + 40..][..4].copy_from_slice(b"_FVH");
    let mut elf = Elf::small();
    elf.programs.clear();
    elf.body.clear();
    elf.header.e_machine = 3;
    elf.segment(LOAD, &segment, 8192).pvh(LOAD + 16)
}

fn load(guest: &Guest, image: &[u8]) -> Result<Entry, BootError> {
    crate::boot::cloudhv::load(&guest.memory, &guest.ram, &mut file_of(image), Some(RSDP))
}

#[test]
fn firmware_for_cloud_hypervisor_is_entered_as_a_kernel_and_finds_the_same() {
    let guest = Guest::new(5 << 30);
    let entry = load(&guest, &firmware().bytes()).unwrap();
    let expected = Entry::Pvh {
        rip: LOAD as u32 + 16,
        start_info: boot::PVH_START_INFO,
    };
    assert_eq!(entry, expected);
    let info: hvm_start_info = guest.memory.value_at(0x6000);
    assert_eq!(info.rsdp_paddr, RSDP);
    assert_eq!(info.nr_modules, 0);
    let ram = (0..u64::from(info.memmap_entries)).filter_map(|index| {
        let address = info.memmap_paddr + index * size_of::<hvm_memmap_table_entry>() as u64;
        let entry: hvm_memmap_table_entry = guest.memory.value_at(address);
        (entry.type_ == 1).then_some((entry.addr, entry.addr + entry.size))
    });
    // It places devices from 0xc0000000 on, whatever the size of memory is (edk2, `IndustryStandard/CloudHv.h`).
    let expected = [
        (0, boot::LOW_MEMORY_END),
        (1 << 20, 0xc000_0000),
        (1 << 32, 6 << 30),
    ];
    assert_eq!(ram.collect::<Vec<_>>(), expected);
}

#[test]
fn what_is_no_firmware_for_cloud_hypervisor_is_refused_by_name() {
    let guest = Guest::new(128 << 20);
    let whole = firmware().bytes();
    for len in 0..whole.len() {
        if len < 100 || len % 97 == 0 || len == whole.len() - 1 {
            let error = load(&guest, &whole[..len]).unwrap_err();
            assert_eq!(error.part(), Some(Part::Firmware), "{len}: {error}");
        }
    }
    let cut = load(&guest, &whole[..whole.len() - 100]).unwrap_err();
    let source = std::error::Error::source(&cut).unwrap().to_string();
    assert!(source.contains("truncated"), "{cut}: {source}");
    let other = |change: fn(&mut Elf)| {
        let mut elf = firmware();
        change(&mut elf);
        refusal(load(&guest, &elf.bytes()))
    };
    for text in [
        other(|elf| elf.header.e_machine = 183),
        other(|elf| elf.header.e_ident[4] = 1),
        // A kernel has no firmware volume.
        other(|elf| elf.body.fill(0x90)),
        // Without a PVH note it would be entered in another mode.
        other(|elf| elf.programs.truncate(1)),
    ] {
        assert!(text.contains("not x86-64 UEFI firmware"), "{text}");
    }
}

#[test]
fn firmware_that_is_given_as_a_kernel_is_named() {
    let text = refusal(Guest::new(128 << 20).load(&firmware().bytes()));
    assert!(text.contains("--firmware"), "{text}");
}
