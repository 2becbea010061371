//! An orderly shutdown of the host, and the return from it.
//!
//! `godwit node prepare-shutdown` does the work, and records each [`Step`] as an empty file before it takes it. The running
//! daemon reads these to start no more VMs, and the next daemon to undo the steps.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::plan::plan_restore;
use godwit_control_plane::state::State;
use godwit_proto::cluster::{Command, CordonCause, NodeCommand, Scheduling};
use godwit_proto::codes::CodedError;
use godwit_proto::id::NodeId;
use godwit_proto::migrate::Terms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::config::DataDir;
use crate::consensus::cluster_log::ClusterLog;

pub use crate::vms::processes::power_off::{Outcome, shut_down_vms};

/// The time between attempts to uncordon the node.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The `host_shutdown` section of a node's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// What happens to the node's VMs.
    pub policy: Policy,
    /// How long migrations may take in total before the remaining VMs are shut down.
    pub migration_timeout_seconds: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            policy: Policy::Shutdown,
            migration_timeout_seconds: 300,
        }
    }
}

impl Settings {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// What happens to a node's VMs when its host shuts down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Policy {
    /// They are shut down.
    Shutdown,
    /// They migrate to other nodes, and those that cannot are shut down.
    Migrate,
}

/// A step of a shutdown that the next daemon must undo.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// The node is cordoned.
    Cordon,
    /// The node is drained.
    Drain,
    /// The remaining VMs are shut down.
    Stop,
}

impl Step {
    fn file(self, data: &DataDir) -> PathBuf {
        data.shutdown().join(match self {
            Self::Cordon => "cordon",
            Self::Drain => "drain",
            Self::Stop => "stop",
        })
    }

    fn forget(self, data: &DataDir) {
        if let Err(error) = fs::remove_file(self.file(data))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::error!(%error, path = %self.file(data).display(), "cannot remove a record of the last host shutdown; \
                remove the file manually");
        }
    }
}

/// A shutdown in progress. No daemon undoes its steps while this exists.
#[derive(Debug)]
pub struct Shutdown {
    data: DataDir,
    /// The directory of the steps, locked.
    directory: File,
}

impl Shutdown {
    /// Begins a shutdown, after any other that is in progress.
    ///
    /// # Errors
    /// The data directory cannot be written.
    pub fn begin(data: &DataDir) -> io::Result<Self> {
        fs::create_dir_all(data.shutdown())?;
        let directory = File::open(data.shutdown())?;
        directory.lock()?;
        File::open(data.path())?.sync_all()?;
        let data = data.clone();
        Ok(Self { data, directory })
    }

    /// Records on disk that `step` is about to be taken.
    ///
    /// # Errors
    /// The data directory cannot be written.
    pub fn record(&self, step: Step) -> io::Result<()> {
        File::create(step.file(&self.data))?;
        self.directory.sync_all()
    }
}

/// Whether the node's VMs are being shut down, or have been since the daemon started.
pub(crate) fn is_stopping(data: &DataDir) -> bool {
    Step::Stop.file(data).exists()
}

/// Locks the records of earlier shutdowns. `None` if there are none, or if a shutdown is in progress.
fn lock_finished(data: &DataDir) -> Option<File> {
    let directory = File::open(data.shutdown()).ok()?;
    directory.try_lock().ok().map(|()| directory)
}

/// Lets a daemon that is starting run VMs again.
pub(crate) fn end(data: &DataDir) {
    if let Some(_lock) = lock_finished(data) {
        Step::Stop.forget(data);
    }
}

/// Uncordons the node as soon as there is a quorum, if the last shutdown cordoned it, and migrates back the VMs that left.
/// Never returns, like the daemon's other tasks.
pub(crate) async fn restore_node(me: NodeId, data: DataDir, log: Arc<ClusterLog>) {
    while Step::Cordon.file(&data).exists() {
        let Some(lock) = lock_finished(&data).filter(|_| !is_stopping(&data)) else {
            break;
        };
        let drained = Step::Drain.file(&data).exists();
        match uncordon(me, drained, &log).await {
            Ok(()) => {
                Step::Drain.forget(&data);
                Step::Cordon.forget(&data);
                break;
            }
            Err(error) => tracing::debug!(%error, "cannot uncordon the node yet"),
        }
        drop(lock);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    std::future::pending::<()>().await;
}

async fn uncordon(me: NodeId, drained: bool, log: &ClusterLog) -> Result<(), CodedError> {
    log.linearize().await?;
    match log.with_state(|state| uncordon_command(state, me, drained)) {
        Some(command) => log.propose_as_node(command).await.map(drop),
        None => Ok(()),
    }
}

/// `None` if an operator has changed the node's scheduling since the shutdown.
fn uncordon_command(state: &State, node: NodeId, drained: bool) -> Option<Command> {
    // The leader cannot tell a worker's own drain from an operator's, so only an operator ends it.
    let drained = drained && !node.is_worker();
    let found = state.node(node)?;
    let is_from_shutdown = match found.cordon_cause() {
        Some(CordonCause::HostShutdown) => true,
        Some(CordonCause::Drained | CordonCause::DrainAborted) => drained,
        Some(CordonCause::Requested) => false,
        None => drained && matches!(found.scheduling, Scheduling::Draining { .. }),
    };
    let plan = plan_restore(state, node, Terms::default()).filter(|_| drained);
    let plan = plan.map(Box::new);
    is_from_shutdown.then_some(Command::Node(NodeCommand::Uncordon { node, plan }))
}
