//! Makes the allocator keep freed memory.
//!
//! A migration allocates and frees buffers thousands of times. By default the allocator returns all but the
//! smallest to the kernel, which then has to zero new pages for the next ones. That costs a fifth of the CPU
//! time of a migration.

#![allow(unsafe_code)]

/// Most bytes that are kept for each thread that allocates concurrently.
const KEPT_BYTES: libc::c_int = 8 << 20;
/// Larger buffers are allocated from the kernel and returned to it. The buffers for guest pages have slightly
/// more than 2 MiB.
const LARGEST_KEPT_BYTES: libc::c_int = 4 << 20;

/// Makes the allocator keep some freed memory, for the rest of the process's life.
pub fn keep_freed() {
    // SAFETY: `mallopt` takes only numbers, and the allocator does its own locking. It ignores invalid values.
    unsafe {
        libc::mallopt(libc::M_TRIM_THRESHOLD, KEPT_BYTES);
        libc::mallopt(libc::M_MMAP_THRESHOLD, LARGEST_KEPT_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Page faults of this thread so far (proc(5), `minflt`).
    fn faults() -> u64 {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        let (_, fields) = stat.rsplit_once(')').unwrap();
        fields.split_whitespace().nth(7).unwrap().parse().unwrap()
    }

    #[test]
    fn a_buffer_that_was_freed_is_used_again_without_new_pages() {
        const BUFFER: usize = 2 << 20;
        keep_freed();
        drop(vec![1_u8; BUFFER]);
        let before = faults();
        for _ in 0..16 {
            drop(std::hint::black_box(vec![1_u8; BUFFER]));
        }
        let taken = faults() - before;
        assert!(taken < BUFFER as u64 / 4096, "{taken} pages");
    }
}
