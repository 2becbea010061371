//! The effect of each kind of request, and the requests that are refused.

use super::*;

#[test]
fn data_survives_a_write_a_flush_and_a_read_in_every_mode() {
    for mode in modes() {
        let mut rig = Rig::new(mode);
        let data: Vec<u8> = (0..8192u32).map(|i| (i % 251) as u8).collect();
        assert_eq!(rig.write(5, &data), VIRTIO_BLK_S_OK, "{mode:?}");
        assert_eq!(
            rig.request(VIRTIO_BLK_T_FLUSH, 0, &[]),
            (VIRTIO_BLK_S_OK, 1)
        );
        let image = std::fs::read(&rig.path).unwrap();
        assert_eq!(&image[5 * 512..][..8192], data, "{mode:?}");
        rig.memory.put(DATA, &[0; 8192]);
        assert_eq!(rig.read(5, 8192), (VIRTIO_BLK_S_OK, data), "{mode:?}");
        let counters = rig.device.counters();
        assert_eq!((counters.reads.get(), counters.read_bytes.get()), (1, 8192));
        assert_eq!(
            (counters.writes.get(), counters.write_bytes.get()),
            (1, 8192)
        );
        assert_eq!((counters.flushes.get(), counters.io_errors.get()), (1, 0));
    }
}

#[test]
fn a_read_reports_its_length_and_marks_the_pages_it_filled() {
    use vm_memory::bitmap::Bitmap;
    use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};
    let mut rig = Rig::new(MODE);
    // Across the border of the two regions.
    let data = [writable(SEAM - 512, 1024), writable(DATA + 0x5000, 512)];
    let answer = rig.request(VIRTIO_BLK_T_IN, 0, &data);
    assert_eq!(answer, (VIRTIO_BLK_S_OK, 1537));
    let dirty = |address: u64| {
        let region = rig.memory.find_region(GuestAddress(address)).unwrap();
        region
            .bitmap()
            .dirty_at((address - region.start_addr().0) as usize)
    };
    for (address, expected) in [
        (SEAM - 1, true),
        (SEAM, true),
        (DATA + 0x5000, true),
        (DATA + 0x6000, false),
        (SEAM + 0x1000, false),
        (SEAM - 0x1001, false),
    ] {
        assert_eq!(dirty(address), expected, "{address:#x}");
    }
}

#[test]
fn a_disk_in_memory_works_though_its_filesystem_may_lack_what_others_have() {
    let dir = match tempfile::tempdir_in("/dev/shm") {
        Ok(dir) => dir,
        Err(error) => return godwit_testkit::skipped!("no tmpfs at /dev/shm: {error}"),
    };
    for ring in [true, false] {
        let mode = Mode { ring, ..MODE };
        let path = dir.path().join(format!("{ring}.raw"));
        File::create(&path).unwrap().set_len(SECTORS * 512).unwrap();
        let mut rig = Rig::with(mode, |config| config.path = path.clone());
        let data = vec![0x5a; 1 << 20];
        assert_eq!(rig.write(0, &data), VIRTIO_BLK_S_OK);
        assert_eq!(rig.flush(), VIRTIO_BLK_S_OK);
        for unmap in [0, 1] {
            let list = [(8 + u64::from(unmap) * 8, 8, unmap)];
            assert_eq!(rig.clear(VIRTIO_BLK_T_WRITE_ZEROES, &list), VIRTIO_BLK_S_OK);
        }
        let (status, seen) = rig.read(0, 1 << 20);
        assert_eq!(status, VIRTIO_BLK_S_OK);
        assert!(seen[4096..12288].iter().all(|b| *b == 0));
        assert!(seen[12288..].iter().all(|b| *b == 0x5a) && seen[4095] == 0x5a);
    }
}

