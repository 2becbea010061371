//! The backups that a job looks for in its target (BAK-39).

use godwit_backup::{Expected, label};
use godwit_control_plane::state::State;
use godwit_proto::cluster::{BackupTarget, Task};
use godwit_proto::id::Timestamp;

/// Those of the task's VM, or of all VMs. Lost ones remain even if their VM is deleted.
pub(super) fn backups(state: &State, task: &Task) -> Vec<Expected> {
    let Some(target) = task
        .target()
        .and_then(|id| state.object::<BackupTarget>(id))
    else {
        return Vec::new();
    };
    let convert =
        |time: Timestamp| jiff::Timestamp::from_millisecond(time.as_millis().cast_signed()).ok();
    let last = state.last_backups(target.id).filter_map(|(guest, last)| {
        let (id, time) = (last.id.parse().ok()?, convert(last.time)?);
        Some(Expected {
            id,
            time,
            vm_id: guest.id.to_string(),
            label: label(id, &guest.meta.name, time),
            is_missing: last.is_missing,
        })
    });
    let lost = target.lost.iter().filter_map(|lost| {
        let (vm_id, time) = lost.expected.clone()?;
        Some(Expected {
            id: lost.id.parse().ok()?,
            time: convert(time)?,
            vm_id,
            label: lost.label.clone(),
            is_missing: true,
        })
    });
    let vm = task.guest().map(|id| id.to_string());
    let mut all = Vec::from_iter(lost.chain(last));
    all.retain(|one| vm.as_ref().is_none_or(|vm| *vm == one.vm_id));
    all.sort_by_key(|one| one.id);
    all.dedup_by_key(|one| one.id);
    all
}
