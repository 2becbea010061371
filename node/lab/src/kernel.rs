//! The system calls of a lab that need `unsafe`: sessions, namespaces, TUN devices, file system ioctls, CPU clocks, ptrace,
//! and seccomp.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use rustix::mount::{MountPropagationFlags, mount_change};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// linux/fs.h and linux/ext4.h. `XFS_IOC_GOINGDOWN` and its flag have the same values as those of ext4.
const FIFREEZE: u64 = 0xc004_5877;
const FITHAW: u64 = 0xc004_5878;
const EXT4_IOC_SHUTDOWN: u64 = 0x8004_587d;
const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;
/// linux/if_tun.h.
const TUNSETIFF: u64 = 0x4004_54ca;
/// Documentation/admin-guide/devices.txt.
const LOOP_MAJOR: u32 = 7;
/// The size of `struct ifreq` and of the name at its start (netdevice(7)).
const IFREQ_BYTES: usize = 40;
const NAME_BYTES: usize = 16;

/// Makes the process of `command` the leader of a new session.
pub(crate) fn start_in_new_session(command: &mut Command) {
    let setsid = || rustix::process::setsid().map(drop).map_err(io::Error::from);
    // SAFETY: the closure makes one async-signal-safe system call, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(setsid) };
}

/// Makes the process of `command` enter a network namespace.
pub(crate) fn start_in_network(command: &mut Command, namespace: File) {
    let kind = Some(LinkNameSpaceType::Network);
    let setns = move || move_into_link_name_space(namespace.as_fd(), kind).map_err(io::Error::from);
    // SAFETY: the closure makes one system call, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(setns) };
}

/// Moves this thread, and the threads and processes that it starts, into a private mount namespace.
pub(crate) fn enter_mount_namespace() -> io::Result<()> {
    // SAFETY: the call takes no pointer, and this flag leaves the descriptor table shared.
    check(unsafe { libc::unshare(libc::CLONE_NEWNS) })?;
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    mount_change("/", private)?;
    // As under systemd, unmounts must reach the namespaces of helpers such as swtpm, or a disk would outlive its power cut.
    // These are new peer groups, so nothing reaches the host.
    let shared = MountPropagationFlags::SHARED | MountPropagationFlags::REC;
    Ok(mount_change("/", shared)?)
}

/// Moves this thread into a new network namespace whose only link is a TUN device with `address`/24. Returns the
/// namespace and the device.
pub(crate) fn enter_network_namespace(address: Ipv4Addr) -> io::Result<(File, File)> {
    // SAFETY: the call takes no pointer, and this flag leaves the descriptor table shared.
    check(unsafe { libc::unshare(libc::CLONE_NEWNET) })?;
    let tun = open_tun("lab0")?;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    let set = |request: u64, name, value: &[u8]| interface(&socket, request, name, value);
    let sockaddr = |ip: [u8; 4]| [&(libc::AF_INET as u16).to_ne_bytes()[..], &[0; 2], &ip].concat();
    set(libc::SIOCSIFADDR, "lab0", &sockaddr(address.octets()))?;
    set(libc::SIOCSIFNETMASK, "lab0", &sockaddr([255, 255, 255, 0]))?;
    let up = (libc::IFF_UP as u16).to_ne_bytes();
    set(libc::SIOCSIFFLAGS, "lab0", &up)?;
    set(libc::SIOCSIFFLAGS, "lo", &up)?;
    Ok((File::open("/proc/thread-self/ns/net")?, tun))
}

/// Creates a non-blocking TUN device in this thread's network namespace. `name` has at most 15 bytes.
///
/// # Errors
/// The caller may not create devices, or the name is taken.
pub fn open_tun(name: &str) -> io::Result<File> {
    let mut options = File::options();
    let options = options.read(true).write(true);
    let tun = options
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")?;
    let kind = ((libc::IFF_TUN | libc::IFF_NO_PI) as u16).to_ne_bytes();
    interface(&tun, TUNSETIFF, name, &kind)?;
    Ok(tun)
}

fn interface(fd: &impl AsFd, request: u64, name: &str, value: &[u8]) -> io::Result<()> {
    let mut ifreq = [0_u8; IFREQ_BYTES];
    ifreq[..name.len()].copy_from_slice(name.as_bytes());
    ifreq[NAME_BYTES..][..value.len()].copy_from_slice(value);
    // SAFETY: every request of this file's callers copies one `struct ifreq` without pointers in or out, and the buffer
    // has its size and outlives the call.
    check(unsafe { libc::ioctl(fd.as_fd().as_raw_fd(), request as _, ifreq.as_mut_ptr()) })
}

/// The root of a file system on a loop device. The ioctls affect a whole file system, so this type exists to keep them
/// away from the host's when a lab's is not mounted.
pub(crate) struct LoopMount(File);

