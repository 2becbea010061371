//! Ids of sessions, process groups and a socket's peer, which Linux reports as 0 if they lie outside of this process's
//! PID namespace (pid_namespaces(7)), or if init has not started a session. rustix's functions for them require an id
//! that is not 0, so `.clippy.toml` forbids those.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

use rustix::process::Pid;

/// The leader of this process's session, if it has an id here.
#[must_use]
pub fn session() -> Option<Pid> {
    // SAFETY: the call takes no pointer and changes nothing.
    visible(unsafe { libc::getsid(0) })
}

/// This process's group, if it has an id here.
#[must_use]
pub fn group() -> Option<Pid> {
    // SAFETY: the call takes no pointer and changes nothing.
    visible(unsafe { libc::getpgrp() })
}

/// The process at the other end of `stream`.
///
/// # Errors
/// That process has no id here.
pub fn peer(stream: &UnixStream) -> io::Result<Pid> {
    let mut peer = libc::ucred {
        pid: 0,
        uid: 0,
        gid: 0,
    };
    let mut size = size_of::<libc::ucred>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `size` bytes to `peer`, which is that large, and both outlive the call.
    let answer = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &raw mut size,
        )
    };
    if answer == -1 {
        return Err(io::Error::last_os_error());
    }
    visible(peer.pid).ok_or_else(|| io::Error::other("the process runs in another PID namespace"))
}

fn visible(id: libc::pid_t) -> Option<Pid> {
    Pid::from_raw(id.max(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ids_are_those_that_proc_shows() {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let shown = |name: &str| {
            let ids = status.lines().find_map(|line| line.strip_prefix(name));
            let innermost = ids.unwrap().split_whitespace().last().unwrap();
            Pid::from_raw(innermost.parse().unwrap())
        };
        assert_eq!(session(), shown("NSsid:"));
        assert_eq!(group(), shown("NSpgid:"));
        let (stream, _other) = UnixStream::pair().unwrap();
        assert_eq!(peer(&stream).unwrap(), rustix::process::getpid());
    }
}
