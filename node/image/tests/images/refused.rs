//! Images that are incomplete, too large, or name files of the host.

use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::symlink;

use godwit_image::{ImageError, Source, inspect, to_raw};
use godwit_proto::codes::CodedError;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use crate::made::qcow2;
use crate::{Images, convert, limits};

/// A qcow2 that stands on the file `name`.
fn standing_on(name: &str) -> Vec<u8> {
    let mut image = qcow2(1 << 20, &[b"top"]);
    image[8..16].copy_from_slice(&1024_u64.to_be_bytes());
    image[16..20].copy_from_slice(&(name.len() as u32).to_be_bytes());
    image[1024..1024 + name.len()].copy_from_slice(name.as_bytes());
    image
}

#[test]
fn an_image_names_no_file_outside_of_its_folder() {
    let images = Images::new();
    symlink("/etc/hostname", images.path("link")).unwrap();
    for name in [
        "/etc/hostname",
        "../disk.raw",
        "sub/disk.raw",
        "..",
        ".",
        "json:{\"driver\":\"file\",\"filename\":\"/etc/hostname\"}",
        "nbd:unix:/run/x",
        "file:disk.raw",
    ] {
        let error = images.rejection(standing_on(name));
        assert!(
            matches!(error, ImageError::Outside { .. }),
            "{name}: {error}"
        );
        let source = Source::open(&images.path("a")).unwrap();
        assert!(inspect(&source.follow_backing(true)).is_err());
    }
    for name in ["link", "absent"] {
        let error = images.rejection(standing_on(name));
        assert!(
            matches!(error, ImageError::Backing { .. }),
            "{name}: {error}"
        );
    }
    let error = images.rejection(standing_on("a"));
    assert!(matches!(error, ImageError::Damaged { .. }), "{error}");
    fs::write(images.path("a"), standing_on("./disk.raw")).unwrap();
    let disk = images.convert("a").unwrap();
    assert!(disk.starts_with(b"top"));
    let error = images.inspect("a").unwrap_err();
    assert!(
        matches!(error, ImageError::BackingNotAllowed { .. }),
        "{error}"
    );
    // An open file has no folder.
    let file = fs::File::open(images.path("a")).unwrap();
    let error = inspect(&Source::from_file(file).unwrap()).unwrap_err();
    assert!(matches!(error, ImageError::Outside { .. }), "{error}");
}

/// The text of a VMDK can name any file as its data, and as the disk below it.
#[test]
fn a_vmdk_names_no_file() {
    let images = Images::new();
    let text = "# Disk DescriptorFile\nversion=1\nCID=1\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\n\
                RW 2048 FLAT \"/etc/hostname\" 0\n";
    let error = images.rejection(text);
    assert!(matches!(error, ImageError::Unsupported { .. }), "{error}");
    // A sparse one of no size has the same text inside.
    let mut image = vec![0; 1 << 20];
    image[..8].copy_from_slice(b"KDMV\x01\0\0\0");
    image[28] = 1;
    image[512..512 + text.len()].copy_from_slice(text.as_bytes());
    let error = images.rejection(image);
    assert!(matches!(error, ImageError::Unsupported { .. }), "{error}");
}

#[test]
fn half_a_download_is_told_from_an_image() {
    let images = Images::new();
    let whole = qcow2(1 << 20, &[b"a", b"b", b"c"]);
    fs::write(images.path("a.qcow2"), &whole[..whole.len() - 100]).unwrap();
    let error = images.convert("a.qcow2").unwrap_err();
    let lengths = format!("is {} bytes, expected {}", whole.len() - 100, whole.len());
    assert!(error.to_string().contains(&lengths), "{error}");
    for (program, options, end) in [
        ("gzip", &["-k"][..], "gz"),
        ("xz", &["-k"], "xz"),
        ("zstd", &["-q"], "zst"),
        ("bzip2", &["-k"], "bz2"),
        ("tar", &["-cf", "disk.raw.tar"], "tar"),
    ] {
        if !images.run(program, &[options, &["disk.raw"]].concat()) {
            continue;
        }
        let path = images.path(&format!("disk.raw.{end}"));
        let bytes = fs::read(&path).unwrap();
        for length in [bytes.len() / 2, bytes.len() / 2 + 4321] {
            fs::write(&path, &bytes[..length]).unwrap();
            let error = convert(&path, 1 << 30).unwrap_err();
            let is_cut = matches!(error, ImageError::Cut { .. } | ImageError::Truncated { .. });
            assert!(is_cut, "{program}: {error:?}");
        }
    }
}

