//! Records what the disks of a clone were copied from, so that their replicas can share blocks with its image (REP-25).

use godwit_proto::cluster::{Job, Object, VolumeOrigin};

use crate::state::State;

impl State {
    /// The caller announces the change of the volumes.
    pub(super) fn record_origins(&mut self, job: &Job) {
        if !self.has_level_4() {
            return;
        }
        let sources = self.volumes_read_by(&job.task).into_iter();
        let sources: Vec<_> = sources.map(Object::public_id).collect();
        for (id, source) in job.volumes.iter().zip(sources) {
            if let Some(mut volume) = self.volume(*id).cloned()
                && let Some(replication) = &mut volume.replication
            {
                replication.origin = Some(VolumeOrigin::Volume(source));
                self.volumes.put(volume);
            }
        }
    }
}
