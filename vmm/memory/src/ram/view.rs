//! Guest memory as a slice, for libraries that accept nothing else.

#![allow(unsafe_code)]

use std::sync::Arc;

use super::{GuestRam, split_at_blocks};

/// A range of guest memory, which stays mapped as long as this exists.
pub struct RamView {
    _ram: Arc<GuestRam>,
    address: usize,
    len: usize,
}

impl GuestRam {
    /// `None` if the range is not contiguous in this process, or reading it would allocate a huge page.
    ///
    /// The guest may write to it at any time. Only copy or scan it, and discard the result if the dirty log reports the page.
    pub fn view(self: &Arc<Self>, offset: u64, len: u64) -> Option<RamView> {
        self.end_of(offset, len.max(1)).ok()?;
        let (address, room) = self.host_range(offset);
        let has_hole = split_at_blocks(offset, len).any(|(at, _)| self.is_empty_block(at));
        (len <= room && !has_hole).then(|| RamView {
            _ram: self.clone(),
            address: address as usize,
            len: len as usize,
        })
    }
}

impl AsRef<[u8]> for RamView {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the range is inside one mapping, which `_ram` keeps. The guest can change these bytes, which Rust's rules for a
        // slice forbid. That is harmless only while no length, index or pointer is derived from them: see `GuestRam::view`.
        unsafe { std::slice::from_raw_parts(self.address as *const u8, self.len) }
    }
}
