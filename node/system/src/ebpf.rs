//! eBPF programs and maps, for which rustix has no calls.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

// `linux/bpf.h`.
const BPF_MAP_CREATE: libc::c_long = 0;
const BPF_MAP_LOOKUP_ELEM: libc::c_long = 1;
const BPF_MAP_UPDATE_ELEM: libc::c_long = 2;
const BPF_MAP_DELETE_ELEM: libc::c_long = 3;
const BPF_MAP_TYPE_HASH: u32 = 1;
const BPF_MAP_TYPE_LRU_HASH: u32 = 9;
const BPF_F_NO_PREALLOC: u32 = 1;
const BPF_PROG_LOAD: libc::c_long = 5;
const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;

/// The start of `union bpf_attr` for `BPF_PROG_LOAD`. The kernel takes the rest as zero.
#[repr(C)]
struct Load {
    kind: u32,
    count: u32,
    instructions: u64,
    license: u64,
}

/// Loads a tc classifier. Each instruction is a `struct bpf_insn`.
///
/// # Errors
/// The kernel has no `bpf` system call or rejects the program, or this process lacks the privilege.
pub fn load_classifier(program: &[[u8; 8]]) -> io::Result<OwnedFd> {
    let load = Load {
        kind: BPF_PROG_TYPE_SCHED_CLS,
        count: u32::try_from(program.len()).map_err(io::Error::other)?,
        instructions: program.as_ptr().expose_provenance() as u64,
        license: c"Apache-2.0 OR MIT".as_ptr().expose_provenance() as u64,
    };
    // SAFETY: the kernel only reads `load`, the `count` instructions and the terminated string, which all outlive the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            BPF_PROG_LOAD,
            &raw const load,
            size_of::<Load>(),
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(result as RawFd) })
}

/// A hash map with keys of `K` bytes and values of `V` bytes. It lives as long as this handle or a program that uses it.
#[derive(Debug)]
pub struct Map<const K: usize, const V: usize>(OwnedFd);

impl<const K: usize, const V: usize> Map<K, V> {
    /// Creates an empty map.
    ///
    /// # Errors
    /// The kernel has no `bpf` system call, or this process lacks the privilege.
    pub fn new(capacity: u32) -> io::Result<Self> {
        Self::create(BPF_MAP_TYPE_HASH, capacity, BPF_F_NO_PREALLOC)
    }

    /// Creates an empty map that drops its least recently used entries when it is full. It takes all of its memory at once.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn lru(capacity: u32) -> io::Result<Self> {
        Self::create(BPF_MAP_TYPE_LRU_HASH, capacity, 0)
    }

    fn create(kind: u32, capacity: u32, flags: u32) -> io::Result<Self> {
        let create = [kind, K as u32, V as u32, capacity, flags];
        // SAFETY: the kernel only reads `create`, which has no pointers.
        let result = unsafe {
            libc::syscall(
                libc::SYS_bpf,
                BPF_MAP_CREATE,
                &raw const create,
                size_of_val(&create),
            )
        };
        if result < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the call has returned a new descriptor, which nothing else owns.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(result as RawFd) }))
    }

    /// The descriptor by which a program refers to the map.
    #[must_use]
    pub fn descriptor(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Reads an entry.
    ///
    /// # Errors
    /// The map lacks the key.
    pub fn read(&self, key: &[u8; K]) -> io::Result<[u8; V]> {
        let mut value = [0; V];
        self.access(BPF_MAP_LOOKUP_ELEM, key, Some(&mut value))?;
        Ok(value)
    }

    /// Adds or replaces an entry.
    ///
    /// # Errors
    /// The map is full, or the kernel is out of memory.
    pub fn insert(&self, key: &[u8; K], mut value: [u8; V]) -> io::Result<()> {
        self.access(BPF_MAP_UPDATE_ELEM, key, Some(&mut value))
    }

    /// Removes an entry.
    ///
    /// # Errors
    /// The map lacks the key.
    pub fn remove(&self, key: &[u8; K]) -> io::Result<()> {
        self.access(BPF_MAP_DELETE_ELEM, key, None)
    }

    fn access(
        &self,
        command: libc::c_long,
        key: &[u8; K],
        value: Option<&mut [u8; V]>,
    ) -> io::Result<()> {
        // The descriptor has 32 bits and padding, which is the same on a little-endian host.
        let entry = [
            self.descriptor() as u64,
            key.as_ptr().expose_provenance() as u64,
            value.map_or(0, |value| value.as_mut_ptr().expose_provenance() as u64),
        ];
        // SAFETY: the map was created with the sizes `K` and `V`, so the kernel reads only `entry` and `key`, and reads or
        // writes only `value`. All three outlive the call.
        let result = unsafe {
            libc::syscall(
                libc::SYS_bpf,
                command,
                &raw const entry,
                size_of_val(&entry),
            )
        };
        if result < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(())
    }
}
