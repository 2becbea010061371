//! Format detection, inspection and conversion of an image. The input is the file.

#![no_main]

use std::env;
use std::io::Write;
use std::ops::ControlFlow;
use std::os::unix::process::CommandExt;
use std::process::Command;

use godwit_image::{Limits, Source, inspect, to_raw};
use libfuzzer_sys::fuzz_target;

const MAX_DISK_BYTES: u64 = 4 << 20;
const TMPFS: &str = "/dev/shm";
const EMPTY_PATH: &str = "/nonexistent";

fuzz_target!(init: hide_qemu_img(), |input: &[u8]| convert(input));

/// Restarts this process without a search path. The checks that precede `qemu-img` then run, but it cannot start.
fn hide_qemu_img() {
    if env::var_os("PATH").is_none_or(|path| path != EMPTY_PATH) {
        let mut command = Command::new(env::current_exe().unwrap());
        let error = command
            .args(env::args_os().skip(1))
            .env("PATH", EMPTY_PATH)
            .exec();
        panic!("cannot restart: {error}");
    }
}

fn convert(input: &[u8]) {
    let mut bytes = input.to_vec();
    seal_tar_headers(&mut bytes);
    let [mut file, target] = [(); 2].map(|()| tempfile::tempfile_in(TMPFS).unwrap());
    file.write_all(&bytes).unwrap();
    let source = Source::from_file(file).unwrap();
    let _ = inspect(&source);
    let limits = Limits {
        disk_bytes: MAX_DISK_BYTES,
        scratch: TMPFS.into(),
    };
    let size = to_raw(&source, &target, &limits, &mut |done, total| {
        assert!(done <= total);
        ControlFlow::Continue(())
    });
    let length = target.metadata().unwrap().len();
    assert_eq!(length, size.unwrap_or(0));
    assert!(length <= MAX_DISK_BYTES);
}

fn seal_tar_headers(bytes: &mut [u8]) {
    for header in bytes.as_chunks_mut::<512>().0 {
        if header[257..].starts_with(b"ustar") {
            header[148..156].fill(b' ');
            let sum: u32 = header.iter().copied().map(u32::from).sum();
            header[148..156].copy_from_slice(format!("{sum:07o}\0").as_bytes());
        }
    }
}
