//! Partition tables and file systems.

use std::fs;

use crate::image::{ext, fat, gpt, kernel, lay_out, run};
use crate::{find_in, mark};
use godwit_boot_files::{BootFilesError, Limits, find};

const MENU: &[u8] =
    b"menuentry 'Linux' {\n linux /boot/vmlinuz root=/dev/vda1 ro\n initrd /boot/initrd.img\n}\n";

/// Long enough for a tree of extents, or for tables of tables, in small blocks.
fn long(length: usize) -> Vec<u8> {
    (0..length).map(|at| ((at / 7) ^ (at >> 9)) as u8).collect()
}

#[test]
fn each_kind_of_ext_is_read() {
    let (kernel, initrd) = (kernel("ext"), long(900_001));
    let files: [(&str, &[u8]); 3] = [
        ("/boot/grub/grub.cfg", MENU),
        ("/boot/vmlinuz", &kernel),
        ("/boot/initrd.img", &initrd),
    ];
    let old = "^extent,^metadata_csum,^64bit";
    let kinds: [&[&str]; 5] = [
        &["-t", "ext4"],
        &["-t", "ext4", "-b", "1024", "-O", "^64bit"],
        &["-t", "ext3", "-b", "1024"],
        &["-t", "ext2", "-b", "4096"],
        &["-t", "ext4", "-b", "1024", "-O", old],
    ];
    for kind in kinds {
        let Some(image) = ext(&files, kind, "12M") else {
            return;
        };
        let found = find_in(&image).unwrap();
        assert_eq!(mark(&found), "ext", "{kind:?}");
        assert!(found.initrd.as_ref() == Some(&initrd), "{kind:?}");
        assert_eq!(found.cmdline, "root=/dev/vda1 ro");
        assert_eq!(found.kernel_path, "/boot/vmlinuz");
        assert_eq!(found.entry, "Linux");
    }
}

#[test]
fn ext4_with_meta_bg_is_read() {
    // With 8 inodes per group, these files use more than two blocks of group descriptors.
    let names: Vec<_> = (0..300)
        .map(|n| format!("/{}/{}", n / 20, n % 20))
        .collect();
    let menu = format!("menuentry L {{\n linux /k\n initrd {}\n}}", names.join(" "));
    let contents: Vec<_> = (0..300).map(|n| format!("{n:04}")).collect();
    let kernel = kernel("meta_bg");
    let mut files = vec![("/grub/grub.cfg", menu.as_bytes()), ("/k", &kernel[..])];
    let pairs = names.iter().zip(&contents);
    files.extend(pairs.map(|(name, text)| (name.as_str(), text.as_bytes())));
    let folder = tempfile::tempdir().unwrap();
    let (root, image) = (folder.path().join("root"), folder.path().join("image"));
    lay_out(&root, &files);
    for (first_meta_bg, options) in [
        (0, "-O 64bit"),
        (0, "-O ^64bit"),
        (0, "-O ^sparse_super"),
        // One descriptor per block, so that groups with a superblock backup hold descriptors.
        (0, "-O 64bit -E desc_size=1024"),
        (0, "-O 64bit,sparse_super2 -E desc_size=1024"),
        // As after online growth.
        (2, "-O 64bit"),
    ] {
        let command = format!(
            "MKE2FS_FIRST_META_BG={first_meta_bg} mke2fs -qF -t ext4 -b 1024 -g 256 -N 384 \
             -O meta_bg,^resize_inode {options} -d"
        );
        let mut arguments: Vec<_> = command.split(' ').collect();
        arguments.extend([root.to_str().unwrap(), image.to_str().unwrap(), "12M"]);
        if run("env", &arguments).is_none() {
            return;
        }
        let found = find_in(&fs::read(&image).unwrap()).expect(&command);
        assert_eq!(
            found.initrd.unwrap(),
            contents.concat().as_bytes(),
            "{command}"
        );
        fs::remove_file(&image).unwrap();
    }
}

#[test]
fn links_lead_to_the_kernel_and_never_out_of_the_disk() {
    let kernel = kernel("linked");
    let long_way = format!("->{}vmlinuz-6.1", "../".repeat(40));
    let files: [(&str, &[u8]); 7] = [
        ("/boot/grub/grub.cfg", MENU),
        ("/boot/vmlinuz", b"->../here"),
        ("/here", b"->/usr/lib/kernel"),
        ("/usr/lib/kernel", long_way.as_bytes()),
        ("/vmlinuz-6.1", &kernel),
        ("/boot/initrd.img", b"->loop"),
        ("/boot/loop", b"->initrd.img"),
    ];
    let Some(image) = ext(&files, &["-t", "ext4"], "16M") else {
        return;
    };
    let error = find_in(&image).unwrap_err();
    assert!(matches!(&error, BootFilesError::Missing { path, .. } if path == "/boot/initrd.img"));
    let mut files = files;
    files[5].1 = b"an initial RAM disk";
    let image = ext(&files, &["-t", "ext4"], "16M").unwrap();
    assert_eq!(mark(&find_in(&image).unwrap()), "linked");
}

#[test]
fn a_separate_boot_partition_is_found_by_its_id() {
    let kernel = kernel("separate");
    let menu = b"search --no-floppy --fs-uuid --set=root C0DE-CAFE\nmenuentry L { linux /vmlinuz }";
    let boot = fat(&[("vmlinuz", &kernel), ("other", b"")]);
    let config = fat(&[("grub2/grub.cfg", menu)]);
    for sector in [512, 4096] {
        let mut config = config.clone();
        config[39] = 0;
        let found = find_in(&gpt(&[config, boot.clone()], sector)).unwrap();
        assert_eq!(mark(&found), "separate");
        assert_eq!(found.initrd, None);
    }
}

