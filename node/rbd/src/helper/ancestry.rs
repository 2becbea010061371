//! Rejects images that depend on an RBD live migration, whose source can be a file or a URL on this host.
//!
//! librbd accesses that source as soon as it opens the image or a clone of it. So the headers are read first, with the
//! methods of Ceph's `rbd` object class.

use std::io::{self, ErrorKind};

use super::ffi::Pool;

/// `RBD_FEATURE_MIGRATING`.
const MIGRATING: u64 = 1 << 9;
/// `CEPH_NOSNAP`, which selects the image itself instead of a snapshot.
const HEAD: u64 = u64::MAX - 1;
/// The versions and the length that precede an encoded structure.
const STRUCT_HEADER_BYTES: usize = 6;
const MAX_ANCESTORS: usize = 16;

/// Checks the image `name` and its ancestors. What is missing is left to librbd, which can then still complete an
/// interrupted removal.
pub(super) fn check(pool: Pool, name: &str) -> io::Result<()> {
    match check_headers(pool, name) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        checked => checked,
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

fn check_headers(mut pool: Pool, name: &str) -> io::Result<()> {
    let mut id = Reply(&pool.call(&format!("rbd_id.{name}"), c"get_id", &[])?).string()?;
    let read_only_head = [&HEAD.to_le_bytes()[..], &[1]].concat();
    for _ in 0..=MAX_ANCESTORS {
        let header = format!("rbd_header.{id}");
        let features = pool.call(&header, c"get_features", &read_only_head)?;
        check_features(u64::from_le_bytes(Reply(&features).bytes()?))?;
        let parent = pool.call(&header, c"parent_get", &[])?;
        let mut parent = Reply(&parent);
        parent.bytes::<STRUCT_HEADER_BYTES>()?;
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

/// The unread part of a method's output.
struct Reply<'a>(&'a [u8]);

impl Reply<'_> {
    fn bytes<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or_else(malformed)?;
        self.0 = rest;
        Ok(*bytes)
    }

    fn string(&mut self) -> io::Result<String> {
        let length = u32::from_le_bytes(self.bytes()?) as usize;
        let (text, rest) = self.0.split_at_checked(length).ok_or_else(malformed)?;
        self.0 = rest;
        String::from_utf8(text.into()).map_err(|_| malformed())
    }
}

fn malformed() -> io::Error {
    io::Error::other("its header is malformed")
}
