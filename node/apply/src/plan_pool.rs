//! Compares a pool with its description.

use godwit_control_plane::state::check_pool_size;
use godwit_proto::api::{ConfigurePool, NewPool, PoolKind};
use godwit_proto::codes::CodedError;

use crate::change::{Change, Step};
use crate::current::Current;
use crate::manifest::{Object, PoolSpec};

pub(crate) fn plan<'a>(
    current: &Current,
    object: &'a Object,
    spec: &PoolSpec,
) -> Result<Change<'a>, CodedError> {
    if let Some(Err(error)) = spec.size_bytes.map(check_pool_size) {
        return Err(object.error("size_bytes", &error.message, "correct the size"));
    }
    let kind = spec.kind.unwrap_or(PoolKind::Local);
    let Some(existing) = current.pools.existing(object)? else {
        if kind == PoolKind::Rbd {
            let fix = "create it with `godwit pool create` first";
            return Err(object.error(
                "name",
                "a new RBD pool needs a key, which files do not have",
                fix,
            ));
        }
        if spec.path.is_some() == spec.size_bytes.is_some() {
            return Err(object.error(
                "name",
                "a new pool needs either a size or a path",
                "write one of them",
            ));
        }
        let request = NewPool {
            name: object.name.clone(),
            kind,
            path: spec.path.clone().unwrap_or_default(),
            rbd_pool: None,
            ceph: None,
            size_bytes: spec.size_bytes,
            direct_io: spec.direct_io.unwrap_or(false),
            verify_reads: spec.verify_reads.unwrap_or(false),
        };
        return Ok(Change::creation(
            object,
            Step::CreatePool(Box::new(request)),
        ));
    };
    let mut change = Change::update(object, &existing.id);
    change.keep("kind", &kind, &existing.kind)?;
    change.keep("path", &spec.path, &existing.path)?;
    let reached = existing
        .status
        .iter()
        .filter_map(|status| status.size_bytes)
        .min();
    if existing.size_bytes.is_none() || spec.size_bytes < reached.min(existing.size_bytes) {
        change.keep("size_bytes", &spec.size_bytes, &existing.size_bytes)?;
    }
    let request = ConfigurePool {
        size_bytes: change.compare(
            "size_bytes",
            spec.size_bytes,
            &existing.size_bytes.unwrap_or(0),
        ),
        direct_io: change.compare("direct_io", spec.direct_io, &existing.direct_io),
        verify_reads: change.compare("verify_reads", spec.verify_reads, &existing.verify_reads),
    };
    if request != ConfigurePool::default() {
        change.steps.push(Step::SetPool(request));
    }
    Ok(change)
}
