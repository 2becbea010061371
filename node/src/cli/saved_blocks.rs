//! `godwit volume saved-blocks`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use clap::Args;
use godwit_mirror::SavedBlocks;
use godwit_mirror::rules::Change;
use godwit_proto::api::Time;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::Timestamp;
use godwit_proto::replica_file::{ReplicaHeader, SAVED_BLOCKS_INFIX, SUFFIX};
use godwit_system::size::{Size, bytes};
use serde_json::json;

use super::confirm::Confirm;
use super::session::Session;

/// Bounds the memory of an overlay.
const BATCH_BLOCKS: usize = 8192;

/// List, recover or discard the blocks that resyncs have overwritten in a replica on this machine
#[derive(Args, Debug)]
pub(super) struct SavedBlocksArgs {
    /// ID.replica in the pool's directory, or ID.saved.N if the replica was removed
    file: PathBuf,
    /// Select the blocks of this resync, and list their offsets
    #[arg(long, value_name = "ID")]
    resync: Option<u64>,
    /// Select only the block that contains this byte of the volume, such as 4096 or 8M
    #[arg(long, value_name = "BYTES")]
    offset: Option<Size>,
    /// Write the selected blocks into this raw image from `godwit volume export`
    #[arg(long, value_name = "IMAGE", requires = "resync")]
    overlay: Option<PathBuf>,
    /// Delete all saved blocks of the replica
    #[arg(long, conflicts_with_all = ["resync", "offset", "overlay"])]
    discard: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl SavedBlocksArgs {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let failed = |error| failure(&self.file, &error);
        let (file, size) = self.open().map_err(failed)?;
        let mut saved = SavedBlocks::new(&file).map_err(failed)?;
        if self.discard {
            self.confirm
                .ask("Delete all saved blocks of this replica?")?;
            saved.discard().map_err(failed)?;
            return session.done(&json!([]), "deleted the saved blocks");
        }
        let (mut resyncs, mut selected) = (BTreeMap::<u64, Vec<Range<u64>>>::new(), Vec::new());
        while let Some(record) = saved.next_record().map_err(failed)? {
            for change in record.changes {
                if self.resync.is_none_or(|id| id == record.resync)
                    && self.offset.is_none_or(|at| change.range().contains(&at.0))
                {
                    let (runs, range) = (resyncs.entry(record.resync).or_default(), change.range());
                    let continued = runs.pop_if(|last| last.end == range.start);
                    runs.push(continued.map_or(range.start, |last| last.start)..range.end);
                    selected.extend(self.overlay.is_some().then_some(change));
                }
            }
            if let Some(image) = self
                .overlay
                .as_ref()
                .filter(|_| selected.len() >= BATCH_BLOCKS)
            {
                overlay(image, size, &selected).map_err(|error| failure(image, &error))?;
                selected.clear();
            }
        }
        if saved.damaged_bytes > 0 {
            let size = bytes(saved.damaged_bytes);
            session.warn(&[format!("skipped {size} of incomplete or damaged records")]);
        }
        if resyncs.is_empty() {
            return match self.resync.or(self.offset.map(|at| at.0)) {
                None => session.done(&json!([]), "no saved blocks"),
                Some(_) => Err(
                    CodedError::new(ErrorCode::NotFound, "no saved block matches")
                        .with_fix("list the resyncs by running this command without options"),
                ),
            };
        }
        let (mut items, mut lines) = (Vec::new(), Vec::new());
        for (id, runs) in resyncs {
            let time = Time(Timestamp::from_millis(id));
            let size = bytes(runs.iter().map(|run| run.end - run.start).sum::<u64>());
            lines.push(format!("resync {id} at {time}: {size}"));
            if self.resync.is_some() && self.overlay.is_none() {
                lines.extend(runs.iter().map(|run| format!("  bytes {run:?}")));
            }
            items.push(json!({ "resync": id, "time": time.to_string(), "ranges": runs }));
        }
        if let Some(image) = &self.overlay {
            overlay(image, size, &selected).map_err(|error| failure(image, &error))?;
            lines.push(format!("wrote these blocks to {}", image.display()));
        }
        session.done(&json!(items), &lines.join("\n"))
    }

    /// Also returns the volume's size, or 0 if it is unknown.
    fn open(&self) -> io::Result<(File, u64)> {
        let file = File::options()
            .read(true)
            .write(self.discard)
            .open(&self.file)?;
        let mut start = [0; ReplicaHeader::BYTES];
        let length = file.read_at(&mut start, 0)?;
        // A damaged header may be the reason why the replica was removed.
        let is_removed = self
            .file
            .file_name()
            .is_some_and(|name| name.to_string_lossy().contains(SAVED_BLOCKS_INFIX));
        let size = ReplicaHeader::decode(&start[..length]).map(|header| header.size_bytes);
        let size = size.or(is_removed.then_some(0)).ok_or_else(|| {
            io::Error::other(
                "it is not a replica's metadata; use the file ID.replica or ID.saved.N in the pool's directory",
            )
        })?;
        Ok((file, size))
    }
}

fn overlay(path: &Path, size: u64, changes: &[Change]) -> io::Result<()> {
    let mut metadata = path.canonicalize()?.into_os_string();
    metadata.push(SUFFIX);
    let image = File::options().write(true).open(path)?;
    if Path::new(&metadata).exists() || image.metadata()?.len() < size {
        return Err(io::Error::other(
            "it is a replica, or smaller than the volume; use a raw image from `godwit volume export`",
        ));
    }
    for change in changes {
        match change {
            Change::Write(offset, data) => image.write_all_at(data, *offset)?,
            Change::Zero(block) => {
                image.write_all_at(&vec![0; (block.end - block.start) as usize], block.start)?;
            }
        }
    }
    image.sync_data()
}

fn failure(path: &Path, error: &io::Error) -> CodedError {
    CodedError::new(
        ErrorCode::Other,
        format!("cannot use {}: {error}", path.display()),
    )
}
