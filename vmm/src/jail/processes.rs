//! Process and user namespaces.

#![allow(unsafe_code)]

use std::fs;
use std::io;
use std::process::{Child, Command};
use std::thread;

use rustix::thread::{UnshareFlags, unshare_unsafe};

/// Starts `command` in a process namespace of its own, if this user may create one. The process sees no others, and the
/// processes that it starts end with it.
///
/// # Errors
/// The error of starting `command`.
pub fn spawn_apart(command: &mut Command) -> io::Result<Child> {
    // `unshare` applies to the next children of the calling thread, so a new thread makes the call.
    let spawn = || {
        // An error is ignored here: `enter` detects the missing namespace.
        let _ = unshare(UnshareFlags::NEWPID);
        command.spawn()
    };
    thread::scope(|scope| {
        let spawned = thread::Builder::new().spawn_scoped(scope, spawn)?.join();
        spawned.unwrap_or_else(|_| {
            Err(io::Error::other(
                "the thread that starts the process failed",
            ))
        })
    })
}

/// Leaves the namespaces of `flags` for new ones.
pub(super) fn unshare(flags: UnshareFlags) -> io::Result<()> {
    debug_assert!(!flags.contains(UnshareFlags::FILES));
    // SAFETY: descriptors stay shared between the threads of this process.
    Ok(unsafe { unshare_unsafe(flags) }?)
}

/// Makes this process root of a user namespace that contains only its own user.
pub(super) fn own_users() -> io::Result<()> {
    let user = rustix::process::geteuid().as_raw();
    let group = rustix::process::getegid().as_raw();
    unshare(UnshareFlags::NEWUSER)?;
    // The kernel requires this first: dropping a group could give access that the group denies (user_namespaces(7)).
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))
}
