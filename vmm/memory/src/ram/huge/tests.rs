//! Transparent huge pages on the running kernel.

use std::os::fd::AsRawFd;
use std::sync::mpsc;

use godwit_testkit::{observed, until};

use super::*;
use crate::layout::Platform;
use crate::post_copy::{self, Arrival, PostCopy, PostCopyError};

/// Eight blocks and a short one.
const SIZE: u64 = 8 * HUGE_2M + 3 * PAGE_SIZE;
const PATIENCE: Duration = Duration::from_secs(60);

fn adopt(file: std::fs::File) -> GuestRam {
    GuestRam::adopt(Platform::Direct, file, SIZE, HugePages::Transparent).unwrap()
}

/// Memory on a tmpfs and in a memfd, whose first two blocks are huge pages full of ones.
fn both_kinds() -> Vec<Arc<GuestRam>> {
    let kinds = [HugePages::Transparent, HugePages::None]
        .into_iter()
        .filter_map(|kind| {
            let ram = adopt(backing::create(SIZE, kind).unwrap());
            ram.fill(0, &vec![1; 2 * HUGE_2M as usize]).unwrap();
            if huge_blocks(&ram) != 2 || post_copy::check().is_err() {
                godwit_testkit::skipped!("no transparent huge pages or no userfaultfd");
                return None;
            }
            Some(Arc::new(ram))
        });
    kinds.collect()
}

fn huge_blocks(ram: &GuestRam) -> u64 {
    let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
    let from = maps
        .find(&format!("\n{:x}-", ram.slots()[0].host_address))
        .unwrap();
    let line = maps[from..]
        .lines()
        .find_map(|line| line.strip_prefix("ShmemPmdMapped:"));
    let kib = line.unwrap().split_whitespace().next().unwrap();
    kib.parse::<u64>().unwrap() / 2048
}

fn await_huge_blocks(ram: &GuestRam, count: u64) {
    until(&format!("{count} pages are huge"), || {
        observed(huge_blocks(ram) == count, huge_blocks(ram))
    });
    assert_eq!(ram.resident_bytes(), count * HUGE_2M);
}

fn byte(ram: &GuestRam, page: u64) -> u8 {
    let mut byte = [0xff];
    ram.read(page * PAGE_SIZE, &mut byte).unwrap();
    byte[0]
}

/// Runs a post-copy of `pages`, and checks that an access to each waits for its content.
fn assert_missing(ram: &Arc<GuestRam>, pages: &[u64]) {
    let (sender, faults) = mpsc::channel();
    let runs = pages.iter().map(|&page| (page, 1));
    let post_copy = PostCopy::start(ram, runs, move |arrival| drop(sender.send(arrival))).unwrap();
    for &page in pages {
        let ram = ram.clone();
        let reader = thread::spawn(move || byte(&ram, page));
        assert!(matches!(faults.recv_timeout(PATIENCE), Ok(Arrival::Fault(at)) if at == page));
        post_copy.install(page, &[9; 4096], |_, _| {}).unwrap();
        assert_eq!(reader.join().unwrap(), 9);
    }
}

#[test]
fn a_memfd_is_aligned_for_huge_pages_while_other_threads_map_memory() {
    let map_many = || {
        let all = (0..500).map(|_| adopt(backing::create(SIZE, HugePages::None).unwrap()));
        let mut kept = std::collections::VecDeque::new();
        for ram in all {
            assert_eq!(ram.slots()[0].host_address % HUGE_2M, 0);
            kept.push_front(ram);
            kept.truncate(20);
        }
    };
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(map_many);
        }
    });
}

#[test]
fn written_memory_becomes_huge_and_reading_allocates_nothing() {
    for ram in both_kinds() {
        ram.resume_huge_pages();
        ram.write(5 * HUGE_2M + 7, &[3]).unwrap();
        let mut all = vec![0xff; SIZE as usize];
        ram.read(0, &mut all).unwrap();
        let mut expected = vec![0; SIZE as usize];
        expected[..2 * HUGE_2M as usize].fill(1);
        expected[5 * HUGE_2M as usize + 7] = 3;
        assert!(all == expected);
        await_huge_blocks(&ram, 3);
    }
}

