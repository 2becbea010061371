//! Which files an import reads, and how it locks them.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};
use std::time::SystemTime;

use godwit_import::{DiskFormat, ImportError, OpenDisk, Package, Search};

use super::{Files, PROXMOX, WEB, assert_fails, first_disk};

impl Files {
    /// Opens the disk of a domain that names `path` and `format`.
    fn open(&self, path: &str, format: &str, search: &Search) -> Result<OpenDisk, ImportError> {
        let domain = WEB
            .replace("/var/lib/libvirt/images/web.qcow2", path)
            .replace("type=\"qcow2\"", &format!("type=\"{format}\""));
        first_disk(&self.write("vm/web.xml", domain), search)
    }

    fn allowing_other(&self) -> Search {
        Search {
            directories: vec![self.path("other")],
            ..Search::default()
        }
    }
}

#[test]
fn a_path_outside_the_directory_needs_the_option_that_the_error_names() {
    let (files, none) = (Files::new(), Search::default());
    let outside = files.write("other/a.raw", "secret");
    symlink(&outside, files.path("vm/link.raw")).unwrap();
    let option = format!("add --disk-dir {}", files.path("other").display());
    for path in [outside.to_str().unwrap(), "../other/a.raw", "link.raw"] {
        assert_fails(files.open(path, "raw", &none), &option);
        let disk = files.open(path, "raw", &files.allowing_other()).unwrap();
        assert_eq!(disk.image().path, outside);
    }
    let search = Search {
        files: vec![("VDA".into(), outside.clone())],
        ..Search::default()
    };
    assert_eq!(
        files.open("absent", "raw", &search).unwrap().image().path,
        outside
    );
    assert_fails(files.open("absent", "raw", &none), "--disk vda=FILE");
    files.run("mkfifo pipe");
    assert_fails(files.open("pipe", "raw", &none), "cannot read");
}

#[test]
fn hidden_files_and_subdirectories_need_an_option() {
    let files = Files::new();
    let search = Search {
        directories: vec![files.path("vm")],
        ..Search::default()
    };
    for name in [".hidden", "sub/a.raw"] {
        let path = files.write(&format!("vm/{name}"), "secret");
        assert_fails(files.open(name, "raw", &Search::default()), "--disk-dir");
        assert_eq!(files.open(name, "raw", &search).unwrap().image().path, path);
    }
}

#[test]
fn a_disk_that_was_copied_from_another_host_is_found_by_its_name() {
    let files = Files::new();
    let copy = files.write("vm/a.raw", "data");
    let original = files.path("absent/a.raw");
    let disk = files.open(original.to_str().unwrap(), "raw", &Search::default());
    assert_eq!(disk.unwrap().image().path, copy);
}

#[test]
fn proxmox_volumes_are_found_in_their_storage() {
    let files = Files::new();
    let search = Search {
        storages: vec![("local".into(), files.path("other"))],
        ..Search::default()
    };
    let package = Package::open(&files.write("vm/100.conf", PROXMOX)).unwrap();
    let open = |disk| package.open_disk(disk, &search);
    let path = |disk| open(disk).unwrap().unwrap().image().path.clone();
    assert_fails(open(&package.vm.disks[0]), "--storage local-lvm=DIR");
    let iso = files.write("other/template/iso/tools.iso", "iso");
    assert_eq!(path(&package.vm.disks[2]), iso);
    let variables = files.write("other/images/100/vm-100-disk-2.raw", "variables");
    assert_eq!(path(package.vm.variables.as_ref().unwrap()), variables);

    files.write("secret", "secret");
    let escaping = files.write("vm/101.conf", "memory: 512\nscsi0: local:../secret");
    assert_fails(first_disk(&escaping, &search), "is outside");
}

