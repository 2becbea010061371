//! The RAM of a guest, without a machine.

use super::*;

#[test]
fn memory_is_filled_across_the_hole_while_another_thread_has_the_file() {
    let ram = GuestRam::allocate(4 << 30, HugePages::None).unwrap();
    let bytes: Vec<u8> = (0..1 << 17).map(|at| (at % 251) as u8).collect();
    let offset = ram.slots()[0].len - (1 << 16);
    let _other = ram.filling.lock().unwrap();
    ram.fill(offset, &bytes).unwrap();
    let mut found = vec![0; bytes.len()];
    ram.file().read_exact_at(&mut found, offset).unwrap();
    assert!(found == bytes);
}

#[test]
fn memory_is_adopted_only_from_a_file_that_cannot_shrink() {
    let here = GuestRam::allocate(MIN_BYTES, HugePages::None).unwrap();
    here.write(4096, b"both see this").unwrap();
    let handed = || here.file().try_clone().unwrap();
    let there = GuestRam::adopt(Platform::Direct, handed(), MIN_BYTES, HugePages::None).unwrap();
    let mut seen = [0; 13];
    there.read(4096, &mut seen).unwrap();
    assert_eq!(&seen, b"both see this");
    assert!(handed().set_len(4096).is_err());

    let other_size = GuestRam::adopt(Platform::Direct, handed(), 2 * MIN_BYTES, HugePages::None);
    assert!(matches!(other_size, Err(MemoryError::Foreign { .. })));
    let unsealed = tempfile::tempfile().unwrap();
    unsealed.set_len(MIN_BYTES).unwrap();
    let unsealed = GuestRam::adopt(Platform::Direct, unsealed, MIN_BYTES, HugePages::None);
    assert!(matches!(unsealed, Err(MemoryError::Foreign { .. })));
}

#[test]
fn memory_is_zero_and_keeps_what_is_written_on_both_sides_of_the_hole() {
    let ram = GuestRam::allocate(4 << 30, HugePages::None).unwrap();
    let word = |address| ram.memory().read_obj::<u64>(GuestAddress(address));
    for address in [0, 0xbfff_fff8, 0x1_0000_0000, 0x1_3fff_fff8] {
        assert_eq!(word(address).unwrap(), 0);
        let written = ram.memory().write_obj(address + 1, GuestAddress(address));
        written.unwrap();
        assert_eq!(word(address).unwrap(), address + 1);
    }
    assert!(word(0xc000_0000).is_err());
    assert!(word(0x1_4000_0000).is_err());
}

#[test]
fn no_memory_is_in_a_core_dump() {
    let ram = GuestRam::allocate(4 << 30, HugePages::None).unwrap();
    let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
    for slot in ram.slots() {
        // Flags are the last line of a mapping (proc(5)); `dd` means "do not dump".
        let from = maps.find(&format!("\n{:x}-", slot.host_address)).unwrap();
        let flags = maps[from..]
            .lines()
            .find(|line| line.starts_with("VmFlags"));
        let flags = flags.unwrap();
        assert!(flags.split_whitespace().any(|flag| flag == "dd"), "{flags}");
    }
}

#[test]
fn the_memory_file_holds_the_ranges_one_after_the_other() {
    let ram = GuestRam::allocate(4 << 30, HugePages::None).unwrap();
    let first_pages = ram.slots().iter().map(|slot| slot.first_page);
    assert_eq!(first_pages.collect::<Vec<_>>(), [0, 0xc_0000]);
}

#[test]
fn memory_is_read_and_written_across_the_hole_and_never_past_its_end() {
    let ram = GuestRam::allocate(4 << 30, HugePages::None).unwrap();
    let hole = 0xc000_0000;
    ram.write(hole - 2, &[1, 2, 3, 4]).unwrap();
    let low: [u8; 2] = ram.memory().read_obj(GuestAddress(hole - 2)).unwrap();
    let high: [u8; 2] = ram.memory().read_obj(GuestAddress(0x1_0000_0000)).unwrap();
    assert_eq!((low, high), ([1, 2], [3, 4]));
    let mut back = [0; 6];
    ram.read(hole - 3, &mut back).unwrap();
    assert_eq!(back, [0, 1, 2, 3, 4, 0]);
    assert!(ram.read((4 << 30) - 1, &mut back).is_err());
    assert!(ram.write(u64::MAX, &[0]).is_err());
}

#[test]
fn what_is_filled_through_the_file_is_in_memory_and_never_past_its_end() {
    let ram = GuestRam::allocate(MIN_BYTES, HugePages::None).unwrap();
    ram.fill(PAGE_SIZE - 1, &[1, 2]).unwrap();
    let here: [u8; 4] = ram.memory().read_obj(GuestAddress(PAGE_SIZE - 2)).unwrap();
    assert_eq!(here, [0, 1, 2, 0]);
    assert!(ram.fill(MIN_BYTES - 1, &[1, 2]).is_err());
    assert!(ram.fill(u64::MAX, &[1]).is_err());
    assert_eq!(ram.file.metadata().unwrap().len(), MIN_BYTES);
}

#[test]
fn absurd_sizes_are_refused() {
    for bytes in [
        0,
        4096,
        MIN_BYTES - PAGE_SIZE,
        MIN_BYTES + 1,
        MAX_BYTES + PAGE_SIZE,
    ] {
        assert!(matches!(
            GuestRam::allocate(bytes, HugePages::None),
            Err(MemoryError::Size { .. })
        ));
    }
    assert!(matches!(
        GuestRam::allocate(MIN_BYTES + PAGE_SIZE, HugePages::Huge2M),
        Err(MemoryError::Size {
            page_bytes: HUGE_2M,
            ..
        })
    ));
}

#[test]
fn missing_huge_pages_are_reported_with_how_many_to_reserve() {
    let error = match GuestRam::allocate(MAX_BYTES, HugePages::Huge2M) {
        Ok(_) => return godwit_testkit::skipped!("this host has a terabyte of huge pages"),
        Err(error) => error,
    };
    assert!(matches!(
        error,
        MemoryError::HugePages { pages: 524_288, .. } | MemoryError::Create { .. }
    ));
}
