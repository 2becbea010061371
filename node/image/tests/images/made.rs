//! Images that are made here, so that the tests need no other program.

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use godwit_image::inspect::ImageFormat;
use godwit_image::{Source, clone_file, grow, inspect, to_raw};
use rustix::time::{ClockId, clock_gettime};

use crate::{Images, limits, read, taken};

/// A qcow2 of version 3 with clusters of 64 KiB: the header, the two tables, then `clusters` of a disk that begins with them.
pub(crate) fn qcow2(size: u64, clusters: &[&[u8]]) -> Vec<u8> {
    const CLUSTER: usize = 64 << 10;
    let mut image = vec![0; CLUSTER * (5 + clusters.len())];
    let mut put = |at: usize, bytes: &[u8]| image[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, b"QFI\xfb\0\0\0\x03");
    put(20, &16_u32.to_be_bytes());
    put(24, &size.to_be_bytes());
    put(36, &(size.div_ceil(512 << 20) as u32).to_be_bytes());
    put(40, &(CLUSTER as u64 * 3).to_be_bytes());
    // Reference counts, which nobody reads who does not write.
    put(48, &(CLUSTER as u64).to_be_bytes());
    put(56, &1_u32.to_be_bytes());
    put(96, &4_u32.to_be_bytes());
    put(100, &104_u32.to_be_bytes());
    put(CLUSTER, &(CLUSTER as u64 * 2).to_be_bytes());
    let used = 1_u64 << 63;
    put(CLUSTER * 3, &(used | (CLUSTER as u64 * 4)).to_be_bytes());
    for (index, cluster) in clusters.iter().enumerate() {
        let at = CLUSTER * (5 + index);
        put(CLUSTER * 4 + index * 8, &(used | at as u64).to_be_bytes());
        put(at, cluster);
    }
    image
}

#[test]
fn a_qcow2_becomes_a_sparse_disk() {
    let images = Images::new();
    fs::write(images.path("a"), qcow2(1 << 30, &[b"first", b"", b"third"])).unwrap();
    let source = Source::open(&images.path("a")).unwrap();
    let info = inspect(&source).unwrap();
    assert_eq!(
        (info.format, info.virtual_size),
        (ImageFormat::Qcow2, Some(1 << 30))
    );
    assert_eq!(info.data_bytes, Some(3 * (64 << 10)));
    let disk = tempfile::tempfile().unwrap();
    let source = Source::open(&images.path("a")).unwrap();
    let size = to_raw(&source, &disk, &limits(1 << 30), &mut |_, _| {
        ControlFlow::Continue(())
    });
    assert_eq!(size.unwrap(), 1 << 30);
    assert_eq!(disk.metadata().unwrap().len(), 1 << 30);
    assert!(taken(&disk) < 16 << 20);
    let mut start = vec![0; 192 << 10];
    disk.read_exact_at(&mut start, 0).unwrap();
    assert!(start.starts_with(b"first") && start[128 << 10..].starts_with(b"third"));
}

#[test]
fn raw_disks_and_isos_are_copied_without_their_zeros() {
    let images = Images::new();
    images.check("disk.raw");
    let mut iso = vec![0; 100_000];
    iso[0x8001..0x8006].copy_from_slice(b"CD001");
    fs::write(images.path("cd"), &iso).unwrap();
    let info = inspect(&Source::open(&images.path("cd")).unwrap()).unwrap();
    assert_eq!(
        (info.format, info.virtual_size),
        (ImageFormat::Iso, Some(100_000))
    );
    // Whole sectors.
    iso.resize(100_352, 0);
    assert!(images.convert("cd").unwrap() == iso);
}

#[test]
fn a_clone_takes_a_moment_and_as_much_room_as_there_is_data() {
    let (from, to) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
    from.set_len(2 << 30).unwrap();
    from.write_all_at(b"start", 0).unwrap();
    from.write_all_at(&[7; 1 << 20], 1 << 30).unwrap();
    to.write_all_at(&[1; 9000], 5000).unwrap();
    // A busy machine stretches real time.
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let start = cpu_time();
    clone_file(&from, &to).unwrap();
    let end = cpu_time();
    assert!(end < start + Duration::from_secs(1), "{start:?} to {end:?}");
    assert_eq!(to.metadata().unwrap().len(), 2 << 30);
    assert!(taken(&to) < 2 << 20, "{}", taken(&to));
    let mut found = vec![0; 20_000];
    to.read_exact_at(&mut found, 0).unwrap();
    assert!(found.starts_with(b"start") && found[5..].iter().all(|byte| *byte == 0));
    to.read_exact_at(&mut found, (1 << 30) - 1).unwrap();
    assert!(found[0] == 0 && found[1..].iter().all(|byte| *byte == 7));
}

#[test]
fn a_disk_grows_and_is_never_cut() {
    let file = tempfile::tempfile().unwrap();
    file.write_all_at(b"disk", 0).unwrap();
    grow(&file, 8192).unwrap();
    assert_eq!(read(&file).len(), 8192);
    grow(&file, 8192).unwrap();
    assert!(grow(&file, 4096).unwrap_err().to_string().contains("8192"));
    assert_eq!(read(&file).len(), 8192);
}

#[test]
fn the_names_of_images_say_nothing() {
    let images = Images::new();
    fs::write(images.path("disk.vmdk"), qcow2(1 << 20, &[b"x"])).unwrap();
    assert!(images.convert("disk.vmdk").unwrap().starts_with(b"x"));
    let file = File::open(images.path("disk.vmdk")).unwrap();
    let info = inspect(&Source::from_file(file).unwrap()).unwrap();
    assert_eq!(info.format, ImageFormat::Qcow2);
}