#[test]
fn the_declared_format_decides_how_a_disk_is_read() {
    let Some(files) = Files::with_qemu() else {
        return;
    };
    let none = Search::default();
    files.write("other/secret", [7; 512]);
    files.run("qemu-img create -f qcow2 -b ../other/secret -F raw guest.img 1M");
    let disk = files.open("guest.img", "raw", &none).unwrap();
    assert_eq!(
        (disk.image().format, disk.backing().len()),
        (DiskFormat::Raw, 0)
    );
    assert!(disk.losses[0].detail.contains("--disk-format vda=qcow2"));

    files.write("vm/plain.img", [7; 512]);
    assert_fails(
        files.open("plain.img", "qcow2", &none),
        "--disk-format vda=raw",
    );
    let search = Search {
        formats: vec![("vda".into(), DiskFormat::Raw)],
        ..Search::default()
    };
    assert_eq!(
        files
            .open("plain.img", "qcow2", &search)
            .unwrap()
            .image()
            .length,
        512
    );

    // A fixed VHD begins with the guest's data, too.
    files.run("truncate -s 1M guest.img; qemu-img convert -f raw -O vpc -o subformat=fixed,force_size guest.img a.vhd");
    let disk = files.open("a.vhd", "vpc", &none).unwrap();
    assert_eq!(
        (disk.image().format, disk.image().length),
        (DiskFormat::Raw, 1 << 20)
    );
    for format in ["vdi", "vhdx", "vpc", "vmdk"] {
        files.run(&format!("qemu-img create -f {format} new.{format} 1M"));
        let disk = files.open(&format!("new.{format}"), format, &none).unwrap();
        assert_eq!(Ok(disk.image().format), format.parse());
    }
}

#[test]
fn files_that_an_image_refers_to_follow_the_same_rules() {
    let Some(files) = Files::with_qemu() else {
        return;
    };
    let (none, other) = (Search::default(), files.allowing_other());
    files.run(
        "qemu-img create -f raw ../other/base 1M
         qemu-img create -f qcow2 -b ../other/base -F raw middle 1M
         qemu-img create -f qcow2 -b middle -F qcow2 top 1M
         qemu-img snapshot -c old top
         qemu-img create -f qcow2 -u -b loop -F qcow2 new 1M; mv new loop
         qemu-img create -f qcow2 -o data_file=data external 1M
         qemu-img create -f vmdk -o subformat=monolithicFlat a.vmdk 1M
         sed 's,a-flat.vmdk,../other/base,' a.vmdk > escape.vmdk
         qemu-img create -f vmdk -b a.vmdk -F vmdk delta.vmdk
         qemu-img create -f vmdk -o subformat=twoGbMaxExtentSparse split.vmdk 3G",
    );
    assert_fails(files.open("top", "qcow2", &none), "--disk-dir");
    let disk = files.open("top", "qcow2", &other).unwrap();
    let formats: Vec<_> = disk.backing().iter().map(|layer| layer.format).collect();
    assert_eq!(formats, [DiskFormat::Qcow2, DiskFormat::Raw]);
    assert!(disk.losses[0].detail.contains("snapshots"));
    let flat = files.open("a.vmdk", "vmdk", &none).unwrap();
    assert_eq!(flat.image().path, files.path("vm/a-flat.vmdk"));
    assert_eq!(
        (flat.image().format, flat.image().length),
        (DiskFormat::Raw, 1 << 20)
    );
    for (name, format, expected) in [
        ("loop", "qcow2", "circular"),
        ("external", "qcow2", "external data file"),
        ("escape.vmdk", "vmdk", "is outside"),
        ("delta.vmdk", "vmdk", "differences"),
        ("split.vmdk", "vmdk", "several files"),
    ] {
        assert_fails(files.open(name, format, &none), expected);
    }
}

