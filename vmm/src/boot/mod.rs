//! Loads a kernel into guest memory and determines how the first vCPU starts it.
//!
//! ```text
//! image ──sniff──> ELF with a PVH note ──> 32-bit protected mode, ebx = hvm_start_info
//!                  ELF without it ───────> 64-bit long mode, rsi = boot_params
//!                  bzImage ──────────────> 64-bit long mode at load + 0x200, rsi = boot_params
//! ```
//!
//! A guest with firmware has no kernel here: [`firmware::load`] puts the firmware behind the reset vector, and
//! [`cloudhv::load`] loads the one that is an ELF with a PVH note itself. [`bios::load`] loads SeaBIOS.
//!
//! [`load`] writes the kernel, its initrd, command line and boot structures, and returns an
//! [`Entry`]: plain data that the vCPU module turns into registers. This module does not call KVM.
//!
//! [`load`] refuses every image that would be loaded where it does not belong. A kernel lies wholly in
//! low RAM at or above 1 MiB, so it can overlap neither the boot structures of
//! [`crate::memory::layout::boot`] nor the ACPI tables nor a device's window. Its entry point must
//! lie within the bytes of the image. Images, initrds and command lines are untrusted: each fault
//! is a [`BootError`] with cause and fix, never a panic. The work is bounded by the size of the
//! image and of the guest's memory.

use std::io::{Cursor, SeekFrom};

use vm_memory::{Bytes, GuestAddress};

use crate::memory::GuestMemory;
use crate::memory::layout::{RamRange, boot};

pub(crate) mod acpi;
pub(crate) mod auto_online;
pub(crate) mod bios;
mod bzimage;
pub(crate) mod cloudhv;
mod cmdline;
mod elf;
mod entry;
mod error;
pub(crate) mod firmware;
mod image;
mod initrd;
mod linux64;
mod memory_map;
mod on_disk;
mod pvh;
mod reset_vector;
pub(crate) mod smbios;
#[cfg(test)]
mod tests;

pub(crate) use cmdline::Cmdline;
pub(crate) use entry::Entry;
pub(crate) use error::{BootError, Part};
pub(crate) use godwit_vcpu_interface::boot::BootRegisters;
pub(crate) use image::{KernelSource, open_file, open_firmware, open_initrd, open_kernel};
pub(crate) use memory_map::memory_map;
pub(crate) use on_disk::{detect as detect_on_disk, find as find_on_disk};

use image::{Format, Image};

/// Loads `kernel`, `initrd` and `cmdline` into `memory` and returns how vCPU 0 starts.
///
/// `ram` is the result of [`crate::memory::layout::ram_ranges`] for this guest; the kernel's memory
/// map follows from it. `rsdp` is the result of [`acpi::build`]. Memory that an ELF requires to be
/// zero is zeroed, so a guest can boot again in memory that it has used.
///
/// # Errors
/// [`BootError`]; memory may then hold parts of the image.
pub(crate) fn load(
    memory: &GuestMemory,
    ram: &[RamRange],
    kernel: KernelSource<'_>,
    initrd: Option<KernelSource<'_>>,
    cmdline: &Cmdline,
    rsdp: Option<u64>,
) -> Result<Entry, BootError> {
    let low = LowRam::new(ram)?;
    let kernel = match kernel {
        KernelSource::File(file) => {
            image::check_regular(Part::Kernel, file)?;
            load_kernel(memory, low, file)?
        }
        KernelSource::Bytes(bytes) => load_kernel(memory, low, &mut Cursor::new(bytes))?,
    };
    cmdline.write(memory, kernel.cmdline_max)?;
    let initrd = match initrd {
        None => None,
        Some(KernelSource::File(file)) => {
            image::check_regular(Part::Initrd, file)?;
            Some(initrd::load(memory, low, &kernel, file)?)
        }
        Some(KernelSource::Bytes(bytes)) => {
            Some(initrd::load(memory, low, &kernel, &mut Cursor::new(bytes))?)
        }
    };
    let map = memory_map(ram);
    let entry = match kernel.start {
        KernelStart::Pvh { rip } => {
            pvh::write(memory, &map, initrd, rsdp)?;
            Entry::Pvh {
                rip,
                start_info: boot::PVH_START_INFO,
            }
        }
        KernelStart::Linux64 { rip } => {
            linux64::write(memory, &map, &kernel, initrd, cmdline, rsdp)?;
            Entry::Linux64 {
                rip,
                zero_page: boot::ZERO_PAGE,
            }
        }
    };
    entry.write_gdt(memory)?;
    reset_vector::write(memory)?;
    Ok(entry)
}

/// Recognises the image's format and loads it accordingly.
fn load_kernel<F: Image>(
    memory: &GuestMemory,
    low: LowRam,
    image: &mut F,
) -> Result<Kernel, BootError> {
    let len = image
        .seek(SeekFrom::End(0))
        .map_err(|source| BootError::Read {
            part: Part::Kernel,
            source,
        })?;
    match Format::of(image, len)? {
        Format::Elf => elf::load(memory, low, image, len),
        Format::BzImage => bzimage::load(memory, low, image, len),
    }
}

/// A kernel that was loaded into guest memory.
struct Kernel {
    /// End of all memory that the kernel uses before it reads the memory map.
    end: u64,
    /// Its entry point and the mode in which it is entered.
    start: KernelStart,
    /// The setup header of a bzImage; an ELF has none.
    header: Option<linux_loader::loader::bootparam::setup_header>,
    /// Longest command line that the kernel takes, bytes, without the terminating zero.
    cmdline_max: usize,
    /// Highest address that a byte of the initrd may have.
    initrd_max: u64,
}

/// A kernel's entry point and the mode in which it is entered.
enum KernelStart {
    Pvh { rip: u32 },
    Linux64 { rip: u64 },
}

/// RAM in which a kernel and its initrd may lie: from 1 MiB to the end of low RAM.
#[derive(Clone, Copy)]
struct LowRam {
    end: u64,
}

impl LowRam {
    /// The low part of `ram`, which begins at address 0.
    fn new(ram: &[RamRange]) -> Result<Self, BootError> {
        let end = ram
            .iter()
            .find(|range| range.start == 0)
            .map_or(0, |range| range.len);
        if end <= boot::HIGH_MEMORY_START {
            return Err(BootError::NoRam { end });
        }
        Ok(Self { end })
    }

    /// Whether `[start, end)` lies inside.
    fn holds(self, start: u64, end: u64) -> bool {
        start >= boot::HIGH_MEMORY_START && start <= end && end <= self.end
    }
}

/// Writes a boot structure to its address in the memory layout. Fails only when the guest has no
/// RAM there.
fn write_structure(memory: &GuestMemory, address: u64, bytes: &[u8]) -> Result<(), BootError> {
    memory
        .write_slice(bytes, GuestAddress(address))
        .map_err(|source| BootError::Write { address, source })
}
