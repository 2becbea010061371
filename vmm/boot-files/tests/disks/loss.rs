//! Listing the files that lost ranges of a disk affect.

#![allow(clippy::single_range_in_vec_init, reason = "these are lists of ranges")]

use std::fs::{self, File};
use std::io;
use std::ops::Range;

use godwit_boot_files::ReadAt;
use godwit_boot_files::browse::{Affected, Error, affected};

use crate::image::{self, fat, fat_with_width, gpt};
use crate::lvm_image::{AREA, DATA, EXTENT, group, physical, striped, volume};

/// A disk that continues with zeros, and fails the test if a lost range or the marked content of a file is read.
struct Guarded<'a> {
    head: &'a [u8],
    size: u64,
    lost: &'a [Range<u64>],
}

impl ReadAt for Guarded<'_> {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let end = offset + buffer.len() as u64;
        assert!(
            self.lost
                .iter()
                .all(|it| it.end <= offset || end <= it.start)
        );
        let present = self.head.get(offset as usize..).unwrap_or_default();
        let length = present.len().min(buffer.len());
        buffer[..length].copy_from_slice(&present[..length]);
        buffer[length..].fill(0);
        assert!(!buffer.windows(8).any(|it| it == b"content:"));
        Ok(())
    }
}

fn list_with_size(disks: &[(&[u8], u64)], lost: &[Vec<Range<u64>>]) -> Vec<String> {
    let disks = disks
        .iter()
        .zip(lost)
        .map(|(&(head, size), lost)| Guarded { head, size, lost });
    let disks = Vec::from_iter(disks);
    let named = ["d0", "d1"]
        .into_iter()
        .zip(disks.iter().map(|disk| disk as &dyn ReadAt));
    let mut lines = Vec::new();
    affected(&Vec::from_iter(named), lost, &mut |item| {
        lines.push(match item {
            Affected::File { path, .. } => format!("file {}", path.escape_ascii()),
            Affected::Unreadable { path, .. } => format!("unreadable {}", path.escape_ascii()),
            Affected::Unknown {
                file_system,
                reason,
            } => format!("unknown {file_system}: {reason}"),
        });
        Ok(())
    })
    .unwrap();
    lines.sort();
    lines
}

fn list(disk: &[u8], lost: &[Range<u64>]) -> Vec<String> {
    let mut lost = lost.to_vec();
    lost.sort_by_key(|range| range.start);
    list_with_size(&[(disk, disk.len() as u64)], &[lost])
}

/// The first byte of `text` on the disk.
fn byte_of(disk: &[u8], text: &[u8]) -> Range<u64> {
    // Comparing whole blocks is much faster than searching them.
    let mut used = (0..)
        .step_by(4096)
        .zip(disk.chunks(4096))
        .filter(|(_, block)| **block != [0; 4096]);
    let at = used.find_map(|(start, block)| {
        Some(start + block.windows(text.len()).position(|it| it == text)?)
    });
    let at = at.unwrap() as u64;
    at..at + 1
}

#[track_caller]
fn assert_unknown(lines: &[String], part: &str) {
    assert!(
        !lines.is_empty()
            && lines.iter().all(|it| it.starts_with("unknown"))
            && lines.concat().contains(part),
        "{part}: {lines:?}"
    );
}

/// Long enough for two levels of ext2's block map.
fn large() -> Vec<u8> {
    [&vec![b'x'; 300 << 10][..], b"content:end$"].concat()
}

/// Checks a file system with `/a/large`, `/b/NAME` and `/c/small`. `name` is how the directory stores `NAME`.
fn check_files(disk: &[u8], name: &[u8]) {
    let list = |lost: &[Range<u64>]| list(disk, lost);
    let (end, small) = (
        byte_of(disk, b"content:end$"),
        byte_of(disk, b"content:small"),
    );
    assert_eq!(list(&[end.start + 11..end.start + 12]), ["file /a/large"]);
    assert_eq!(list(&[end.start + 12..end.start + 13]), [""; 0]);
    assert_eq!(
        list(&[end.clone(), small.clone()]),
        ["file /a/large", "file /c/small"]
    );
    assert_eq!(
        list(&[end, byte_of(disk, name), small]),
        ["file /a/large", "file /c/small", "unreadable /b"]
    );
    assert_unknown(&list(&[0..4096]), "is lost");
    assert_eq!(list(&[]), [""; 0]);
}

#[test]
fn lost_files_and_directories_of_fat_are_listed() {
    let large = large();
    let files: &image::Files<'_> = &[
        ("/a/large", &large),
        ("/b/NAME", b""),
        ("/c/small", b"content:small"),
    ];
    for bits in [12, 16, 32] {
        let disk = fat_with_width(files, bits);
        check_files(&disk, b"N\0A\0M\0E");
    }
}

#[test]
fn lost_files_directories_and_links_of_ext_are_listed() {
    let (large, link) = (large(), format!("->target-{}", "t".repeat(100)));
    let files: &image::Files<'_> = &[
        ("/a/large", &large),
        ("/b/NAME", b""),
        ("/c/small", b"content:small"),
        ("/link", link.as_bytes()),
        ("/short", b"->c"),
    ];
    for kind in ["ext2", "ext3", "ext4"] {
        let Some(disk) = image::ext(files, &["-t", kind, "-b", "1024"], "4M") else {
            return;
        };
        check_files(&disk, b"NAME");
        assert_eq!(list(&disk, &[byte_of(&disk, b"target-")]), ["file /link"]);
        let mut mounted = disk.clone();
        mounted[1024 + 0x3a] = 0;
        let lines = list(&mounted, &[byte_of(&disk, b"content:small")]);
        assert!(
            lines[0] == "file /c/small" && lines[1].contains("journal"),
            "{lines:?}"
        );
    }
}

