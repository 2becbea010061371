//! `godwit run IMAGE`: a system boots from its own disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use crate::support::{Running, cli, godwit, say_skipped};

const CONFIG: &str =
    "set default=0\nmenuentry 'Test guest' {\n  linux /boot/vmlinuz heartbeat=20\n}\n";

/// Makes an image of a system whose kernel is the built-in test guest; `None` without the program that makes its file
/// system.
pub fn image(dir: &Path) -> Option<String> {
    let root = dir.join("root");
    fs::create_dir_all(root.join("boot/grub")).unwrap();
    fs::write(root.join("boot/vmlinuz"), godwit_vmm::payload::ELF).unwrap();
    fs::write(root.join("boot/grub/grub.cfg"), CONFIG).unwrap();
    let path = dir.join("system.raw");
    let mut make = Command::new("mke2fs");
    make.args(["-q", "-t", "ext4", "-d"])
        .arg(&root)
        .arg(&path)
        .arg("16M");
    let path = path.to_str().unwrap().to_owned();
    match make.output() {
        Ok(output) => {
            assert!(output.status.success(), "{output:?}");
            Some(path)
        }
        Err(_) => {
            say_skipped("mke2fs is not installed");
            None
        }
    }
}

fn started(dir: &Path, args: &str) -> Running {
    Running::spawn(dir, cli(&format!("run {args}")).env("TMPDIR", dir))
}

#[test]
fn a_system_boots_its_own_kernel_at_each_start_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = tempfile::tempdir().unwrap();
    let Some(image) = image(dir.path()) else {
        return;
    };
    let before = fs::read(&image).unwrap();
    let mut guest = started(scratch.path(), &format!("{image} --memory 64M"));
    let first = guest.line("godwit-payload");
    assert!(first.contains("memory_bytes=6"), "{first}");
    guest.line("heartbeat seq=3");
    // Ctrl-A r
    guest.reset();
    guest.line("heartbeat seq=1");
    assert_eq!(fs::read_dir(scratch.path()).unwrap().count(), 0);
    guest.quit();
    assert!(before == fs::read(&image).unwrap(), "the image was changed");
}

#[test]
fn the_seed_is_written_for_the_provisioner_in_the_image() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("root")).unwrap();
    fs::write(dir.path().join("root/ignition.firstboot"), "").unwrap();
    let Some(image) = image(dir.path()) else {
        return;
    };
    let mut guest = started(dir.path(), &format!("{image} --memory 64M --keep web.img"));
    guest.line("godwit-payload");
    let seed = fs::read(dir.path().join("web.img.seed")).unwrap();
    assert!(String::from_utf8_lossy(&seed).contains("{\"ignition\":"));
}

#[test]
fn a_disk_that_is_kept_is_used_again() {
    let dir = tempfile::tempdir().unwrap();
    let Some(image) = image(dir.path()) else {
        return;
    };
    let kept = dir.path().join("web.img");
    let run = |image: &str| {
        let args = "--memory 64M --disk-size 1G --keep web.img";
        let mut guest = started(dir.path(), &format!("{image} {args}"));
        guest.line("heartbeat seq=1");
        guest.quit();
        fs::metadata(&kept).unwrap()
    };
    let first = run(&image);
    assert_eq!(first.len(), 1 << 30);
    assert!(first.blocks() * 512 < 32 << 20, "zeros were written");
    assert_eq!(run("").ino(), first.ino());
    let seed = fs::metadata(dir.path().join("web.img.seed")).unwrap();
    assert_eq!(seed.mode() & 0o777, 0o600);
}

#[test]
fn an_image_that_cannot_run_is_refused_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let empty = at("empty.img");
    fs::write(&empty, vec![0; 1 << 20]).unwrap();
    fs::write(at("cut.qcow2"), b"QFI\xfb\0\0\0\x03").unwrap();
    fs::write(at("key"), "-----BEGIN OPENSSH PRIVATE KEY-----\nb3BlbnNz\n").unwrap();
    for (args, said) in [
        (at("absent.qcow2"), "absent.qcow2"),
        (format!("{empty} --snapshot-dir snaps"), "--keep FILE"),
        (empty.clone(), "cannot boot from the VM's disk"),
        (at("cut.qcow2"), "cut.qcow2"),
        (format!("{empty} --ssh-key {}", at("key")), "private key"),
    ] {
        let ended = godwit(dir.path(), &format!("run {args}"));
        assert_ne!(ended.code, Some(0));
        assert!(ended.stderr.contains(said), "{}", ended.stderr);
    }
}
