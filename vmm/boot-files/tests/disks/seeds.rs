//! The seeds of the fuzz targets in `node/fuzz`. If `FUZZ_CORPUS` names a directory, they are written there.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::{env, io};

use godwit_boot_files::ReadAt;
use godwit_boot_files::browse::{Event, Request, affected, read};

use crate::image::{self, fat, fat_with_width, gpt};
use crate::lvm_image::{group, physical, striped, volume};
use crate::sparse::{PIECE, Sparse};
use crate::{Memory, mutated};

/// Records the pieces of a disk that are read and not zero.
struct Recorder<'a> {
    disk: &'a dyn ReadAt,
    pieces: RefCell<BTreeMap<u32, [u8; PIECE]>>,
    last_offset: Cell<u64>,
}

impl ReadAt for Recorder<'_> {
    fn size(&self) -> u64 {
        self.disk.size()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.last_offset.set(offset);
        let piece_bytes = PIECE as u64;
        for index in offset / piece_bytes..(offset + buffer.len() as u64).div_ceil(piece_bytes) {
            let mut piece = [0; PIECE];
            self.disk.read_exact_at(&mut piece, index * piece_bytes)?;
            if piece != [0; PIECE] {
                self.pieces.borrow_mut().insert(index as u32, piece);
            }
        }
        self.disk.read_exact_at(buffer, offset)
    }
}

/// Extracts everything, calls `on_data` after each read of file data, and returns the number of events.
fn extract(disk: &dyn ReadAt, mut on_data: impl FnMut()) -> usize {
    let request = Request {
        path: "/",
        content: true,
        ..Request::default()
    };
    let mut events = 0;
    read(&[("d", disk)], &request, &mut |event| {
        if let Event::Data(..) = event {
            on_data();
        }
        events += 1;
        Ok(())
    })
    .unwrap();
    events
}

/// Saves the parts of `disk` that the readers need, with a sector of file data marked as lost. The fuzzer rarely finds one.
fn save_sparse(target: &str, name: &str, disk: &dyn ReadAt) {
    let recorder = Recorder {
        disk,
        pieces: RefCell::default(),
        last_offset: Cell::default(),
    };
    let mut lost = 0;
    let events = extract(&recorder, || {
        lost = (recorder.last_offset.get() / 512) as u32;
    });
    let sectors = (disk.size() / 512) as u32;
    let mut input = [sectors, lost, 1].map(u32::to_le_bytes).concat();
    for (index, piece) in recorder.pieces.take() {
        input.extend(index.to_le_bytes().iter().chain(&piece));
    }
    let sparse = Sparse::decode(&input).unwrap();
    assert_eq!(extract(&sparse, || {}), events, "{name}");
    affected(&[("d", &sparse)], &[vec![sparse.lost.clone()]], &mut |_| {
        Ok(())
    })
    .unwrap();
    save(target, name, &input);
}

fn save(target: &str, name: &str, input: &[u8]) {
    if let Some(corpus) = env::var_os("FUZZ_CORPUS") {
        let folder = Path::new(&corpus).join(target);
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join(name), input).unwrap();
    }
}

