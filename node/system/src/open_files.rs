//! The limit on open files of this process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Enough for a VM with a multiqueue device in every PCI slot. The table takes 32 KiB.
const VM_DESCRIPTORS: u64 = 4096;

/// Raises the limit and grows the descriptor table for a VM, whose devices need several descriptors per queue.
///
/// Call it before starting a thread. After that, each doubling of the table waits for an RCU grace period, about 20 ms
/// (`expand_fdtable` in fs/file.c), and that could happen while the devices resume after a migration.
pub fn reserve_for_vm() {
    raise_limit();
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let last = limit.min(VM_DESCRIPTORS).saturating_sub(1);
    // The table never shrinks. After a failure, it grows on demand.
    let _ = rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), last as i32);
}

/// Raises the limit to the most that the process may have. Systems set it to 1,024, for programs that use `select`, and
/// let others raise it. Child processes inherit it.
pub fn raise_limit() {
    let most = getrlimit(Resource::Nofile).maximum;
    let limit = Rlimit {
        current: most,
        maximum: most,
    };
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
}
