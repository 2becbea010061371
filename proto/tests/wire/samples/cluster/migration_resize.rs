//! Samples of a resize that follows a migration.

use godwit_proto::cluster::{MigrationCommand, MigrationResize, NewSize};
use godwit_proto::device::Queues;

use super::{GUEST, MIGRATION, OTHER, Sample, coded_error, prepared_migration, record};

pub(super) fn records() -> Vec<Sample> {
    let size = NewSize {
        vcpus: Some(3),
        memory_bytes: Some(1 << 31),
        queues: Some(Queues::Fixed(2)),
    };
    let with = |name: &str, resize| {
        let mut found = prepared_migration();
        found.resize = Some(Box::new(resize));
        record(name, found)
    };
    let prepare = MigrationCommand::PrepareWithSize {
        migration: MIGRATION,
        guest: GUEST,
        target: OTHER,
        terms: Box::default(),
        size,
        use_reserve: true,
        expected: None,
    };
    vec![
        record("migration-command-prepare-with-size", prepare),
        with("migration-resize-planned", MigrationResize::Planned(size)),
        with("migration-resize-applying", MigrationResize::Applying),
        with(
            "migration-resize-failed",
            MigrationResize::Failed(coded_error()),
        ),
    ]
}
