//! Loads a bzImage and enters it in 64-bit mode (Linux x86 boot protocol, "64-bit Boot Protocol").

use linux_loader::bootparam::{XLF_KERNEL_64, setup_header};
use linux_loader::loader::KernelLoader;
use linux_loader::loader::bzimage::BzImage;
use vm_memory::{ByteValued, GuestAddress};

use super::error::BootError;
use super::image::Image;
use super::{Kernel, KernelStart, LowRam};
use crate::memory::GuestMemory;
use crate::memory::layout::boot;

/// File offset of the setup header.
const HEADER_OFFSET: u64 = 0x1f1;
/// The header ends at this file offset plus the byte at 0x201, its jump's displacement.
const HEADER_END_BASE: usize = 0x202;
/// First protocol with `xloadflags`, which says whether there is a 64-bit entry.
const OLDEST_PROTOCOL: u16 = 0x020c;
/// `loadflags`: the protected-mode code loads at 1 MiB, not below.
const LOADED_HIGH: u8 = 1;
/// The offset of the 64-bit entry in the protected-mode code.
const ENTRY_64: u64 = 0x200;
/// Setup sectors when the header has 0.
const DEFAULT_SETUP_SECTORS: u64 = 4;

/// Loads the bzImage of `len` bytes.
pub(super) fn load<F: Image>(
    memory: &GuestMemory,
    low: LowRam,
    image: &mut F,
    len: u64,
) -> Result<Kernel, BootError> {
    let header = read_header(image, len)?;
    let code = code_len(&header, len)?;
    let start = load_address(&header)?;
    // The kernel unpacks itself within `init_size` bytes from its load address.
    let end = start.saturating_add(code.max(u64::from(header.init_size)));
    if !low.holds(start, end) {
        return Err(BootError::KernelTooLarge {
            start,
            end,
            ram_end: low.end,
        });
    }
    let loaded =
        BzImage::load(memory, Some(GuestAddress(start)), image, None).map_err(BootError::Loader)?;
    Ok(Kernel {
        end,
        start: KernelStart::Linux64 {
            rip: loaded.kernel_load.0 + ENTRY_64,
        },
        header: Some(setup_header {
            code32_start: start as u32,
            ..header
        }),
        cmdline_max: (header.cmdline_size as usize).min(boot::CMDLINE_MAX - 1),
        initrd_max: u64::from(header.initrd_addr_max),
    })
}

/// Reads the header fields that this kernel's protocol version has and zeroes the rest, as the
/// protocol requires: code begins where the shorter header ends.
fn read_header<F: Image>(image: &mut F, len: u64) -> Result<setup_header, BootError> {
    let mut header: setup_header = super::elf::read_at(image, HEADER_OFFSET, len)?;
    let displacement = usize::from(header.jump.to_le_bytes()[1]);
    let used = HEADER_END_BASE + displacement - HEADER_OFFSET as usize;
    if let Some(beyond) = header.as_mut_slice().get_mut(used..) {
        beyond.fill(0);
    }

    let version = header.version;
    if version < OLDEST_PROTOCOL {
        return Err(BootError::BzImageTooOld { version });
    }
    if header.loadflags & LOADED_HIGH == 0 {
        return Err(BootError::ZImage);
    }
    if header.xloadflags & XLF_KERNEL_64 == 0 {
        return Err(BootError::BzImage32Bit);
    }
    Ok(header)
}

/// Length of the protected-mode code, checked against the header.
fn code_len(header: &setup_header, len: u64) -> Result<u64, BootError> {
    let sectors = match header.setup_sects {
        0 => DEFAULT_SETUP_SECTORS,
        sectors => u64::from(sectors),
    };
    let setup = (sectors + 1) * 512;
    let needed = setup + u64::from(header.syssize) * 16;
    let code = len.saturating_sub(setup);
    // The size in the header is rounded up to units of 16 bytes; some files are shorter
    // (memtest86+).
    if len.next_multiple_of(16) < needed || code <= ENTRY_64 {
        return Err(BootError::Truncated {
            needed: needed.max(setup + ENTRY_64 + 1),
            len,
        });
    }
    Ok(code)
}

/// The load address is where the kernel prefers to run, so that it does not move itself. A lower
/// address would not save memory: the kernel would still unpack itself at the preferred one.
fn load_address(header: &setup_header) -> Result<u64, BootError> {
    let alignment = u64::from(header.kernel_alignment);
    let preferred = header.pref_address.max(boot::HIGH_MEMORY_START);
    if header.relocatable_kernel == 0 {
        return if preferred == header.pref_address {
            Ok(preferred)
        } else {
            Err(BootError::InvalidBzImage {
                problem: "it is not relocatable and must be loaded below 1 MiB",
            })
        };
    }
    if !alignment.is_power_of_two() {
        return Err(BootError::InvalidBzImage {
            problem: "its alignment is not a power of two",
        });
    }
    preferred
        .checked_next_multiple_of(alignment)
        .ok_or(BootError::InvalidBzImage {
            problem: "its preferred address is at the end of the address space",
        })
}
