//! Subject `images`: disks for guests from images, beside `cp` and `qemu-img`, by the functions that `godwit image import` and
//! the daemon use.

use std::fs::File;
use std::io::Write;
use std::ops::ControlFlow;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use godwit_image::{Limits, Source, clone_file, to_raw};

use super::hosts::failed;
use super::{Aim, Bench, BenchError, Document, Row, Samples, cloud, mesh, nat, rounds};

const LIMIT: Duration = Duration::from_secs(300);
const MIB: usize = 1 << 20;
/// The disk that is cloned, and the one that is converted, in MiB. All of both is data.
const CLONED: usize = 2048;
const CONVERTED: usize = 512;

type Part = (&'static str, fn(&Bench) -> Result<Vec<Row>, BenchError>);
const PARTS: [Part; 6] = [
    ("clone", clone),
    ("convert", convert),
    ("nat", nat::measure),
    ("mesh throughput", mesh::throughput),
    ("mesh gap", mesh::gaps),
    ("cloud", cloud::measure),
];

pub(super) fn parts() -> Vec<&'static str> {
    PARTS.map(|(name, _)| name).to_vec()
}

pub(super) fn measure(bench: &Bench, document: &mut Document) {
    for (name, part) in PARTS {
        document.add(bench, name, part);
    }
}

/// A guest's disk from an image that the node has.
fn clone(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let (image, copy) = (bench.file("image.raw"), bench.file("copy.raw"));
    disk(&image, CLONED)?;
    let (mut ours, mut peer) = (Samples::new(), Samples::new());
    rounds(bench.repeats(3, 7), LIMIT, || {
        let began = Instant::now();
        let from = File::open(&image).map_err(failed("open the image"))?;
        let to = File::create(&copy).map_err(failed("create the copy"))?;
        clone_file(&from, &to).map_err(failed("clone the image"))?;
        ours.push_ms(began.elapsed());
        remove(&copy)?;
        let mut cp = Command::new("cp");
        cp.args(["--reflink=auto", "--sparse=auto"])
            .args([&image, &copy]);
        peer.push_ms(timed(&mut cp)?);
        remove(&copy)
    })?;
    remove(&image)?;
    let what = "clone a 2 GiB image";
    let row = Row::new(what, "ms", &ours, Aim::AtMost(1000.0)).beside("cp --reflink=auto", &peer);
    Ok(vec![row])
}

/// The raw disk in a compressed qcow2, as distributions offer them.
fn convert(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let [raw, image, copy] = ["disk.raw", "disk.qcow2", "copy.raw"].map(|name| bench.file(name));
    disk(&raw, CONVERTED)?;
    let zlib = ["-c", "-O", "qcow2", "-o", "compression_type=zlib"];
    timed(&mut qemu_img(&zlib, &raw, &image))?;
    remove(&raw)?;
    let limits = Limits {
        disk_bytes: 1 << 40,
        scratch: bench.folder.path().into(),
    };
    let (mut ours, mut peer) = (Samples::new(), Samples::new());
    rounds(bench.repeats(3, 7), LIMIT, || {
        let began = Instant::now();
        let to = File::create_new(&copy).map_err(failed("create the disk"))?;
        let source = Source::open(&image);
        let converted = source.and_then(|source| {
            to_raw(&source, &to, &limits, &mut |_, _| ControlFlow::Continue(()))
        });
        converted.map_err(|error| failed("convert the image")(std::io::Error::other(error)))?;
        ours.push_ms(began.elapsed());
        remove(&copy)?;
        peer.push_ms(timed(&mut qemu_img(&["-O", "raw"], &image, &copy))?);
        remove(&copy)
    })?;
    let what = "convert a zlib-compressed qcow2 image with 512 MiB of data";
    let aim = Aim::AtMostOfPeer(1.1);
    Ok(vec![
        Row::new(what, "ms", &ours, aim).beside("qemu-img convert", &peer),
    ])
}

/// Writes a disk of so many MiB that compresses to about half: each byte has four random bits.
pub(super) fn disk(path: &Path, mib: usize) -> Result<(), BenchError> {
    let mut file = File::create(path).map_err(failed("create a disk"))?;
    let (mut random, mut part) = (0x9e37_79b9_7f4a_7c15_u64, vec![0; MIB]);
    for _ in 0..mib {
        for word in part.chunks_exact_mut(8) {
            // xorshift64 (Marsaglia, 2003).
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            word.copy_from_slice(&(random & 0x0f0f_0f0f_0f0f_0f0f).to_le_bytes());
        }
        file.write_all(&part).map_err(failed("write a disk"))?;
    }
    file.sync_all().map_err(failed("write a disk"))
}

fn qemu_img(options: &[&str], from: &Path, to: &Path) -> Command {
    let mut command = Command::new("qemu-img");
    command.arg("convert").args(options).args([from, to]);
    command
}

/// How long a program takes that succeeds.
pub(super) fn timed(command: &mut Command) -> Result<Duration, BenchError> {
    let program = command.get_program().to_string_lossy().into_owned();
    let began = Instant::now();
    let output = command
        .output()
        .map_err(failed(&format!("run {program}")))?;
    let took = began.elapsed();
    match output.status.success() {
        true => Ok(took),
        false => {
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            Err(failed(&format!("run {program}"))(std::io::Error::other(
                said,
            )))
        }
    }
}

fn remove(path: &Path) -> Result<(), BenchError> {
    std::fs::remove_file(path).map_err(failed("remove a disk"))
}
