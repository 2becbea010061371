//! Guests whose files were opened in advance and then deleted.

use std::fs;
use std::path::{Path, PathBuf};

use godwit_proto::guest::{DiskSpec, GuestSpec, Kernel};
use godwit_vmm::guest::{Attachments, Guest, GuestError, open_files};
use godwit_vmm::opened::OpenedFiles;
use godwit_vmm::payload;

use crate::support::{Running, disk, spec};

/// A guest whose kernel, initrd and disk are in `dir`.
fn of_files(dir: &Path) -> GuestSpec {
    let path = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    fs::write(path("kernel"), payload::ELF).unwrap();
    fs::write(path("initrd"), "not looked at").unwrap();
    let file = fs::File::create(path("disk")).unwrap();
    file.set_len(32 << 20).unwrap();
    let mut spec = spec("heartbeat=20 every=50 blk=size:4M");
    spec.boot.kernel = Kernel::File(path("kernel"));
    spec.boot.initrd = Some(path("initrd"));
    spec.disks.push(disk("a", path("disk")));
    spec
}

/// Opens the files of a guest and deletes their names. Returns the spec, the files, and the path of
/// the disk.
fn opened(dir: &Path) -> (GuestSpec, OpenedFiles, PathBuf) {
    let place = dir.join("files");
    fs::create_dir(&place).unwrap();
    let spec = of_files(&place);
    let files = open_files(&spec);
    let elsewhere = dir.join("elsewhere");
    fs::rename(place, &elsewhere).unwrap();
    (spec, files, elsewhere.join("disk"))
}

fn with(files: &OpenedFiles) -> Attachments {
    Attachments {
        files: files.clone(),
        ..Attachments::default()
    }
}

fn assert_boots(guest: &mut Running) {
    guest.line("godwit-payload ");
    guest.disk_report();
}

#[test]
fn a_guest_is_built_reset_and_restored_when_the_names_of_its_files_are_gone() {
    let dir = tempfile::tempdir().unwrap();
    let (spec, files, _) = opened(dir.path());
    let mut guest = Running::build_with(&spec, with(&files)).resumed();
    assert_boots(&mut guest);
    guest.guest.reset().unwrap();
    assert_boots(&mut guest);
    let snapshot = dir.path().join("snapshot");
    // Otherwise the guest would write to its disk after the snapshot.
    guest.guest.pause().unwrap();
    guest.guest.snapshot(&snapshot).unwrap();
    drop(guest);
    let mut restored = Running::restore(&snapshot, false, with(&files)).resumed();
    restored.disk_report();
    restored.guest.reset().unwrap();
    assert_boots(&mut restored);
}

#[test]
fn a_guest_that_waits_for_another_has_the_disk_from_then_on_and_until_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let (spec, files, disk) = opened(dir.path());
    // Opening the disk by its name gives another open file description.
    let other = GuestSpec {
        boot: crate::support::spec("").boot,
        disks: vec![DiskSpec {
            path: disk.to_str().unwrap().into(),
            ..spec.disks[0].clone()
        }],
        ..spec.clone()
    };
    let source = Guest::build(&other, Attachments::default()).unwrap();
    source.resume().unwrap();
    let waiting = Running::made_of(with(&files), |all| Guest::build_waiting(&spec, all));
    source.pause().unwrap();
    let state = source.save().unwrap();
    waiting.guest.take_state(&state).unwrap();
    let taken = |error: &GuestError| error.to_string().contains("in use by another VM");
    assert!(taken(&waiting.guest.resume().unwrap_err()));
    drop(source);
    waiting.guest.resume().unwrap();
    let refused = || Guest::build(&other, Attachments::default()).err();
    assert!(refused().is_some_and(|error| taken(&error)));
    drop(waiting);
    assert!(refused().is_none(), "the files are open still");
    drop(files);
}

#[test]
fn a_file_that_could_not_be_opened_is_told_when_the_guest_is_built() {
    let dir = tempfile::tempdir().unwrap();
    for missing in ["kernel", "initrd", "disk"] {
        let spec = of_files(dir.path());
        let path = dir.path().join(missing);
        fs::remove_file(&path).unwrap();
        let build = |files| Guest::build(&spec, with(&files)).err().unwrap().coded();
        let files = open_files(&spec);
        let now = build(OpenedFiles::default());
        fs::write(path, payload::ELF).unwrap();
        assert_eq!(build(files), now);
    }
}
