//! Runs at most one task per pool, so that a slow pool delays no other.

use std::collections::BTreeMap;

use godwit_proto::id::PoolId;
use tokio::task::JoinSet;

/// Dropping it aborts the tasks.
#[derive(Default)]
pub(crate) struct PoolTasks(BTreeMap<PoolId, JoinSet<()>>);

impl PoolTasks {
    /// Starts `work`, unless the pool has a task that is not [reaped](Self::reap) yet.
    pub(crate) fn start(&mut self, pool: PoolId, work: impl Future<Output = ()> + Send + 'static) {
        self.0
            .entry(pool)
            .or_insert_with(|| JoinSet::from_iter([work]));
    }

    /// Removes the finished tasks. Returns whether there were any.
    pub(crate) fn reap(&mut self) -> bool {
        let before = self.0.len();
        self.0.retain(|_, task| task.try_join_next().is_none());
        self.0.len() < before
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_hung_pool_blocks_only_its_own_work() {
        let [hung, healthy] = [1, 2].map(|number| PoolId::from_bytes([number; 16]));
        let mut tasks = PoolTasks::default();
        tasks.start(hung, std::future::pending());
        for pool in [hung, healthy, hung, healthy] {
            let (sender, done) = oneshot::channel();
            tasks.start(pool, async move { sender.send(()).unwrap() });
            assert_eq!(done.await.is_ok(), pool == healthy);
            assert_eq!(tasks.reap(), pool == healthy);
        }
    }
}
