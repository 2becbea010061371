//! Writes the file of a volume with initial content. This precedes the volume's creation in the cluster state, so that no
//! VM finds the volume blank.

use std::io;
use std::os::unix::fs::FileExt;

use godwit_control_plane::volumes::Permit;
use godwit_digests::Table;
use godwit_image::{clone_file, grow};
use godwit_proto::api::Seed;
use godwit_proto::cluster::{Pool, PoolKind, project_name};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{ImageId, VolumeId};
use tempfile::Builder;

use super::{image_bases, pool_files};
use crate::{ImageReader, Storage};

/// The initial content of a volume.
pub enum InitialContent {
    /// A clone of a disk image.
    Image {
        /// The image's id.
        id: ImageId,
        /// The image.
        image: ImageReader,
        /// The size to which the clone is extended.
        size_bytes: u64,
        /// The digests of the image, which a volume in a local pool gets too.
        digests: Table,
    },
    /// A cloud-init seed.
    Seed(Seed),
}

impl Storage {
    /// Creates the file of a volume, and returns its size. An existing file is never replaced.
    ///
    /// `on_created` is called as soon as the file has its final name, even if this method then fails. Only from then on
    /// may the caller [discard](Self::discard_volume) the file. `reclaim` is called with the bytes that are about to be copied (RET-04).
    ///
    /// # Errors
    /// The pool is unavailable, the seed is invalid, or the file exists or cannot be written.
    pub fn create_volume(
        &self,
        pool: &Pool,
        id: VolumeId,
        content: InitialContent,
        reclaim: &dyn Fn(u64),
        on_created: impl FnOnce(),
    ) -> Result<u64, CodedError> {
        if pool.rbd.is_some() {
            return self
                .create_rbd_volume(pool, id, content, reclaim)
                .inspect(|_| on_created());
        }
        let failed = |error: io::Error| {
            let text = format!("cannot create a volume in pool {}: {error}", pool.meta.name);
            CodedError::new(ErrorCode::Disk, text)
                .with_fix("check that the pool is writable, and has free space and inodes")
        };
        let directory = self.open_pool(pool).ok_or_else(|| {
            let text = format!("pool {} is not accessible from this node", pool.meta.name);
            CodedError::new(ErrorCode::Disk, text).with_fix("check that its directory is mounted")
        })?;
        let new = Builder::new().prefix(".new-").tempfile_in(directory.path());
        let new = new.map_err(failed)?;
        let (file, mut table) = (new.as_file(), Table::default());
        match content {
            InitialContent::Image {
                id: image_id,
                image,
                size_bytes,
                mut digests,
            } => {
                if pool.kind == PoolKind::Local && digests != table {
                    digests.extend(image.size_bytes().map_err(failed)?, size_bytes);
                    table = digests;
                }
                // Shared blocks take no space, so they must not cost a retained copy.
                if rustix::fs::ioctl_ficlone(file, &image.0).is_err() {
                    let may_copy = |bytes| {
                        reclaim(bytes);
                        true
                    };
                    let base = match pool.kind == PoolKind::Local
                        && self.probe_block_sharing(pool) == Some(true)
                    {
                        true => image_bases::open(&directory, image_id, &image, &may_copy)
                            .map_err(failed)?,
                        false => None,
                    };
                    if base.is_none() {
                        reclaim(image.allocated_bytes());
                    }
                    clone_file(base.as_ref().unwrap_or(&image.0), file).map_err(failed)?;
                }
                grow(file, size_bytes).map_err(failed)?;
            }
            InitialContent::Seed(seed) => {
                let content = cloud_init_seed(seed, id).volume()?;
                file.write_all_at(&content, 0).map_err(failed)?;
            }
        }
        file.sync_all().map_err(failed)?;
        let size = file.metadata().map_err(failed)?.len();
        let renamed = new.persist_noclobber(directory.path().join(id.to_string()));
        let file = renamed.map_err(|error| failed(error.error))?;
        on_created();
        crate::digests::write(&directory, &id.to_string(), &file, &table);
        directory.sync().map_err(failed)?;
        Ok(size)
    }

    /// Deletes the file that [`Storage::create_volume`] created for a volume that the cluster then did not create.
    ///
    /// # Errors
    /// The pool is unavailable, or the file cannot be deleted.
    pub fn discard_volume(&self, pool: &Pool, id: VolumeId, permit: Permit) -> io::Result<()> {
        if pool.rbd.is_some() {
            return self
                .remove_rbd_volume(pool, id, permit)
                .map_err(io::Error::other);
        }
        let not_mounted = || io::Error::other(format!("pool {} is not mounted", pool.path));
        let directory = self.open_pool(pool).ok_or_else(not_mounted)?;
        crate::digests::remove(&directory, &id.to_string())?;
        pool_files::apply(&directory, &[permit.remove(&id)])
    }
}

/// The volume's id is the instance id, which tells cloud-init that the VM is new.
pub(crate) fn cloud_init_seed(seed: Seed, volume: VolumeId) -> godwit_image::Seed {
    godwit_image::Seed {
        instance_id: volume.to_string(),
        // Clients pass the VM's name, which may have a project.
        hostname: project_name::local(&seed.hostname.unwrap_or_default()).into(),
        ssh_keys: seed.ssh_keys,
        password: seed.password,
        user_data: seed.user_data.map(String::into_bytes),
        network_config: seed.network_config,
        provisioner: seed.provisioner,
        mac_may_change: true,
        ..godwit_image::Seed::default()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use godwit_control_plane::state::State;
    use godwit_control_plane::volumes::{Evidence, Verdict, judge};
    use godwit_proto::cluster::PoolKind;
    use godwit_proto::id::ImageId;

    use super::*;
    use crate::test_node;

    #[test]
    fn a_volume_is_created_only_in_a_marked_pool_and_never_replaces_a_file() {
        let (_dir, path, layout) = test_node::layout();
        let storage = test_node::open(&layout, b"ca");
        let (image, id) = (ImageId::from_bytes([1; 16]), VolumeId::from_bytes([2; 16]));
        let mut writer = storage.create_image(image, 512).unwrap();
        writer.write(&[7; 512]).unwrap();
        writer.finish(None).unwrap();
        let directory = path.join("pool");
        fs::create_dir(&directory).unwrap();
        let pool = test_node::pool(&directory, PoolKind::Local);
        let Verdict::Erase(permit) = judge(Evidence::NeverCreated(&State::new("test"), id)) else {
            panic!("the state has no volumes")
        };
        let create = || {
            let content = InitialContent::Image {
                id: image,
                image: storage.open_image(image).unwrap().unwrap(),
                size_bytes: 1 << 20,
                digests: Table::default(),
            };
            let mut is_created = false;
            let size = storage.create_volume(&pool, id, content, &|_| {}, || is_created = true);
            (size.ok(), is_created)
        };
        assert_eq!(create(), (None, false), "the pool may not be mounted");
        assert!(storage.discard_volume(&pool, id, permit).is_err());

        assert!(storage.probe_pool(&pool, &[], |_| true).is_some());
        assert_eq!(create(), (Some(1 << 20), true));
        let file = directory.join(id.to_string());
        assert!(fs::read(&file).unwrap().starts_with(&[7; 512]));
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);

        fs::write(&file, "data").unwrap();
        assert_eq!(create(), (None, false));
        assert_eq!(fs::read(&file).unwrap(), b"data");

        storage.discard_volume(&pool, id, permit).unwrap();
        storage.discard_volume(&pool, id, permit).unwrap();
        let left = fs::read_dir(&directory).unwrap().count();
        assert_eq!(left, 1, "only the marker remains");
    }
}
