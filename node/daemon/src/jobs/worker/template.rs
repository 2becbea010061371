//! Copies a disk into the image store.

use std::fs::File;
use std::io;
use std::sync::Arc;

use godwit_backup::Chunk;
use godwit_proto::cluster::ImageContent;
use godwit_storage::VolumeFile;
use ring::digest::{Context, SHA256};

use super::copy::each_chunk;
use super::disks::{Moment, read_file};
use super::output::NewVolume;
use super::{Daemon, space};
use crate::jobs::protocol::{Disks, JobError, Outcome, Output};

pub(super) fn run(
    daemon: &Arc<Daemon>,
    disks: &Disks,
    index: usize,
    file: VolumeFile,
) -> Result<Outcome, JobError> {
    let output = Output {
        file,
        data_bytes: 0,
    };
    let (image, source) = (NewVolume::open(daemon, &output)?, &disks.files[index].1);
    if let Some(source) = source.open(false).ok().filter(|_| !source.is_rbd) {
        space::check(daemon, &[(&image.file, space::allocated(&source))])?;
    }
    let mut moment = Moment::of_one(daemon, disks, index)?;
    let (size_bytes, mut result) = (moment.sizes[index], moment.result.clone());
    image.set_size(size_bytes)?;
    daemon.begin_step("copying", size_bytes);
    result.read_bytes = each_chunk(
        daemon,
        size_bytes,
        |offset, buffer| moment.read(index, offset, buffer),
        |offset, bytes| image.write(offset, bytes),
    )?;
    // The digest also covers the holes, which takes long; the VM need not keep its old data meanwhile.
    result.notes.extend(moment.finish()?);
    result.stored_bytes = image.finish()?;
    // The guest has written these bytes, so they are never taken for another format, and their reader cannot change them.
    let written = output.file.open(false)?;
    let (startup, provisioning) = godwit_image::inspect_system(&written);
    let digest = digest(daemon, &written, size_bytes)?;
    Ok(Outcome {
        result,
        image: Some(ImageContent {
            size_bytes,
            digest,
            startup,
            provisioning,
        }),
        ..Outcome::default()
    })
}

fn digest(daemon: &Daemon, file: &File, size_bytes: u64) -> io::Result<[u8; 32]> {
    daemon.begin_step("computing the checksum", size_bytes);
    let (mut digest, mut buffer) = (Context::new(&SHA256), vec![0; 1 << 20]);
    for offset in (0..size_bytes).step_by(buffer.len()) {
        daemon.check()?;
        let chunk = &mut buffer[..(size_bytes - offset).min(1 << 20) as usize];
        if read_file(file, offset, chunk)? != Chunk::Data {
            chunk.fill(0);
        }
        digest.update(chunk);
        daemon.advance(chunk.len() as u64);
    }
    digest
        .finish()
        .as_ref()
        .try_into()
        .map_err(io::Error::other)
}
