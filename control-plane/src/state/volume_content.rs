//! Whether a volume has data, so that a missing file is never replaced by a blank disk.
//!
//! The fact is a label of the volume that no command depends on, and it changes no revision. So members of earlier
//! releases, which do not maintain it, still apply every entry with the same result.

use godwit_proto::cluster::{Command, Guest, ObjectRef, Volume, VolumeContent};
use godwit_proto::id::{Epoch, VolumeId};

use super::{Context, Refusal, State};

const LABEL: &str = "content";
const BLANK: &str = "blank";
const DATA: &str = "data";

/// Whether a node that starts a VM under `epoch` may create the missing file of one of its volumes.
pub(crate) fn may_be_created_blank(volume: &Volume, epoch: Epoch) -> bool {
    match volume.meta.labels.value(LABEL) {
        Some(content) => content == BLANK,
        // An earlier release created the volume. It is known to be unused only at the first start of its first VM:
        // creating a volume and attaching it each count as a generation.
        None => epoch.get() == 1 && volume.meta.generation.get() <= 2,
    }
}

impl State {
    /// Applies a command that creates a volume, and records whether the volume has data.
    pub(super) fn apply_with_content(
        &mut self,
        context: &Context<'_>,
        command: &Command,
        content: VolumeContent,
    ) -> Result<ObjectRef, Refusal> {
        let object = self.apply_command(context, command)?;
        if let ObjectRef::Volume(id) = object {
            self.label_content(id, if content.is_blank { BLANK } else { DATA });
        }
        Ok(object)
    }

    /// Records that a VM has run on its volumes.
    pub(super) fn note_volumes_used(&mut self, guest: &Guest) {
        for attachment in &guest.template.volumes {
            self.label_content(attachment.volume, DATA);
        }
    }

    fn label_content(&mut self, id: VolumeId, content: &str) {
        let differs = |volume: &&Volume| volume.meta.labels.value(LABEL) != Some(content);
        if let Some(mut volume) = self.volumes.find(id).filter(differs).cloned() {
            let labels = volume.meta.labels.iter().chain([(LABEL, content)]);
            volume.meta.labels = labels.collect();
            self.volumes.put(volume);
        }
    }
}
