//! Memory for compiled code, which is never writable and executable at the same address.
//!
//! One memory file is mapped twice: code is written through one mapping and executed in the other. An attacker who
//! can write anywhere in this process still has to find the writable mapping, and no page allows both.

use std::io::{Error, Result};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// Debian's kernel and a shell under some load use 8 MiB. Unused pages take no memory.
const SIZE: usize = 32 << 20;

/// Size of the data area after the executable mapping, in reach of code: words that compiled code writes and that are
/// not executable.
const DATA: usize = SIZE / 16;

/// The compiled code of one processor. Only its thread writes here, and never to code that it is running.
pub(super) struct Arena {
    writable: *mut u8,
    /// The executable mapping, followed by the data area.
    executable: *mut u8,
    used: usize,
    limit: usize,
    data_used: usize,
}

impl Arena {
    pub(super) fn new() -> Result<Self> {
        let file = file()?;
        let map = |at: *mut u8, len, protection, flags, file, what| {
            // SAFETY: a new mapping at an address that the kernel chooses, or inside one that was reserved for it.
            let at = unsafe { libc::mmap(at.cast(), len, protection, flags, file, 0) };
            match at == libc::MAP_FAILED {
                true => Err(explain(what)),
                false => Ok(at.cast::<u8>()),
            }
        };
        const READ_WRITE: i32 = libc::PROT_READ | libc::PROT_WRITE;
        const PRIVATE: i32 = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        let (none, shared) = (std::ptr::null_mut(), libc::MAP_SHARED);
        let mut arena = Self {
            writable: none,
            executable: none,
            used: 0,
            limit: SIZE,
            data_used: 0,
        };
        arena.writable = map(
            none,
            SIZE,
            READ_WRITE,
            shared,
            file.as_raw_fd(),
            "cannot map memory for compiled code",
        )?;
        arena.executable = map(
            none,
            SIZE + DATA,
            READ_WRITE,
            PRIVATE,
            -1,
            "cannot reserve memory for compiled code",
        )?;
        map(
            arena.executable,
            SIZE,
            libc::PROT_READ | libc::PROT_EXEC,
            shared | libc::MAP_FIXED,
            file.as_raw_fd(),
            "cannot map executable memory for compiled code; a security policy on this host may forbid it",
        )?;
        Ok(arena)
    }

    /// The address at which the next code will run.
    pub(super) fn next(&self) -> u64 {
        self.executable as u64 + self.used as u64
    }

    /// Number of bytes left for code.
    pub(super) fn room(&self) -> usize {
        self.limit.saturating_sub(self.used)
    }

    pub(super) fn used(&self) -> usize {
        self.used
    }

    /// Stores `code` at [`Arena::next`]; returns that address, or `None` if the arena is full.
    pub(super) fn add(&mut self, code: &[u8]) -> Option<u64> {
        if code.len() > self.room() {
            return None;
        }
        let at = self.next();
        // SAFETY: inside the writable view.
        unsafe {
            self.writable
                .add(self.used)
                .copy_from_nonoverlapping(code.as_ptr(), code.len());
        };
        self.used = (self.used + code.len()).next_multiple_of(16).min(SIZE);
        Some(at)
    }

    /// The address of element `index` of new data with elements of `size` bytes, if there is room for it.
    pub(super) fn data(&self, index: usize, size: usize) -> Option<u64> {
        let offset = self.data_used + index * size;
        (offset + size <= DATA).then(|| self.executable as u64 + (SIZE + offset) as u64)
    }

    /// Reserves and zeroes `bytes` of new data.
    pub(super) fn claim(&mut self, bytes: usize) {
        assert!(
            self.data_used + bytes <= DATA,
            "data that there was room for"
        );
        // SAFETY: inside the data area, and no code that uses these bytes is running yet.
        unsafe {
            self.executable
                .add(SIZE + self.data_used)
                .write_bytes(0, bytes);
        };
        self.data_used += bytes;
    }

    /// Makes the jump that ends at `behind` go to `target`.
    pub(super) fn redirect(&mut self, behind: u64, target: u64) {
        let offset = behind.wrapping_sub(self.executable as u64) as usize;
        assert!((4..=self.used).contains(&offset), "a jump in this arena");
        let distance = target.wrapping_sub(behind) as i32;
        // SAFETY: the four bytes before `offset` lie in the writable view.
        unsafe {
            self.writable
                .add(offset - 4)
                .cast::<i32>()
                .write_unaligned(distance);
        };
    }

    /// Discards all data, and all code after the first `keep` bytes. None of it may be running or be called again.
    pub(super) fn cut(&mut self, keep: usize) {
        self.data_used = 0;
        self.used = self.used.min(keep.next_multiple_of(16));
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        for (view, len) in [(self.writable, SIZE), (self.executable, SIZE + DATA)] {
            if !view.is_null() {
                // SAFETY: mapped by `new` with this size; the processor is gone, so its code is not running.
                unsafe { libc::munmap(view.cast(), len) };
            }
        }
    }
}

/// An anonymous memory file from which no program can be executed, if the kernel supports that; some hosts require
/// it.
fn file() -> Result<OwnedFd> {
    const MFD_NOEXEC_SEAL: u32 = 8;
    let create = |flags| {
        // SAFETY: a valid name.
        let fd = unsafe { libc::memfd_create(c"godwit-code".as_ptr(), flags) };
        // SAFETY: a new descriptor that nothing else owns.
        (fd >= 0).then(|| unsafe { OwnedFd::from_raw_fd(fd) })
    };
    // Kernels before 6.3 do not know this flag.
    let file = create(libc::MFD_CLOEXEC | MFD_NOEXEC_SEAL)
        .or_else(|| create(libc::MFD_CLOEXEC))
        .ok_or_else(|| explain("cannot create memory for compiled code"))?;
    // SAFETY: an open file.
    match unsafe { libc::ftruncate(file.as_raw_fd(), SIZE as libc::off_t) } {
        0 => Ok(file),
        _ => Err(explain("cannot resize memory for compiled code")),
    }
}

/// The last system error, with a description of what failed.
fn explain(what: &str) -> Error {
    let error = Error::last_os_error();
    Error::new(error.kind(), format!("{what}: {error}"))
}
