//! Digests of all memory: compared at the switch, while the guest is paused (MIG-18, MIG-19), and
//! computed for memory that was retained (MIG-79).

use std::sync::Mutex;
use std::thread;

use godwit_proto::migrate::{PageRun, RunDigest};
use xxhash_rust::xxh3::Xxh3;

use super::untouched::{HOLE_PAGES, hole_at};
use crate::PageSet;
use crate::page::{DigestTable, is_zero};
use crate::ports::{GuestMemory, PAGE_BYTES, PortError};

/// The most pages in a digest, unless they are a hole: 2 MiB.
const PIECE_PAGES: u64 = 512;
/// The pages that a thread reads at once. They stay in its cache, and all threads together need only 4 MiB.
const READ_PAGES: u64 = 64;
/// The digests of so many zero pages. Computing them for all untouched memory would take half a minute per TiB.
const ZERO_DIGESTS: [(u64, u64); 2] = [
    (PIECE_PAGES, 0x94e2_6d8e_0436_4852),
    (HOLE_PAGES, 0x998e_510a_ddb2_da2d),
];
/// The most threads.
const MAX_THREADS: usize = 16;

/// The digests of `pages`, in pieces that rise by page.
pub(super) fn digests(
    memory: &dyn GuestMemory,
    pages: &PageSet,
) -> Result<Vec<RunDigest>, PortError> {
    let runs: Vec<PageRun> = pages
        .runs()
        .flat_map(|run| pieces_and_holes(memory, run))
        .collect();
    let mut digests = in_parallel(&runs, |digester, &run| {
        let digest = digester.digest(memory, run)?;
        Ok(RunDigest { run, digest })
    })?;
    digests.sort_by_key(|digest| digest.run.first);
    Ok(digests)
}

/// The number of runs whose content here has another digest.
pub(super) fn wrong(memory: &dyn GuestMemory, digests: &[RunDigest]) -> Result<u64, PortError> {
    let right = in_parallel(digests, |digester, wanted| {
        Ok(digester.digest(memory, wanted.run)? == wanted.digest)
    })?;
    Ok(right.iter().filter(|&&right| !right).count() as u64)
}

/// Enters the digests of all memory in `table` (MIG-79). Zero pages are left out, because sending them
/// costs nothing.
pub(super) fn note(memory: &dyn GuestMemory, table: &DigestTable) -> Result<(), PortError> {
    let runs: Vec<PageRun> = pieces_and_holes(memory, (0, memory.pages()))
        .filter(|run| run.count <= PIECE_PAGES)
        .collect();
    let seed = table.seed();
    in_parallel(&runs, |digester, &run| {
        if memory.is_untouched(run.first, run.count) {
            return Ok(());
        }
        for part in reads(run) {
            let bytes = digester.read(memory, part)?;
            for (page, content) in (part.first..).zip(bytes.as_chunks::<PAGE_BYTES>().0) {
                if !is_zero(content) {
                    table.note(page, seed.digest(content));
                }
            }
        }
        Ok(())
    })
    .map(drop)
}

/// Splits a run into holes of [`HOLE_PAGES`], and other pieces of at most [`PIECE_PAGES`].
fn pieces_and_holes(
    memory: &dyn GuestMemory,
    (mut first, count): (u64, u64),
) -> impl Iterator<Item = PageRun> {
    let end = first + count;
    std::iter::from_fn(move || {
        let hole = hole_at(memory, first, HOLE_PAGES.min(end - first));
        let count = PIECE_PAGES.min(end - first);
        let run = hole.unwrap_or(PageRun { first, count });
        first += run.count;
        (run.count > 0).then_some(run)
    })
}

fn reads(PageRun { first, count }: PageRun) -> impl Iterator<Item = PageRun> {
    (0..count.div_ceil(READ_PAGES)).map(move |index| PageRun {
        first: first + index * READ_PAGES,
        count: READ_PAGES.min(count - index * READ_PAGES),
    })
}

