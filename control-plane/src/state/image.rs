//! Commands about disk images.

use godwit_proto::api::Provisioning;
use godwit_proto::cluster::{Image, ImageCommand, ObjectRef, limits};
use godwit_proto::codes::CodedError;
use godwit_proto::id::ImageId;

use super::resource::new_meta;
use super::{Context, Refusal, State};

/// The largest image. No file of a common file system is larger.
const MAX_BYTES: u64 = 1 << 62;

/// Checks whether a name is valid for an image, before much work is done for it.
///
/// # Errors
/// A name that every cluster would refuse.
pub fn check_image_name(name: &str) -> Result<(), CodedError> {
    check_name(name).map_err(|refusal| refusal.to_coded_error())
}

/// Checks a name: that of another object, or several with dots between them, as in `ubuntu-24.04`.
pub(super) fn check_name(name: &str) -> Result<(), Refusal> {
    let name = super::check::without_project(name);
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let is_part = |part: &str| {
        !part.is_empty()
            && part.chars().all(allowed)
            && !part.starts_with('-')
            && !part.ends_with('-')
    };
    match name.len() <= limits::MAX_NAME_BYTES && name.split('.').all(is_part) {
        true => Ok(()),
        false => {
            let shown: String = name.chars().take(80).collect();
            Err(Refusal::invalid(
                "image name",
                format!(
                    "must be 1 to {} characters (a-z, 0-9, dashes and dots, with no dash or dot at either end), not \
                     {shown:?}",
                    limits::MAX_NAME_BYTES
                ),
            ))
        }
    }
}

impl State {
    /// A disk image.
    #[must_use]
    pub fn image(&self, id: ImageId) -> Option<&Image> {
        self.images.find(id)
    }

    /// The disk image with this name.
    #[must_use]
    pub fn image_named(&self, name: &str) -> Option<&Image> {
        self.images.by_name(name)
    }

    /// The disk images, by id.
    pub fn images(&self) -> impl ExactSizeIterator<Item = &Image> {
        self.images.iter()
    }

    pub(super) fn apply_image(
        &mut self,
        context: &Context<'_>,
        command: &ImageCommand,
    ) -> Result<ObjectRef, Refusal> {
        match command {
            ImageCommand::Create {
                id,
                name,
                size_bytes,
                digest,
                home,
                provisioning,
                startup,
            } => {
                check_name(name)?;
                let user = provisioning.default_user.as_deref();
                if !user.is_none_or(Provisioning::is_user_name) {
                    return Err(Refusal::invalid(
                        "default_user",
                        "must be 1 to 32 letters, digits and -_. and not start with a dash",
                    ));
                }
                if !(1..=MAX_BYTES).contains(size_bytes) {
                    return Err(Refusal::invalid(
                        "size",
                        "must be greater than 0 and at most 4 EiB",
                    ));
                }
                self.images.check_new(*id, name)?;
                self.nodes.want(*home)?;
                self.check_not_witness(*home)?;
                let image = Image {
                    id: *id,
                    meta: new_meta(context, name),
                    size_bytes: *size_bytes,
                    digest: *digest,
                    home: *home,
                    startup: *startup,
                    provisioning: provisioning.clone(),
                };
                self.create_object(context, image)
            }
            ImageCommand::Delete { id } => self.delete_object::<Image>(context, *id),
            ImageCommand::SetStartup { id, startup } => {
                let mut image = self.images.want(*id)?.clone();
                image.startup = Some(*startup);
                image.meta.revision = context.revision;
                image.meta.generation = image.meta.generation.next();
                Ok(self.put_object(context, image))
            }
        }
    }
}
