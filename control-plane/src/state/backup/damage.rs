//! The copies of a damaged volume count as damaged (REP-28). Their first scrub would record the damage as the right content.

use godwit_proto::cluster::{Job, Replication, Task, VmSnapshot, Volume, VolumeDamage};
use godwit_proto::id::VolumeId;

use crate::state::{Context, State};

impl State {
    /// Whether a volume that `task` reads is marked as damaged, or has replicas that differ.
    #[must_use]
    pub fn may_read_damage(&self, task: &Task) -> bool {
        self.volumes_read_by(task).iter().any(|volume| {
            volume.damage().is_some() || volume.mirrored().is_some_and(Replication::has_dispute)
        })
    }

    /// What the user of a job that succeeds should know about damage.
    pub(super) fn damage_warning(&self, job: &Job) -> Option<String> {
        let replaced = self.replaced_by(job).map(|(_, old)| old);
        let mut related = self.volumes_read_by(&job.task).into_iter().chain(replaced);
        let name = &related.find(|volume| volume.damage().is_some())?.meta.name;
        Some(format!(
            "volume {name} is marked as damaged, and the result of this {} may have the same damage",
            job.task.name()
        ))
    }

    /// The damage of the job's volumes. A rollback keeps that of the old disks: the snapshot may share the damaged blocks, or
    /// have copied them before a scrub found them.
    pub(super) fn inherited_damage(&self, job: &Job) -> Vec<(VolumeId, VolumeDamage)> {
        if let Some(details) = job.task.restoration().and_then(|found| found.details) {
            let each = job.volumes.iter().zip(&details.damage);
            return each
                .filter_map(|(id, damage)| Some((*id, (*damage)?)))
                .collect();
        }
        let copied = job
            .volumes
            .iter()
            .copied()
            .zip(self.volumes_read_by(&job.task));
        copied
            .chain(self.replaced_by(job))
            .filter_map(|(id, from)| Some((id, from.damage()?)))
            .collect()
    }

    pub(super) fn mark_damaged(
        &mut self,
        context: &Context<'_>,
        volumes: Vec<(VolumeId, VolumeDamage)>,
    ) {
        for (id, damage) in volumes {
            if let Some(mut found) = self
                .volume(id)
                .and_then(|volume| volume.replication.clone())
            {
                found.add_damage(damage);
                self.put_replication(context, id, *found);
            }
        }
    }

    /// Each new volume of a rollback, with the one that it replaces.
    fn replaced_by<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = (VolumeId, &'a Volume)> {
        job.volumes.iter().enumerate().filter_map(|(index, new)| {
            let Task::Rollback {
                guest, snapshot, ..
            } = job.task
            else {
                return None;
            };
            let saved = self
                .object::<VmSnapshot>(snapshot)?
                .template
                .volumes
                .get(index)?;
            let disks = &self.guest(guest)?.template.volumes;
            let old = disks.iter().find(|disk| disk.id == saved.id)?;
            Some((*new, self.volume(old.volume)?))
        })
    }
}
