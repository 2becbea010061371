//! Whether a volume has data, so that a missing file is never replaced by a blank disk.
//!
//! No command depends on this, and it changes no revision. So members of released versions, which do not maintain it, apply
//! every entry with the same result.

use godwit_proto::cluster::{Guest, Volume, VolumeContent};
use godwit_proto::id::{Epoch, VolumeId};

use super::State;

/// Whether a node that starts a VM under `epoch` may create the missing file of one of its volumes.
pub(crate) fn may_be_created_blank(volume: &Volume, epoch: Epoch) -> bool {
    match volume.content {
        Some(content) => content.is_blank,
        // An earlier release created the volume. It is known to be unused only at the first start of its first VM:
        // creating a volume and attaching it each count as a generation.
        None => epoch.get() == 1 && volume.meta.generation.get() <= 2,
    }
}

impl State {
    /// Records which volumes of an earlier release are unused, before an offline migration uses up the epoch that shows it.
    pub(super) fn note_volumes_blank(&mut self, guest: &Guest, epoch: Epoch) {
        let content = Some(VolumeContent { is_blank: true });
        for attachment in &guest.template.volumes {
            let volume = self.volumes.find(attachment.volume);
            if let Some(volume) = volume
                .filter(|volume| may_be_created_blank(volume, epoch))
                .cloned()
            {
                self.volumes.put(Volume { content, ..volume });
            }
        }
    }

    /// Records that a VM has run on its volumes.
    pub(super) fn note_volumes_used(&mut self, guest: &Guest) {
        for attachment in &guest.template.volumes {
            self.note_volume_used(attachment.volume);
        }
    }

    pub(super) fn note_volume_used(&mut self, id: VolumeId) {
        let content = Some(VolumeContent { is_blank: false });
        let volume = self.volumes.find(id);
        if let Some(volume) = volume.filter(|volume| volume.content != content).cloned() {
            self.volumes.put(Volume { content, ..volume });
        }
    }
}
