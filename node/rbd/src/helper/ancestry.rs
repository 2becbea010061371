//! Rejects images that depend on an RBD live migration, whose source can be a file or a URL on this host.
//!
//! librbd accesses that source as soon as it opens the image or a clone of it. So the headers are read first, with the
//! methods of Ceph's `rbd` object class.

use std::io::{self, ErrorKind};

use super::class::{self, Reply};
use super::ffi::Pool;

/// `RBD_FEATURE_MIGRATING`.
const MIGRATING: u64 = 1 << 9;
/// `CEPH_NOSNAP`, which selects the image itself instead of a snapshot.
const HEAD: u64 = u64::MAX - 1;
const MAX_ANCESTORS: usize = 16;

/// As [`of_id`]. A missing image has no IDs.
pub(super) fn of_name(pool: Pool, name: &str) -> io::Result<Vec<String>> {
    class::image_id(pool, name)?.map_or(Ok(Vec::new()), |id| of_id(pool, &id))
}

/// Checks an image and its ancestors, and returns their IDs in that order. What is missing is left to librbd, which can then
/// still complete an interrupted removal.
pub(super) fn of_id(pool: Pool, id: &str) -> io::Result<Vec<String>> {
    let mut ids = Vec::new();
    match check_headers(pool, id.into(), &mut ids) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(ids),
    }
}

pub(super) fn check_features(features: u64) -> io::Result<()> {
    match features & MIGRATING {
        0 => Ok(()),
        _ => Err(io::Error::new(
            ErrorKind::Unsupported,
            "it or one of its parents is in an RBD live migration",
        )),
    }
}

fn check_headers(mut pool: Pool, mut id: String, ids: &mut Vec<String>) -> io::Result<()> {
    let read_only_head = [&HEAD.to_le_bytes()[..], &[1]].concat();
    for _ in 0..=MAX_ANCESTORS {
        let header = format!("rbd_header.{id}");
        ids.push(id);
        let features = pool.call(&header, c"get_features", &read_only_head)?;
        check_features(u64::from_le_bytes(Reply(&features).bytes()?))?;
        let parent = pool.call(&header, c"parent_get", &[])?;
        let mut parent = Reply(&parent).structure()?;
        let pool_id = i64::from_le_bytes(parent.bytes()?);
        if pool_id < 0 {
            return Ok(());
        }
        pool = pool.cluster.open_namespace(pool_id, &parent.string()?)?;
        id = parent.string()?;
    }
    Err(io::Error::other(format!(
        "it has more than {MAX_ANCESTORS} ancestors; run `rbd flatten`"
    )))
}