#[test]
fn space_is_given_back_only_where_the_configuration_allows_it() {
    use std::os::unix::fs::MetadataExt;
    for discard in [true, false] {
        let mut rig = Rig::with(MODE, |config| config.discard = discard);
        assert_eq!(
            rig.device.features() & bit(VIRTIO_BLK_F_DISCARD) != 0,
            discard
        );
        std::fs::write(&rig.path, vec![7; (SECTORS * 512) as usize]).unwrap();
        File::open(&rig.path).unwrap().sync_all().unwrap();
        let blocks = |rig: &Rig| std::fs::metadata(&rig.path).unwrap().blocks();
        let before = blocks(&rig);
        let status = rig.clear(VIRTIO_BLK_T_WRITE_ZEROES, &[(0, 1024, 1)]);
        assert_eq!(status, VIRTIO_BLK_S_OK);
        assert_eq!(blocks(&rig) < before, discard);
    }
}

#[test]
fn the_serial_number_is_the_id() {
    let mut rig = Rig::new(MODE);
    rig.memory.put(DATA, &[0xaa; 32]);
    let answer = rig.request(VIRTIO_BLK_T_GET_ID, 0, &[writable(DATA, 20)]);
    assert_eq!(answer, (VIRTIO_BLK_S_OK, 21));
    let serial: [u8; 21] = rig.memory.value_at(DATA);
    let mut expected = [0; 21];
    expected[..3].copy_from_slice(b"vda");
    expected[20] = 0xaa;
    assert_eq!(serial, expected);
    // A buffer that is too short gets the part that fits.
    let answer = rig.request(VIRTIO_BLK_T_GET_ID, 0, &[writable(DATA, 2)]);
    assert_eq!(answer, (VIRTIO_BLK_S_OK, 3));
}

#[test]
fn requests_outside_the_disk_or_of_a_wrong_length_are_refused_and_change_nothing() {
    for mode in modes() {
        let mut rig = Rig::new(mode);
        std::fs::write(&rig.path, vec![7; (SECTORS * 512) as usize]).unwrap();
        for kind in [VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT] {
            let buffer = |len| match kind {
                VIRTIO_BLK_T_IN => writable(DATA, len),
                _ => readable(DATA, len),
            };
            for (sector, len) in [
                (SECTORS, 512),
                (SECTORS - 1, 1024),
                (u64::MAX, 512),
                (u64::MAX / 512, 512),
                (1 << 55, 512),
                (0, 511),
                (0, 513),
                (0, 1),
                (0, SECTORS as u32 * 512 + 512),
            ] {
                let (status, len) = rig.request(kind, sector, &[buffer(len)]);
                assert_eq!((status, len), (VIRTIO_BLK_S_IOERR, 1), "{kind} {sector}");
            }
            // No data at all, and data in the wrong direction.
            assert_eq!(rig.request(kind, 0, &[]).0, VIRTIO_BLK_S_IOERR);
            // A request that ends with the last sector is valid.
            assert_eq!(
                rig.request(kind, SECTORS - 1, &[buffer(512)]).0,
                VIRTIO_BLK_S_OK
            );
        }
        let status = rig.request(VIRTIO_BLK_T_OUT, 0, &[writable(DATA, 512)]).0;
        assert_eq!(status, VIRTIO_BLK_S_IOERR);
        let status = rig.request(VIRTIO_BLK_T_IN, 0, &[readable(DATA, 512)]).0;
        assert_eq!(status, VIRTIO_BLK_S_IOERR);
        let seen = std::fs::read(&rig.path).unwrap();
        assert_eq!(seen.len() as u64, SECTORS * 512);
        assert!(seen[..seen.len() - 512].iter().all(|b| *b == 7));
        assert_eq!(rig.device.counters().rejected.get(), 22);
        assert!(rig.interrupt.reset_cause().is_none());
    }
}

#[test]
fn a_read_only_disk_refuses_every_change() {
    let mut rig = Rig::with(MODE, |config| config.read_only = true);
    assert_ne!(rig.device.features() & bit(VIRTIO_BLK_F_RO), 0);
    assert_eq!(rig.write(0, &[1; 512]), VIRTIO_BLK_S_IOERR);
    let list = ranges(&rig, &[(0, 8, 0)]);
    for kind in [VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_WRITE_ZEROES] {
        assert_eq!(rig.request(kind, 0, &[list]).0, VIRTIO_BLK_S_IOERR);
    }
    assert_eq!(rig.read(0, 512), (VIRTIO_BLK_S_OK, vec![0; 512]));
    assert_eq!(rig.flush(), VIRTIO_BLK_S_OK);
}

