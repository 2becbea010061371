//! An attached image, and when it holds the exclusive lock.
//!
//! A VM that boots takes the lock first. A migration's target takes it at the guest's first request: until then the VM
//! may return to its source, whose token must still be valid.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

use godwit_proto::codes::CodedError;

use super::connect::check_overrides;
use super::fence::{self, Lock};
use super::ffi::{Image, Pool};
use super::{abort, cannot, images};
use crate::{AttachOptions, disk_error};

/// How long a migration's source may take to release the lock.
const HANDOVER_GRACE: Duration = Duration::from_secs(2);

pub(super) struct Volume {
    pub(super) options: AttachOptions,
    /// Whether the VM process has locked the file, which it does while it may run the guest.
    pub(super) is_claimed: AtomicBool,
    image: Image,
    /// Whether this client has the exclusive lock. Requests in flight hold a read guard.
    has_lock: RwLock<bool>,
}

impl Volume {
    pub(super) fn open(pool: Pool, options: AttachOptions) -> Result<Self, CodedError> {
        let name = &options.image;
        let image = match images::find(pool, name)? {
            Some(image) => image,
            None if options.is_blank && !options.incoming => {
                images::create(pool, name, options.size_bytes)?
            }
            None => {
                return Err(disk_error(format!("RBD image {name} does not exist"))
                    .with_fix("restore it from `rbd trash` or a backup, or delete the volume"));
            }
        };
        if !options.incoming {
            fence::acquire(&image, options.token, Duration::ZERO)
                .map_err(cannot("lock RBD image", name))?;
            image
                .grow(options.size_bytes)
                .map_err(cannot("resize RBD image", name))?;
        }
        Ok(Self {
            has_lock: RwLock::new(!options.incoming),
            is_claimed: AtomicBool::new(false),
            image,
            options,
        })
    }

    /// Runs a request that changes nothing. A target reads the partition table before the handover, without the lock.
    pub(super) fn read<T>(&self, request: impl FnOnce(&Image) -> io::Result<T>) -> io::Result<T> {
        match self.is_claimed.load(Ordering::Acquire) {
            true => self.locked(request),
            false => request(&self.image),
        }
    }

    pub(super) fn write(&self, request: impl FnOnce(&Image) -> io::Result<()>) -> io::Result<()> {
        match self.options.read_only {
            true => Err(io::Error::from_raw_os_error(libc::EROFS)),
            false => self.locked(request),
        }
    }

    /// Releases the exclusive lock, unless the VM process has claimed the file again.
    pub(super) fn release(&self) {
        let mut has_lock = self
            .has_lock
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        if *has_lock && !self.is_claimed.load(Ordering::Acquire) {
            // If this fails, the next user breaks the lock.
            let _ = self.image.unlock();
            *has_lock = false;
        }
    }

    /// Runs a request once, under the lock. Losing the lock ends the process, since another client may have written.
    fn locked<T>(&self, request: impl FnOnce(&Image) -> io::Result<T>) -> io::Result<T> {
        let name = &self.options.image;
        let mut guard = self.has_lock.read().unwrap_or_else(PoisonError::into_inner);
        if !*guard {
            drop(guard);
            let mut has_lock = self
                .has_lock
                .write()
                .unwrap_or_else(PoisonError::into_inner);
            if !*has_lock && let Err(error) = self.acquire() {
                abort(&error.message);
            }
            *has_lock = true;
            guard = std::sync::RwLockWriteGuard::downgrade(has_lock);
        }
        let result = request(&self.image);
        drop(guard);
        // Ceph's EBLOCKLISTED is ESHUTDOWN; librbd returns EROFS once it knows that the lock is gone.
        if let Err(error) = &result
            && matches!(error.raw_os_error(), Some(libc::ESHUTDOWN | libc::EROFS))
        {
            abort(&format!("Ceph has fenced this client of RBD image {name}"));
        }
        result
    }

    fn acquire(&self) -> Result<(), CodedError> {
        let failed = cannot("lock RBD image", &self.options.image);
        // librbd applies changed overrides to an open image, and one of them disables blocklisting.
        check_overrides("image", &self.image.metadata().map_err(&failed)?)?;
        images::check_pool(self.image.pool)?;
        fence::acquire(&self.image, self.options.token, HANDOVER_GRACE).map_err(failed)
    }
}
