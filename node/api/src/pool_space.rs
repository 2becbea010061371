//! Checks a new volume against the free space of its pool.
//!
//! A volume uses space only where a guest has written. So one that exceeds the free space is created with a warning, and only
//! one that exceeds the largest possible file is rejected.

use godwit_control_plane::state::State;
use godwit_proto::api::{CreateVolume, PoolRoom};
use godwit_proto::cluster::Pool;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;

use super::find;
use super::service::Api;
use godwit_system::size::bytes;

/// Returns warnings about the free space for a volume. There are none if the pool's nodes do not report their free space.
///
/// # Errors
/// No file of the pool can be so large.
pub(super) async fn check(api: &Api, request: &CreateVolume) -> Result<Vec<String>, CodedError> {
    let here = api.cluster.status().node;
    let found = api.look(|state| {
        let pool = state.resolve::<Pool>(&request.pool).ok()?;
        let node = match request.node.as_deref() {
            Some(name) => find::node(state, name).ok()?.id,
            None => reached_from(state, pool, here)?,
        };
        Some((pool.id.to_string(), pool.meta.name.clone(), node))
    });
    // A pool or a node that does not exist is refused when the volume is made.
    let Some((id, pool, node)) = found else {
        return Ok(Vec::new());
    };
    let usage = api.cluster.node_usage(node).await.unwrap_or_default();
    let room = usage.pools.iter().find(|room| room.pool == id);
    let warning = room.map_or(Ok(None), |room| fits(request, &pool, room));
    Ok(warning?.into_iter().collect())
}

/// A node that reaches a pool: this one if it does.
pub(super) fn reached_from(state: &State, pool: &Pool, here: NodeId) -> Option<NodeId> {
    let reaches = |id: &NodeId| {
        let node = state.node(*id);
        node.is_some_and(|node| node.pools.contains(&pool.id)) && state.holds_lease(*id)
    };
    Some(here)
        .filter(reaches)
        .or_else(|| state.node_with_pool(pool.id))
}

/// A warning about a volume that may outgrow its pool.
fn fits(request: &CreateVolume, pool: &str, room: &PoolRoom) -> Result<Option<String>, CodedError> {
    let (name, size) = (&request.name, request.size_bytes);
    if let Some(most) = room.largest_file_bytes.filter(|most| size > *most) {
        let text = format!(
            "volume {name} ({}) exceeds the maximum file size in pool {pool} ({})",
            bytes(size),
            bytes(most)
        );
        return Err(CodedError::new(ErrorCode::RequestInvalid, text).with_fix(
            "use a smaller size, or a pool on a file system that supports larger files, such as XFS",
        ));
    }
    // Some file systems do not tell how large they are.
    Ok((size > room.free_bytes && room.total_bytes > 0).then(|| {
        format!(
            "volume {name} can grow to {}, but pool {pool} has only {} free of {}; if the pool fills up, VMs that write \
             to it are paused",
            bytes(size),
            bytes(room.free_bytes),
            bytes(room.total_bytes)
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_that_may_outgrow_its_pool_is_told_and_one_that_no_file_can_be_refused() {
        let said = |size_bytes: u64, room: &PoolRoom| {
            let request = CreateVolume::new("root", "stick", size_bytes);
            fits(&request, "stick", room)
        };
        let room = PoolRoom {
            pool: String::new(),
            total_bytes: 32 << 30,
            free_bytes: 2 << 30,
            largest_file_bytes: Some((4 << 30) - 1),
        };
        assert_eq!(said(2 << 30, &room), Ok(None));
        let warning = said(3 << 30, &room).unwrap().unwrap();
        for number in ["3 GiB", "2 GiB free", "32 GiB"] {
            assert!(warning.contains(number), "{warning}");
        }
        let refused = said(5 << 30, &room).unwrap_err();
        assert_eq!(refused.code(), ErrorCode::RequestInvalid);
        for number in ["5 GiB", "4.0 GiB"] {
            assert!(refused.message.contains(number), "{refused}");
        }
        let silent = PoolRoom {
            total_bytes: 0,
            free_bytes: 0,
            largest_file_bytes: None,
            ..room
        };
        assert_eq!(said(5 << 30, &silent), Ok(None));
    }

    #[test]
    fn a_worker_that_claims_a_shared_pool_does_not_get_the_content_of_new_volumes() {
        let (workload, host, _, pool) = crate::tests::with_worker();
        let pool = workload.state.pool(pool).unwrap();
        let elsewhere = NodeId::from_bytes([9; 16]);
        assert_eq!(reached_from(&workload.state, pool, elsewhere), Some(host));
    }
}
