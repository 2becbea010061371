//! Guest memory for tests.

use std::sync::{Arc, Mutex};

use crate::PageSet;
use crate::ports::{DirtyLog, GuestMemory, PAGE_BYTES, PortError};

/// Memory whose log, like KVM's, reports a page until it is armed.
pub(crate) struct Ram {
    pub(crate) bytes: Mutex<Vec<u8>>,
    pub(crate) dirty: Mutex<PageSet>,
}

impl Ram {
    pub(crate) fn new(pages: u64) -> Arc<Self> {
        Self::with(vec![0; pages as usize * PAGE_BYTES])
    }

    pub(crate) fn with(bytes: Vec<u8>) -> Arc<Self> {
        Arc::new(Self {
            dirty: Mutex::new(PageSet::empty((bytes.len() / PAGE_BYTES) as u64)),
            bytes: Mutex::new(bytes),
        })
    }

    pub(crate) fn byte(&self, page: u64) -> u8 {
        self.bytes.lock().unwrap()[page as usize * PAGE_BYTES]
    }
}

impl GuestMemory for Ram {
    fn pages(&self) -> u64 {
        self.dirty.lock().unwrap().capacity()
    }

    fn read(&self, first: u64, bytes: &mut [u8]) -> Result<(), PortError> {
        bytes.copy_from_slice(
            &self.bytes.lock().unwrap()[first as usize * PAGE_BYTES..][..bytes.len()],
        );
        Ok(())
    }

    fn write(&self, first: u64, bytes: &[u8]) -> Result<(), PortError> {
        self.bytes.lock().unwrap()[first as usize * PAGE_BYTES..][..bytes.len()]
            .copy_from_slice(bytes);
        self.dirty
            .lock()
            .unwrap()
            .insert_run(first, bytes.len().div_ceil(PAGE_BYTES) as u64);
        Ok(())
    }

    fn write_zeros(&self, first: u64, count: u64) -> Result<(), PortError> {
        self.write(first, &vec![0; count as usize * PAGE_BYTES])
    }

    fn is_untouched(&self, _: u64, _: u64) -> bool {
        false
    }
}

impl DirtyLog for Ram {
    fn start(&self) -> Result<(), PortError> {
        Ok(())
    }

    fn collect(&self, pages: &mut PageSet) -> Result<(), PortError> {
        pages.union(&self.dirty.lock().unwrap());
        Ok(())
    }

    fn arm(&self, pages: &PageSet) -> Result<(), PortError> {
        self.dirty.lock().unwrap().subtract(pages);
        Ok(())
    }

    fn stop(&self) -> Result<(), PortError> {
        Ok(())
    }
}

/// Memory of a source, whose content is computed when it is read.
pub(crate) struct ReadOnly<R> {
    pages: u64,
    /// Fills the bytes of the pages from this one on.
    read: R,
    pub(crate) is_untouched: fn(u64, u64) -> bool,
}

impl<R: Fn(u64, &mut [u8])> ReadOnly<R> {
    pub(crate) fn new(pages: u64, read: R) -> Self {
        Self {
            pages,
            read,
            is_untouched: |_, _| false,
        }
    }
}

impl<R: Fn(u64, &mut [u8]) + Send + Sync> GuestMemory for ReadOnly<R> {
    fn pages(&self) -> u64 {
        self.pages
    }

    fn read(&self, first: u64, bytes: &mut [u8]) -> Result<(), PortError> {
        (self.read)(first, bytes);
        Ok(())
    }

    fn write(&self, _: u64, _: &[u8]) -> Result<(), PortError> {
        Err("read only".into())
    }

    fn write_zeros(&self, _: u64, _: u64) -> Result<(), PortError> {
        Err("read only".into())
    }

    fn is_untouched(&self, first: u64, count: u64) -> bool {
        (self.is_untouched)(first, count)
    }
}
