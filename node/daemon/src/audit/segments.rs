//! Numbered files of JSON lines, of which only the latest are kept. They are never renamed, so readers need no lock.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use godwit_proto::api::{AuditQuery, AuditRecord};
use godwit_proto::peer::MAX_MESSAGE_BYTES;

/// Longer lines are ignored, so that the result of any query fits a message between nodes.
pub(super) const MAX_LINE_BYTES: usize = 8000;
const _: () = assert!((MAX_LINE_BYTES + 64) * AuditQuery::MAX_RECORDS < MAX_MESSAGE_BYTES as usize);

/// The files `NAME-NUMBER.jsonl` of a directory.
#[derive(Clone, Debug)]
pub(super) struct Segments {
    dir: PathBuf,
    name: &'static str,
    /// The size at which a file is complete.
    size_bytes: u64,
    /// How many files are kept.
    kept: usize,
}

impl Segments {
    pub(super) fn new(dir: &Path, name: &'static str, size_bytes: u64, kept: usize) -> Self {
        Self {
            dir: dir.into(),
            name,
            size_bytes,
            kept,
        }
    }

    /// Opens the latest file for appending, or begins the next one if that is complete. Also returns how many bytes it
    /// lacks to be complete.
    pub(super) fn open_latest(&self) -> io::Result<(File, u64)> {
        let mut builder = DirBuilder::new();
        builder.mode(0o700);
        match builder.create(&self.dir) {
            Ok(()) => File::open(self.dir.join(".."))?.sync_all()?,
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        let mut numbers = self.numbers()?;
        let number = match numbers.last() {
            Some(&last) if fs::metadata(self.path(last))?.len() < self.size_bytes => last,
            Some(&last) => last.saturating_add(1),
            None => 1,
        };
        numbers.retain(|other| *other != number);
        for old in numbers.iter().rev().skip(self.kept - 1) {
            fs::remove_file(self.path(*old))?;
        }
        let mut options = OpenOptions::new();
        options.read(true).append(true).create(true).mode(0o600);
        let mut file = options.open(self.path(number))?;
        let length = file.metadata()?.len();
        if length == 0 {
            File::open(&self.dir)?.sync_all()?;
        } else {
            // A crash or a full disk can leave half a line, which must not spoil the next one.
            let mut last = [0];
            file.read_exact_at(&mut last, length - 1)?;
            if last != *b"\n" {
                file.write_all(b"\n")?;
            }
        }
        Ok((file, self.size_bytes.saturating_sub(length)))
    }

    /// The records that `query` selects, up to its limit. Damaged lines are skipped.
    pub(super) fn read(&self, query: &AuditQuery) -> io::Result<Vec<AuditRecord>> {
        let mut records = Vec::new();
        for number in self.numbers()?.into_iter().rev() {
            // The older ones go first, so that records with the same time stay in order.
            let mut older = self.read_one(number, query)?;
            older.append(&mut records);
            records = older;
            let count = records.len();
            query.trim(&mut records);
            let has_latest = query.since.is_none() && records.len() < count;
            if has_latest {
                break;
            }
        }
        Ok(records)
    }

    fn read_one(&self, number: u64, query: &AuditQuery) -> io::Result<Vec<AuditRecord>> {
        let mut records = Vec::new();
        let file = match File::open(self.path(number)) {
            // The writer has just deleted it.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(records),
            file => file?,
        };
        for line in BufReader::new(file).split(b'\n') {
            let line = line?;
            if line.len() <= MAX_LINE_BYTES
                && let Ok(record) = serde_json::from_slice::<AuditRecord>(&line)
                && query.matches(&record)
            {
                records.push(record);
                if records.len() >= 2 * AuditQuery::MAX_RECORDS {
                    query.trim(&mut records);
                }
            }
        }
        Ok(records)
    }

    /// The numbers of the existing files, oldest first.
    fn numbers(&self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(numbers),
            entries => entries?,
        };
        for entry in entries {
            numbers.extend(self.number_of(&entry?.path()));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn number_of(&self, path: &Path) -> Option<u64> {
        let (_, digits) = path.file_stem()?.to_str()?.rsplit_once('-')?;
        let number = digits.parse().ok()?;
        (self.path(number) == path).then_some(number)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{}-{number:08}.jsonl", self.name))
    }
}
