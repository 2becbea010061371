//! What a boot loader chose, and whether it is a kernel that starts here.

use std::ops::Range;

use crate::disk::{le16, le32};
use crate::volumes::Volumes;
use crate::{BootFiles, BootFilesError, Limits};

/// The start of a kernel, with all headers that [`check`] reads.
const HEADER_BYTES: u64 = 4096;

/// A file on a volume, by the volume's place in the list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FilePath {
    pub(crate) volume: usize,
    pub(crate) path: String,
    /// What counts of it, if not all.
    pub(crate) part: Option<Range<u64>>,
}

impl FilePath {
    pub(crate) fn whole(volume: usize, path: &str) -> Self {
        Self {
            volume,
            path: printable(path),
            part: None,
        }
    }
}

/// Text for a kernel's command line and for the log: one line, whatever a disk says.
fn printable(text: &str) -> String {
    let space = |c: char| if c.is_control() { ' ' } else { c };
    text.chars().map(space).collect()
}

/// What a boot loader's configuration says to start.
#[derive(Clone, Debug)]
pub(crate) struct Choice {
    pub(crate) entry: String,
    pub(crate) kernel: FilePath,
    pub(crate) initrds: Vec<FilePath>,
    pub(crate) cmdline: String,
    /// Whether this is a systemd-boot entry or a unified kernel image. Both are designed for UEFI.
    pub(crate) is_systemd_boot: bool,
}

impl Choice {
    /// Makes the checks of [`Choice::load`], but reads only the start of each file.
    pub(crate) fn verify(
        &self,
        volumes: &Volumes<'_>,
        limits: &Limits,
    ) -> Result<(), BootFilesError> {
        let mut left = limits.files_bytes;
        let mut header = |file: &FilePath| {
            let missing = || self.missing(file);
            let volume = volumes.all.get(file.volume).ok_or_else(missing)?;
            let Range { start, end } = file.part.clone().unwrap_or(0..u64::MAX);
            let end = end.min(volume.size(&file.path)?.ok_or_else(missing)?);
            let size = end.saturating_sub(start);
            left = left
                .checked_sub(size)
                .ok_or_else(|| BootFilesError::TooLarge {
                    path: file.path.clone(),
                    size,
                    most: left,
                })?;
            let range = start..start + size.min(HEADER_BYTES);
            volume
                .read_part(&file.path, range, HEADER_BYTES)?
                .ok_or_else(missing)
        };
        check(&header(&self.kernel)?, &self.kernel.path)?;
        self.initrds
            .iter()
            .try_for_each(|file| header(file).map(drop))
    }

    fn missing(&self, file: &FilePath) -> BootFilesError {
        BootFilesError::Missing {
            entry: self.entry.clone(),
            path: file.path.clone(),
        }
    }

    pub(crate) fn load(
        self,
        volumes: &Volumes<'_>,
        limits: &Limits,
    ) -> Result<BootFiles, BootFilesError> {
        let mut left = limits.files_bytes;
        let mut read = |file: &FilePath| {
            let volume = volumes.all.get(file.volume);
            let part = file.part.clone().unwrap_or(0..u64::MAX);
            let bytes = volume.map(|volume| volume.read_part(&file.path, part, left));
            let bytes = bytes.transpose()?.flatten();
            let bytes = bytes.ok_or_else(|| self.missing(file))?;
            left -= bytes.len() as u64;
            Ok::<_, BootFilesError>(bytes)
        };
        let kernel = read(&self.kernel)?;
        check(&kernel, &self.kernel.path)?;
        let mut initrd: Option<Vec<u8>> = None;
        for file in &self.initrds {
            let bytes = read(file)?;
            match &mut initrd {
                None => initrd = Some(bytes),
                // The kernel looks for the next archive at a multiple of four.
                Some(all) => {
                    all.resize(all.len().next_multiple_of(4), 0);
                    all.extend(bytes);
                }
            }
        }
        Ok(BootFiles {
            kernel,
            initrd,
            cmdline: printable(&self.cmdline),
            entry: printable(&self.entry),
            kernel_path: self.kernel.path,
        })
    }
}

/// Refuses what cannot start, with the reason. Offsets are those of the kernel's documents: the x86 boot protocol,
/// "Booting AArch64 Linux", and of ELF and PE.
pub(crate) fn check(kernel: &[u8], path: &str) -> Result<(), BootFilesError> {
    const MACHINES: [(u16, &str); 4] = [
        (0xaa64, "arm64"),
        (0x014c, "32-bit x86"),
        (0x5064, "64-bit RISC-V"),
        (0x6264, "LoongArch"),
    ];
    let other = |machine| {
        let path = path.to_owned();
        Err(BootFilesError::OtherMachine { path, machine })
    };
    if kernel.get(0x202..0x206) == Some(b"HdrS") && le16(kernel, 0x1fe) == 0xaa55 {
        // Since version 2.12 bit 0 of `xloadflags` tells that there is an entry for 64-bit mode.
        let is_64_bit = le16(kernel, 0x206) >= 0x20c && le16(kernel, 0x236) & 1 != 0;
        return if is_64_bit {
            Ok(())
        } else {
            other("32-bit x86")
        };
    }
    if kernel.starts_with(b"\x7fELF") {
        return match (kernel.get(4), le16(kernel, 18)) {
            (Some(2), 62) => Ok(()),
            (_, 3) => other("32-bit x86"),
            (_, 183) => other("arm64"),
            _ => other("another architecture"),
        };
    }
    if kernel.get(0x38..0x3c) == Some(b"ARM\x64") {
        return other("arm64");
    }
    if kernel.starts_with(b"MZ") {
        let header = le32(kernel, 0x3c) as usize;
        let machine = le16(kernel, header.saturating_add(4));
        let known = MACHINES.iter().find(|(number, _)| *number == machine);
        if let Some((_, machine)) = known {
            return other(machine);
        }
    }
    // Only kernels for arm64 and RISC-V are packed as a whole.
    if kernel.starts_with(&[0x1f, 0x8b]) {
        return other("arm64 or RISC-V");
    }
    Err(BootFilesError::NotAKernel {
        path: path.to_owned(),
    })
}
