//! Keeps a job from filling a file system, which would pause the VMs on it.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_storage::reserve_bytes;
use godwit_system::size::bytes;

use super::Daemon;
use super::copy::CLONE_BYTES;
use crate::jobs::protocol::{JobError, Question, Report};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A file this small is not why a pool is nearly full.
const NEGLIGIBLE_BYTES: u64 = 64 << 20;

/// The free bytes of a file's file system, and its reserve. `None` if it does not report them.
fn free(file: &File) -> Option<(u64, u64)> {
    let found = rustix::fs::fstatvfs(file)
        .ok()
        .filter(|found| found.f_blocks > 0)?;
    Some((
        found.f_bavail.saturating_mul(found.f_frsize),
        reserve_bytes(found.f_blocks.saturating_mul(found.f_frsize)),
    ))
}

pub(super) fn allocated(file: &File) -> u64 {
    file.metadata().map_or(0, |found| found.blocks() * 512)
}

/// The bytes that no other file shares.
fn taken(file: &File) -> u64 {
    godwit_system::extents::exclusive_bytes(file).unwrap_or(0)
}

fn device(file: &File) -> Option<u64> {
    file.metadata().ok().map(|found| found.dev())
}

/// The sum of the needs on the file system of `file`.
fn needed_beside(file: &File, needs: &[(&File, u64)]) -> u64 {
    let same = needs
        .iter()
        .filter(|(other, _)| device(other) == device(file));
    same.map(|(_, bytes)| *bytes).fold(0, u64::saturating_add)
}

/// Whether [`check`] passes without deleting retained copies.
pub(super) fn fits(needs: &[(&File, u64)]) -> bool {
    needs.iter().all(|(file, _)| {
        free(file).is_none_or(|(free, reserve)| {
            needed_beside(file, needs) <= free.saturating_sub(reserve)
        })
    })
}

/// Checks that each file can grow by its number of bytes.
pub(super) fn check(daemon: &Daemon, needs: &[(&File, u64)]) -> Result<(), JobError> {
    for (file, _) in needs {
        let needed = needed_beside(file, needs);
        let shortage =
            || free(file).filter(|(free, reserve)| needed > free.saturating_sub(*reserve));
        if let Some(file_system) = shortage().and(device(file)) {
            daemon.ask::<()>(Question::Reclaim {
                file_system,
                needed_bytes: needed,
            })?;
        }
        if let Some((free, reserve)) = shortage() {
            let text = format!(
                "the copy needs {}, but its pool has {} free, and {} is reserved for running VMs",
                bytes(needed),
                bytes(free),
                bytes(reserve)
            );
            return Err(CodedError::new(ErrorCode::Disk, text)
                .with_fix("free up space, for example by deleting snapshots, grow the pool, or use another pool or node")
                .into());
        }
    }
    Ok(())
}

/// Ends the process when `file` has grown into the reserve. The other threads may be waiting for a slow target.
pub(super) fn watch(daemon: &Arc<Daemon>, file: &File, what: &'static str) -> std::io::Result<()> {
    let (daemon, file) = (daemon.clone(), file.try_clone()?);
    let watch = move || {
        while free(&file).is_none_or(|(free, reserve)| {
            free >= reserve || taken(&file) <= free.clamp(CLONE_BYTES, NEGLIGIBLE_BYTES)
        }) {
            std::thread::sleep(POLL_INTERVAL);
        }
        let error = CodedError::new(
            ErrorCode::Disk,
            format!("there is too little free space for {what}"),
        );
        daemon.send(&Report::Failed(
            error
                .with_fix("free up space in the pool and in the node's data directory")
                .into(),
        ));
        std::process::exit(1);
    };
    std::thread::Builder::new()
        .name("space".into())
        .spawn(watch)
        .map(drop)
}
