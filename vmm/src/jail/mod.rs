//! The sandbox of a guest process. A guest that breaks out of the VMM finds nothing of the host in it.
//!
//! ```text
//!  daemon                          guest process, while it has one thread
//!  spawn_apart: process   ------>  opens the files of its guest (crate::opened)
//!    namespace                     enter: IPC and mount namespace, an empty root with /dev/kvm in it,
//!                                    its own user, no capabilities, Landlock, a system call filter
//! ```
//!
//! The parts are independent: if this user or the kernel does not allow one, the others still hold, and
//! [`enter`] reports the missing one. A process cannot leave the jail, so it must have no other work.

pub mod calls;
pub(crate) mod helper;
mod landlock;
mod processes;
mod rights;
mod root;

use std::fmt;
use std::io;
use std::path::PathBuf;

use rustix::thread::UnshareFlags;

use crate::processor::Processor;

pub use self::processes::spawn_apart;

/// The jail of one guest process.
#[derive(Clone, Debug)]
pub struct Room {
    /// A directory that is empty or whose content the process does not need: the new root is mounted there.
    pub at: PathBuf,
    /// The user and group that the process switches to, if it may; no other process has them. `None`: it keeps
    /// its own.
    pub user: Option<u32>,
    /// What runs the guest's vCPUs: the software processor has to generate code.
    pub processor: Processor,
    /// Sockets that the process may connect to, and their names in the root.
    pub sockets: Vec<(PathBuf, String)>,
    /// Whether the process may use TCP, for migrations.
    pub allows_tcp: bool,
}

/// A part of the jail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// A user and a group that own nothing else.
    User,
    /// A root file system of its own.
    Files,
    /// A process namespace, which hides all other processes.
    Processes,
    /// An IPC namespace without the shared memory and queues of other processes.
    Ipc,
    /// No capabilities.
    Capabilities,
    /// Landlock rules.
    Landlock,
    /// A system call filter.
    Calls,
}

/// A part that is missing, and why.
#[derive(Debug)]
pub struct Missing {
    /// The part.
    pub part: Part,
    /// The kernel's error.
    pub why: io::Error,
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self.part {
            Part::User => "the VM process runs as the same user as the node",
            Part::Files => "the VM process can see the host's files",
            Part::Processes => "the VM process can see the host's processes",
            Part::Ipc => "the VM process shares System V IPC with the host",
            Part::Capabilities => "the VM process keeps its capabilities",
            Part::Landlock => "the VM process is not restricted by Landlock",
            Part::Calls => "the VM process can make any system call",
        };
        write!(f, "{text}: {}", self.why)
    }
}

/// Locks the calling process in, and returns the parts of the jail that are missing. The process must have only
/// one thread and must have opened all files that it needs.
#[must_use]
pub fn enter(room: &Room) -> Vec<Missing> {
    let mut missing = Vec::new();
    let mut note = |part, done: io::Result<()>| {
        if let Err(why) = done {
            missing.push(Missing { part, why });
        }
    };
    let is_root = rustix::process::geteuid().is_root();
    let space = match is_root {
        true => Ok(()),
        // In a user namespace of its own, a process without root's rights may mount.
        false => processes::own_users(),
    };
    let space = space.and_then(|()| processes::unshare(UnshareFlags::NEWNS));
    crate::memory::backing::prepare_for_jail();
    // The first process of a process namespace has the number 1.
    let is_apart = rustix::process::getpid().as_raw_nonzero().get() == 1;
    let apart = match is_apart {
        true => Ok(()),
        false => Err(io::ErrorKind::PermissionDenied.into()),
    };
    note(Part::Processes, apart);
    note(Part::Ipc, processes::unshare(UnshareFlags::NEWIPC));
    let owner = room.user.filter(|_| is_root);
    let devices = space.and_then(|()| root::replace(room, owner));
    let own_devices = devices.as_ref().is_ok_and(|own| *own);
    note(Part::Files, devices.map(drop));
    let user = match room.user {
        None => Ok(()),
        Some(_) if !is_root => Err(io::Error::other("this node is not running as root")),
        Some(user) if own_devices => rights::become_user(user),
        // Without device nodes of its own, the new user may have no access to /dev/kvm.
        Some(_) => Err(io::Error::other(
            "this node is not permitted to create device nodes",
        )),
    };
    note(Part::User, user);
    note(Part::Capabilities, rights::drop_all());
    note(Part::Landlock, landlock::restrict(room.allows_tcp));
    note(
        Part::Calls,
        calls::confine_process(room.processor, room.allows_tcp).map_err(io::Error::other),
    );
    missing
}
