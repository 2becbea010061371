use std::fs::File;
use std::os::unix::fs::FileExt;

use xxhash_rust::xxh3::xxh3_64;

use super::*;

const SIZE: u64 = 3 * REGION_BYTES + 512;

/// A sparse file whose second region is a hole, and its digests.
fn sample() -> (File, Table) {
    let (file, mut table) = (tempfile::tempfile().unwrap(), Table::of_zeros(SIZE));
    let parts = [(8192, 3 << 20), (3 * REGION_BYTES - 4096, 4096 + 512)];
    for (offset, length) in parts {
        let data = Vec::from_iter((0..length).map(|index: u32| (index % 251) as u8));
        file.write_all_at(&data, offset).unwrap();
        table.add(offset, &data);
    }
    (file, table)
}

fn failed(file: &File, table: &Table) -> Vec<u64> {
    let mut scanner = Scanner::new(Reading::Disk);
    scanner.check(file, table, &mut |_| Ok(())).unwrap()
}

#[test]
fn a_block_contributes_what_released_versions_have_stored() {
    let block = [7; 4096];
    let placed = [xxh3_64(&block), 3].map(u64::to_le_bytes);
    assert_eq!(
        contribution(3 * 4096, &block),
        xxh3_64(placed.as_flattened())
    );
}

#[test]
fn a_check_finds_changed_added_and_missing_data() {
    for (offset, region) in [(9000, 0), (REGION_BYTES + 5, 1), (SIZE - 1, 3)] {
        let (file, table) = sample();
        assert!(failed(&file, &table).is_empty());
        file.write_all_at(&[255], offset).unwrap();
        assert_eq!(failed(&file, &table), [region]);
    }
    let (file, table) = sample();
    file.set_len(0).and_then(|()| file.set_len(SIZE)).unwrap();
    assert_eq!(failed(&file, &table), [0, 2, 3]);
}

#[test]
fn an_extended_file_keeps_the_digests_that_still_hold() {
    let (file, mut table) = sample();
    file.set_len(5 * REGION_BYTES).unwrap();
    table.extend(SIZE, 5 * REGION_BYTES);
    assert_eq!(Vec::from_iter(table.regions()), [0, 1, 2, 4]);
    assert!(failed(&file, &table).is_empty());
    assert_eq!(
        table.coverage(&file, 5 * REGION_BYTES),
        (2 * REGION_BYTES, REGION_BYTES)
    );
}

#[test]
fn damaged_or_outdated_digests_are_missing_and_never_wrong() {
    let (data, table) = sample();
    let bytes = stored::encode_file(&table, &data).unwrap();
    let read = |bytes: &[u8]| {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(bytes, 0).unwrap();
        stored::read_file(&file, &data)
    };
    assert_eq!(read(&bytes), table);
    for offset in (0..bytes.len()).step_by(37) {
        let mut damaged = bytes.clone();
        damaged[offset] ^= 1;
        assert_eq!(read(&damaged).regions().count(), 0);
    }
    data.set_modified(std::time::UNIX_EPOCH).unwrap();
    assert_eq!(read(&bytes), Table::default());
}

#[test]
fn copies_are_combined_unless_a_block_is_damaged_in_all_or_too_many_differ() {
    let intact = Vec::from_iter((0..20 * 4096 + 512).map(|at: u32| (at % 251) as u8));
    let damaged = |blocks: &[usize], bit: u8| {
        let mut data = intact.clone();
        blocks.iter().for_each(|block| data[block * 4096] ^= bit);
        data
    };
    let many = Vec::from_iter(0..12);
    for (first, second, is_found) in [
        (&[1][..], &[20][..], true),
        (&[1, 2, 3], &[4, 5], true),
        (&[1, 2], &[2], false),
        (&many, &[13], false),
    ] {
        let versions = [damaged(first, 1), damaged(second, 2)];
        let found = crate::combine(
            4096,
            3 * crate::REGION_BYTES,
            crate::digest_of(3, &intact),
            &versions,
        );
        assert!(
            found == is_found.then(|| intact.clone()),
            "{first:?} {second:?}"
        );
    }
}
