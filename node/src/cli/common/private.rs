//! Keeps files of this program private to its user.

use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, umask};

/// From here on, other users cannot read new files and directories unless their mode is set; child processes inherit
/// that. And a process that crashes writes no core dump, which would contain its keys and the guest's data in devices.
/// `prlimit --core=unlimited --pid PID` allows one.
pub(crate) fn keep() {
    umask(Mode::RWXG | Mode::RWXO);
    let most = getrlimit(Resource::Core).maximum;
    let limit = Rlimit {
        // 0 prevents only dumps to files. With 1 the kernel does not pass them to programs either
        // (`do_coredump` in fs/coredump.c).
        current: Some(most.unwrap_or(1).min(1)),
        maximum: most,
    };
    if let Err(error) = setrlimit(Resource::Core, limit) {
        eprintln!("godwit: cannot disable core dumps: {error}");
    }
}
