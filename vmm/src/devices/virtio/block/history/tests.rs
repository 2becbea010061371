use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;
use tempfile::NamedTempFile;

use super::super::config::BlockConfig;
use super::*;
use crate::opened::OpenedFiles;

/// Ends within a block.
const SIZE: u64 = (3 << 20) + 4096;

struct Tracked {
    _file: NamedTempFile,
    disk: Arc<Disk>,
    history: Arc<DiskHistory>,
}

impl Tracked {
    fn new() -> Self {
        let file = NamedTempFile::new().unwrap();
        file.as_file().set_len(SIZE).unwrap();
        let config = BlockConfig::writable(file.path().into());
        let disk = Arc::new(Disk::open(&config, &OpenedFiles::default()).unwrap());
        Self {
            _file: file,
            history: DiskHistory::new(&disk),
            disk,
        }
    }

    /// Zeros become a hole.
    fn write(&self, range: Range<u64>, byte: u8) {
        self.history.before_write(&self.disk, range.clone(), None);
        let (length, file) = (range.end - range.start, self.disk.file());
        let written = match byte {
            0 => self.disk.write_zeroes(range.start, length, true),
            _ => file.write_all_at(&vec![byte; length as usize], range.start),
        };
        written.unwrap();
    }

    fn content(&self) -> Vec<u8> {
        let mut content = vec![0; SIZE as usize];
        self.disk.read_exact_at(&mut content, 0).unwrap();
        content
    }

    fn capture(&self) -> PointInTime {
        let scratch = tempfile::tempfile().unwrap();
        scratch.set_len(SIZE).unwrap();
        self.history.capture(scratch)
    }
}

/// Reads the next two blocks, as the session of a capture does.
fn read_on(point: &PointInTime, copy: &mut Vec<u8>) {
    let range = copy.len() as u64..(copy.len() as u64 + 2 * BLOCK_BYTES).min(SIZE);
    copy.resize(range.end as usize, 0);
    if !range.is_empty() && point.zeros_until(range.start).unwrap() < range.end {
        point
            .read(range.start, &mut copy[range.start as usize..])
            .unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn a_clone_of_a_disk_in_use_equals_the_moment_once_the_saved_ranges_are_restored(
        steps in prop::collection::vec((0..4_u8, 0..SIZE / 512, prop_oneof![1..20_u64, 1..600_u64]), 1..60),
    ) {
        let (tracked, scratch) = (Tracked::new(), tempfile::tempfile().unwrap());
        tracked.write(SIZE / 3 / 512 * 512..SIZE, 9);
        scratch.set_len(SIZE).unwrap();
        let (point, then) = (tracked.history.capture(scratch.try_clone().unwrap()), tracked.content());
        for (kind, sector, sectors) in steps {
            let range = sector * 512..((sector + sectors) * 512).min(SIZE);
            match kind {
                3 if tracked.history.may_discard(range.clone()) => tracked.disk.discard(range.start, range.end - range.start).unwrap(),
                _ => tracked.write(range, kind),
            }
        }
        let (mut clone, mut next) = (tracked.content(), Some(0));
        while let Some(offset) = next {
            let (ranges, is_last) = point.saved_from(offset).unwrap();
            next = ranges.last().map(|last| last.end).filter(|_| !is_last);
            for range in ranges {
                scratch.read_exact_at(&mut clone[range.start as usize..range.end as usize], range.start).unwrap();
            }
        }
        prop_assert!(clone == then);
    }

    #[test]
    fn every_reader_sees_its_moment_and_every_change_since_is_tracked(
        steps in prop::collection::vec((0..12_u8, 0..SIZE / 512, prop_oneof![1..20_u64, 1..600_u64]), 1..120),
    ) {
        let tracked = Tracked::new();
        let mut readers = Vec::new();
        for (kind, sector, sectors) in steps {
            let range = sector * 512..((sector + sectors) * 512).min(SIZE);
            match kind {
                0..4 => tracked.write(range, kind),
                4 if tracked.history.may_discard(range.clone()) => tracked.disk.discard(range.start, range.end - range.start).unwrap(),
                5 if readers.len() < 3 => readers.push((tracked.capture(), tracked.content(), Vec::new())),
                _ => readers.iter_mut().skip(usize::from(kind % 3)).for_each(|(point, _, copy)| read_on(point, copy)),
            }
        }
        let (now, generations) = (tracked.content(), tracked.history.generations());
        for (point, then, mut copy) in readers {
            while copy.len() < then.len() {
                read_on(&point, &mut copy);
            }
            prop_assert!(copy == then);
            for ((now, then), generation) in now.chunks(1 << 20).zip(then.chunks(1 << 20)).zip(&generations) {
                prop_assert!(now == then || *generation > point.number());
            }
        }
    }
}

#[test]
fn a_concurrent_writer_never_shows_through() {
    let (tracked, is_done) = (Tracked::new(), AtomicBool::new(false));
    tracked.write(0..SIZE, 1);
    let (point, mut copy) = (tracked.capture(), Vec::new());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let offsets = (0..SIZE)
                .step_by(4096)
                .cycle()
                .take_while(|_| !is_done.load(Ordering::Relaxed));
            offsets.for_each(|offset| {
                tracked.write(offset..offset + 4096, (offset / 4096 % 2 * 2) as u8);
            });
        });
        while copy.len() < SIZE as usize {
            read_on(&point, &mut copy);
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert!(copy.iter().all(|byte| *byte == 1));
}

