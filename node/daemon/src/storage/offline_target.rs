//! The target of offline migrations: fetches the volumes of stopped VMs, and commits the result (CLU-60).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::scheduler::local_volumes;
use godwit_control_plane::state::truncate_error;
use godwit_peers::peers::Peers;
use godwit_proto::cluster::{Command, Migration, MigrationCommand};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{MigrationId, NodeId};
use godwit_proto::peer::PeerRequest;
use godwit_storage::Storage;
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::space_guard::{SpaceGuard, abort};
use super::transfer;
use crate::consensus::cluster_log::ClusterLog;
use crate::rpc::peer::peer_of;
use crate::rpc::vm_handlers::no_guest;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the source may take to open a volume.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(crate) struct OfflineTarget {
    pub(crate) me: NodeId,
    pub(crate) log: Arc<ClusterLog>,
    pub(crate) peers: Peers,
    pub(crate) storage: Arc<Storage>,
    pub(crate) space: Arc<SpaceGuard>,
}

impl OfflineTarget {
    /// Runs one task for each offline migration to this node, until the migration has finished. Never returns.
    pub(crate) async fn run(self) {
        let mut tasks = JoinSet::new();
        let mut started = BTreeMap::<MigrationId, AbortHandle>::new();
        loop {
            sleep(POLL_INTERVAL).await;
            while tasks.try_join_next().is_some() {}
            self.log.with_state(|state| {
                let finished =
                    started.extract_if(.., |id, _| state.offline_migration(*id).is_none());
                finished.for_each(|(_, task)| task.abort());
                for migration in state
                    .offline_migrations()
                    .filter(|found| found.target == self.me)
                {
                    let start = || tasks.spawn(self.clone().receive(migration.clone()));
                    started.entry(migration.id).or_insert_with(start);
                }
            });
        }
    }

    async fn receive(self, migration: Migration) {
        let limit = migration
            .terms
            .timeout_ms
            .map_or(Duration::MAX, Duration::from_millis);
        let copied = timeout(limit, self.copy(&migration))
            .await
            .unwrap_or_else(|_| {
                let error =
                    CodedError::new(ErrorCode::TimedOut, "the disks were not copied in time");
                Err(error.with_fix("allow more time or bandwidth"))
            });
        let result = match copied {
            Ok(()) => Command::Migration(MigrationCommand::Complete {
                migration: migration.id,
                epoch: migration.successor,
                receipt: None,
            }),
            Err(error) => abort(migration.id, truncate_error(error)),
        };
        while let Err(error) = self.log.propose_as_node(result.clone()).await {
            tracing::debug!(%error, migration = %migration.id, "cannot commit the result of an offline migration");
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn copy(&self, migration: &Migration) -> Result<(), CodedError> {
        let id = migration.id;
        self.claim(id).await?;
        let (source, volumes) = self.log.with_state(|state| {
            let guest = state.guest(migration.guest).ok_or_else(no_guest)?;
            let volumes: Vec<_> = local_volumes(state, guest)
                .map(|volume| volume.id)
                .collect();
            peer_of(state, migration.source).map(|source| (source, volumes))
        })?;
        for volume in volumes {
            let (storage, log) = (self.storage.clone(), self.log.clone());
            let copy = spawn_blocking(move || storage.open_arriving(&*log, volume, id)).await;
            let copy = copy.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))??;
            let request = PeerRequest::ReadVolume {
                migration: id,
                volume,
            };
            let stream = self.peers.stream(&source, &request, OPEN_TIMEOUT).await?;
            transfer::receive_volume(stream, copy).await?;
        }
        Ok(())
    }

    /// Commits the start of the copy, which the log accepts only once. A restarted daemon must not copy again: its
    /// predecessor's `Complete` may be committed at any time, and would then name a partial copy.
    async fn claim(&self, migration: MigrationId) -> Result<(), CodedError> {
        let ready = MigrationCommand::TargetReady {
            migration,
            token: "offline".into(),
        };
        let claim = match self.space.screen(Command::Migration(ready)).await {
            Command::Migration(MigrationCommand::Abort { error, .. }) => return Err(error),
            claim => claim,
        };
        loop {
            match self.log.propose_as_node(claim.clone()).await {
                Ok(_) => return Ok(()),
                Err(error) if error.code() == ErrorCode::NoQuorum => sleep(RETRY_INTERVAL).await,
                Err(error) => {
                    tracing::info!(%error, %migration, "cannot start the copy of an offline migration");
                    let text = "the target node restarted or lost contact with the leader";
                    return Err(CodedError::new(ErrorCode::LinkLost, text).with_fix("try again"));
                }
            }
        }
    }
}
