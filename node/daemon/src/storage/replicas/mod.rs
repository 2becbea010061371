//! Keeps this node's replicas in line with its desired state. No data passes through the daemon: it prepares files, starts servers,
//! and carries state and proposals between the log and the processes.

mod hang;
mod local_writer;
mod primary_check;
mod recording;
mod seeding;
mod server_process;
mod sharing;
mod subscriptions;
mod supervisor;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_guest::guest_process::spawn::GuestProgram;
use godwit_mirror::control;
use godwit_proto::cluster::{
    Command, DesiredVolume, FeatureLevel, Owner, ReplicaChange, ReplicaCommand,
};
use godwit_proto::id::{Epoch, NodeId, VolumeId};
use godwit_storage::Storage;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};

pub(crate) use self::recording::CONCURRENT_RECORDINGS;
use self::server_process::ServerProcess;
use self::supervisor::Supervisor;
use crate::consensus::cluster_log::ClusterLog;
use crate::host::poll::next_poll;
use crate::vms::processes::Guests;

const ADOPT_INTERVAL: Duration = Duration::from_millis(500);

/// The replicas on this node.
pub(crate) struct Replicas {
    pub(crate) me: NodeId,
    pub(crate) log: Arc<ClusterLog>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) images: Arc<super::images::Images>,
    pub(crate) guests: Arc<Guests>,
    pub(crate) program: GuestProgram,
    /// The directory of the servers.
    pub(crate) dir: PathBuf,
    /// The version at which each volume's writer on this node has reported that its replicas are equal.
    pub(crate) equal: watch::Sender<BTreeMap<VolumeId, u64>>,
    /// The turns at recording digests.
    pub(crate) recordings: Arc<tokio::sync::Semaphore>,
    /// Whether the servers of the previous daemon are replaced, so that they run the installed binary.
    pub(crate) replaces_servers: bool,
}

impl Replicas {
    /// Runs one supervisor for each volume in `desired`, so that a disk that hangs delays no other. Never returns.
    pub(crate) async fn run(self: Arc<Self>, mut desired: watch::Receiver<Vec<DesiredVolume>>) {
        let mut supervisors = BTreeMap::<VolumeId, watch::Sender<DesiredVolume>>::new();
        let mut tasks = JoinSet::new();
        // The servers of the previous daemon keep running until there is a desired state.
        let mut inherited = ServerProcess::find_all(&self.dir);
        let mut replaces_servers = self.replaces_servers;
        while desired.changed().await.is_ok() {
            if std::mem::take(&mut replaces_servers) {
                let servers = std::mem::take(&mut inherited)
                    .into_values()
                    .flat_map(BTreeMap::into_values);
                // A new server uses the same directory. An error means that the daemon is stopping.
                let _ = spawn_blocking(move || servers.for_each(ServerProcess::stop)).await;
            }
            while tasks.try_join_next().is_some() {}
            let mut before = std::mem::take(&mut supervisors);
            for volume in desired.borrow_and_update().iter() {
                let id = volume.volume.id;
                let running = before.remove(&id).filter(|sender| !sender.is_closed());
                let sender = running.unwrap_or_else(|| {
                    let (sender, receiver) = watch::channel(volume.clone());
                    let servers = inherited.remove(&id).unwrap_or_default();
                    tasks.spawn(Supervisor::new(self.clone(), servers).run(receiver));
                    sender
                });
                if *sender.borrow() != *volume {
                    sender.send_replace(volume.clone());
                }
                supervisors.insert(id, sender);
            }
            self.equal
                .send_modify(|equal| equal.retain(|id, _| supervisors.contains_key(id)));
            for server in std::mem::take(&mut inherited)
                .into_values()
                .flat_map(BTreeMap::into_values)
            {
                spawn_blocking(move || server.stop());
            }
        }
        std::future::pending::<()>().await;
    }

    /// Lets the volumes of released versions have replicas, as soon as that is safe (REP-12). Never returns.
    pub(crate) async fn adopt_released_volumes(self: Arc<Self>) {
        loop {
            next_poll(ADOPT_INTERVAL).await;
            let (adoptable, is_done) = self.log.with_state(|state| {
                let is_done = state
                    .volumes()
                    .all(|volume| volume.node.is_none() || volume.replication.is_some());
                (
                    self.adoptable(state),
                    is_done && state.feature_level() >= FeatureLevel::COMMITTED,
                )
            });
            if is_done {
                tokio::time::sleep(20 * ADOPT_INTERVAL).await;
            }
            // Files may be reconciled only with a current state.
            if adoptable.is_empty() || self.log.linearize().await.is_err() {
                continue;
            }
            for (volume, epoch) in adoptable {
                let node = self.clone();
                if spawn_blocking(move || node.storage.is_settled(&*node.log, volume))
                    .await
                    .unwrap_or(false)
                {
                    let command = Command::Replica(ReplicaCommand {
                        volume,
                        change: ReplicaChange::Adopt(self.me, epoch),
                    });
                    if let Err(error) = self.log.propose_as_node(command).await {
                        tracing::debug!(%error, %volume, "cannot convert a volume; retrying");
                    }
                }
            }
        }
    }

    /// This node's unconverted volumes that no process of a released version uses, each with the epoch of its VM.
    fn adoptable(&self, state: &State) -> Vec<(VolumeId, Option<Epoch>)> {
        let volumes = state
            .volumes()
            .take_while(|_| state.feature_level() >= FeatureLevel::COMMITTED);
        let volumes = volumes.filter(|volume| {
            volume.node == Some(self.me) && volume.replication.is_none() && !volume.erasing
        });
        let adoptable = volumes.filter_map(|volume| {
            match volume
                .attached
                .and_then(|id| state.guest(id))
                .map(|vm| (vm.id, vm.ownership.owner))
            {
                None | Some((_, Owner::Nobody)) => Some((volume.id, None)),
                Some((guest, Owner::Node { epoch, .. })) => {
                    let dir = self.guests.directory(guest, epoch)?;
                    dir.join(control::SOCKET)
                        .exists()
                        .then_some((volume.id, Some(epoch)))
                }
                Some((_, Owner::Moving(_))) => None,
            }
        });
        adoptable.collect()
    }
}
