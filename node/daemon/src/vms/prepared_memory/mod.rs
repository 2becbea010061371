//! Copies the memory of VMs for prepared drains (PRE-03).
//!
//! ```text
//! source -- AwaitMemory --> target
//!   |  <--- address, token --'
//!   '== the VM's process == pages ==> a process of the target --> a keeper --> `MemoryCopied` in the log
//! ```

mod source;
mod target;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_peers::peers::Peers;
use godwit_proto::id::{MigrationId, NodeId};

use crate::consensus::cluster_log::ClusterLog;
use crate::membership::status::Membership;
use crate::vms::processes::Guests;

/// How long the target may take from the end of a copy to its entry in the log.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Both ends of this node's copies.
pub(crate) struct PreparedMemory {
    me: NodeId,
    log: Arc<ClusterLog>,
    guests: Arc<Guests>,
    peers: Peers,
    membership: Arc<Membership>,
    /// Has an empty file for each copy that this node retains, so that the next daemon can release it too.
    dir: PathBuf,
    /// When the copies arrived that the log may not name yet.
    recent: Mutex<BTreeMap<MigrationId, Instant>>,
}

impl PreparedMemory {
    pub(crate) fn new(
        me: NodeId,
        log: Arc<ClusterLog>,
        guests: Arc<Guests>,
        peers: Peers,
        membership: Arc<Membership>,
    ) -> Arc<Self> {
        Arc::new(Self {
            dir: guests.data.prepared_memory(),
            me,
            log,
            guests,
            peers,
            membership,
            recent: Mutex::default(),
        })
    }
}
