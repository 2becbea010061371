//! The members of an OVA, which is a tar archive. They are read in place, and never extracted under their names.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::error::ImportError;

/// The limit for the headers of an archive, which bounds the number of members and the length of their names.
const MAX_HEADER_BYTES: u64 = 1 << 20;

/// A range of a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    pub(crate) offset: u64,
    pub(crate) length: u64,
}

impl Span {
    pub(crate) const fn whole(length: u64) -> Self {
        Self { offset: 0, length }
    }

    /// Reads the range without moving the file's position, which all its descriptors share.
    pub(crate) fn reader(self, file: &File) -> impl Read {
        let at = self.offset;
        Cursor { file, at }.take(self.length)
    }
}

struct Cursor<'a> {
    file: &'a File,
    at: u64,
}

impl Read for Cursor<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

/// A file of which only so much may be read. The data of members is skipped, and does not count.
struct Headers<'a>(io::Take<&'a File>);

impl Read for Headers<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.limit() {
            0 => Err(io::Error::other("too many or too long headers")),
            _ => self.0.read(buffer),
        }
    }
}

impl Seek for Headers<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.0.get_mut().seek(to)
    }
}

/// Whether a file that begins with `head` is a tar archive.
pub(crate) fn is_archive(head: &[u8]) -> bool {
    head.get(257..262) == Some(b"ustar")
}

/// The regular files in an archive of `length` bytes.
pub(crate) fn members(
    mut file: &File,
    path: &Path,
    length: u64,
) -> Result<Vec<(String, Span)>, ImportError> {
    let corrupt = |error| ImportError::Invalid(format!("the OVA is corrupt: {error}"));
    file.rewind().map_err(ImportError::read(path))?;
    let mut archive = tar::Archive::new(Headers(file.take(MAX_HEADER_BYTES)));
    let mut members: Vec<(String, Span)> = Vec::new();
    for entry in archive.entries_with_seek().map_err(corrupt)? {
        let entry = entry.map_err(corrupt)?;
        let kind = entry.header().entry_type();
        if kind.is_dir() || kind.is_pax_global_extensions() {
            continue;
        }
        let name = member_name(&String::from_utf8_lossy(&entry.path_bytes()))?;
        let span = Span {
            offset: entry.raw_file_position(),
            length: entry.size(),
        };
        let problem = if !kind.is_file() {
            "is not a regular file"
        } else if span.offset.saturating_add(span.length) > length {
            "is truncated"
        } else if members.iter().any(|(other, _)| *other == name) {
            "occurs twice"
        } else {
            members.push((name, span));
            continue;
        };
        return Err(ImportError::Invalid(format!(
            "{name:?} in the OVA {problem}"
        )));
    }
    Ok(members)
}

/// Checks that a name is a relative path that stays in its package, and removes `./` from it.
pub(crate) fn member_name(name: &str) -> Result<String, ImportError> {
    let parts: Vec<_> = name.split('/').filter(|part| *part != ".").collect();
    let is_safe = |part: &&str| !["", ".."].contains(part) && !part.contains(['\\', ':', '\0']);
    match !parts.is_empty() && parts.iter().all(is_safe) {
        true => Ok(parts.join("/")),
        false => Err(outside_package(Path::new(name))),
    }
}

/// No option lifts this rule, because packages are downloaded from third parties.
pub(crate) fn outside_package(path: &Path) -> ImportError {
    ImportError::Outside {
        path: path.to_owned(),
        fix: "an OVF or OVA may refer only to its own files, which are next to the OVF and not hidden; export the VM again".into(),
    }
}