impl LoopMount {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let flags = libc::O_DIRECTORY | libc::O_NOFOLLOW;
        let root = File::options().read(true).custom_flags(flags).open(path)?;
        let device = root.metadata()?.dev();
        let parent = path.parent().unwrap_or(path).metadata()?.dev();
        match rustix::fs::major(device) == LOOP_MAJOR && device != parent {
            true => Ok(Self(root)),
            false => Err(io::Error::other("no loop device is mounted there")),
        }
    }

    /// Stops all I/O without writing the journal or dirty pages.
    pub(crate) fn shut_down(&self) -> io::Result<()> {
        self.ioctl(EXT4_IOC_SHUTDOWN, EXT4_GOING_FLAGS_NOLOGFLUSH)
    }

    /// Blocks all writes, or lets them continue.
    pub(crate) fn set_frozen(&self, frozen: bool) -> io::Result<()> {
        self.ioctl(if frozen { FIFREEZE } else { FITHAW }, 0)
    }

    fn ioctl(&self, request: u64, mut argument: u32) -> io::Result<()> {
        // SAFETY: the three requests above access at most the four bytes of `argument`, which outlives the call.
        check(unsafe { libc::ioctl(self.0.as_raw_fd(), request as _, &raw mut argument) })
    }
}

/// Stops a thread of another process, until the calling thread exits.
pub(crate) fn seize_thread(thread: libc::pid_t) -> io::Result<()> {
    for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
        // SAFETY: with these requests and zero arguments, the call accesses no memory of this process.
        check(unsafe { libc::ptrace(request, thread, 0_usize, 0_usize) } as libc::c_int)?;
    }
    Ok(())
}

/// Makes each `fsync` and `fdatasync` of this thread, and of the threads and processes that it starts, wait for
/// [`continue_call`]. Returns the listener (`seccomp_unotify(2)`).
pub(crate) fn intercept_syncs() -> io::Result<OwnedFd> {
    let instruction = |code: u32, k, jt| libc::sock_filter {
        code: code as u16,
        jt,
        jf: 0,
        k,
    };
    let skip_if = |call: libc::c_long, count| {
        let code = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
        instruction(code, call as u32, count)
    };
    let mut filter = [
        // The number of the call.
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        skip_if(libc::SYS_fsync, 2),
        skip_if(libc::SYS_fdatasync, 1),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_USER_NOTIF, 0),
    ];
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    rustix::thread::set_no_new_privs(true)?;
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // SAFETY: the call only reads `program` and its instructions, which outlive it.
    let fd =
        unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) } as libc::c_int;
    check(fd)?;
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Waits for an intercepted call.
pub(crate) fn next_call(listener: &OwnedFd) -> io::Result<libc::seccomp_notif> {
    // SAFETY: the struct consists of integers, and the kernel requires it to be zero.
    let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    let request = libc::SECCOMP_IOCTL_NOTIF_RECV;
    // SAFETY: the request encodes the size of `call`, which outlives the ioctl and is all that it accesses.
    check(unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw mut call) })?;
    Ok(call)
}

/// Lets the kernel execute an intercepted call.
pub(crate) fn continue_call(listener: &OwnedFd, id: u64) -> io::Result<()> {
    let mut response = libc::seccomp_notif_resp {
        id,
        val: 0,
        error: 0,
        flags: libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32,
    };
    let request = libc::SECCOMP_IOCTL_NOTIF_SEND;
    // SAFETY: the request encodes the size of `response`, which outlives the ioctl and is all that it accesses.
    check(unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw mut response) })
}

fn check(result: libc::c_int) -> io::Result<()> {
    match result {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// The CPU time of all threads of a process, including those that have exited, at nanosecond resolution.
///
/// # Errors
/// If the process has been reaped.
pub fn cpu_time(pid: rustix::process::Pid) -> io::Result<std::time::Duration> {
    let mut clock = 0;
    // SAFETY: the call only writes to `clock`.
    let error = unsafe { libc::clock_getcpuclockid(pid.as_raw_nonzero().get(), &raw mut clock) };
    if error != 0 {
        return Err(io::Error::from_raw_os_error(error));
    }
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the call only writes to `time`.
    if unsafe { libc::clock_gettime(clock, &raw mut time) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(std::time::Duration::new(
        time.tv_sec as u64,
        time.tv_nsec as u32,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_leads_its_new_session() {
        let mut command = Command::new("cat");
        start_in_new_session(command.arg("/proc/self/stat"));
        let stat = String::from_utf8(command.output().unwrap().stdout).unwrap();
        // The process id and the session id (proc(5)).
        let fields: Vec<_> = stat.split(' ').collect();
        assert_eq!(fields[0], fields[5], "{stat}");
    }

    #[test]
    fn an_ordinary_directory_is_never_taken_for_a_lab_disk() {
        let dir = tempfile::tempdir().unwrap();
        let node = dir.path().join("a");
        std::fs::create_dir(&node).unwrap();
        assert!(LoopMount::open(&node).is_err());
        assert!(LoopMount::open(Path::new("/")).is_err());
    }
}