#[test]
fn zeros_free_whole_huge_pages_and_split_none() {
    for ram in both_kinds() {
        ram.zero(3 * PAGE_SIZE, PAGE_SIZE).unwrap();
        ram.zero(511 * PAGE_SIZE, 600 * PAGE_SIZE).unwrap();
        let found = [2, 3, 4, 510, 511, 512, 1023, 1024].map(|page| byte(&ram, page));
        assert_eq!(found, [1, 0, 1, 1, 0, 0, 0, 0]);
        assert_eq!((huge_blocks(&ram), ram.resident_bytes()), (1, HUGE_2M));
        assert!(ram.zero(SIZE, PAGE_SIZE).is_err());
    }
}

#[test]
fn no_huge_page_is_created_after_a_stop() {
    for ram in both_kinds() {
        ram.stop_huge_pages();
        ram.write(5 * HUGE_2M, &[3]).unwrap();
        assert_eq!(collapse_pass(&Arc::downgrade(&ram)), None);
        assert_eq!(ram.resident_bytes(), 2 * HUGE_2M + PAGE_SIZE);
    }
}

#[test]
fn nothing_fills_a_discarded_page_and_huge_pages_return_afterwards() {
    for ram in both_kinds() {
        let other = adopt(ram.file().try_clone().unwrap());
        PostCopy::give_up(&ram, [(700, 1), (1100, 1), (1600, 1)]).unwrap();
        ram.fill(1101 * PAGE_SIZE, &[2; 4096]).unwrap();
        ram.write(1601 * PAGE_SIZE, &[3]).unwrap();
        // khugepaged runs the same code, for any process that maps the file.
        assert!(other.collapse(HUGE_2M).is_err());
        assert_missing(&ram, &[700, 1100, 1600]);
        ram.resume_huge_pages();
        await_huge_blocks(&ram, 4);
        let found = [699, 700, 1099, 1100, 1101, 1601].map(|page| byte(&ram, page));
        assert_eq!(found, [1, 9, 0, 9, 2, 3]);
    }
}

#[test]
fn a_page_of_a_pinned_huge_page_is_discarded() {
    for ram in both_kinds() {
        let (_reader, writer) = io::pipe().unwrap();
        let page = libc::iovec {
            iov_base: ram.host_range(HUGE_2M).0 as *mut libc::c_void,
            iov_len: 4096,
        };
        // SAFETY: the kernel only takes a reference to the page, which is mapped.
        let pinned = unsafe { libc::vmsplice(writer.as_raw_fd(), &raw const page, 1, 0) };
        assert_eq!(pinned, 4096);
        ram.punch(700 * PAGE_SIZE, PAGE_SIZE).unwrap();
        if ram.is_untouched(700 * PAGE_SIZE, PAGE_SIZE) {
            godwit_testkit::skipped!("vmsplice does not pin pages on this kernel");
        }
        PostCopy::give_up(&ram, [(511, 1), (700, 1), (900, 1)]).unwrap();
        assert_missing(&ram, &[511, 700, 900]);
        assert_eq!(
            (0..1024).filter(|&page| byte(&ram, page) == 1).count(),
            1021
        );
    }
}

#[test]
fn the_last_page_of_a_short_block_is_discarded() {
    for ram in both_kinds() {
        let last = SIZE / PAGE_SIZE - 1;
        ram.fill(SIZE - 8192, &[4; 8192]).unwrap();
        PostCopy::give_up(&ram, [(last, 1)]).unwrap();
        assert_missing(&ram, &[last]);
        assert_eq!(byte(&ram, last - 1), 4);
    }
}

#[test]
fn post_copy_does_not_start_if_a_missing_page_exists() {
    for ram in both_kinds() {
        PostCopy::give_up(&ram, [(512, 512)]).unwrap();
        adopt(ram.file().try_clone().unwrap())
            .write(HUGE_2M, &[0])
            .unwrap();
        let started = PostCopy::start(&ram, [(512, 512)], |_| {});
        assert!(matches!(started, Err(PostCopyError::Missing(_))));
    }
}
