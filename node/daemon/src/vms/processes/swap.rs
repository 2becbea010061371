//! Lets the memory of VMs be swapped out only while the cluster overcommits memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use godwit_raft::Replica;

use super::Guests;
use crate::host::poll::next_poll;

const INTERVAL: Duration = Duration::from_secs(1);

/// Whether new processes may use swap. Clones share that.
#[derive(Clone, Default)]
pub(super) struct Swap(Arc<AtomicBool>);

impl Swap {
    pub(super) fn is_allowed(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Guests {
    /// Runs as long as the daemon. A change applies to the processes that start afterwards.
    pub(crate) async fn follow_overcommit(self: Arc<Self>, replica: Replica) {
        loop {
            let permille = replica.with_state(|state| state.settings().overcommit.memory_permille);
            self.swap.0.store(permille > 1000, Ordering::Relaxed);
            next_poll(INTERVAL).await;
        }
    }
}
