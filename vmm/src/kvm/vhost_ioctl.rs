//! The ioctls of vhost-net (`include/uapi/linux/vhost.h` and `vhost_types.h`).

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};

use virtio_queue::{Queue, QueueT};
use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use super::tap_ioctl::checked;
use crate::memory::GuestMemory;

const SET_FEATURES: libc::Ioctl = 0x4008_af00;
const SET_OWNER: libc::Ioctl = 0xaf01;
const SET_MEM_TABLE: libc::Ioctl = 0x4008_af03;
const SET_VRING_NUM: libc::Ioctl = 0x4008_af10;
const SET_VRING_ADDR: libc::Ioctl = 0x4028_af11;
const SET_VRING_BASE: libc::Ioctl = 0x4008_af12;
const GET_VRING_BASE: libc::Ioctl = 0xc008_af12_u32 as libc::Ioctl;
const SET_VRING_KICK: libc::Ioctl = 0x4008_af20;
const SET_VRING_CALL: libc::Ioctl = 0x4008_af21;
const SET_VRING_ERR: libc::Ioctl = 0x4008_af22;
const NET_SET_BACKEND: libc::Ioctl = 0x4008_af30;
/// `VHOST_FILE_UNBIND`.
const UNBIND: RawFd = -1;

/// The descriptors that a ring uses. The kernel takes its own references to them.
pub(crate) struct RingFiles {
    pub(crate) tap: RawFd,
    pub(crate) kick: RawFd,
    pub(crate) interrupt: RawFd,
    /// Signalled when the driver violates the rules of the ring.
    pub(crate) error: RawFd,
}

/// One vhost-net instance: ring 0 receives, and ring 1 transmits.
pub(crate) struct VhostNet {
    file: File,
    /// Keeps the memory mapped while the kernel uses it.
    memory: GuestMemory,
    running: [bool; 2],
}

impl VhostNet {
    /// Binds an open `/dev/vhost-net` to this process, which creates its kernel thread.
    pub(crate) fn new(file: File, memory: GuestMemory) -> io::Result<Self> {
        // `struct vhost_memory`: a count, then a `struct vhost_memory_region` for each.
        let mut table = vec![memory.num_regions() as u64];
        for region in memory.iter() {
            let host = region.as_ptr() as u64;
            table.extend([region.start_addr().0, region.len(), host, 0]);
        }
        let device = Self {
            file,
            memory,
            running: [false; 2],
        };
        match device.set(SET_OWNER, 0, 0) {
            // An earlier VM of this process used the file. With another owner, the next call fails.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            result => result.map(drop)?,
        }
        // SAFETY: the table has as many regions as it says, and they are those of `device.memory`.
        unsafe { device.ioctl(SET_MEM_TABLE, table.as_mut_slice()) }?;
        Ok(device)
    }

    /// Sets the virtio features of both rings.
    pub(crate) fn set_features(&self, features: u64) -> io::Result<()> {
        // SAFETY: the request reads one u64.
        unsafe { self.ioctl(SET_FEATURES, &mut [features]) }
    }

    /// Lets the kernel serve `queue` from its current position. After an error, the ring is stopped.
    pub(crate) fn start(&mut self, ring: u8, queue: &Queue, files: &RingFiles) -> io::Result<()> {
        let size = usize::from(queue.size());
        // `struct vhost_vring_addr`, with the lengths of virtio 1.2, 2.7.
        let mut addresses = [
            u64::from(ring),
            self.host_address(queue.desc_table(), 16 * size)?,
            self.host_address(queue.used_ring(), 6 + 8 * size)?,
            self.host_address(queue.avail_ring(), 6 + 2 * size)?,
            0,
        ];
        self.set(SET_VRING_NUM, ring, queue.size().into())?;
        self.set(SET_VRING_BASE, ring, queue.next_avail().into())?;
        // SAFETY: the request reads 40 bytes, and each part of the ring lies within `self.memory`.
        unsafe { self.ioctl(SET_VRING_ADDR, &mut addresses) }?;
        self.set(SET_VRING_CALL, ring, files.interrupt)?;
        self.set(SET_VRING_ERR, ring, files.error)?;
        self.set(SET_VRING_KICK, ring, files.kick)?;
        self.set(NET_SET_BACKEND, ring, files.tap)?;
        self.running[usize::from(ring)] = true;
        Ok(())
    }

    /// Stops a ring and waits for the kernel thread. Returns the next available index, or `None` if the ring was not
    /// running.
    pub(crate) fn stop(&mut self, ring: u8) -> Option<u16> {
        if !std::mem::take(&mut self.running[usize::from(ring)]) {
            return None;
        }
        let position = self
            .set(NET_SET_BACKEND, ring, UNBIND)
            .and_then(|_| self.set(SET_VRING_KICK, ring, UNBIND))
            .and_then(|_| self.set(GET_VRING_BASE, ring, 0));
        match position {
            Ok(position) => Some(position as u16),
            // These requests allocate nothing, and check only what `start` has passed. If one failed anyway, the kernel
            // could corrupt a snapshot, a migration, or whatever is mapped here next.
            Err(error) => {
                tracing::error!(%error, "cannot stop vhost-net; disable it with GODWIT_VHOST_NET=0");
                std::process::abort()
            }
        }
    }

    /// The kernel does not check rings against the memory table, so the whole range must be in one mapping.
    fn host_address(&self, address: u64, len: usize) -> io::Result<u64> {
        let slice = self.memory.get_slice(GuestAddress(address), len);
        Ok(slice.map_err(io::Error::other)?.ptr_guard().as_ptr() as u64)
    }

    /// Makes a request with a `struct vhost_vring_state` or `vhost_vring_file`, and returns its value afterwards.
    fn set(&self, request: libc::Ioctl, ring: u8, value: i32) -> io::Result<i32> {
        let mut argument = [ring.into(), value];
        // SAFETY: this module passes only requests that access at most these two integers, which are not addresses.
        unsafe { self.ioctl(request, &mut argument) }?;
        Ok(argument[1])
    }

    /// # Safety
    /// `argument` must be as long as `request` expects, and addresses in it must be of ranges in `self.memory`.
    unsafe fn ioctl<T>(&self, request: libc::Ioctl, argument: &mut [T]) -> io::Result<()> {
        let file = self.file.as_raw_fd();
        // SAFETY: the caller guarantees the argument. Guest memory stays mapped until `drop` has stopped the rings, and
        // no Rust reference points into it.
        checked(unsafe { libc::ioctl(file, request, argument.as_mut_ptr()) })
    }
}

impl Drop for VhostNet {
    fn drop(&mut self) {
        // Closing is not enough: the descriptor may be a duplicate.
        self.stop(0);
        self.stop(1);
    }
}
