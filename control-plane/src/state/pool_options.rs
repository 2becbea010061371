//! Commands that concern the options of local pools, and the nodes' reports about them (`docs/spec/pools.md`).

use godwit_proto::cluster::{ObjectRef, Pool, PoolChange, PoolKind, PoolOptions, PoolStatus};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{NodeId, PoolId};

use super::resource::new_meta;
use super::{Context, Refusal, State, check};

/// Checks the size of a file-backed pool.
///
/// # Errors
/// A size that every cluster would reject.
pub fn check_pool_size(size_bytes: u64) -> Result<(), CodedError> {
    check_size(size_bytes).map_err(|refusal| refusal.to_coded_error())
}

/// `mkfs.xfs` requires 300 MiB.
fn check_size(size_bytes: u64) -> Result<(), Refusal> {
    match (512 << 20..=1 << 50).contains(&size_bytes) && size_bytes.is_multiple_of(1 << 20) {
        true => Ok(()),
        false => Err(Refusal::invalid(
            "size",
            "must be a multiple of 1 MiB, from 512 MiB to 1 PiB; a size without a unit is in bytes",
        )),
    }
}

impl State {
    /// Whether a volume or a replica is in `pool` on `node`. The node must not replace a missing pool file then (POOL-01).
    /// Volumes that are being deleted do not count, because their deletion waits for the pool.
    #[must_use]
    pub fn has_volumes_in(&self, node: NodeId, pool: PoolId) -> bool {
        self.volumes_on(node)
            .filter(|volume| !volume.erasing)
            .any(|volume| {
                let mut replicas = volume.replication.iter().flat_map(|found| &found.replicas);
                (volume.node, volume.pool) == (Some(node), pool)
                    || replicas.any(|replica| (replica.node, replica.pool) == (node, pool))
            })
    }

    pub(super) fn change_pool(
        &mut self,
        context: &Context<'_>,
        id: PoolId,
        change: &PoolChange,
    ) -> Result<ObjectRef, Refusal> {
        let mut pool = match change {
            PoolChange::Create {
                name,
                path,
                options,
            } => return self.create_local_pool(context, id, name, path, *options),
            PoolChange::Set {
                size_bytes,
                direct_io,
                verify_reads,
            } => self.set_pool_options(context, id, *size_bytes, *direct_io, *verify_reads)?,
            PoolChange::Report(node, status) => self.report_pool(context, id, *node, status)?,
        };
        pool.meta.revision = context.revision;
        Ok(self.put_object(context, pool))
    }

    fn create_local_pool(
        &mut self,
        context: &Context<'_>,
        id: PoolId,
        name: &str,
        path: &str,
        options: PoolOptions,
    ) -> Result<ObjectRef, Refusal> {
        check::name("pool name", name)?;
        let path = match options.size_bytes {
            Some(_) if !path.is_empty() => {
                return Err(Refusal::invalid("path", "cannot be combined with a size"));
            }
            Some(size) => check_size(size).map(|()| Pool::path_in_file(id))?,
            None => check::filled("path", path).map(|()| path.into())?,
        };
        let pool = Pool {
            id,
            meta: new_meta(context, name),
            kind: PoolKind::Local,
            path,
            rbd: None,
            options,
        };
        self.create_object(context, pool)
    }

    fn set_pool_options(
        &mut self,
        context: &Context<'_>,
        id: PoolId,
        size_bytes: Option<u64>,
        direct_io: Option<bool>,
        verify_reads: Option<bool>,
    ) -> Result<Pool, Refusal> {
        let mut pool = self.want_local_pool(id)?;
        if let Some(size) = size_bytes {
            if pool.options.size_bytes.is_none() {
                return Err(Refusal::invalid(
                    "size",
                    "can be set only for a pool that was created with one",
                ));
            }
            check_size(size)?;
            // A growth that has failed on a node can be taken back. The nodes that have achieved it keep their larger files.
            let sizes = self
                .nodes()
                .filter_map(|node| node.pool_status(id).size_bytes);
            let reached = match self.has_level_5() {
                true => sizes.min(),
                false => sizes.max(),
            };
            if let Some(least) = reached
                .min(pool.options.size_bytes)
                .filter(|least| size < *least)
            {
                let problem = format!("must be at least {} MiB: a pool cannot shrink", least >> 20);
                return Err(Refusal::invalid("size", problem));
            }
            pool.options.size_bytes = size_bytes;
            // The nodes try again, and clients must not take an old error for the outcome.
            self.strip_nodes(context, |node| {
                let report = node.pool_reports.iter_mut().find(|(pool, _)| *pool == id);
                report.is_some_and(|(_, status)| status.error.take().is_some())
            });
        }
        pool.options.direct_io = direct_io.unwrap_or(pool.options.direct_io);
        pool.options.verify_reads = verify_reads.unwrap_or(pool.options.verify_reads);
        pool.meta.generation = pool.meta.generation.next();
        let message = format!("updated pool {}", pool.meta.name);
        self.updated(context, ObjectRef::Pool(id), message);
        Ok(pool)
    }

    fn report_pool(
        &mut self,
        context: &Context<'_>,
        id: PoolId,
        node: NodeId,
        status: &PoolStatus,
    ) -> Result<Pool, Refusal> {
        let pool = self.want_local_pool(id)?;
        let mut node = self.nodes.want(node)?.clone();
        if let Some(error) = &status.error {
            check::text("error", &error.to_string())?;
            let message = format!(
                "pool {} on node {}: {}",
                pool.meta.name, node.meta.name, error.message
            );
            self.updated(context, ObjectRef::Pool(id), message);
        }
        node.pool_reports.retain(|(pool, _)| *pool != id);
        node.pool_reports.push((id, status.clone()));
        self.put_node(context, node);
        Ok(pool)
    }

    fn want_local_pool(&self, id: PoolId) -> Result<Pool, Refusal> {
        let pool = self.pools.want(id)?;
        match pool.kind {
            PoolKind::Local => Ok(pool.clone()),
            _ => Err(Refusal::invalid(
                "pool",
                "must be local to have a size or a choice of direct I/O",
            )),
        }
    }
}
