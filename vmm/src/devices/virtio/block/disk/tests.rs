//! Disks of every kind, and files that are none.

use super::*;
use crate::memory::GuestMemory;
use crate::memory::io_ring::IoRing;
use crate::testing::segment;
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use vm_memory::GuestAddress;

fn config(path: &Path) -> BlockConfig {
    BlockConfig {
        id: "disk0".into(),
        ..BlockConfig::writable(path.into())
    }
}

fn image(dir: &tempfile::TempDir, bytes: u64) -> PathBuf {
    let path = dir.path().join("image.raw");
    File::create(&path).unwrap().set_len(bytes).unwrap();
    path
}

fn open(config: &BlockConfig) -> Result<Disk, DiskError> {
    Disk::open(config, &OpenedFiles::default())
}

/// The file of `config`, opened in advance.
fn opened(config: &BlockConfig) -> OpenedFiles {
    let files = OpenedFiles::default();
    files.add(&config.path, open_file(config));
    files
}

#[test]
fn a_disk_that_one_guest_writes_is_refused_to_every_other() {
    let dir = tempfile::tempdir().unwrap();
    let path = image(&dir, 4096);
    let writer = config(&path);
    let reader = BlockConfig {
        read_only: true,
        ..config(&path)
    };
    let first = open(&writer).unwrap();
    for other in [&writer, &reader] {
        let error = open(other).unwrap_err();
        assert!(matches!(error, DiskError::Locked { .. }), "{error}");
    }
    drop(first);
    let first = open(&reader).unwrap();
    let second = open(&reader).unwrap();
    assert!(matches!(open(&writer), Err(DiskError::Locked { .. })));
    drop((first, second));
    open(&writer).unwrap();
}

#[test]
fn the_lock_on_a_file_that_others_have_open_ends_with_the_disk_and_what_it_does() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(&image(&dir, 4096));
    let files = opened(&config);
    let is_free = || match open(&config) {
        Err(DiskError::Locked { .. }) => false,
        other => other.map(|_| true).unwrap(),
    };
    let waiting = Disk::open_unlocked(&config, &files).unwrap();
    assert!(is_free());
    let disk = Arc::new(Disk::open(&config, &files).unwrap());
    // A `Disk` that never took the lock does not release it.
    drop(waiting);
    assert!(!is_free());
    let memory = GuestMemory::from_ranges(&[(GuestAddress(0), 0x1000)]).unwrap();
    match IoRing::<()>::new(1, memory, disk.clone()) {
        Ok(ring) => {
            drop(disk);
            assert!(!is_free(), "it may have something under way");
            drop(ring);
        }
        Err(error) => {
            godwit_testkit::skipped!("this kernel gives no io_uring: {error}");
            drop(disk);
        }
    }
    assert!(is_free());
    let disk = Disk::open(&config, &files).unwrap();
    disk.release().unwrap();
    let other = open(&config).unwrap();
    drop(disk);
    assert!(!is_free());
    drop(other);
}

#[test]
fn what_was_opened_before_is_refused_as_it_would_be_now() {
    let dir = tempfile::tempdir().unwrap();
    let fifo = dir.path().join("fifo");
    let made = std::process::Command::new("mkfifo").arg(&fifo).status();
    assert!(made.unwrap().success());
    let absent = dir.path().join("absent");
    let empty = image(&dir, 0);
    for path in [&fifo, &absent, &empty, dir.path(), Path::new("/dev/null")] {
        for read_only in [false, true] {
            let config = BlockConfig {
                read_only,
                ..config(path)
            };
            let now = open(&config).unwrap_err();
            let before = Disk::open(&config, &opened(&config)).unwrap_err();
            assert_eq!(before.to_string(), now.to_string());
        }
    }
}

#[test]
fn every_unusable_path_is_refused_by_its_own_error_and_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    let missing = open(&config(&dir.path().join("absent"))).unwrap_err();
    assert!(matches!(missing, DiskError::Missing { .. }));
    assert!(!dir.path().join("absent").exists());
    let error = open(&config(dir.path())).unwrap_err();
    assert!(error.to_string().contains("is a directory"), "{error}");
    let error = open(&config(Path::new("/dev/null"))).unwrap_err();
    assert!(matches!(error, DiskError::Kind { .. }));
    let empty = open(&config(&image(&dir, 0))).unwrap_err();
    assert!(matches!(empty, DiskError::Empty { .. }));
    let odd = open(&config(&image(&dir, 1000))).unwrap_err();
    assert!(matches!(odd, DiskError::Size { bytes: 1000, .. }));
}

#[test]
fn an_unreadable_disk_is_a_matter_of_permission() {
    let dir = tempfile::tempdir().unwrap();
    let path = image(&dir, 512);
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o000)).unwrap();
    // Root bypasses file modes through its capabilities, which are per thread.
    let unprivileged = std::thread::spawn(move || {
        let none = CapabilitySets {
            effective: CapabilitySet::empty(),
            permitted: CapabilitySet::empty(),
            inheritable: CapabilitySet::empty(),
        };
        set_capabilities(None, none).unwrap();
        match open(&config(&path)) {
            Err(DiskError::Permission { access, .. }) => assert_eq!(access, "writing"),
            Ok(_) => panic!("opened a file with mode 000"),
            Err(other) => panic!("{other}"),
        }
    });
    unprivileged.join().unwrap();
}

