//! Volumes in Ceph RBD pools. The methods fail if this node lacks the key or librbd, or if Ceph fails.

mod keys;

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use godwit_proto::api::{CephAccess, PoolRoom};
use godwit_proto::cluster::{MachineDisk, Pool, RbdPool, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{ImageId, Revision, VolumeId};
use godwit_rbd::{AttachOptions, Attachment, Client, Conf, Connection, Key, Keyring};
use godwit_system::random;

use crate::volumes::cloud_init_seed;
use crate::{InitialContent, JobAccess, LocalCopy, StateReader, Storage};

/// The VM process requires whole blocks of this size for direct I/O on a FUSE file.
const BLOCK_BYTES: u64 = 4096;

const IMAGE_PREFIX: &str = "godwit-";

impl Storage {
    /// Verifies `access` to the Ceph pool `pool`, and stores its key. Returns what the log may contain, and warnings.
    pub fn register_ceph(
        &self,
        pool: String,
        access: &CephAccess,
    ) -> Result<(RbdPool, Vec<String>), CodedError> {
        let Keyring { user, key } = Keyring::parse(&access.keyring, access.user.as_deref())?;
        let Conf { options, ignored } = Conf::parse(&access.conf, &user)?;
        let mut rbd = RbdPool {
            pool,
            user,
            options,
            key_digest: keys::digest_of(&key),
        };
        let client = self.client_with(&rbd, key.clone());
        rbd.options.insert("fsid".into(), client.status()?.fsid);
        client.check(format!(
            "godwit-check-{:016x}",
            u64::from_le_bytes(random::bytes()?)
        ))?;
        self.store_ceph_key(&rbd, &key)?;
        let ignored = Vec::from_iter(ignored).join(", ");
        let warning =
            (!ignored.is_empty()).then(|| format!("these Ceph options are ignored: {ignored}"));
        Ok((rbd, Vec::from_iter(warning)))
    }

    /// Checks that this node can use an RBD pool, and returns its capacity.
    pub fn probe_rbd_pool(&self, pool: &Pool) -> Result<PoolRoom, CodedError> {
        let (rbd, key) = self.require_access(pool)?;
        let status = self.client_with(&rbd, key).status()?;
        if let Err(error) = self.record_access(pool, &rbd) {
            tracing::warn!(%error, pool = pool.meta.name, "cannot record which Ceph key is in use");
        }
        Ok(PoolRoom {
            pool: pool.id.to_string(),
            total_bytes: status.used_bytes.saturating_add(status.free_bytes),
            free_bytes: status.free_bytes,
            largest_file_bytes: None,
        })
    }

    /// Attaches a disk for the VM process in `dir`, which the desired state of `revision` asks for. That revision is
    /// the fencing token: it rises with the VM's epoch, and also when the volume passes to another VM.
    pub fn attach_rbd(
        &self,
        cluster: &impl StateReader,
        disk: &MachineDisk,
        dir: &Path,
        revision: Revision,
        incoming: bool,
    ) -> Result<Attachment, CodedError> {
        let (volume, pool) = find_volume(cluster, disk.volume).ok_or_else(|| {
            CodedError::new(
                ErrorCode::NotFound,
                format!("volume {} was deleted", disk.volume),
            )
        })?;
        let options = AttachOptions {
            image: image_name(disk.volume),
            size_bytes: disk.size_bytes.next_multiple_of(BLOCK_BYTES),
            token: revision.get(),
            read_only: disk.read_only,
            incoming,
            is_blank: volume.content.is_some_and(|content| content.is_blank),
        };
        self.rbd_client(&pool)?.attach(
            options,
            &Self::rbd_disk_path(disk, dir, LocalCopy::Current)?,
        )
    }

    /// The path of an RBD disk for the VM process in `dir`. A forecast runs no guest, so it gets an empty file.
    pub fn rbd_disk_path(
        disk: &MachineDisk,
        dir: &Path,
        copy: LocalCopy<'_>,
    ) -> Result<PathBuf, CodedError> {
        let path = dir.join(disk.volume.to_string());
        if let LocalCopy::Scratch(_) = copy {
            let size = disk.size_bytes.next_multiple_of(BLOCK_BYTES);
            let created = File::create_new(&path).and_then(|file| file.set_len(size));
            created.map_err(|error| CodedError::from_error(ErrorCode::Disk, &error))?;
        }
        Ok(path)
    }

    /// The base images of a pool, including incomplete ones, and the disk image that each contains.
    pub fn list_rbd_bases(&self, pool: &Pool) -> Result<Vec<(String, ImageId)>, CodedError> {
        let prefix = base_prefix(pool);
        let names = self.rbd_client(pool)?.list(prefix.clone())?;
        let bases = names.into_iter().filter_map(|name| {
            let image = name
                .strip_prefix(&prefix)?
                .split('.')
                .next()?
                .parse()
                .ok()?;
            Some((name, image))
        });
        Ok(bases.collect())
    }

    /// Removes the base of a deleted disk image, unless volumes still depend on it.
    pub fn remove_rbd_base(&self, pool: &Pool, name: String) -> Result<(), CodedError> {
        self.rbd_client(pool)?.remove_base(name)
    }

    /// Creates the image of `copy` as a clone of that of `source`, or creates nothing and returns the obstacle.
    pub fn clone_rbd_volume(
        &self,
        pool: &Pool,
        source: VolumeId,
        copy: VolumeId,
        max_ancestors: usize,
    ) -> Result<Option<String>, CodedError> {
        self.rbd_client(pool)?
            .clone_image(image_name(source), image_name(copy), max_ancestors)
    }

    /// Records in Ceph whether a job is creating the image of `volume` (BAK-24).
    pub fn set_rbd_pending(
        &self,
        pool: &Pool,
        volume: VolumeId,
        is_pending: bool,
    ) -> Result<(), CodedError> {
        self.rbd_client(pool)?
            .mark(format!("{}{volume}", pending_prefix(pool)), is_pending)
    }

    /// The volumes that are [pending](Self::set_rbd_pending).
    pub fn pending_rbd_volumes(&self, pool: &Pool) -> Result<Vec<VolumeId>, CodedError> {
        let marks = self.rbd_client(pool)?.marks(pending_prefix(pool))?;
        Ok(marks.iter().filter_map(|id| id.parse().ok()).collect())
    }

    pub(crate) fn create_rbd_volume(
        &self,
        pool: &Pool,
        volume: VolumeId,
        content: InitialContent,
        reclaim: &dyn Fn(u64),
    ) -> Result<u64, CodedError> {
        let client = self.rbd_client(pool)?;
        match content {
            InitialContent::Image {
                id,
                image,
                size_bytes,
                ..
            } => {
                let base = format!("{}{id}", base_prefix(pool));
                if !client.list(base.clone())?.contains(&base) {
                    reclaim(image.allocated_bytes());
                }
                client.clone_base(base, image.0, image_name(volume), size_bytes)?;
                Ok(size_bytes)
            }
            InitialContent::Seed(seed) => {
                let content = cloud_init_seed(seed, volume).volume()?;
                let file = memory_file(&content)
                    .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
                client.import(image_name(volume), file)?;
                Ok(content.len() as u64)
            }
        }
    }

    pub(crate) fn attach_for_job(
        &self,
        pool: &Pool,
        volume: &Volume,
        access: JobAccess,
        path: &Path,
    ) -> Result<Attachment, CodedError> {
        let token = match access {
            JobAccess::Create(revision) | JobAccess::Amend(revision) => Some(revision.get()),
            JobAccess::Read | JobAccess::Captured => None,
        };
        let options = AttachOptions {
            image: image_name(volume.id),
            size_bytes: volume.size_bytes.next_multiple_of(BLOCK_BYTES),
            token: token.unwrap_or(0),
            read_only: token.is_none(),
            // Like a migration's target before the handover, a reader takes no lock, and so fences nobody.
            incoming: token.is_none(),
            is_blank: matches!(access, JobAccess::Create(_)),
        };
        self.rbd_client(pool)?.attach(options, path)
    }

    pub(crate) fn has_rbd_image(&self, pool: &Pool, volume: VolumeId) -> Result<bool, CodedError> {
        // The name of a retained image begins with that of its volume.
        let name = image_name(volume);
        Ok(self.rbd_client(pool)?.list(name.clone())?.contains(&name))
    }

    /// The names of the images without their prefix, which are those that files in a directory would have.
    pub(crate) fn rbd_volumes(&self, pool: &Pool) -> Result<Vec<String>, CodedError> {
        let names = self.rbd_client(pool)?.list(IMAGE_PREFIX.into())?;
        Ok(names
            .iter()
            .filter_map(|name| name.strip_prefix(IMAGE_PREFIX).map(String::from))
            .collect())
    }

    pub(crate) fn rename_rbd_volume(
        &self,
        pool: &Pool,
        volume: &str,
        to: &str,
    ) -> Result<(), CodedError> {
        self.rbd_client(pool)?
            .rename(image_name(volume), image_name(to))
    }

    pub(crate) fn remove_rbd_volume(
        &self,
        pool: &Pool,
        volume: impl Display,
        _: godwit_control_plane::volumes::Permit,
    ) -> Result<(), CodedError> {
        self.rbd_client(pool)?.remove(image_name(volume))
    }

    pub(crate) fn finish_rbd_removal(&self, pool: &Pool, volume: &str) -> Result<(), CodedError> {
        self.rbd_client(pool)?.finish_removal(image_name(volume))
    }

    fn rbd_client(&self, pool: &Pool) -> Result<Client, CodedError> {
        let (rbd, key) = self.require_access(pool)?;
        Ok(self.client_with(&rbd, key))
    }

    fn require_access(&self, pool: &Pool) -> Result<(RbdPool, Key), CodedError> {
        self.ceph_access(pool).ok_or_else(|| {
            CodedError::new(
                ErrorCode::Disk,
                format!(
                    "this node has not received the Ceph key of pool {}",
                    pool.meta.name
                ),
            )
            .with_fix("start a node that has the key, or supply it again with `godwit pool set`")
        })
    }

    fn client_with(&self, rbd: &RbdPool, key: Key) -> Client {
        let RbdPool {
            pool,
            user,
            options,
            ..
        } = rbd.clone();
        Client {
            // The daemon's own version, even after an upgrade has replaced the file.
            program: "/proc/self/exe".into(),
            data_dir: self.data_dir().into(),
            connection: Connection {
                pool,
                user,
                key,
                options,
            },
        }
    }
}

/// A volume and its pool, if that is an RBD pool.
pub(crate) fn find_volume(cluster: &impl StateReader, id: VolumeId) -> Option<(Volume, Pool)> {
    cluster.read_state(|state| {
        let volume = state.volume(id)?;
        let pool = state.pool(volume.pool).filter(|pool| pool.rbd.is_some())?;
        Some((volume.clone(), pool.clone()))
    })
}

fn image_name(volume: impl Display) -> String {
    format!("{IMAGE_PREFIX}{volume}")
}

/// Contains the pool's ID, because several clusters may use one Ceph pool.
fn base_prefix(pool: &Pool) -> String {
    format!("godwit-base-{}-", pool.id)
}

/// As [`base_prefix`]. It sorts before `conf`, where each listing of the pool's overrides begins.
fn pending_prefix(pool: &Pool) -> String {
    format!("building.{}.", pool.id)
}

/// Keeps the secrets of a seed off this node's disk.
fn memory_file(content: &[u8]) -> io::Result<File> {
    let mut file = File::from(rustix::fs::memfd_create(
        "seed",
        rustix::fs::MemfdFlags::CLOEXEC,
    )?);
    file.write_all(content)?;
    Ok(file)
}
