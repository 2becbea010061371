//! The memory that pages are read from and written to.

use std::error::Error;

use godwit_proto::PageSet;

/// Guest page size, bytes.
pub const PAGE_BYTES: usize = 4096;

/// Why a port's method failed; the text is for people.
pub type PortError = Box<dyn Error + Send + Sync>;

/// The memory of a guest. Callable from several threads at once.
pub trait GuestMemory: Send + Sync {
    /// How many pages there are.
    fn pages(&self) -> u64;
    /// How many of them, from the first on, are in RAM. Reading and writing the others may take as long
    /// as a disk does.
    fn ram_pages(&self) -> u64 {
        self.pages()
    }
    /// Copies whole pages from `first` on into `bytes`, whose length is a multiple of
    /// [`PAGE_BYTES`]. The guest may write to these pages at the same time; each byte is then old
    /// or new.
    ///
    /// # Errors
    /// When the pages are not in memory, or memory cannot be read.
    fn read(&self, first: u64, bytes: &mut [u8]) -> Result<(), PortError>;
    /// Writes whole pages from `first` on.
    ///
    /// # Errors
    /// When the pages are not in memory, or memory is exhausted.
    fn write(&self, first: u64, bytes: &[u8]) -> Result<(), PortError>;
    /// As [`GuestMemory::write`] for consecutive `parts` that add up to whole pages. Worth overriding where several short writes cost
    /// less than joining them.
    ///
    /// # Errors
    /// As [`GuestMemory::write`].
    fn write_parts(&self, first: u64, parts: &[&[u8]]) -> Result<(), PortError> {
        self.write(first, &parts.concat())
    }
    /// Fills `count` pages from `first` on with zeros. Allocates nothing where they have never been
    /// touched.
    ///
    /// # Errors
    /// When the pages are not in memory.
    fn write_zeros(&self, first: u64, count: u64) -> Result<(), PortError>;
    /// Whether `count` pages from `first` on have never been touched and so are zero. `false` is a
    /// valid answer for any pages.
    fn is_untouched(&self, first: u64, count: u64) -> bool;
    /// All pages of RAM, and the other pages that may hold data (MIG-23). A page that is left out was zero at some time
    /// during the call. May block for some seconds.
    fn populated(&self) -> PageSet {
        PageSet::full(self.pages())
    }
    /// Waits until little of what was written to pages outside RAM remains to be synced (MIG-23).
    ///
    /// # Errors
    /// When the storage fails.
    fn flush_backlog(&self) -> Result<(), PortError> {
        Ok(())
    }
}