#[test]
fn the_seeds_for_file_systems_are_readable() {
    let save = |name: &str, disk: &[u8]| save_sparse("file_system", name, &Memory(disk));
    // Data between holes, so that ext needs an extent tree or indirect blocks.
    let mut scattered = vec![0; 300 << 10];
    scattered
        .iter_mut()
        .step_by(40 << 10)
        .for_each(|byte| *byte = 1);
    let files: &image::Files<'_> = &[
        ("/etc/fstab", b"LABEL=x /mnt"),
        ("/a long file name", &scattered),
        ("/link", b"->etc/../etc/fstab"),
    ];
    for bits in [12, 16, 32] {
        save(&format!("fat{bits}"), &fat_with_width(files, bits));
    }
    save("xfs4", &mutated::xfs(4));
    save("xfs5", &mutated::xfs(5));
    save("journal", &mutated::ext4_with_pending_journal());
    for (name, options) in [
        ("ext2", "-t ext2 -b 1024"),
        ("ext3", "-t ext3 -b 2048"),
        ("ext4", "-t ext4 -b 4096"),
        (
            "meta_bg",
            "-t ext4 -b 1024 -g 256 -N 256 -O meta_bg,^resize_inode",
        ),
    ] {
        if let Some(disk) = image::ext(files, &Vec::from_iter(options.split(' ')), "8M") {
            save(name, &disk);
        }
    }
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("file"), "data").unwrap();
    let layout = format!(
        "/none\n0 0\nd--755 0 0\nfile ---644 0 0 {}\nlink l--777 0 0 {}file\n$\n",
        path("file"),
        "./".repeat(200)
    );
    fs::write(path("layout"), layout).unwrap();
    File::create(path("xfs"))
        .unwrap()
        .set_len(320 << 20)
        .unwrap();
    if image::run("mkfs.xfs", &["-q", "-p", &path("layout"), &path("xfs")]).is_some() {
        save_sparse("file_system", "mkfs.xfs", &File::open(path("xfs")).unwrap());
    }
}

#[test]
fn the_seeds_for_partition_tables_are_readable() {
    let root = fat(&[("/etc/fstab", b"PARTUUID=00000000-06 /srv")]);
    let pv = physical(
        'a',
        group(
            "vg",
            'g',
            1,
            "a",
            &[volume("lv", 'l', &[striped(1, &[(0, 0)])])],
        ),
        &[1],
    );
    for sector in [512, 4096] {
        let disk = gpt(
            &[root.clone(), b"LUKS\xba\xbe".to_vec(), pv.clone()],
            sector,
        );
        save_sparse("partitions", &format!("gpt{sector}"), &Memory(&disk));
    }
    // A primary partition in sector 4, and an extended one with two logical partitions.
    let mut disk = vec![0; 2048];
    for (sector, index, kind, first) in [
        (0, 0, 0x83, 4),
        (0, 1, 5, 1),
        (1, 0, 0x83, 2),
        (1, 1, 5, 1),
        (2, 0, 0x83, 2),
    ] {
        disk[sector * 512 + 450 + index * 16..][..9]
            .copy_from_slice(&[kind, 0, 0, 0, first, 0, 0, 0, 64]);
        disk[sector * 512 + 510..][..2].copy_from_slice(&[0x55, 0xaa]);
    }
    disk.extend(root);
    save_sparse("partitions", "mbr", &Memory(&disk));
}

#[test]
fn the_seeds_for_lvm_are_readable() {
    let root = volume("root", 'r', &[striped(2, &[(0, 0)]), striped(6, &[(0, 2)])]);
    let other = |fields: &str| volume("snapshot0", 'o', &[(1, fields.to_owned())]);
    for (name, extra) in [
        ("linear", String::new()),
        ("thin", other("type = \"thin\"")),
        (
            "snapshot",
            other("type = \"snapshot\"\norigin = \"root\"\ncow_store = \"srv\""),
        ),
        (
            "merge",
            other("type = \"snapshot\"\norigin = \"srv\"\nmerging_store = \"x\""),
        ),
    ] {
        let volumes = [
            root.clone(),
            volume("srv", 's', &[striped(8, &[(0, 0), (1, 0)])]),
            extra,
        ];
        let text = group("vg", 'g', 2, "ab", &volumes);
        let mut content = fat(&[("/etc/fstab", b"")]);
        content.resize(32 << 10, 0);
        extract(&Memory(&physical('a', &text, &content)), || {});
        // The text wraps around, and a part of the first file is lost.
        let mut input = vec![255, 140, 2];
        input.resize(16, 0);
        input.extend(text.bytes().chain([0xff]));
        let second = match name {
            "linear" => group("vg", 'h', 1, "b", &volumes[..1]),
            _ => group("vg", 'g', 1, "ab", &[]),
        };
        save("lvm", name, &[input, second.into_bytes()].concat());
    }
}
