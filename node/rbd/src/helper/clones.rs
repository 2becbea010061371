//! Clones the present content of an image through a snapshot, which is removed immediately. Ceph keeps its data for as long as
//! the clone exists (BAK-23).

use std::io;

use godwit_proto::codes::CodedError;

use super::ffi::Pool;
use super::{ancestry, cannot, class, images, intent, removal};

/// The name of a snapshot continues with that of its clone.
pub(super) const SNAPSHOT_PREFIX: &str = "godwit-clone.";
/// Every write to an image lists its snapshots, and Linux cannot map one with more than 510.
const MAX_SNAPSHOTS: usize = 500;

/// Returns why `source` cannot be cloned, if so. The image `name` does not exist then.
pub(super) fn create(
    pool: Pool,
    source: &str,
    name: &str,
    max_ancestors: usize,
) -> Result<Option<String>, CodedError> {
    let failed = cannot("clone RBD image", source);
    let chain = ancestry::of_name(pool, source).map_err(&failed)?;
    let Some((image, id)) = images::find(pool, source)?.zip(chain.first()) else {
        return Ok(Some("its RBD image does not exist".into()));
    };
    if chain.len() > max_ancestors {
        return Ok(Some(format!(
            "an RBD clone would have more than {max_ancestors} ancestors"
        )));
    }
    if class::snapshots(pool, id).map_err(&failed)?.len() >= MAX_SNAPSHOTS {
        return Ok(Some(format!("its RBD image has {MAX_SNAPSHOTS} snapshots")));
    }
    let snapshot = format!("{SNAPSHOT_PREFIX}{name}");
    let clone = || -> io::Result<()> {
        intent::write(pool, name, &chain)?;
        image.evict_silent_owner()?;
        image.create_snapshot(&snapshot)?;
        pool.clone_snapshot(source, &snapshot, name)?;
        image.remove_snapshot(&snapshot)?;
        intent::clear(pool, name)
    };
    match clone() {
        Ok(()) => Ok(None),
        // The image may not be the work of this process.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(failed(error)),
        Err(error) => {
            drop(image);
            // The removal that follows a canceled job may have cleared it.
            intent::write(pool, name, &chain).map_err(failed)?;
            removal::remove(pool, name)?;
            Ok(Some(format!("Ceph cannot clone it: {error}")))
        }
    }
}
