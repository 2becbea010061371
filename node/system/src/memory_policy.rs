//! The NUMA memory policy of a thread, which new threads and processes inherit. See set_mempolicy(2).

#![allow(unsafe_code)]

use std::io;

/// Since Linux 5.15. Unlike `MPOL_PREFERRED`, it has the node's page cache reclaimed while other nodes have free memory.
const MPOL_PREFERRED_MANY: libc::c_int = 5;

/// Whether the calling thread has no policy.
///
/// # Errors
/// The kernel has no NUMA support, or a container denies the call.
pub fn is_default() -> io::Result<bool> {
    let mut mode: libc::c_int = 0;
    // SAFETY: the kernel writes one integer to `mode`; the other pointers are null.
    let result = unsafe {
        libc::syscall(
            libc::SYS_get_mempolicy,
            &raw mut mode,
            0_usize,
            0_usize,
            0_usize,
            0_usize,
        )
    };
    match result {
        0 => Ok(mode == libc::MPOL_DEFAULT),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The calling thread takes memory from one node, and from others if that is full, until this is dropped.
#[must_use]
pub struct Preference(std::marker::PhantomData<*const ()>);

impl Preference {
    /// Prefers `node`.
    ///
    /// # Errors
    /// The node has no memory that this thread may use.
    pub fn set(node: u16) -> io::Result<Self> {
        let mut mask = vec![0; usize::from(node / 64)];
        mask.push(1 << (node % 64));
        set_policy(MPOL_PREFERRED_MANY, &mask)
            .or_else(|_| set_policy(libc::MPOL_PREFERRED, &mask))?;
        Ok(Self(std::marker::PhantomData))
    }
}

impl Drop for Preference {
    fn drop(&mut self) {
        // The default policy is always valid.
        let _ = set_policy(libc::MPOL_DEFAULT, &[0]);
    }
}

fn set_policy(mode: libc::c_int, mask: &[u64]) -> io::Result<()> {
    // SAFETY: the kernel reads one bit less than the last argument, which is all of `mask`, and writes nothing.
    let result = unsafe {
        libc::syscall(
            libc::SYS_set_mempolicy,
            mode,
            mask.as_ptr(),
            mask.len() * 64 + 1,
        )
    };
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
