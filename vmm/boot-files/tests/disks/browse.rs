//! Reading any file of a VM.

use std::fs;

use godwit_boot_files::browse::{Event, Request, read};

use crate::{Memory, image};

/// The events and the error, as text.
fn extract(disk: &[u8], path: &str, partition: Option<u32>) -> String {
    let request = Request {
        path,
        disk: None,
        partition,
        content: true,
    };
    let mut seen = Vec::new();
    let result = read(&[("d", &Memory(disk))], &request, &mut |event| {
        seen.push(match event {
            Event::Source { journal, .. } => format!("{journal:?}"),
            Event::Mount(path) => format!("without {path}"),
            Event::Entry { depth, name, .. } => format!("{depth}:{}", name.escape_ascii()),
            Event::Data(_, data) => data.escape_ascii().to_string(),
        });
        Ok(())
    });
    seen.extend(result.err().map(|error| error.to_string()));
    seen.join(" ")
}

#[test]
fn a_path_is_found_through_links_and_mount_points() {
    let files: &image::Files<'_> = &[
        (
            "/etc/fstab",
            b"UUID=C0DE-CAFE /srv/data vfat\n/dev/vg/home /home xfs\n",
        ),
        ("/srv/data/a", b"hidden"),
        ("/link", b"->../../srv/data"),
        ("/loop", b"->/loop"),
    ];
    let Some(root) = image::ext(files, &["-t", "ext4"], "4M") else {
        return;
    };
    let data = image::fat(&[("/b/c", b"two"), ("/a", b"one")]);
    let disk = image::gpt(&[data, root, b"LUKS\xba\xbe".to_vec()], 512);
    for (path, partition, expected) in [
        ("/link", None, "Clean 0:data 1:a one 1:b 2:c two"),
        ("/link/a", Some(2), "Clean 0:a hidden"),
        ("/srv", None, "Clean without /srv/data 0:srv"),
        ("/home", None, "cannot identify /dev/vg/home"),
        ("/loop", None, "/loop has too many levels"),
        (
            "/link/a/x",
            None,
            "/srv/data/a/x not found on d partition 1",
        ),
        (
            "/",
            Some(3),
            "cannot read d partition 3 (an encrypted volume",
        ),
        ("/", Some(4), "no known file system"),
    ] {
        let found = extract(&disk, path, partition);
        assert!(found.starts_with(expected), "{path}: {found}");
    }
}

#[test]
fn a_needed_recovery_and_a_directory_cycle_are_reported() {
    let Some(disk) = image::ext(&[("/d/a", b"one")], &["-t", "ext4"], "4M") else {
        return;
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    for (commands, expected) in [
        (&["feature needs_recovery"][..], "Replayed"),
        (
            &["feature needs_recovery", "ssv journal_inum 0"],
            "Unreplayed",
        ),
        (&["ssv state 0"], "Unreplayed"),
        (
            &["link /d /d/again"],
            "/d/again: the directory is linked twice",
        ),
        (&["zap_block -f /d 0"], "invalid directory entry"),
    ] {
        fs::write(&file, &disk).unwrap();
        for command in commands {
            let path = file.path().to_str().unwrap();
            image::run("debugfs", &["-w", "-R", command, path]).unwrap();
        }
        let found = extract(&fs::read(&file).unwrap(), "/d", None);
        assert!(found.contains(expected), "{commands:?}: {found}");
    }
}