#[test]
fn the_system_s_own_partition_tables_are_read() {
    let files = [
        ("boot/grub/grub.cfg", MENU),
        ("boot/vmlinuz", &kernel("table")),
        ("boot/initrd.img", b"i"),
    ];
    let system = fat(&files);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("disk");
    let tables = [
        "label: gpt\nstart=2048, size=2048\nstart=10240, size=16384\n",
        "label: dos\nstart=2048, size=2048, type=83\nstart=10240, size=16384, type=83\n",
        "label: dos\nstart=2048, size=2048, type=83\nstart=4096, size=40000, type=5\n\
         start=6144, size=1000, type=83\nstart=10240, size=16384, type=83\n",
    ];
    for table in tables {
        let script = folder.path().join("script");
        fs::write(&script, table).unwrap();
        fs::File::create(&path).unwrap().set_len(32 << 20).unwrap();
        let command = format!(
            "command -v sfdisk || exit 127; sfdisk -q {} < {}",
            path.display(),
            script.display()
        );
        if run("sh", &["-c", &command]).is_none() {
            return;
        }
        let mut disk = fs::read(&path).unwrap();
        disk[10240 * 512..][..system.len()].copy_from_slice(&system);
        assert_eq!(mark(&find_in(&disk).unwrap()), "table", "{table}");
    }
}

#[test]
fn what_cannot_be_read_is_named() {
    let mut btrfs = vec![0; 1 << 20];
    btrfs[0x1_0040..0x1_0048].copy_from_slice(b"_BHRfS_M");
    let error = find_in(&gpt(&[vec![0; 512], btrfs], 512)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the disk has btrfs on hd0,gpt2, which is not supported, and no boot configuration was found elsewhere"
    );
    assert!(error.fix().contains("--kernel"));
    for empty in [0, 1, 511, 512, 4096, 100_000] {
        let error = find_in(&vec![0; empty]).unwrap_err();
        assert!(matches!(error, BootFilesError::NoFileSystem), "{error}");
    }
    let error = find_in(&fat(&[("a", b"")])).unwrap_err();
    assert!(matches!(
        error,
        BootFilesError::NoConfiguration { volumes: 1 }
    ));
}

#[test]
fn what_only_the_journal_has_counts() {
    let kernels = [kernel("old"), kernel("new")];
    let menu = |name: &str| format!("menuentry L {{ linux /{name} }}").into_bytes();
    let old = menu("old");
    let files: [(&str, &[u8]); 3] = [
        ("/boot/grub/grub.cfg", &old),
        ("/old", &kernels[0]),
        ("/new", &kernels[1]),
    ];
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (image, block, commands) = (path("image"), path("block"), path("commands"));
    let debugfs = |arguments: &[&str]| run("debugfs", &[arguments, &[&image]].concat());
    let booted = || mark(&find_in(&fs::read(&image).unwrap()).unwrap()).to_owned();
    for features in ["metadata_csum,64bit", "^metadata_csum,^64bit"] {
        let kind = ["-t", "ext4", "-b", "4096", "-O", features];
        let Some(bytes) = ext(&files, &kind, "24M") else {
            return;
        };
        fs::write(&image, bytes).unwrap();
        let Some(place) = debugfs(&["-R", "blocks /boot/grub/grub.cfg"]) else {
            return;
        };
        // The file's length stays.
        let mut new = menu("new");
        new.resize(4096, 0);
        fs::write(&block, new).unwrap();
        let place = place.trim();
        let write = format!("journal_open\njournal_write -b {place} {block}\njournal_close\n");
        fs::write(&commands, &write).unwrap();
        debugfs(&["-w", "-f", &commands]);
        assert_eq!(booted(), "new", "{features}");
        // A block that was revoked later is no longer the journal's.
        let revoke = format!("journal_open\njournal_write -r {place}\njournal_close\n");
        fs::write(&commands, revoke).unwrap();
        debugfs(&["-w", "-f", &commands]);
        assert_eq!(booted(), "old", "{features}");
    }
}

#[test]
fn xfs_is_read() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let initrd = long(3_000_001);
    fs::write(path("kernel"), kernel("xfs")).unwrap();
    fs::write(path("initrd"), &initrd).unwrap();
    fs::write(path("menu"), MENU).unwrap();
    // Enough names for a folder of several blocks.
    let menu = path("menu");
    let many: String = (0..600)
        .map(|number| format!("a-long-name-that-fills-the-folder-{number} ---644 0 0 {menu}\n"))
        .collect();
    let target = format!("{}usr/kernel", "../".repeat(100));
    let content = format!(
        "/none\n0 0\nd--755 0 0\nboot d--755 0 0\ngrub2 d--755 0 0\ngrub.cfg ---644 0 0 {}\n$\n{many}\
         vmlinuz l--777 0 0 {target}\ninitrd.img ---644 0 0 {}\n$\nusr d--755 0 0\nkernel ---644 0 0 {}\n$\n$\n",
        path("menu"),
        path("initrd"),
        path("kernel"),
    );
    fs::write(path("content"), content).unwrap();
    for kind in ["crc=1", "crc=0"] {
        let image = path(kind);
        fs::File::create(&image)
            .unwrap()
            .set_len(320 << 20)
            .unwrap();
        let arguments = ["-q", "-f", "-m", kind, "-p", &path("content"), &image];
        if run("mkfs.xfs", &arguments).is_none() {
            return;
        }
        let found = find(&fs::File::open(image).unwrap(), &Limits::default()).unwrap();
        assert_eq!(mark(&found), "xfs", "{kind}");
        assert!(found.initrd.as_ref() == Some(&initrd), "{kind}");
    }
}
