//! Checks an image before it becomes a volume (DIG-07).

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use godwit_digests::{Damage, REGION_BYTES, Reading, Scanner, Table};
use godwit_proto::cluster::{Image, Pool};
use ring::digest::{Context, SHA256};

use crate::directory::Directory;
use crate::volumes::{base_name, locked};
use crate::{Storage, digests};

/// For each file that is being checked, when the last check that it has passed began.
#[derive(Debug, Default)]
pub(crate) struct ImageChecks(Mutex<BTreeMap<PathBuf, Arc<Mutex<Option<Instant>>>>>);

impl ImageChecks {
    /// Concurrent callers share one check, but only one that began after their call.
    fn run(
        &self,
        path: PathBuf,
        file: &File,
        table: &Table,
        reading: Reading,
    ) -> io::Result<Option<Damage>> {
        let called = Instant::now();
        let last = {
            let mut all = locked(&self.0);
            all.retain(|_, last| Arc::strong_count(last) > 1);
            all.entry(path).or_default().clone()
        };
        let (mut last, began) = (locked(&last), Instant::now());
        if *last >= Some(called) {
            return Ok(None);
        }
        let damage = Scanner::new(reading).find_damage(file, table)?;
        // A file that shares the blocks would not read the cache.
        *last = (damage.is_none() && reading == Reading::Disk).then_some(began);
        Ok(damage)
    }
}

impl Storage {
    /// Checks the file from which a volume in `pool` would get `image`, and returns its digests. A damaged copy in the pool is
    /// deleted, so that the volume gets a new one.
    ///
    /// # Errors
    /// This node lacks the image.
    pub fn verify_image(&self, image: &Image, pool: &Pool) -> io::Result<Result<Table, Damage>> {
        let (store, name) = (Directory::open(&self.layout.images)?, image.id.to_string());
        let file = File::open(self.image_path(image.id))?;
        let known = digests::read_file(&store, &name, &file);
        let was_read = !known.is_complete(image.size_bytes);
        let table = match self.image_digests(image)? {
            Ok(table) => table,
            damaged => return Ok(damaged),
        };
        let directory = pool.rbd.is_none().then(|| self.open_pool(pool)).flatten();
        if let Some(directory) = &directory
            && let Ok(base) = directory.open_existing(&base_name(image.id))
        {
            let path = directory.path().join(base_name(image.id));
            if self
                .image_checks
                .run(path, &base, &table, Reading::Disk)?
                .is_none()
            {
                return Ok(Ok(table));
            }
            tracing::warn!(
                image = image.meta.name,
                pool = pool.meta.name,
                "replacing a damaged copy of an image; check the pool's disk"
            );
            match directory.remove(&base_name(image.id)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        let reading = match directory {
            Some(pool) if crate::live_clone::can_clone_into(&file, pool.path()) => Reading::Disk,
            _ if was_read => return Ok(Ok(table)),
            _ => Reading::Cached,
        };
        let damage = self
            .image_checks
            .run(self.image_path(image.id), &file, &table, reading)?;
        Ok(damage.map_or(Ok(table), Err))
    }

    /// The digests of an image. If it has none, they are computed from a reading that matches its SHA-256.
    ///
    /// # Errors
    /// This node lacks the image.
    pub fn image_digests(&self, image: &Image) -> io::Result<Result<Table, Damage>> {
        let (store, name) = (Directory::open(&self.layout.images)?, image.id.to_string());
        let (file, size) = (File::open(self.image_path(image.id))?, image.size_bytes);
        let known = digests::read_file(&store, &name, &file);
        if known.is_complete(size) {
            return Ok(Ok(known));
        }
        let (mut table, mut hash) = (Table::of_zeros(size), Context::new(&SHA256));
        let mut buffer = vec![0; (REGION_BYTES / 16) as usize];
        let read = (0..size).step_by(buffer.len()).try_for_each(|offset| {
            let length = (size - offset).min(buffer.len() as u64) as usize;
            file.read_exact_at(&mut buffer[..length], offset)?;
            hash.update(&buffer[..length]);
            table.add(offset, &buffer[..length]);
            io::Result::Ok(())
        });
        if read.is_err() || hash.finish().as_ref() != image.digest || file.metadata()?.len() != size
        {
            return Ok(Err(Damage {
                first: 0..size,
                bytes: size,
            }));
        }
        digests::write(&store, &name, &file, &table);
        Ok(Ok(table))
    }
}
