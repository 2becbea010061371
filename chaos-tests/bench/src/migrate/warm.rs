//! Recently used memory for the target of a migration.
//!
//! If the benchmark runs in a VM, the host may reclaim memory that has been free for a few seconds. The first access to it then
//! takes several times as long as the rest of a migration, whichever VMM gets it. So the benchmark writes to the memory first,
//! and frees it just ahead of the target's allocations. Freeing it all at once would penalize longer migrations.

use std::fs::{self, File};
use std::io::{self, Write};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create, openat};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount,
    fsopen,
};

use super::super::{BenchError, failed};

const HUGE_PAGE: u64 = 2 << 20;
/// The page allocator's order of a huge page.
const HUGE_ORDER: usize = 9;
/// For the rest of the guest's memory, and for buffers.
const MARGIN: u64 = 192 << 20;
/// How much is kept free: far more than a target allocates in one `INTERVAL`.
const AHEAD: u64 = 512 << 20;
const INTERVAL: Duration = Duration::from_millis(25);

/// Memory that has been written to and is still held.
pub(super) struct WarmMemory {
    file: File,
    held: u64,
    /// The available memory to maintain.
    goal: u64,
}

/// Prepares for a target that will allocate `bytes`, in pages of either size.
pub(super) fn touch_free_memory(bytes: u64) -> Result<WarmMemory, BenchError> {
    let touch = || {
        let held = (bytes + MARGIN).next_multiple_of(HUGE_PAGE);
        // Small pages come from fragments first, and after that from the same blocks as huge pages.
        let fragments = fragment_bytes(&fs::read_to_string("/proc/buddyinfo")?);
        fill(&small_page_file()?, fragments.min(held))?;
        let file = huge_page_file().or_else(|error| {
            eprintln!("bench: touching only small pages: no tmpfs with huge pages: {error}");
            small_page_file()
        })?;
        fill(&file, held)?;
        Ok(WarmMemory {
            file,
            held,
            goal: 0,
        })
    };
    touch().map_err(failed("touch free memory"))
}

impl WarmMemory {
    /// Frees the first part. Call this directly before the migration.
    pub(super) fn start_releasing(&mut self) -> Result<(), BenchError> {
        self.goal = available_bytes().map_err(failed("read the available memory"))? + AHEAD;
        self.release().map_err(failed("free touched memory"))
    }

    /// Runs `migrate`, and frees memory as fast as it is allocated meanwhile.
    pub(super) fn release_during<T>(mut self, migrate: impl FnOnce() -> T) -> T {
        let (running, ended) = channel::<()>();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                while self.held > 0
                    && ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout)
                {
                    if let Err(error) = self.release() {
                        eprintln!("bench: freeing all touched memory at once: {error}");
                        break;
                    }
                }
            });
            let result = migrate();
            drop(running);
            result
        })
    }

    fn release(&mut self) -> io::Result<()> {
        let missing = self.goal.saturating_sub(available_bytes()?);
        self.held = self
            .held
            .saturating_sub(missing.next_multiple_of(HUGE_PAGE));
        self.file.set_len(self.held)
    }
}

/// The kernel's estimate of how much can be allocated without swapping.
pub(super) fn available_bytes() -> io::Result<u64> {
    let info = fs::read_to_string("/proc/meminfo")?;
    let line = info
        .lines()
        .find_map(|line| line.strip_prefix("MemAvailable:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.map(|kib| kib << 10)
        .ok_or_else(|| io::Error::other("/proc/meminfo has no MemAvailable"))
}

/// Free memory in blocks smaller than a huge page.
fn fragment_bytes(buddyinfo: &str) -> u64 {
    buddyinfo
        .lines()
        .flat_map(|zone| zone.split_whitespace().skip(4).take(HUGE_ORDER).enumerate())
        .map(|(order, blocks)| blocks.parse().unwrap_or(0) * (4096u64 << order))
        .sum()
}

fn small_page_file() -> io::Result<File> {
    Ok(memfd_create("touched", MemfdFlags::CLOEXEC)?.into())
}

/// A file on a tmpfs that is not attached anywhere, and disappears with the file.
fn huge_page_file() -> io::Result<File> {
    let context = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "huge", "always")?;
    fsconfig_set_string(&context, "size", "100%")?;
    fsconfig_create(&context)?;
    let mount = fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    Ok(openat(&mount, ".", flags, Mode::RUSR | Mode::WUSR)?.into())
}

/// Writes, because `fallocate` on a tmpfs may allocate pages without touching them.
fn fill(mut file: &File, bytes: u64) -> io::Result<()> {
    let block = vec![1; HUGE_PAGE as usize];
    (0..bytes.div_ceil(HUGE_PAGE)).try_for_each(|_| file.write_all(&block))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragments_are_the_blocks_below_a_huge_page_in_all_zones() {
        let zones =
            "Node 0, zone DMA32 3 1 0 0 0 0 0 0 0 7 7\nNode 0, zone Normal 0 0 0 0 0 0 0 0 1 7 7\n";
        assert_eq!(fragment_bytes(zones), (3 + 2 + 256) * 4096);
    }
}
