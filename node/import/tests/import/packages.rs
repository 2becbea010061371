//! OVF directories and OVA archives.

use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;

use godwit_import::{DiskFormat, ImportError, OpenDisk, Search};

use super::{Files, PROXMOX, VMWARE, WEB, assert_fails, first_disk};

const PACK: &str = "tar cf app.ova app.ovf app.mf app-disk1.vmdk";

impl Files {
    /// An OVF with its disk and manifest, and the same as an OVA.
    fn with_package() -> Option<Self> {
        let files = Self::with_qemu()?;
        files.write("vm/app.ovf", VMWARE);
        files.write("vm/disk.raw", vec![7; 1 << 20]);
        files.run("qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw app-disk1.vmdk");
        files.pack();
        Some(files)
    }

    fn pack(&self) {
        self.run("sha1sum --tag app.ovf > app.mf; sha256sum --tag app-disk1.vmdk >> app.mf");
        self.run(PACK);
    }

    /// No option may widen what a package can read.
    fn disk_of(&self, name: &str) -> Result<OpenDisk, ImportError> {
        let search = Search {
            directories: vec![self.path("")],
            ..Search::default()
        };
        first_disk(&self.path("vm").join(name), &search)
    }
}

fn extract(disk: &OpenDisk, limit_bytes: u64) -> Result<Vec<u8>, ImportError> {
    let scratch = tempfile::tempfile().unwrap();
    let disk = disk.extract(scratch, limit_bytes, |_| ControlFlow::Continue(()))?;
    assert_eq!(
        (disk.image().format, disk.is_packed()),
        (DiskFormat::Vmdk, false)
    );
    let mut content = vec![0; disk.image().length as usize];
    disk.image().file.read_exact_at(&mut content, 0).unwrap();
    Ok(content)
}

#[test]
fn the_disk_of_a_package_is_extracted_unchanged() {
    let Some(files) = Files::with_package() else {
        return;
    };
    let image = fs::read(files.path("vm/app-disk1.vmdk")).unwrap();
    assert!(!files.disk_of("app.ovf").unwrap().is_packed());
    files.run("mkdir sub; cp app.ovf app.mf *.vmdk sub; tar cf nested.ova --format=pax ./sub");
    for name in ["app.ova", "nested.ova"] {
        let disk = files.disk_of(name).unwrap();
        assert!(disk.is_packed() && disk.losses.is_empty());
        assert!(extract(&disk, 1 << 30).unwrap() == image);
    }

    let compressed = "ovf:href=\"disk.gz\" ovf:compression=\"gzip\"";
    files.write(
        "vm/gz.ovf",
        VMWARE.replace("ovf:href=\"app-disk1.vmdk\"", compressed),
    );
    files.run("gzip < app-disk1.vmdk > disk.gz; sha512sum --tag gz.ovf > gz.mf");
    let disk = files.disk_of("gz.ovf").unwrap();
    assert!(disk.losses[0].detail.contains("not in the manifest"));
    assert!(extract(&disk, 1 << 30).unwrap() == image);
    assert_fails(extract(&disk, 1000), "larger than 1000 bytes");
    let stopped = disk.extract(tempfile::tempfile().unwrap(), 1 << 30, |_| {
        ControlFlow::Break(())
    });
    assert_fails(stopped, "canceled");
}

#[test]
fn files_that_differ_from_the_manifest_are_rejected() {
    let Some(files) = Files::with_package() else {
        return;
    };
    for changed in ["app-disk1.vmdk", "app.ovf"] {
        files.run(&format!("echo >> {changed}; {PACK}"));
        for name in ["app.ovf", "app.ova"] {
            assert_fails(files.disk_of(name), &format!("checksum of {changed:?}"));
        }
    }
}

#[test]
fn a_package_cannot_refer_to_files_outside_it() {
    let Some(files) = Files::with_package() else {
        return;
    };
    let outside = files.path("other/a.vmdk");
    fs::copy(files.path("vm/app-disk1.vmdk"), &outside).unwrap();
    files.run("ln -s ../other/a.vmdk link.vmdk; ln -s ../other up");
    let absolute = outside.to_str().unwrap();
    for href in [
        absolute,
        &format!("file://{absolute}"),
        "../other/a.vmdk",
        "%2e%2e%2fother/a.vmdk",
        "..\\other\\a.vmdk",
        "link.vmdk",
        "up/a.vmdk",
    ] {
        files.write("vm/bad.ovf", VMWARE.replace("app-disk1.vmdk", href));
        assert_fails(files.disk_of("bad.ovf"), "only to its own files");
    }

    files.write("vm/app.ovf", VMWARE.replace("vmdk.html", "qcow2.html"));
    files.run(&format!(
        "qemu-img create -f qcow2 -b {absolute} -F raw app-disk1.vmdk"
    ));
    files.pack();
    for name in ["app.ovf", "app.ova"] {
        assert_fails(files.disk_of(name), "only to its own files");
    }
}

#[test]
fn a_package_cannot_refer_to_hidden_files_or_subdirectories() {
    let Some(files) = Files::with_package() else {
        return;
    };
    files.write("vm/overlay.ovf", VMWARE.replace("vmdk.html", "qcow2.html"));
    files.write("vm/flat.ovf", VMWARE);
    for secret in [".netrc", ".ssh/id_ed25519", "documents/key"] {
        files.write(&format!("vm/{secret}"), [7; 512]);
        files.run(&format!("ln -sf {secret} link"));
        for href in [secret, "link"] {
            files.write("vm/bad.ovf", VMWARE.replace("app-disk1.vmdk", href));
            assert_fails(files.disk_of("bad.ovf"), "only to its own files");
        }
        files.run(&format!(
            "rm app-disk1.vmdk; qemu-img create -f qcow2 -b {secret} -F raw app-disk1.vmdk"
        ));
        assert_fails(files.disk_of("overlay.ovf"), "only to its own files");
        let descriptor = format!("# Disk DescriptorFile\nRW 1 FLAT \"{secret}\" 0\n");
        files.write("vm/app-disk1.vmdk", descriptor);
        assert_fails(files.disk_of("flat.ovf"), "only to its own files");
    }
}

#[test]
fn another_format_cannot_pose_as_a_package() {
    let files = Files::new();
    for name in ["app.ovf", "app.OVA"] {
        for content in [WEB, PROXMOX] {
            files.write(&format!("vm/{name}"), content);
            assert_fails(files.disk_of(name), "not an OVF descriptor");
        }
    }
}

#[test]
fn malformed_archives_are_rejected() {
    let Some(files) = Files::with_package() else {
        return;
    };
    files.write("vm/domain.ovf", WEB);
    files.write("other/file", "data");
    for (command, expected) in [
        ("head -c 20000 app.ova > bad.ova", "truncated"),
        ("tar cf bad.ova app.ovf", "incomplete"),
        ("tar cf bad.ova app.mf", "0 .ovf files"),
        ("tar cf bad.ova domain.ovf", "not an OVF descriptor"),
        (
            "tar cPf bad.ova app.ovf ../other/file",
            "only to its own files",
        ),
        (
            "ln -s ../other/file link; tar cf bad.ova app.ovf link",
            "not a regular file",
        ),
        (
            "cp app.ova bad.ova; tar rf bad.ova app-disk1.vmdk",
            "occurs twice",
        ),
    ] {
        files.run(command);
        assert_fails(files.disk_of("bad.ova"), expected);
    }
}
