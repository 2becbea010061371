//! Images of every format become the disk that they were made from. `qemu-img` makes them, if it is installed; some are made
//! here.

#![allow(clippy::unwrap_used)]

mod formats;
mod made;
mod mutated;
#[path = "../../../network/src/mutation.rs"]
mod mutation;
mod refused;
mod seeds;

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use godwit_image::inspect::ImageInfo;
use godwit_image::{ImageError, Limits, Source, inspect, to_raw};

/// The size of the disk that most tests use, in bytes: no whole number of clusters.
const SIZE: u64 = (9 << 20) + 512;

/// A folder with images, and the disk that they have.
struct Images {
    dir: tempfile::TempDir,
    disk: Vec<u8>,
}

impl Images {
    /// Writes `disk.raw`: data that can be compressed and data that cannot, between zeros.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut disk = vec![0; SIZE as usize];
        let mut state = 1_u64;
        for at in (1 << 20..3 << 19).chain((5 << 20) + 1..(5 << 20) + 70_000) {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            disk[at] = (state >> 56) as u8;
        }
        disk[7 << 20..8 << 20].fill(b'a');
        disk[..4].copy_from_slice(b"boot");
        disk[SIZE as usize - 4..].copy_from_slice(b"last");
        fs::write(dir.path().join("disk.raw"), &disk).unwrap();
        Self { dir, disk }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs a program in the folder; `false` if it is not installed.
    fn run(&self, program: &str, arguments: &[&str]) -> bool {
        let mut command = Command::new(program);
        command
            .args(arguments)
            .current_dir(self.dir.path())
            .stdout(Stdio::null());
        let Ok(status) = command.status() else {
            godwit_testkit::skipped!("{program} is not installed");
            return false;
        };
        assert!(status.success(), "{program} {arguments:?}");
        true
    }

    /// Runs `qemu-img` with the words of `line`; `false` if it is not installed.
    fn qemu_img(&self, line: &str) -> bool {
        self.run("qemu-img", &line.split(' ').collect::<Vec<_>>())
    }

    /// What `inspect` says of `name`.
    fn inspect(&self, name: &str) -> Result<ImageInfo, ImageError> {
        inspect(&Source::open(&self.path(name)).unwrap())
    }

    /// Writes `content` to the file `a`, and returns the error that its conversion fails with.
    fn rejection(&self, content: impl AsRef<[u8]>) -> ImageError {
        fs::write(self.path("a"), content).unwrap();
        self.convert("a").unwrap_err()
    }

    /// The disk that is in `name`.
    fn convert(&self, name: &str) -> Result<Vec<u8>, ImageError> {
        convert(&self.path(name), 64 << 20)
    }

    /// Converts `name` and compares the result with the disk.
    fn check(&self, name: &str) {
        let mut found = self.convert(name).unwrap_or_else(|e| panic!("{name}: {e}"));
        // Some formats have whole blocks alone.
        assert!(found.len() >= self.disk.len(), "{name}: {}", found.len());
        assert!(
            found
                .split_off(self.disk.len())
                .iter()
                .all(|byte| *byte == 0),
            "{name}"
        );
        assert!(found == self.disk, "{name} has another disk");
    }
}

fn limits(disk_bytes: u64) -> Limits {
    Limits {
        disk_bytes,
        scratch: std::env::temp_dir(),
    }
}

fn convert(image: &Path, disk_bytes: u64) -> Result<Vec<u8>, ImageError> {
    let target = tempfile::tempfile().unwrap();
    let limits = limits(disk_bytes);
    let (mut last, mut reports) = ((0, 0), 0);
    let converted = to_raw(
        &Source::open(image)?.follow_backing(true),
        &target,
        &limits,
        &mut |done, total| {
            assert!(done <= total, "{done} of {total}");
            (last, reports) = ((done, total), reports + 1);
            ControlFlow::Continue(())
        },
    );
    let length = target.metadata().unwrap().len();
    match converted {
        Ok(size) => assert_eq!(size, length),
        // What is left looks like no disk.
        Err(_) => assert_eq!(length, 0),
    }
    converted.map(|_| read(&target))
}

fn read(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

/// How many bytes a file takes.
fn taken(file: &File) -> u64 {
    file.metadata().unwrap().blocks() * 512
}