#[test]
fn a_full_scratch_file_or_a_migration_fails_the_reader_and_not_the_guest() {
    let tracked = Tracked::new();
    tracked.write(0..SIZE, 1);
    let full = tracked
        .history
        .capture(File::options().write(true).open("/dev/full").unwrap());
    let other = tracked.capture();
    tracked.write(0..512, 2);
    assert_eq!(tracked.content()[0], 2);
    let mut block = vec![0; BLOCK_BYTES as usize];
    let error = full.read(BLOCK_BYTES, &mut block).unwrap_err();
    assert!(error.to_string().contains("No space left"));
    other.read(0, &mut block).unwrap();
    assert!(block[0] == 1 && other.read(0, &mut block).is_err());
    tracked.history.abandon();
    let error = other.read(BLOCK_BYTES, &mut block).unwrap_err();
    assert!(error.to_string().contains("migrated"));
}

#[test]
fn a_small_write_copies_only_its_pages_unless_its_block_is_busy_or_the_table_is_full() {
    let tracked = Tracked::new();
    tracked.write(0..SIZE, 1);
    let scratch = tempfile::tempfile().unwrap();
    scratch.set_len(SIZE).unwrap();
    let point = tracked.history.capture(scratch.try_clone().unwrap());
    let saved_bytes = || {
        let mut content = vec![0; SIZE as usize];
        scratch.read_exact_at(&mut content, 0).unwrap();
        content.iter().map(|byte| u64::from(*byte)).sum::<u64>()
    };
    let limit = MAX_PARTLY_SAVED as u64;
    for block in (0..limit).chain(0..limit) {
        tracked.write(block * BLOCK_BYTES + 4608..block * BLOCK_BYTES + 8704, 2);
    }
    assert_eq!(saved_bytes(), limit * 2 * PAGE_BYTES);
    tracked.write(limit * BLOCK_BYTES..limit * BLOCK_BYTES + 512, 2);
    assert_eq!(saved_bytes(), limit * 2 * PAGE_BYTES + BLOCK_BYTES);
    for (page, added) in [(5, 1), (5, 1), (7, 14)] {
        let offset = 2 * BLOCK_BYTES + page * PAGE_BYTES;
        tracked.write(offset..offset + 512, 2);
        assert_eq!(
            saved_bytes(),
            (limit * 2 + added) * PAGE_BYTES + BLOCK_BYTES
        );
    }

    point.skip(0..BLOCK_BYTES).unwrap();
    assert!(point.read(0, &mut vec![0; BLOCK_BYTES as usize]).is_err());
    let mut rest = vec![0; (SIZE - BLOCK_BYTES) as usize];
    point.read(BLOCK_BYTES, &mut rest).unwrap();
    assert!(rest.iter().all(|byte| *byte == 1));
}
