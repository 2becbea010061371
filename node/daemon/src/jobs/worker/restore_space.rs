//! Checks that a restore fits into its pools.

use std::sync::atomic::{AtomicU64, Ordering};

use godwit_backup::{Reader, StoredFile};

use super::output::NewVolume;
use super::{Daemon, space};
use crate::jobs::protocol::{JobError, Output, Question};

/// A new volume gets no block that has only zeros.
const ZERO_BLOCK: [u8; 4096] = [0; 4096];

/// A backup knows only how many of its chunks have data, which can be 1,024 times the data. If that much does not fit, this
/// reads the backup to find the real amount.
pub(super) fn check(
    daemon: &Daemon,
    reader: &Reader,
    files: &[&StoredFile],
    volumes: &[NewVolume],
    outputs: &[(String, Output)],
) -> Result<(), JobError> {
    let in_files = |needs: &[u64]| {
        let all = volumes.iter().zip(needs).zip(outputs);
        Vec::from_iter(
            all.filter(|(_, (_, output))| !output.file.is_rbd)
                .map(|((volume, bytes), _)| (&volume.file, *bytes)),
        )
    };
    let fits_in_rbd = |needs, is_exact| daemon.ask::<bool>(Question::FitsInRbd { needs, is_exact });
    let most = Vec::from_iter(outputs.iter().map(|(_, output)| output.data_bytes));
    if space::fits(&in_files(&most)) && fits_in_rbd(most, false)? {
        return Ok(());
    }
    daemon.begin_step(
        "measuring the data",
        files.iter().map(|file| file.size_bytes).sum(),
    );
    let mut exact = Vec::new();
    for file in files {
        let total = AtomicU64::new(0);
        let count = |_, bytes: &[u8]| {
            let blocks = bytes
                .chunks(ZERO_BLOCK.len())
                .filter(|block| **block != ZERO_BLOCK[..block.len()]);
            total.fetch_add(
                (blocks.count() * ZERO_BLOCK.len()) as u64,
                Ordering::Relaxed,
            );
            daemon.check()
        };
        reader
            .restore_intact(file, &count, &|bytes| daemon.advance(bytes))
            .map_err(|error| super::damage::failure(daemon, error))?;
        exact.push(total.into_inner());
    }
    space::check(daemon, &in_files(&exact))?;
    fits_in_rbd(exact, true)?;
    Ok(())
}