#[test]
fn an_id_must_fit_the_serial_number() {
    let dir = tempfile::tempdir().unwrap();
    let path = image(&dir, 512);
    for id in ["", "123456789012345678901"] {
        let config = BlockConfig {
            id: id.into(),
            ..config(&path)
        };
        assert!(matches!(open(&config), Err(DiskError::Id { .. })));
    }
}

#[test]
fn an_image_has_blocks_of_512_bytes_whatever_direct_io_wants_unless_its_partitions_say_otherwise() {
    // Like NFS, tmpfs does not report the alignment for direct I/O.
    for dir in [tempfile::tempdir_in("/dev/shm"), tempfile::tempdir()] {
        let dir = dir.unwrap();
        let config = BlockConfig {
            cache: CacheMode::Direct,
            ..config(&image(&dir, 1 << 20))
        };
        let block = || match open(&config) {
            Err(DiskError::Direct { .. }) => None,
            disk => Some(disk.unwrap().block_bytes()),
        };
        let Some(blank) = block() else {
            godwit_testkit::skipped!("{:?} has no direct I/O", dir.path());
            continue;
        };
        assert_eq!(blank, 512);
        let write = |at| {
            let file = OpenOptions::new().write(true).open(&config.path).unwrap();
            file.write_all_at(GPT, at).unwrap();
        };
        write(4096);
        assert_eq!(block(), Some(4096));
        write(512);
        assert_eq!(block(), Some(512));
    }
}

#[test]
fn a_lease_decides_where_a_lock_would_outlive_its_host() {
    let dir = tempfile::tempdir().unwrap();
    let plain = config(&image(&dir, 4096));
    let leased = BlockConfig {
        is_leased: true,
        ..plain.clone()
    };
    let first = open(&plain).unwrap();
    assert!(!first.locks_at_server);
    assert!(matches!(open(&leased), Err(DiskError::Locked { .. })));
    let at_server = |config: &BlockConfig| {
        let mut disk = Disk::open_unlocked(config, &OpenedFiles::default()).unwrap();
        disk.locks_at_server = true;
        disk.claim().map(|()| disk)
    };
    let error = at_server(&plain).unwrap_err();
    assert!(error.to_string().contains("host has failed"), "{error}");
    at_server(&leased).unwrap().release().unwrap();
    drop(first);
    let _first = open(&plain).unwrap();
}

#[test]
fn zeroes_leave_what_is_beside_them_where_only_whole_blocks_can_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let path = image(&dir, 1 << 20);
    let mut disk = open(&config(&path)).unwrap();
    disk.direct = Some(SAFE_ALIGNMENT);
    for (from, to) in [
        (512, 1024),
        (512, 4096),
        (4096, 9216),
        (3584, 12800),
        (0, 8192),
    ] {
        std::fs::write(&path, vec![1; 1 << 20]).unwrap();
        disk.write_out_zeroes(from, to - from).unwrap();
        let seen = std::fs::read(&path).unwrap();
        let zeroes = from as usize..to as usize;
        let right = (0..)
            .zip(&seen)
            .all(|(at, byte)| (*byte == 0) == zeroes.contains(&at));
        assert!(right, "{from} to {to}");
    }
}

#[test]
fn zeroes_are_written_out_where_nothing_better_exists() {
    let dir = tempfile::tempdir().unwrap();
    let path = image(&dir, 4 << 20);
    std::fs::write(&path, vec![1; 4 << 20]).unwrap();
    let disk = open(&config(&path)).unwrap();
    disk.write_out_zeroes(512, (2 << 20) + 512).unwrap();
    let seen = std::fs::read(&path).unwrap();
    assert_eq!(seen.iter().position(|b| *b == 0), Some(512));
    assert_eq!(seen.iter().rposition(|b| *b == 0), Some((2 << 20) + 1023));
    assert_eq!(seen.iter().filter(|b| **b == 0).count(), (2 << 20) + 512);
}

#[test]
fn optional_direct_io_ends_when_the_size_or_the_file_requires_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = image(&dir, 1 << 20);
    let file = || open_file(&config(&path)).unwrap();
    for grows in [false, true] {
        let (files, direct) = (OpenedFiles::default(), file());
        if fcntl_setfl(&direct, OFlags::DIRECT).is_err() {
            return godwit_testkit::skipped!("this file system rejects O_DIRECT");
        }
        files.add(&path, Ok(direct));
        let mut disk = Disk::open_unlocked(&config(&path), &files).unwrap();
        assert!(disk.direct().is_some());
        disk.optional_direct = Some(SAFE_ALIGNMENT);
        if grows {
            file().set_len((1 << 20) + 512).unwrap();
            disk.grow((1 << 20) + 512).unwrap();
        } else {
            disk.replace_file(&file()).unwrap();
        }
        assert_eq!(disk.direct(), None);
        disk.file().write_all_at(&[1], 1).unwrap();
    }
}

#[test]
fn direct_io_needs_whole_blocks_in_each_segment() {
    let nvme = DirectAlignment {
        memory: 4,
        offset: 4096,
    };
    let segments = |lengths: [u32; 2]| lengths.map(|len| segment(0x1004, len));
    assert!(nvme.allows(8192, &segments([4096, 8192])));
    assert!(!nvme.allows(8192, &segments([512, 3584])));
    assert!(!nvme.allows(512, &segments([4096, 4096])));
}
