//! Compares a local pool with its description.

use godwit_control_plane::state::check_pool_size;
use godwit_proto::api::{CreatePoolWithOptions, PoolKind, SetPool};
use godwit_proto::codes::CodedError;

use super::change::{Change, Step};
use super::current::Current;
use super::manifest::{Object, PoolSpec};

pub(super) fn plan<'a>(
    current: &Current,
    object: &'a Object,
    spec: &PoolSpec,
) -> Result<Change<'a>, CodedError> {
    if let Some(Err(error)) = spec.size_bytes.map(check_pool_size) {
        return Err(object.error("size_bytes", &error.message, "correct the size"));
    }
    let Some(existing) = current.pools.existing(object)? else {
        if spec.path.is_some() == spec.size_bytes.is_some() {
            return Err(object.error(
                "name",
                "a new pool needs either a size or a path",
                "write one of them",
            ));
        }
        let request = CreatePoolWithOptions {
            name: object.name.clone(),
            kind: PoolKind::Local,
            path: spec.path.clone().unwrap_or_default(),
            rbd_pool: None,
            ceph: None,
            size_bytes: spec.size_bytes,
            direct_io: spec.direct_io.unwrap_or(false),
        };
        return Ok(Change::creation(
            object,
            Step::CreatePool(Box::new(request)),
        ));
    };
    let mut change = Change::update(object, &existing.id);
    change.keep("kind", &PoolKind::Local, &existing.kind)?;
    change.keep("path", &spec.path, &existing.path)?;
    let reached = existing
        .status
        .iter()
        .filter_map(|status| status.size_bytes)
        .max();
    if existing.size_bytes.is_none() || spec.size_bytes < reached.min(existing.size_bytes) {
        change.keep("size_bytes", &spec.size_bytes, &existing.size_bytes)?;
    }
    let request = SetPool {
        size_bytes: change.compare(
            "size_bytes",
            spec.size_bytes,
            &existing.size_bytes.unwrap_or(0),
        ),
        direct_io: change.compare("direct_io", spec.direct_io, &existing.direct_io),
    };
    if request != SetPool::default() {
        change.steps.push(Step::SetPool(request));
    }
    Ok(change)
}
