//! The volumes of a running job or of a snapshot exist, name it as their holder, and are used by nothing else.

use std::collections::BTreeMap;

use godwit_proto::cluster::{Job, JobPhase, ObjectRef, RetainedCopy, RetentionPhase, VmSnapshot};

use crate::state::State;

pub(super) fn check(state: &State) -> Vec<String> {
    let (mut holders, mut wrong) = (BTreeMap::new(), Vec::new());
    for job in state
        .objects::<Job>()
        .filter(|job| job.phase == JobPhase::Running)
    {
        holders.extend(
            job.volumes
                .iter()
                .map(|volume| (*volume, ObjectRef::Job(job.id))),
        );
    }
    for snapshot in state.objects::<VmSnapshot>() {
        holders.extend(
            snapshot
                .volumes()
                .map(|volume| (volume, ObjectRef::Snapshot(snapshot.id))),
        );
        if state.guest(snapshot.guest).is_none() {
            wrong.push(format!("snapshot {} has no VM", snapshot.meta.name));
        }
    }
    for copy in state.objects::<RetainedCopy>() {
        if let RetentionPhase::Restoring(volume) = copy.phase {
            holders.insert(volume, ObjectRef::RetainedCopy(copy.id));
        }
    }
    for volume in state.volumes() {
        let is_used = volume.attached.is_some() || volume.erasing;
        let is_copied = matches!(volume.holder, Some(ObjectRef::Job(id)) if !state.object::<Job>(id).is_some_and(|job| job.is_written))
            && volume.mirrored().is_some();
        if volume.holder != holders.remove(&volume.id)
            || volume.holder.is_some() && is_used
            || is_copied
        {
            wrong.push(format!(
                "volume {} is wrongly held by {:?}",
                volume.meta.name, volume.holder
            ));
        }
    }
    wrong.extend(
        holders
            .into_iter()
            .map(|(volume, holder)| format!("volume {volume} of {holder} does not exist")),
    );
    wrong
}
