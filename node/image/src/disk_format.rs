//! What people have that is no raw disk: images for other programs, compressed files, archives. A guest would find nothing on
//! them.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

use godwit_proto::codes::{CodedError, ErrorCode};

use godwit_system::shell;

/// How much is looked at, at the start and at the end, in bytes.
const WINDOW: usize = 512;

/// A format, and how a file shows that it has it.
#[derive(Debug)]
pub struct Format {
    /// Its name, as its users write it.
    pub name: &'static str,
    magic: Magic,
    kind: Kind,
}

/// Bytes that every file of a format has, and no other.
#[derive(Clone, Copy, Debug)]
enum Magic {
    /// So far from the start.
    Start(usize, &'static [u8]),
    /// Where the last [`WINDOW`] begins.
    End(&'static [u8]),
}

/// What is in a file, with the command that gets it out.
#[derive(Clone, Copy, Debug)]
enum Kind {
    /// A disk.
    Image(&'static str),
    /// One file, which the command writes to its standard output.
    Compressed(&'static str),
    /// Files.
    Archive(&'static str),
}

const CONVERT: Kind = Kind::Image("qemu-img convert -O raw");
/// `qemu-img` takes a fixed VHD for a raw disk if it is not told, and a DMG that is not called so.
const CONVERT_VHD: Kind = Kind::Image("qemu-img convert -f vpc -O raw");
const CONVERT_DMG: Kind = Kind::Image("qemu-img convert -f dmg -O raw");

const fn format(name: &'static str, magic: Magic, kind: Kind) -> Format {
    Format { name, magic, kind }
}

/// The numbers of images are those that `qemu-img` looks for (QEMU, block/*.c); of the others those of file(1).
const FORMATS: &[Format] = {
    use Kind::{Archive, Compressed};
    use Magic::{End, Start};
    &[
        format("qcow", Start(0, b"QFI\xfb\0\0\0\x01"), CONVERT),
        format("qcow2", Start(0, b"QFI\xfb"), CONVERT),
        format("QED", Start(0, b"QED\0"), CONVERT),
        // Sparse and streamOptimized; of ESX; the text that names the files of the disk.
        format("VMDK", Start(0, b"KDMV"), CONVERT),
        format("VMDK", Start(0, b"COWD"), CONVERT),
        format("VMDK", Start(0, b"# Disk DescriptorFile"), CONVERT),
        // Dynamic ones have a copy of the footer at the start.
        format("VHD", Start(0, b"conectix"), CONVERT_VHD),
        format("VHD", End(b"conectix"), CONVERT_VHD),
        format("VHDX", Start(0, b"vhdxfile"), CONVERT),
        format("VDI", Start(0x40, b"\x7f\x10\xda\xbe"), CONVERT),
        format("Parallels", Start(0, b"WithoutFreeSpace"), CONVERT),
        format("Parallels", Start(0, b"WithouFreSpacExt"), CONVERT),
        format("DMG", End(b"koly"), CONVERT_DMG),
        format("gzip", Start(0, b"\x1f\x8b\x08"), Compressed("gunzip -c")),
        format("xz", Start(0, b"\xfd7zXZ\0"), Compressed("xz -dc")),
        format(
            "zstd",
            Start(0, b"\x28\xb5\x2f\xfd"),
            Compressed("zstd -dc"),
        ),
        format("bzip2", Start(4, b"1AY&SY"), Compressed("bunzip2 -c")),
        format("lz4", Start(0, b"\x04\x22\x4d\x18"), Compressed("lz4 -dc")),
        // OVA, too.
        format("tar", Start(257, b"ustar"), Archive("tar xf")),
        format("zip", Start(0, b"PK\x03\x04"), Archive("unzip")),
        format("7z", Start(0, b"7z\xbc\xaf\x27\x1c"), Archive("7z x")),
    ]
};

impl Format {
    /// The format of `file`; `None` of a raw disk.
    pub fn of(file: &File) -> io::Result<Option<&'static Self>> {
        let length = (&*file).seek(SeekFrom::End(0))?;
        let start = window(file, 0)?;
        let end = window(file, length.saturating_sub(WINDOW as u64))?;
        Ok(FORMATS.iter().find(|format| match format.magic {
            Magic::Start(at, magic) => start.get(at..).is_some_and(|s| s.starts_with(magic)),
            Magic::End(magic) => end.starts_with(magic),
        }))
    }

    /// Whether it may be a disk all the same. Guests write archives to disks as they do to tapes, and a fixed VHD is a raw disk
    /// with a footer.
    pub const fn may_be_on_a_disk(&self) -> bool {
        !matches!((self.kind, self.magic), (Kind::Image(_), Magic::Start(..)))
    }

    /// The command that gets what is in the file at `path`, and writes over no other file.
    pub(crate) fn command(&self, path: &Path) -> String {
        let file = shell::word(&operand(path));
        let into = |new: PathBuf| {
            let is_free = new != path && !new.exists();
            let longer = || PathBuf::from(format!("{}.raw", path.display()));
            shell::word(&operand(&if is_free { new } else { longer() }))
        };
        match self.kind {
            Kind::Image(command) => {
                format!("{command} {file} {}", into(path.with_extension("raw")))
            }
            Kind::Compressed(command) => {
                format!("{command} {file} > {}", into(path.with_extension("")))
            }
            Kind::Archive(command) => format!("{command} {file}"),
        }
    }
}

/// A path that no program takes for an option, or for a file of another host.
fn operand(path: &Path) -> String {
    let text = path.display().to_string();
    match text.starts_with('-') || text.contains(':') && path.is_relative() {
        true => format!("./{text}"),
        false => text,
    }
}

fn window(file: &File, at: u64) -> io::Result<Vec<u8>> {
    let (mut bytes, mut read) = (vec![0; WINDOW], 0);
    while read < WINDOW {
        match file.read_at(&mut bytes[read..], at + read as u64)? {
            0 => break,
            more => read += more,
        }
    }
    bytes.truncate(read);
    Ok(bytes)
}

/// Refuses the file at `path` as the disk of a new guest if it is no raw one. What cannot be read is left to whoever opens the
/// disk.
pub fn check(path: &Path) -> Result<(), CodedError> {
    look(path, false)
}

/// The same of the disk of a guest that goes on, and may have written anything to it.
pub fn check_used(path: &Path) -> Result<(), CodedError> {
    look(path, true)
}

fn look(path: &Path, is_used: bool) -> Result<(), CodedError> {
    let kind = path.metadata().map(|found| found.file_type());
    let is_device = match kind {
        Ok(kind) if kind.is_file() || kind.is_block_device() => kind.is_block_device(),
        // Opening a FIFO would block.
        _ => return Ok(()),
    };
    let Ok(Some(format)) = File::open(path).and_then(|file| Format::of(&file)) else {
        return Ok(());
    };
    if (is_used || is_device) && format.may_be_on_a_disk() {
        return Ok(());
    }
    let text = format!(
        "{} is in {} format, but VMs require raw disks",
        path.display(),
        format.name
    );
    let command = format.command(path);
    let fix = match format.kind {
        Kind::Image(_) => format!("convert it: {command}"),
        Kind::Compressed(_) => format!("decompress it: {command}"),
        Kind::Archive(_) => format!("extract it and use the disk image inside: {command}"),
    };
    Err(CodedError::new(ErrorCode::Disk, text).with_fix(fix))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// A file of `length` bytes with `bytes` at `at`.
    fn file(path: &Path, length: u64, at: u64, bytes: &[u8]) {
        let file = File::create(path).unwrap();
        file.set_len(length).unwrap();
        file.write_all_at(bytes, at).unwrap();
    }

    fn refused(checked: Result<(), CodedError>) -> String {
        checked.unwrap_err().to_string()
    }

    #[test]
    fn every_format_is_refused_by_its_name_with_the_command_that_helps() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk.img");
        let sector = 1 << 20;
        let (to_raw, from_vhd) = ("qemu-img convert -O raw", "qemu-img convert -f vpc -O raw");
        for (at, bytes, name, command) in [
            (0, &b"QFI\xfb\0\0\0\x03"[..], "qcow2", to_raw),
            (0, b"QED\0", "QED", to_raw),
            (0, b"KDMV\x01\0\0\0", "VMDK", to_raw),
            (0, b"COWD", "VMDK", to_raw),
            (0, b"# Disk DescriptorFile\nversion=1", "VMDK", to_raw),
            (0, b"conectix", "VHD", from_vhd),
            (sector - 512, b"conectix", "VHD", from_vhd),
            (0, b"vhdxfile", "VHDX", "qemu-img convert"),
            (64, b"\x7f\x10\xda\xbe", "VDI", "qemu-img convert"),
            (0, b"WithoutFreeSpace", "Parallels", "qemu-img convert"),
            (sector - 512, b"koly", "DMG", "qemu-img convert"),
            (0, b"\x1f\x8b\x08\0", "gzip", "gunzip"),
            (0, b"\xfd7zXZ\0", "xz", "xz -dc"),
            (0, b"\x28\xb5\x2f\xfd", "zstd", "zstd -dc"),
            (0, b"BZh91AY&SY", "bzip2", "bunzip2"),
            (0, b"\x04\x22\x4d\x18", "lz4", "lz4 -dc"),
            (257, b"ustar  \0", "tar", "tar xf"),
            (0, b"PK\x03\x04", "zip", "unzip"),
            (0, b"7z\xbc\xaf\x27\x1c", "7z", "7z x"),
        ] {
            file(&disk, sector, at, bytes);
            let text = refused(check(&disk));
            let format = format!("is in {name} format,");
            assert!(text.contains(&format) && text.contains(command), "{text}");
            // A guest may have written an archive to its disk, but it runs on no image.
            let is_image = command.starts_with("qemu-img") && at < 512;
            assert_eq!(check_used(&disk).is_err(), is_image, "{name}");
        }
    }

    #[test]
    fn what_can_be_a_raw_disk_is_one() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk.img");
        for (length, at, bytes) in [
            (1 << 20, 510, &b"\x55\xaa"[..]),
            (1 << 20, 512, b"EFI PART"),
            (1 << 20, 0x438, b"\x53\xef"),
            (1 << 20, 0x8001, b"CD001"),
            (1 << 20, 0, b"LUKS\xba\xbe\0\x02"),
            // A name of a format in the middle, where files are.
            (1 << 20, 4096, b"QFI\xfb"),
            (3, 0, b"QFI"),
            (0, 0, b""),
        ] {
            file(&disk, length, at, bytes);
            check(&disk).unwrap();
        }
        check(dir.path()).unwrap();
        check(&dir.path().join("absent")).unwrap();
    }

    #[test]
    fn a_command_can_be_copied_and_writes_over_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("Joan's disk.qcow2");
        fs::write(&image, b"QFI\xfb").unwrap();
        let raw = dir.path().join("Joan's disk.raw");
        let names = |to: &str| {
            let to = shell::word(&dir.path().join(to).display().to_string());
            format!("{} {to}", shell::word(&image.display().to_string()))
        };
        let text = refused(check(&image));
        assert!(text.contains(&names("Joan's disk.raw")), "{text}");
        fs::write(raw, "").unwrap();
        let text = refused(check(&image));
        assert!(text.contains(&names("Joan's disk.qcow2.raw")), "{text}");
        for (path, word) in [("-a", "./-a"), ("a:b", "./a:b"), ("/a:b", "/a:b")] {
            assert_eq!(operand(Path::new(path)), word);
        }
    }
}
