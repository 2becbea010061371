//! Images that other programs make.

use godwit_image::inspect::ImageFormat::{self, FixedVhd, Qcow2, Raw, Vdi, Vhd, Vhdx, Vmdk};
use godwit_image::inspect::Packing;

use crate::{Images, SIZE};

/// `qemu-img convert` with these options, and what `inspect` says of the image.
const FORMATS: [(&str, &str, ImageFormat); 17] = [
    ("plain.qcow2", "-O qcow2", Qcow2),
    ("zlib.qcow2", "-c -O qcow2", Qcow2),
    ("v2.qcow2", "-c -O qcow2 -o compat=0.10", Qcow2),
    ("small.qcow2", "-O qcow2 -o cluster_size=512", Qcow2),
    ("large.qcow2", "-c -O qcow2 -o cluster_size=2M", Qcow2),
    ("full.qcow2", "-O qcow2 -o preallocation=metadata", Qcow2),
    ("zstd.qcow2", "-c -O qcow2 -o compression_type=zstd", Qcow2),
    ("l2.qcow2", "-O qcow2 -o extended_l2=on", Qcow2),
    ("sparse.vmdk", "-O vmdk", Vmdk),
    ("stream.vmdk", "-O vmdk -o subformat=streamOptimized", Vmdk),
    ("dynamic.vhd", "-O vpc -o force_size=on", Vhd),
    ("chs.vhd", "-O vpc", Vhd),
    (
        "fixed.vhd",
        "-O vpc -o subformat=fixed,force_size=on",
        FixedVhd,
    ),
    ("disk.vhdx", "-O vhdx", Vhdx),
    ("disk.vdi", "-O vdi", Vdi),
    ("static.vdi", "-O vdi -o static=on", Vdi),
    ("again.raw", "-O raw", Raw),
];

#[test]
fn every_format_gives_the_same_disk() {
    let images = Images::new();
    for (name, options, format) in FORMATS {
        if !images.qemu_img(&format!("convert -f raw {options} disk.raw {name}")) {
            return;
        }
        let info = images.inspect(name).unwrap();
        assert_eq!(info.format, format, "{name}");
        assert!(info.virtual_size.unwrap() >= SIZE, "{name}: {info:?}");
        images.check(name);
    }
}

#[test]
fn packed_images_give_the_same_disk() {
    let images = Images::new();
    let made = images.qemu_img("convert -c -O qcow2 disk.raw disk.qcow2");
    for (program, options, end, packing) in [
        ("gzip", &["-k"][..], "gz", Packing::Gzip),
        ("xz", &["-k", "-T2", "--block-size=1MiB"], "xz", Packing::Xz),
        ("zstd", &["-q"], "zst", Packing::Zstd),
        ("bzip2", &["-k"], "bz2", Packing::Bzip2),
        ("tar", &["-cf", "disk.raw.tar"], "tar", Packing::Tar),
    ] {
        for disk in ["disk.raw", "disk.qcow2"] {
            let name = format!("{disk}.{end}");
            let _ = std::fs::remove_file(images.path("disk.raw.tar"));
            if disk == "disk.qcow2" && !made || !images.run(program, &[options, &[disk]].concat()) {
                continue;
            }
            if end == "tar" && disk == "disk.qcow2" {
                std::fs::rename(images.path("disk.raw.tar"), images.path(&name)).unwrap();
            }
            let info = images.inspect(&name).unwrap();
            assert_eq!(info.packed, [packing], "{name}");
            let is_qcow2 = info.format == Qcow2;
            assert_eq!(is_qcow2, disk == "disk.qcow2", "{name}: {info:?}");
            if is_qcow2 || end == "tar" {
                assert_eq!(info.virtual_size, Some(SIZE), "{name}");
            }
            images.check(&name);
        }
    }
}

/// Debian offers `disk.raw` in a `.tar.xz`, appliances are a `.vmdk` and its description in a `.ova`.
#[test]
fn a_disk_in_an_archive_is_found() {
    let images = Images::new();
    std::fs::write(images.path("box.ovf"), "<Envelope/>").unwrap();
    if images.run("tar", &["-cJf", "disk.tar.xz", "disk.raw"]) {
        images.check("disk.tar.xz");
    }
    if images.qemu_img("convert -O vmdk -o subformat=streamOptimized disk.raw box-disk1.vmdk") {
        images.run("tar", &["-cf", "box.ova", "box.ovf", "box-disk1.vmdk"]);
        let info = images.inspect("box.ova").unwrap();
        assert_eq!((info.format, info.virtual_size), (Vmdk, Some(SIZE)));
        images.check("box.ova");
        images.run("tar", &["-cf", "two.ova", "box-disk1.vmdk", "disk.raw"]);
        let error = images.convert("two.ova").unwrap_err().to_string();
        assert!(
            error.contains("contains 2 (box-disk1.vmdk, disk.raw)"),
            "{error}"
        );
    }
}

#[test]
fn an_image_stands_on_those_beside_it() {
    let images = Images::new();
    if !images.qemu_img("convert -f raw -O qcow2 disk.raw base.qcow2") {
        return;
    }
    for (name, options) in [
        ("on-qcow2", "-b base.qcow2 -F qcow2"),
        ("on-raw", "-b disk.raw -F raw"),
        ("on-two", "-b on-qcow2 -F qcow2"),
        ("l2-on-two", "-b on-two -F qcow2 -o extended_l2=on"),
    ] {
        images.qemu_img(&format!("create -q -f qcow2 {options} {name}"));
        images.check(name);
    }
    // What is written above counts.
    let mut images = images;
    if images.run(
        "qemu-io",
        &["-f", "qcow2", "-c", "write -P 9 1M 100k", "on-two"],
    ) {
        images.disk[1 << 20..(1 << 20) + (100 << 10)].fill(9);
        images.check("on-two");
        images.check("l2-on-two");
    }
}
