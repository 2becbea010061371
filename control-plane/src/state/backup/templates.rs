//! The images that jobs create from the disks of VMs (BAK-18).

use godwit_proto::cluster::{Guest, ImageCommand, ImageContent, Job, JobPhase, ObjectRef, Task};
use godwit_proto::id::{ImageId, JobId};

use crate::state::{Context, Refusal, State, image};

impl State {
    /// Whether a node must keep the file of an image: the image exists, or a job is writing it.
    #[must_use]
    pub fn needs_image_file(&self, image: ImageId) -> bool {
        let job = self.object::<Job>(JobId::from_bytes(*image.as_bytes()));
        self.image(image).is_some() || job.is_some_and(|job| job.phase == JobPhase::Running)
    }

    pub(super) fn check_new_template(
        &self,
        guest: &Guest,
        disk: &str,
        name: &str,
    ) -> Result<(), Refusal> {
        image::check_name(name)?;
        if let Some(taken) = self.image_named(name) {
            return Err(Refusal::NameTaken {
                name: name.into(),
                object: ObjectRef::Image(taken.id),
            });
        }
        let creates_it =
            |job: &&Job| matches!(&job.task, Task::Template { image, .. } if image == name);
        if let Some(job) = self.unfinished_jobs().find(creates_it) {
            return Err(Refusal::InUse {
                object: format!("the image name {name}"),
                user: format!("job {}", job.meta.name),
            });
        }
        let mut disks = guest.template.volumes.iter();
        let disk = disks.find(|found| found.id == disk);
        let disk = disk.ok_or_else(|| Refusal::invalid("disk", "must be one of the VM's"))?;
        // An image has no mark, so the volumes from it would look intact.
        match self.volume(disk.volume) {
            Some(volume) if self.has_level_5() && volume.damage().is_some() => {
                Err(Refusal::volume_state(
                    volume,
                    "is marked as damaged",
                    "restore its data and run `godwit volume clear-damage`, or accept the damage with `godwit volume export` and `godwit image import`",
                ))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn create_template(
        &mut self,
        context: &Context<'_>,
        job: &Job,
        name: &str,
        content: &ImageContent,
    ) -> Result<(), Refusal> {
        let id = ImageId::from_bytes(*job.id.as_bytes());
        let create = ImageCommand::Create {
            id,
            name: name.into(),
            size_bytes: content.size_bytes,
            digest: content.digest,
            home: job.node.ok_or(Refusal::OperationEnded)?,
            startup: None,
            provisioning: content.provisioning.clone(),
        };
        self.apply_image(context, &create)?;
        if let Some(startup) = content.startup {
            self.apply_image(context, &ImageCommand::SetStartup { id, startup })?;
        }
        Ok(())
    }
}
