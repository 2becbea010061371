//! The ioctls of a tap (kernel `Documentation/networking/tuntap.rst`, `include/uapi/linux/if_tun.h`).

use std::fs::{File, OpenOptions};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;

// `_IOW('T', n, int)` and `_IOW('T', n, unsigned int)`.
const TUNSETIFF: libc::Ioctl = 0x4004_54ca;
const TUNSETOFFLOAD: libc::Ioctl = 0x4004_54d0;
const TUNSETVNETHDRSZ: libc::Ioctl = 0x4004_54d8;
const TUNSETQUEUE: libc::Ioctl = 0x4004_54d9;

/// The longest name of an interface, bytes, without its terminating zero.
pub(crate) const MAX_NAME_BYTES: usize = libc::IFNAMSIZ - 1;

/// The guest accepts packets whose checksum is incomplete.
pub(crate) const OFFLOAD_CSUM: u32 = libc::TUN_F_CSUM;
/// The guest accepts TCP/IPv4 segments larger than the MTU.
pub(crate) const OFFLOAD_TSO4: u32 = libc::TUN_F_TSO4;
/// The guest accepts TCP/IPv6 segments larger than the MTU.
pub(crate) const OFFLOAD_TSO6: u32 = libc::TUN_F_TSO6;
/// These large segments may carry ECN.
pub(crate) const OFFLOAD_TSO_ECN: u32 = libc::TUN_F_TSO_ECN;

pub(super) fn checked(result: libc::c_int) -> io::Result<()> {
    match result {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

fn request(flags: libc::c_int) -> libc::ifreq {
    // SAFETY: `ifreq` is plain bytes and integers, for which zero is a value.
    let mut request: libc::ifreq = unsafe { MaybeUninit::zeroed().assume_init() };
    request.ifr_ifru.ifru_flags = flags as libc::c_short;
    request
}

/// Opens the clone device of all taps, non-blocking.
///
/// # Errors
/// The kernel's error.
pub(crate) fn open_clone_device() -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC)
        .open("/dev/net/tun")
}

/// Makes `file`, from [`open_clone_device`], a queue of the tap `name`. The queue carries whole
/// Ethernet frames, each after a virtio-net header. A tap that does not exist is created, if this
/// process may (`CAP_NET_ADMIN`), and is removed with its last queue.
///
/// # Errors
/// The kernel's error: `ResourceBusy` when the tap is in use, `PermissionDenied` when it belongs to
/// another user or would have to be created, `InvalidInput` when it is of another kind. A name that
/// is too long is `InvalidInput` too.
pub(crate) fn attach(file: &File, name: &str, multi_queue: bool) -> io::Result<()> {
    set_interface(file, name, multi_queue, 0)
}

/// As [`attach`], for a tap that must not exist yet.
///
/// # Errors
/// As [`attach`], and `ResourceBusy` when an interface of that name exists.
pub(crate) fn make(file: &File, name: &str, multi_queue: bool) -> io::Result<()> {
    set_interface(file, name, multi_queue, libc::IFF_TUN_EXCL)
}

fn set_interface(file: &File, name: &str, multi_queue: bool, more: libc::c_int) -> io::Result<()> {
    if name.len() > MAX_NAME_BYTES {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut flags = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | more;
    if multi_queue {
        flags |= libc::IFF_MULTI_QUEUE;
    }
    let mut request = request(flags);
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    // SAFETY: TUNSETIFF reads and writes one `ifreq`, which lives until the call has returned.
    checked(unsafe { libc::ioctl(file.as_raw_fd(), TUNSETIFF, &raw mut request) })
}

/// The current name of the tap that `queue` belongs to.
///
/// # Errors
/// The kernel's error.
pub(crate) fn name(queue: BorrowedFd<'_>) -> io::Result<String> {
    let mut request = request(0);
    // SAFETY: TUNGETIFF writes one `ifreq`, which lives until the call has returned.
    checked(unsafe { libc::ioctl(queue.as_raw_fd(), libc::TUNGETIFF, &raw mut request) })?;
    let name = request.ifr_name.iter().take_while(|byte| **byte != 0);
    Ok(name.map(|byte| char::from(*byte as u8)).collect())
}

/// Sets the length of the header before each frame, bytes.
///
/// # Errors
/// The kernel's error.
pub(crate) fn set_header_bytes(queue: BorrowedFd<'_>, bytes: u8) -> io::Result<()> {
    let bytes = libc::c_int::from(bytes);
    // SAFETY: TUNSETVNETHDRSZ reads one int, to which the pointer leads.
    checked(unsafe { libc::ioctl(queue.as_raw_fd(), TUNSETVNETHDRSZ, &raw const bytes) })
}

/// Sets which offloads the guest accepts: a set of the `OFFLOAD_` bits.
///
/// # Errors
/// The kernel's error.
pub(crate) fn set_offload(queue: BorrowedFd<'_>, bits: u32) -> io::Result<()> {
    let bits = libc::c_ulong::from(bits);
    // SAFETY: TUNSETOFFLOAD takes its argument by value.
    checked(unsafe { libc::ioctl(queue.as_raw_fd(), TUNSETOFFLOAD, bits) })
}

/// Enables or disables a queue of a multi-queue tap.
///
/// # Errors
/// The kernel's error; `InvalidInput` when the queue is in that state already.
pub(crate) fn enable_queue(queue: BorrowedFd<'_>, enable: bool) -> io::Result<()> {
    let flag = if enable {
        libc::IFF_ATTACH_QUEUE
    } else {
        libc::IFF_DETACH_QUEUE
    };
    let request = request(flag);
    // SAFETY: TUNSETQUEUE reads one `ifreq`, which lives until the call has returned.
    checked(unsafe { libc::ioctl(queue.as_raw_fd(), TUNSETQUEUE, &raw const request) })
}

/// For tests: moves this thread, and the threads that it starts, into a new network namespace.
/// Interfaces in it are removed when its last thread has ended.
///
/// # Errors
/// The kernel's error; the call needs `CAP_SYS_ADMIN`.
#[cfg(test)]
pub(crate) fn enter_private_network() -> io::Result<()> {
    // SAFETY: `unshare` takes no pointers; it changes the calling thread's namespace only.
    checked(unsafe { libc::unshare(libc::CLONE_NEWNET) })
}
