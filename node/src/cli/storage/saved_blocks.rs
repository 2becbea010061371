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

use crate::cli::common::confirm::Confirm;
use crate::cli::common::session::Session;

/// Bounds the memory of an overlay.
const BATCH_BLOCKS: usize = 8192;

/// List, recover or discard the blocks that resyncs have overwritten in a replica on this machine
#[derive(Args, Debug)]
pub(crate) struct SavedBlocksArgs {
    /// A pool's directory, to list its files with saved blocks, or one of those files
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
    pub(crate) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let failed = |error| failure(&self.file, &error);
        let is_listing = !self.discard && self.resync.is_none();
        if is_listing && self.offset.is_none() && self.file.is_dir() {
            return list_pool(&self.file, session);
        }
        let file = self.open().map_err(|error| {
            failed(error)
                .with_fix("use a file that `godwit volume saved-blocks POOL_DIRECTORY` lists")
        })?;
        if is_listing {
            self.mention_other_files(session).map_err(failed)?;
        }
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
                overlay(image, &selected).map_err(|error| failure(image, &error))?;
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
            overlay(image, &selected).map_err(|error| failure(image, &error))?;
            lines.push(format!("wrote these blocks to {}", image.display()));
        }
        session.done(&json!(items), &lines.join("\n"))
    }

    fn open(&self) -> io::Result<File> {
        let file = File::options()
            .read(true)
            .write(self.discard)
            .open(&self.file)?;
        let mut start = [0; ReplicaHeader::BYTES];
        let length = file.read_at(&mut start, 0)?;
        // A damaged header may be the reason why the replica was removed.
        if !has_metadata_name(&self.file) && ReplicaHeader::decode(&start[..length]).is_none() {
            return Err(io::Error::other("it is not a replica's metadata"));
        }
        Ok(file)
    }

    /// Earlier replicas have their own files, and a rollback changes the ID in their names.
    fn mention_other_files(&self, session: &Session) -> io::Result<()> {
        let own = self.file.canonicalize()?;
        let pool = own.with_file_name("");
        if files_with_blocks(&pool)?.keys().any(|path| *path != own) {
            session.warn(&[format!(
                "other files in this pool have saved blocks; list them with `godwit volume saved-blocks {}`",
                pool.display()
            )]);
        }
        Ok(())
    }
}

fn has_metadata_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.ends_with(SUFFIX) || name.contains(SAVED_BLOCKS_INFIX)
}

/// The files in a pool that have saved blocks, with the size of those.
fn files_with_blocks(pool: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
    let mut found = BTreeMap::new();
    for entry in pool.read_dir()? {
        let entry = entry?;
        if has_metadata_name(&entry.path()) && entry.file_type()?.is_file() {
            let size = SavedBlocks::new(&File::open(entry.path())?)?.remaining_bytes();
            found.extend((size > 0).then(|| (entry.path(), size)));
        }
    }
    Ok(found)
}

fn list_pool(pool: &Path, session: &Session) -> Result<(), CodedError> {
    let files = files_with_blocks(pool).map_err(|error| failure(pool, &error))?;
    let describe = |(path, size): (&PathBuf, &u64)| {
        (
            json!({ "file": path.to_string_lossy(), "size_bytes": size }),
            format!("{}: {}", path.display(), bytes(*size)),
        )
    };
    let (items, mut lines): (Vec<_>, Vec<_>) = files.iter().map(describe).unzip();
    lines.extend(
        files
            .is_empty()
            .then(|| "no saved blocks in this directory".into()),
    );
    session.done(&json!(items), &lines.join("\n"))
}

fn overlay(path: &Path, changes: &[Change]) -> io::Result<()> {
    let mut metadata = path.canonicalize()?.into_os_string();
    metadata.push(SUFFIX);
    let image = File::options().read(true).write(true).open(path)?;
    let (size, mut magic) = (image.metadata()?.len(), [0; 4]);
    image.read_exact_at(&mut magic, 0)?;
    if Path::new(&metadata).exists()
        || magic == *b"QFI\xfb"
        || changes.iter().any(|change| change.range().end > size)
    {
        return Err(io::Error::other(
            "it is a replica, is not raw, or ends before a selected block; use a raw image from `godwit volume export`",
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

#[cfg(test)]
mod tests {
    use godwit_proto::replica_file::SAVED_BLOCKS_OFFSET;

    use super::*;

    #[test]
    fn a_pool_lists_the_blocks_of_current_and_removed_replicas() {
        let pool = tempfile::tempdir().unwrap();
        for name in ["a", "a.replica", "a.saved.1"] {
            let file = File::create(pool.path().join(name)).unwrap();
            file.write_all_at(&[1; 4096], SAVED_BLOCKS_OFFSET).unwrap();
        }
        std::fs::write(pool.path().join("b.replica"), "no blocks").unwrap();
        let expected = ["a.replica", "a.saved.1"].map(|name| (pool.path().join(name), 4096));
        assert_eq!(files_with_blocks(pool.path()).unwrap(), expected.into());
    }

    #[test]
    fn an_image_needs_room_only_for_the_selected_blocks() {
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(1024).unwrap();
        let write = |offset| overlay(image.path(), &[Change::Write(offset, vec![7; 512].into())]);
        write(512).unwrap();
        write(1024).unwrap_err();
        assert_eq!(
            std::fs::read(image.path()).unwrap(),
            [[0; 512], [7; 512]].concat()
        );
    }
}
