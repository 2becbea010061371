//! Commands that concern Ceph RBD pools and their volumes.

use godwit_proto::cluster::{ObjectRef, Pool, PoolKind, RbdPool};
use godwit_proto::id::PoolId;

use super::resource::new_meta;
use super::{Context, Refusal, State, check};

const MAX_OPTIONS: usize = 16;

impl State {
    pub(super) fn create_rbd_pool(
        &mut self,
        context: &Context<'_>,
        id: PoolId,
        name: &str,
        rbd: &RbdPool,
    ) -> Result<ObjectRef, Refusal> {
        check::name("pool name", name)?;
        check_access(rbd)?;
        let pool = Pool {
            id,
            meta: new_meta(context, name),
            kind: PoolKind::Rbd,
            path: format!("{}{}", RbdPool::PATH_PREFIX, rbd.pool),
            rbd: Some(rbd.clone()),
            options: Default::default(),
        };
        self.create_object(context, pool)
    }

    pub(super) fn update_rbd_pool(
        &mut self,
        context: &Context<'_>,
        id: PoolId,
        rbd: &RbdPool,
    ) -> Result<ObjectRef, Refusal> {
        check_access(rbd)?;
        let mut pool = self.pools.want(id)?.clone();
        let old = pool.rbd.replace(rbd.clone());
        if !old.is_some_and(|old| {
            old.pool == rbd.pool && old.options.get("fsid") == rbd.options.get("fsid")
        }) {
            return Err(Refusal::invalid(
                "conf",
                "must refer to the Ceph cluster that stores the pool's volumes",
            ));
        }
        pool.meta.revision = context.revision;
        pool.meta.generation = pool.meta.generation.next();
        let message = format!("updated the Ceph configuration of pool {}", pool.meta.name);
        Ok(self.update_object(context, pool, message))
    }
}

pub(super) fn check_size(size_bytes: u64) -> Result<(), Refusal> {
    if size_bytes > RbdPool::MAX_VOLUME_BYTES || !size_bytes.is_multiple_of(512) {
        let limit = RbdPool::MAX_VOLUME_BYTES >> 40;
        return Err(Refusal::invalid(
            "size",
            format!("must be a multiple of 512 bytes, up to {limit} TiB"),
        ));
    }
    Ok(())
}

fn check_access(rbd: &RbdPool) -> Result<(), Refusal> {
    check::filled("rbd_pool", &rbd.pool)?;
    check::filled("user", &rbd.user)?;
    if rbd.options.len() > MAX_OPTIONS {
        return Err(Refusal::invalid("conf", "has too many options"));
    }
    let mut texts = rbd.options.iter().flat_map(|(name, value)| [name, value]);
    texts.try_for_each(|text| check::filled("conf", text))
}
