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
const BPF_PROG_GET_FD_BY_ID: libc::c_long = 13;
const BPF_MAP_GET_FD_BY_ID: libc::c_long = 14;
const BPF_OBJ_GET_INFO_BY_FD: libc::c_long = 15;
const BPF_MAP_LOOKUP_BATCH: libc::c_long = 24;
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

fn open_by_id(command: libc::c_long, id: u32) -> io::Result<OwnedFd> {
    // SAFETY: with these commands the kernel only reads `id`.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, &raw const id, size_of::<u32>()) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(result as RawFd) })
}

/// Fills the start of a `struct bpf_prog_info` or `struct bpf_map_info`.
///
/// # Safety
/// Each pointer in `info` must be valid for as many writes as its count in `info` says.
unsafe fn describe(object: &OwnedFd, info: &mut [u32]) -> io::Result<()> {
    let mut request = [
        object.as_raw_fd() as u64 | (size_of_val(info) as u64) << 32,
        info.as_mut_ptr().expose_provenance() as u64,
    ];
    // SAFETY: the kernel writes only `request`, `info`, and what the caller vouches for.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            BPF_OBJ_GET_INFO_BY_FD,
            &raw mut request,
            size_of_val(&request),
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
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

    /// Opens the first map of the loaded program with this ID.
    ///
    /// # Errors
    /// The program is gone or has no such map, or this process lacks `CAP_SYS_ADMIN`.
    pub fn of_program(id: u32) -> io::Result<Self> {
        let mut map_id = 0_u32;
        let address = (&raw mut map_id).expose_provenance() as u64;
        // Up to `nr_map_ids` and `map_ids`, on a little-endian host.
        let mut program = [0; 16];
        program[13..].copy_from_slice(&[1, address as u32, (address >> 32) as u32]);
        // SAFETY: the only pointer has room for one ID.
        unsafe { describe(&open_by_id(BPF_PROG_GET_FD_BY_ID, id)?, &mut program)? };
        let (map, mut info) = (open_by_id(BPF_MAP_GET_FD_BY_ID, map_id)?, [0; 4]);
        // SAFETY: it has no pointers.
        unsafe { describe(&map, &mut info)? };
        // The other methods rely on the sizes, which other kinds of map multiply by the number of CPUs.
        match info {
            [BPF_MAP_TYPE_HASH | BPF_MAP_TYPE_LRU_HASH, _, key, value]
                if (key, value) == (K as u32, V as u32) =>
            {
                Ok(Self(map))
            }
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Up to `limit` entries.
    ///
    /// # Errors
    /// The kernel is older than 5.6.
    pub fn entries(&self, limit: u32) -> io::Result<Vec<([u8; K], [u8; V])>> {
        let (mut keys, mut values) = (vec![[0; K]; limit as usize], vec![[0; V]; limit as usize]);
        let mut position = 0_u64;
        let mut batch = [
            0,
            (&raw mut position).expose_provenance() as u64,
            keys.as_mut_ptr().expose_provenance() as u64,
            values.as_mut_ptr().expose_provenance() as u64,
            u64::from(limit) | (self.descriptor() as u64) << 32,
        ];
        // SAFETY: the kernel writes `batch`, 4 bytes of `position`, and at most `limit` keys and values of the map's sizes.
        let result = unsafe {
            libc::syscall(
                libc::SYS_bpf,
                BPF_MAP_LOOKUP_BATCH,
                &raw mut batch,
                size_of_val(&batch),
            )
        };
        let error = io::Error::last_os_error();
        // That is how it reports the end of the map.
        if result < 0 && error.kind() != io::ErrorKind::NotFound {
            return Err(error);
        }
        let count = batch[4] as u32 as usize;
        Ok(keys.into_iter().zip(values).take(count).collect())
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
