//! The record of an operation is open exactly while its subject shows it in progress.

use godwit_proto::cluster::{ObjectRef, OperationType as Type};

use crate::state::{State, resyncing};

pub(super) fn check(state: &State) -> Vec<String> {
    let outdated = state
        .open_records()
        .filter(|record| state.outcome(record).is_some());
    let mut violations: Vec<String> = outdated
        .map(|record| format!("{} has ended, but its record is open", record.meta.name))
        .collect();
    if state.has_level_4() {
        let activities = state.guests().flat_map(|guest| state.activities(guest));
        let missing =
            activities.filter(|found| state.open_record(found.subject, found.kind).is_none());
        violations.extend(missing.map(|found| format!("{found:?} has no record")));
    }
    if state.has_level_5() {
        let resyncs = state
            .volumes()
            .filter(|one| resyncing(one).next().is_some());
        let seedings = state
            .guests()
            .filter(|one| one.standby().is_some_and(|standby| !standby.is_armed));
        let missing = resyncs
            .map(|volume| (ObjectRef::Volume(volume.id), Type::Resync))
            .chain(seedings.map(|guest| (ObjectRef::Guest(guest.id), Type::StandbySeeding)))
            .filter(|(subject, kind)| state.open_record(*subject, *kind).is_none());
        violations.extend(missing.map(|found| format!("{found:?} has no record")));
    }
    violations
}
