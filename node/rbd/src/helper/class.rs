//! The methods of Ceph's `rbd` object class. They need no open image, and so also work on one that is partly removed.
//! The encodings are those of `cls/rbd/cls_rbd_types.h`.

use std::ffi::CStr;
use std::io::{self, ErrorKind};

use super::ffi::Pool;

/// `SNAPSHOT_NAMESPACE_TYPE_TRASH`.
const TRASH_NAMESPACE: u32 = 2;
/// `TRASH_IMAGE_SOURCE_REMOVING` and `TRASH_IMAGE_SOURCE_USER_PARENT`.
const REMOVAL_SOURCES: [u8; 2] = [3, 4];
/// `TRASH_IMAGE_STATE_NORMAL`.
const NORMAL: u8 = 0;
/// `TRASH_IMAGE_STATE_MOVING`.
const MOVING: u8 = 1;
const TRASH: &str = "rbd_trash";
/// The object with the pool's metadata.
const INFO: &str = "rbd_info";
/// So many entries fit into a reply.
const MAX_KEYS: u64 = 128;

pub(super) struct Snapshot {
    pub(super) id: u64,
    pub(super) name: String,
    /// Whether it only exists for its clones.
    pub(super) is_removed: bool,
    pub(super) clones: u32,
}

/// An image that a removal has put into the trash.
pub(super) struct Removed {
    pub(super) name: String,
    /// librbd cannot remove it before [`finish_move`].
    pub(super) is_moving: bool,
}

pub(super) fn image_id(pool: Pool, name: &str) -> io::Result<Option<String>> {
    query(pool, &format!("rbd_id.{name}"), c"get_id", &[])?
        .map(|reply| Reply(&reply).string())
        .transpose()
}

/// A missing image has none.
pub(super) fn snapshots(pool: Pool, image_id: &str) -> io::Result<Vec<Snapshot>> {
    let (header, mut snapshots) = (format!("rbd_header.{image_id}"), Vec::new());
    let Some(context) = query(pool, &header, c"get_snapcontext", &[])? else {
        return Ok(snapshots);
    };
    let mut context = Reply(&context);
    let _sequence = context.bytes::<8>()?;
    for _ in 0..context.number()? {
        if let Some(reply) = query(pool, &header, c"snapshot_get", &context.bytes::<8>()?)? {
            let mut info = Reply(&reply).structure()?;
            let id = u64::from_le_bytes(info.bytes()?);
            let is_removed = info.structure()?.number()? == TRASH_NAMESPACE;
            let name = String::from_utf8_lossy(info.counted()?).into_owned();
            let _size_and_time = info.bytes::<16>()?;
            snapshots.push(Snapshot {
                id,
                name,
                is_removed,
                clones: info.number()?,
            });
        }
    }
    Ok(snapshots)
}

/// `None` also for an image that is in the trash so that an administrator can restore it.
pub(super) fn removed(pool: Pool, image_id: &str) -> io::Result<Option<Removed>> {
    let Some(reply) = query(pool, TRASH, c"trash_get", &encode(image_id))? else {
        return Ok(None);
    };
    let mut entry = Reply(&reply).structure()?;
    let ([source], name) = (entry.bytes()?, entry.string()?);
    let _times = entry.bytes::<16>()?;
    let is_moving = entry.bytes::<1>()? == [MOVING];
    Ok(REMOVAL_SOURCES
        .contains(&source)
        .then_some(Removed { name, is_moving }))
}

pub(super) fn finish_move(pool: Pool, image_id: &str) -> io::Result<()> {
    let input = [encode(image_id), vec![NORMAL, MOVING]].concat();
    query(pool, TRASH, c"trash_state_set", &input).map(drop)
}

pub(super) fn metadata(pool: Pool, key: &str) -> io::Result<Option<String>> {
    query(pool, INFO, c"metadata_get", &encode(key))?
        .map(|reply| Reply(&reply).string())
        .transpose()
}

/// The first keys that start with `prefix`, without it.
pub(super) fn metadata_keys(pool: Pool, prefix: &str) -> io::Result<Vec<String>> {
    let input = [encode(prefix), MAX_KEYS.to_le_bytes().into()].concat();
    let Some(reply) = query(pool, INFO, c"metadata_list", &input)? else {
        return Ok(Vec::new());
    };
    let (mut reply, mut keys) = (Reply(&reply), Vec::new());
    for _ in 0..reply.number()? {
        keys.extend(reply.string()?.strip_prefix(prefix).map(String::from));
        let _value = reply.counted()?;
    }
    Ok(keys)
}

pub(super) fn set_metadata(pool: Pool, key: &str, value: &str) -> io::Result<()> {
    let map = [1_u32.to_le_bytes().to_vec(), encode(key), encode(value)].concat();
    pool.call(INFO, c"metadata_set", &map).map(drop)
}

pub(super) fn remove_metadata(pool: Pool, key: &str) -> io::Result<()> {
    query(pool, INFO, c"metadata_remove", &encode(key)).map(drop)
}

/// `None` if the object or the entry does not exist.
fn query(pool: Pool, object: &str, method: &CStr, input: &[u8]) -> io::Result<Option<Vec<u8>>> {
    match pool.call(object, method, input) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        reply => reply.map(Some),
    }
}

fn encode(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_le_bytes()[..], text.as_bytes()].concat()
}

/// The unread part of a method's output.
pub(super) struct Reply<'a>(pub(super) &'a [u8]);

impl<'a> Reply<'a> {
    pub(super) fn bytes<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or_else(malformed)?;
        self.0 = rest;
        Ok(*bytes)
    }

    pub(super) fn string(&mut self) -> io::Result<String> {
        String::from_utf8(self.counted()?.into()).map_err(|_| malformed())
    }

    /// The fields of a structure, to which later versions of Ceph may append.
    pub(super) fn structure(&mut self) -> io::Result<Self> {
        let _versions = self.bytes::<2>()?;
        self.counted().map(Self)
    }

    fn number(&mut self) -> io::Result<u32> {
        self.bytes().map(u32::from_le_bytes)
    }

    fn counted(&mut self) -> io::Result<&'a [u8]> {
        let length = self.number()? as usize;
        let (bytes, rest) = self.0.split_at_checked(length).ok_or_else(malformed)?;
        self.0 = rest;
        Ok(bytes)
    }
}

fn malformed() -> io::Error {
    io::Error::other("its header is malformed")
}