/// Does `work` on each item, in parallel on up to [`MAX_THREADS`] processors.
fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&mut Digester, &T) -> Result<R, PortError> + Sync,
) -> Result<Vec<R>, PortError> {
    let threads = thread::available_parallelism().map_or(1, |n| n.get().min(MAX_THREADS));
    let left = Mutex::new(items.iter());
    let worker = || {
        let mut digester = Digester::new();
        let mut done = Vec::new();
        loop {
            let next = match left.lock() {
                Ok(mut left) => left.next(),
                Err(_) => None,
            };
            match next {
                Some(item) => done.push(work(&mut digester, item)?),
                None => return Ok::<_, PortError>(done),
            }
        }
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (1..threads).map(|_| scope.spawn(worker)).collect();
        let mut all = worker()?;
        for worker in workers {
            all.extend(worker.join().map_err(|_| "a checksum thread failed")??);
        }
        Ok(all)
    })
}

struct Digester {
    buffer: Vec<u8>,
    zeros: Vec<u8>,
}

impl Digester {
    fn new() -> Self {
        let bytes = READ_PAGES as usize * PAGE_BYTES;
        Self {
            buffer: vec![0; bytes],
            zeros: vec![0; bytes],
        }
    }

    /// XXH3-64 with seed 0. Does not read untouched memory, so that none is allocated.
    fn digest(&mut self, memory: &dyn GuestMemory, run: PageRun) -> Result<u64, PortError> {
        if let Some((_, digest)) = ZERO_DIGESTS.iter().find(|(count, _)| *count == run.count)
            && memory.is_untouched(run.first, run.count)
        {
            return Ok(*digest);
        }
        let mut hasher = Xxh3::new();
        for piece in reads(run) {
            let bytes = piece.count as usize * PAGE_BYTES;
            if memory.is_untouched(piece.first, piece.count) {
                hasher.update(&self.zeros[..bytes]);
            } else {
                hasher.update(self.read(memory, piece)?);
            }
        }
        Ok(hasher.digest())
    }

    /// The content of at most [`READ_PAGES`] pages.
    fn read(&mut self, memory: &dyn GuestMemory, piece: PageRun) -> Result<&[u8], PortError> {
        let buffer = &mut self.buffer[..piece.count as usize * PAGE_BYTES];
        memory.read(piece.first, buffer)?;
        Ok(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_memory::ReadOnly;
    use crate::page::DigestSeed;

    /// Pages filled with their number; those divisible by 7 were never touched.
    fn numbered(pages: u64, changed: Option<u64>) -> impl GuestMemory {
        let mut memory = ReadOnly::new(pages, move |first, bytes| {
            for (page, bytes) in (first..).zip(bytes.chunks_mut(PAGE_BYTES)) {
                bytes.fill(if page % 7 == 0 { 0 } else { page as u8 });
                if changed == Some(page) {
                    bytes[4095] ^= 1;
                }
            }
        });
        memory.is_untouched = |first, count| count == 1 && first.is_multiple_of(7);
        memory
    }

    #[test]
    fn the_digests_of_zeros_are_those_that_a_peer_computes() {
        for (pages, digest) in ZERO_DIGESTS {
            let mut hasher = Xxh3::new();
            (0..pages).for_each(|_| hasher.update(&[0; PAGE_BYTES]));
            assert_eq!(hasher.digest(), digest);
        }
    }

    #[test]
    fn one_changed_byte_is_found_and_nothing_else() {
        let mut pages = PageSet::full(3000);
        pages.remove_run(1000, 13);
        pages.remove_run(1014, 6);
        let source = numbered(3000, None);
        let digests = digests(&source, &pages).unwrap();
        assert!(digests.iter().all(|d| d.run.count <= PIECE_PAGES));
        assert_eq!(digests.iter().map(|d| d.run.count).sum::<u64>(), 3000 - 19);
        assert!(digests.is_sorted_by_key(|d| d.run.first));
        assert_eq!(wrong(&source, &digests).unwrap(), 0);
        for (changed, wrongs) in [(999, 1), (2999, 1), (1003, 0)] {
            let target = numbered(3000, Some(changed));
            assert_eq!(wrong(&target, &digests).unwrap(), wrongs, "{changed}");
        }
    }

    #[test]
    fn what_is_kept_is_noted_but_for_its_zeros() {
        let memory = numbered(1000, None);
        let table = DigestTable::new(1000, DigestSeed(3));
        note(&memory, &table).unwrap();
        assert_eq!(
            table.known(1000 - 1),
            Some(DigestSeed(3).digest(&[(999 % 256) as u8; PAGE_BYTES]))
        );
        assert_eq!(table.known(70), None, "never touched");
        assert_eq!(table.known(256), None, "zeros");
    }
}