#[test]
fn a_backing_chain_in_the_xml_must_be_that_of_the_headers() {
    let Some(files) = Files::with_qemu() else {
        return;
    };
    files.run(
        "qemu-img create -f qcow2 base 1M
         qemu-img create -f qcow2 -b base -F qcow2 top 1M
         cp base flat; cp base ../other/base",
    );
    let open = |image: &str, chain: &[&str], search: &Search| {
        let stores = chain
            .iter()
            .rfold("<backingStore/>".to_owned(), |rest, name| {
                let file = files.path(name);
                format!(
                    "<backingStore type='file'><source file='{}'/>{rest}</backingStore>",
                    file.display()
                )
            });
        let domain = WEB
            .replace("/var/lib/libvirt/images/web.qcow2", image)
            .replace("</disk>", &format!("{stores}</disk>"));
        first_disk(&files.write("vm/web.xml", domain), search)
    };
    let none = Search::default();
    open("flat", &[], &none).unwrap();
    for base in ["vm/base", "another-host/base"] {
        let disk = open("top", &[base], &none).unwrap();
        assert_eq!(disk.paths(), [files.path("vm/top"), files.path("vm/base")]);
    }
    for (image, chain) in [
        ("flat", &["vm/base"][..]),
        ("top", &[]),
        ("top", &["another-host/flat"]),
        ("top", &["other/base"]),
        ("top", &["vm/base", "vm/flat"]),
    ] {
        assert_fails(open(image, chain, &none), "flatten the image");
    }
    let flattened = Search {
        files: vec![("vda".into(), files.path("vm/flat"))],
        ..Search::default()
    };
    let disk = open("top", &["vm/base"], &flattened).unwrap();
    assert!(disk.losses[0].detail.contains("flattened copy"));
}

#[test]
fn a_disk_that_qemu_writes_is_declined_but_its_base_image_is_not() {
    let Some(files) = Files::with_qemu() else {
        return;
    };
    let none = Search::default();
    files.run(
        "qemu-img create -f qcow2 base 1M
         qemu-img create -f qcow2 -b base -F qcow2 running 1M
         qemu-img create -f qcow2 -b running -F qcow2 child 1M
         qemu-img create -f qcow2 -b base -F qcow2 sibling 1M",
    );
    // It exits when its input closes, also if the test fails.
    let mut qemu = Command::new("qemu-io")
        .arg(files.path("vm/running"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    writeln!(qemu.stdin.as_ref().unwrap(), "length").unwrap();
    let mut line = String::new();
    BufReader::new(qemu.stdout.as_mut().unwrap())
        .read_line(&mut line)
        .unwrap();
    for name in ["running", "child"] {
        assert_fails(files.open(name, "qcow2", &none), "running\" is in use");
    }
    let sibling = files.open("sibling", "qcow2", &none).unwrap();
    qemu.wait().unwrap();

    for name in ["sibling", "base"] {
        assert!(!files.try_run(&format!("qemu-io -c 'write 0 512' {name}")));
    }
    files.run("qemu-img convert -O raw sibling copy; qemu-io -c 'write 0 512' running");
    sibling.check_unchanged().unwrap();
}

#[test]
fn writers_that_use_flock_or_no_lock_are_detected() {
    let (files, none) = (Files::new(), Search::default());
    let busy = File::open(files.write("vm/busy", "data")).unwrap();
    busy.lock().unwrap();
    assert_fails(files.open("busy", "raw", &none), "is in use");

    let idle = File::open(files.write("vm/idle", "data")).unwrap();
    idle.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    let disk = files.open("idle", "raw", &none).unwrap();
    assert!(idle.try_lock().is_err());
    disk.check_unchanged().unwrap();
    files.write("vm/idle", "more");
    assert_fails(disk.check_unchanged(), "was modified");
}

#[test]
fn a_write_to_a_block_device_is_detected() {
    let files = Files::new();
    if !files
        .try_run("truncate -s 1M disk; device=$(losetup --find --show disk); ln -s $device device")
    {
        return godwit_testkit::say_skipped("cannot create a loop device");
    }
    let device = files.path("vm/device");
    let writer = File::options().write(true).open(&device);
    // The kernel detaches the device once it is closed, also if the test fails.
    files.run("losetup --detach $(readlink device)");
    let mut writer = writer.unwrap();
    let search = Search {
        files: vec![("vda".into(), device)],
        ..Search::default()
    };
    let disk = files.open("absent", "raw", &search).unwrap();
    disk.check_unchanged().unwrap();
    writer.write_all(&[7; 4096]).unwrap();
    assert_fails(disk.check_unchanged(), "was modified");
}