#[test]
fn lost_files_and_directories_of_xfs_are_listed() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("large"), large()).unwrap();
    fs::write(path("small"), "content:small").unwrap();
    let layout = format!(
        "/none\n0 0\nd--755 0 0\na d--755 0 0\nlarge ---644 0 0 {}\n$\nb d--755 0 0\nNAME l--777 0 0 a\n$\n\
         c d--755 0 0\nsmall ---644 0 0 {}\n$\n$\n",
        path("large"),
        path("small"),
    );
    fs::write(path("layout"), layout).unwrap();
    let size = 320 << 20;
    File::create(path("image")).unwrap().set_len(size).unwrap();
    if image::run(
        "mkfs.xfs",
        &["-q", "-f", "-p", &path("layout"), &path("image")],
    )
    .is_none()
    {
        return;
    }
    let disk = fs::read(path("image")).unwrap();
    let find = |text: &[u8]| byte_of(&disk, text);
    let lost = [find(b"content:end$"), find(b"NAME")];
    assert_eq!(list(&disk, &lost), ["file /a/large", "unreadable /b"]);
    assert_eq!(list(&disk, &[find(b"content:small")]), ["file /c/small"]);
}

#[test]
fn losses_are_traced_through_striped_logical_volumes() {
    let mut bytes = fat(&[
        ("/one", &[b'1'; 2048]),
        ("/two", &[b'2'; 1024]),
        ("/three", b"content:"),
    ]);
    bytes.resize(4 * EXTENT, 0);
    let stripe = |column| {
        Vec::from_iter(
            bytes
                .chunks(1024)
                .skip(column)
                .step_by(2)
                .flatten()
                .copied(),
        )
    };
    let mut volumes = vec![volume("root", 'r', &[striped(4, &[(0, 0), (1, 0)])])];
    let list = |volumes: &[String], lost: [&[Range<u64>]; 2]| {
        let text = group("vg", 'g', 1, "ab", volumes);
        let disks = [
            physical('a', &text, &stripe(0)),
            physical('b', &text, &stripe(1)),
        ];
        list_with_size(
            &disks.each_ref().map(|disk| (&disk[..], 1 << 20)),
            &lost.map(<[_]>::to_vec),
        )
    };
    let place = |column, text: &[u8]| {
        let at = DATA as u64 + byte_of(&stripe(column), text).start;
        [at..at + 1024]
    };
    assert_eq!(list(&volumes, [&place(0, b"1111"), &[]]), ["file /one"]);
    assert_eq!(list(&volumes, [&[], &place(1, b"1111")]), ["file /one"]);
    assert_eq!(list(&volumes, [&[], &place(1, b"2222")]), ["file /two"]);
    // The other disk has a copy of the metadata.
    let area = [AREA as u64 + 512..DATA as u64];
    let lines = list(&volumes, [&area, &place(1, b"2222")]);
    assert!(
        lines[0] == "file /two" && lines[1].contains("metadata"),
        "{lines:?}"
    );
    assert_unknown(&list(&volumes, [&area, &area]), "LVM metadata");
    assert_unknown(
        &list(&volumes, [&[0..4096], &place(1, b"2222")]),
        "is missing",
    );

    let free = [1 << 19..1 << 20];
    assert_eq!(list(&volumes, [&free, &[]]), [""; 0]);
    volumes.push(volume("thin", 't', &[(1, "type = \"thin\"".into())]));
    assert_unknown(&list(&volumes, [&free, &[]]), "vg/thin (LVM thin volume");
    assert_eq!(list(&volumes, [&[], &place(1, b"2222")]), ["file /two"]);
}

#[test]
fn losses_that_cannot_be_traced_to_files_are_reported() {
    let mut cut = fat(&[("/dir/a", b"")]);
    cut.truncate(10 << 10);
    let luks = [&b"LUKS\xba\xbe"[..], &vec![0; 1 << 17], b"secret"].concat();
    let other = [&vec![0; 1 << 17][..], b"other"].concat();
    let disk = [&gpt(&[cut, luks, other], 512)[..], b"tail"].concat();
    // The damaged first partition is not walked, because nothing in it is lost.
    assert_unknown(&list(&disk, &[byte_of(&disk, b"secret")]), "LUKS");
    assert_unknown(&list(&disk, &[byte_of(&disk, b"other")]), "d0 partition 3");
    assert_unknown(
        &list(&disk, &[byte_of(&disk, b"tail")]),
        "outside the partitions",
    );
    assert_unknown(&list(&disk, &[1024..1025]), "partition table");
}

#[test]
fn invalid_ranges_and_a_failing_receiver_are_errors() {
    let disk = crate::Memory(&[0; 4096]);
    let run = |lost: &[Vec<Range<u64>>]| {
        affected(&[("d", &disk)], lost, &mut |_| {
            Err(io::Error::other("full"))
        })
    };
    assert!(matches!(run(&[]), Err(Error::Unreadable(_))));
    assert!(matches!(
        run(&[vec![5..6, 1..2]]),
        Err(Error::Unreadable(_))
    ));
    assert!(matches!(run(&[vec![1..2]]), Err(Error::Output(_))));
}