/// A raw disk tells its length by its partitions alone.
#[test]
fn half_a_raw_disk_is_told_by_its_partitions() {
    let images = Images::new();
    let mut disk = vec![0; 1 << 20];
    disk[512..520].copy_from_slice(b"EFI PART");
    disk[512 + 72] = 2;
    disk[512 + 80] = 128;
    disk[512 + 84] = 128;
    // The second entry: sectors 34 to 2000.
    disk[1024 + 128..][..16].fill(7);
    disk[1024 + 128 + 32] = 34;
    disk[1024 + 128 + 40..][..2].copy_from_slice(&2000_u16.to_le_bytes());
    fs::write(images.path("a"), &disk).unwrap();
    assert!(images.convert("a").unwrap() == disk);
    fs::write(images.path("a"), &disk[..2001 * 512]).unwrap();
    images.convert("a").unwrap();
    for length in [2000 * 512, 1 << 19, 1100] {
        let error = images.rejection(&disk[..length]);
        assert!(
            matches!(error, ImageError::Truncated { .. }),
            "{length}: {error}"
        );
        assert!(images.inspect("a").is_err());
    }
}

#[test]
fn a_disk_above_the_limit_is_refused() {
    let images = Images::new();
    let error = images.rejection(qcow2(1 << 40, &[]));
    assert!(
        matches!(error, ImageError::TooLarge { size, .. } if size == 1 << 40),
        "{error}"
    );
    let text = CodedError::from(error).to_string();
    assert!(text.contains("1 TiB") && text.contains("64 MiB"), "{text}");
    // Zeros that take no room while they are packed.
    let file = fs::File::create(images.path("zeros")).unwrap();
    file.set_len(200 << 20).unwrap();
    if images.run("zstd", &["-q", "zeros"]) {
        let error = images.convert("zeros.zst").unwrap_err();
        assert!(matches!(error, ImageError::TooLarge { .. }), "{error}");
    }
    let error = convert(&images.path("zeros"), 1 << 20).unwrap_err();
    assert!(matches!(error, ImageError::TooLarge { .. }), "{error}");
}

#[test]
fn a_copy_that_is_cancelled_leaves_nothing() {
    let images = Images::new();
    let target = tempfile::tempfile().unwrap();
    let limits = limits(1 << 30);
    let mut names = vec!["disk.raw"];
    if images.qemu_img("convert -O vdi disk.raw disk.vdi") {
        names.push("disk.vdi");
    }
    for name in names {
        let source = Source::open(&images.path(name)).unwrap();
        let copied = to_raw(
            &source,
            &target,
            &limits,
            &mut |_, _| ControlFlow::Break(()),
        );
        assert!(
            matches!(copied, Err(ImageError::Cancelled)),
            "{name}: {copied:?}"
        );
        assert_eq!(target.metadata().unwrap().len(), 0);
    }
}

/// Whatever a header says, there is an answer, soon and without a panic.
#[test]
fn changed_headers_are_answered() {
    let images = Images::new();
    let path = images.path("a");
    let image = qcow2(1 << 20, &[b"a", b"b"]);
    let config = Config {
        cases: 300,
        failure_persistence: None,
        ..Config::default()
    };
    let mut runner =
        TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let places = prop_oneof![0..112_usize, 0x30000..0x30010_usize, 0x40000..0x40020_usize];
    let changes = proptest::collection::vec((places, any::<u8>()), 1..4);
    let tested = runner.run(&changes, |changes| {
        let mut image = image.clone();
        for (at, byte) in changes {
            image[at] = byte;
        }
        fs::write(&path, image).unwrap();
        if let Ok(source) = Source::open(&path) {
            let _ = inspect(&source);
        }
        let _ = convert(&path, 4 << 20);
        Ok(())
    });
    tested.unwrap();
}

#[test]
fn a_daemon_never_runs_qemu_img_even_on_a_compressed_image() {
    let images = Images::new();
    if images.qemu_img("convert -O vdi disk.raw disk.vdi")
        && images.run("zstd", &["-q", "disk.vdi"])
    {
        let (source, target) = (
            Source::open(&images.path("disk.vdi.zst")).unwrap(),
            tempfile::tempfile().unwrap(),
        );
        let limits = limits(1 << 30);
        let result = godwit_image::to_raw_without_qemu(&source, &target, &limits, &mut |_, _| {
            ControlFlow::Continue(())
        });
        assert!(
            matches!(result, Err(ImageError::ConverterForbidden(_))),
            "{result:?}"
        );
    }
}

#[test]
fn an_image_without_its_end_or_its_parent_is_rejected() {
    let images = Images::new();
    for (format, options) in [
        ("vdi", "static=off"),
        ("vpc", "force_size"),
        ("vhdx", "block_size=1M"),
        ("vmdk", "subformat=streamOptimized"),
        ("vmdk", "subformat=monolithicSparse"),
    ] {
        if !images.qemu_img(&format!("convert -O {format} -o {options} disk.raw whole")) {
            return;
        }
        images.check("whole");
        let whole = fs::read(images.path("whole")).unwrap();
        let end = whole.iter().rposition(|byte| *byte != 0).unwrap();
        fs::write(images.path("cut"), &whole[..end - 4096]).unwrap();
        assert!(images.convert("cut").is_err(), "{format} {options}");
    }
    images.qemu_img("create -f vmdk -F vmdk -b whole delta");
    let error = images.convert("delta").err().unwrap();
    assert!(error.to_string().contains("parent image"), "{error}");
}