#[test]
fn unknown_and_unoffered_requests_are_unsupported() {
    let mut rig = Rig::new(Mode {
        features: 0,
        ..MODE
    });
    let list = ranges(&rig, &[(0, 8, 0)]);
    let unoffered = [VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_WRITE_ZEROES];
    for kind in unoffered.into_iter().chain([2, 77, u32::MAX]) {
        let (status, len) = rig.request(kind, 0, &[list]);
        assert_eq!((status, len), (VIRTIO_BLK_S_UNSUPP, 1), "{kind}");
    }
}

#[test]
fn discard_and_write_zeroes_clear_their_ranges_only() {
    use std::os::unix::fs::MetadataExt;
    for mode in modes() {
        let mut rig = Rig::new(mode);
        std::fs::write(&rig.path, vec![7; (SECTORS * 512) as usize]).unwrap();
        File::open(&rig.path).unwrap().sync_all().unwrap();
        let blocks = std::fs::metadata(&rig.path).unwrap().blocks();
        let status = rig.clear(VIRTIO_BLK_T_DISCARD, &[(8, 64, 0), (1024, 512, 0)]);
        assert_eq!(status, VIRTIO_BLK_S_OK);
        assert!(std::fs::metadata(&rig.path).unwrap().blocks() < blocks);
        let status = rig.clear(VIRTIO_BLK_T_WRITE_ZEROES, &[(100, 3, 1)]);
        assert_eq!(status, VIRTIO_BLK_S_OK);
        let status = rig.clear(VIRTIO_BLK_T_WRITE_ZEROES, &[(110, 5, 0)]);
        assert_eq!(status, VIRTIO_BLK_S_OK);
        let (status, seen) = rig.read(0, SECTORS as usize * 512);
        assert_eq!(status, VIRTIO_BLK_S_OK);
        for (sector, bytes) in seen.chunks(512).enumerate() {
            let zero = matches!(sector, 8..72 | 1024..1536 | 100..103 | 110..115);
            assert!(
                bytes.iter().all(|b| *b == if zero { 0 } else { 7 }),
                "{mode:?} {sector}"
            );
        }
    }
}

#[test]
fn hostile_range_lists_are_refused() {
    let mut rig = Rig::new(MODE);
    std::fs::write(&rig.path, vec![7; (SECTORS * 512) as usize]).unwrap();
    let ioerr = VIRTIO_BLK_S_IOERR;
    let unsupported = VIRTIO_BLK_S_UNSUPP;
    for (list, discard, zeroes) in [
        (vec![(SECTORS, 1, 0)], ioerr, ioerr),
        (vec![(u64::MAX, 1, 0)], ioerr, ioerr),
        (vec![(0, u32::MAX, 0)], ioerr, ioerr),
        (vec![(0, 8, 1)], unsupported, VIRTIO_BLK_S_OK),
        (vec![(0, 8, 2)], unsupported, unsupported),
        (vec![(0, 8, 0); 17], ioerr, ioerr),
    ] {
        assert_eq!(rig.clear(VIRTIO_BLK_T_DISCARD, &list), discard, "{list:?}");
        let status = rig.clear(VIRTIO_BLK_T_WRITE_ZEROES, &list);
        assert_eq!(status, zeroes, "{list:?}");
    }
    for len in [0, 1, 15, 17] {
        let data = [readable(DATA, len)];
        assert_eq!(rig.request(VIRTIO_BLK_T_DISCARD, 0, &data).0, ioerr);
    }
    let seen = std::fs::read(&rig.path).unwrap();
    assert!(seen[8 * 512..].iter().all(|b| *b == 7));
}

#[test]
fn a_short_transfer_is_continued_without_another_notification() {
    for mode in modes() {
        let mut rig = Rig::new(mode);
        assert_eq!(rig.write(0, &[7; 8192]), VIRTIO_BLK_S_OK);
        // The kernel reads half of the request. Only the attempt to read the rest finds the end of the file.
        truncate(&rig.path, 4096);
        // Repeated, because a late notification can hide the stall.
        for _ in 0..4 {
            assert_eq!(rig.read(0, 8192).0, VIRTIO_BLK_S_IOERR, "{mode:?}");
        }
    }
}
