//! Reads parts of the files of a backup, and fetches only the chunks that they are in.

use std::collections::VecDeque;
use std::io;
use std::sync::Mutex;

use crate::parallel::locked;
use crate::{Error, Id, Reader, StoredFile};

const CACHE_BYTES: usize = 64 << 20;

/// Some files of a backup, with one cache.
pub struct RandomAccess<'a> {
    reader: &'a Reader,
    /// Each with the offsets of its chunks.
    files: Vec<(&'a StoredFile, Vec<u64>)>,
    /// The most recently used chunk is first.
    cache: VecDeque<(Id, Vec<u8>)>,
}

impl<'a> RandomAccess<'a> {
    /// Opens the files with these names.
    ///
    /// # Errors
    /// A file is missing.
    pub fn new(reader: &'a Reader, names: &[&str]) -> Result<Self, Error> {
        let mut files = Vec::new();
        for name in names {
            let file = reader.file(name)?;
            files.push((file, reader.offsets(file)?));
        }
        Ok(Self {
            reader,
            files,
            cache: VecDeque::new(),
        })
    }

    /// The bytes of the file with this index from `offset` to the end of their chunk, which are at least one.
    ///
    /// # Errors
    /// The offset is outside the file, the chunk is damaged, or the target fails.
    pub fn read(&mut self, file: usize, offset: u64) -> Result<&[u8], Error> {
        let outside = || Error::Disk(io::ErrorKind::UnexpectedEof.into());
        let (file, offsets) = self
            .files
            .get(file)
            .filter(|(file, _)| offset < file.size_bytes)
            .ok_or_else(outside)?;
        let index = offsets.partition_point(|start| *start <= offset) - 1;
        let id = file.chunks[index];
        let cached = self.cache.iter().position(|(other, _)| *other == id);
        let chunk = match cached.and_then(|at| self.cache.remove(at)) {
            Some((_, chunk)) => chunk,
            None => {
                while self
                    .cache
                    .iter()
                    .map(|(_, chunk)| chunk.len())
                    .sum::<usize>()
                    >= CACHE_BYTES
                {
                    self.cache.pop_back();
                }
                let chunk = Mutex::new(Vec::new());
                let read = self.reader.read_chunks(vec![id], &|_, plain: &[u8]| {
                    *locked(&chunk) = plain.to_vec();
                    Ok(())
                });
                if let Err(error) = read {
                    // The ID of a chunk of zeros tells its content.
                    let end = offsets.get(index + 1).copied().unwrap_or(file.size_bytes);
                    *locked(&chunk) = vec![0; (end - offsets[index]) as usize];
                    if Id::of(&locked(&chunk)) != id {
                        return Err(error);
                    }
                }
                std::mem::take(&mut *locked(&chunk))
            }
        };
        self.cache.push_front((id, chunk));
        self.cache[0]
            .1
            .get((offset - offsets[index]) as usize..)
            .filter(|rest| !rest.is_empty())
            .ok_or_else(outside)
    }
}
