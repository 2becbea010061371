//! The disk copy that precedes the memory of a migration (REP-08). The VM process does not measure it, so its figures come from the log.

use godwit_proto::cluster::{Migration, MigrationPhase, VolumeReplica};

use super::State;

/// The finished disk copy of a migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopiedDisks {
    /// The time from the start of the migration until its disks were copied and, if requested, verified.
    pub duration_ms: u64,
    /// The size of the copied volumes.
    pub size_bytes: u64,
    /// The bytes transferred, before compression.
    pub sent_bytes: u64,
}

impl State {
    /// `None` if the migration did not wait for any disk, or if the target's replicas have changed since it ended.
    #[must_use]
    pub fn copied_disks(&self, migration: &Migration) -> Option<CopiedDisks> {
        let start = migration.meta.created.as_millis();
        let during = start..=match migration.phase {
            MigrationPhase::Completed { at } | MigrationPhase::Aborted { at, .. } => at.as_millis(),
            _ => u64::MAX,
        };
        let (mut copied, mut end) = (CopiedDisks::default(), None);
        for (volume, found) in self.replicated_volumes(self.guest(migration.guest)?) {
            let replica = found
                .on(migration.target)
                .filter(|one| one.is_in_sync() && !migration.is_in_place())?;
            if during.contains(&replica.since.as_millis()) {
                copied.size_bytes = copied.size_bytes.saturating_add(volume.size_bytes);
                copied.sent_bytes = copied.sent_bytes.saturating_add(replica.resync_bytes);
                end = end.max(Some(replica.since.as_millis()));
            }
            if let Some(at) = found.scrub.finished
                && migration.terms.verify
                && during.contains(&at.as_millis())
            {
                end = end.max(Some(at.as_millis()));
            }
        }
        copied.duration_ms = end? - start;
        Some(copied)
    }

    /// The bandwidth limit for each volume. Volumes are copied concurrently, so they share the migration's limit.
    pub(crate) fn disk_copy_rate(&self, migration: &Migration) -> Option<u64> {
        let limit = migration.terms.bandwidth_cap?;
        let volumes = self.replicated_volumes(self.guest(migration.guest)?);
        let pending = volumes.filter(|(_, found)| {
            !found
                .on(migration.target)
                .is_some_and(VolumeReplica::is_usable)
        });
        Some(limit.div_ceil(pending.count().max(1) as u64))
    }
}
