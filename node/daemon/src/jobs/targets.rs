//! The secrets of backup targets. They are not in the log: each host fetches them from the others (BAK-10).

use std::sync::Arc;
use std::time::Duration;

use godwit_backup::{Location, MasterKey, Retries, S3Credentials};
use godwit_control_plane::state::State;
use godwit_proto::api::CreateBackupTarget;
use godwit_proto::cluster::{BackupTarget, Job, Node, TargetAccess};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, TargetId};
use godwit_proto::peer::DataRequest;
use godwit_storage::Storage;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{Access, Order};
use super::{Jobs, other_error};
use crate::threads::run_blocking;

const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Serialize, Deserialize)]
struct Secret {
    key: MasterKey,
    credentials: Option<S3Credentials>,
}

impl Jobs {
    /// Opens or creates the repository of a target, and stores its secret on this node.
    pub(super) async fn register(
        &self,
        request: CreateBackupTarget,
    ) -> Result<TargetAccess, CodedError> {
        self.check_host()?;
        let credentials =
            request
                .access_key
                .zip(request.secret_key)
                .map(|(access_key, secret_key)| S3Credentials {
                    access_key,
                    secret_key,
                    session_token: request.session_token,
                });
        let mut access = TargetAccess {
            location: request.location,
            endpoint: request.endpoint,
            region: request.region,
            repository: String::new(),
            secret_digest: [0; 32],
        };
        let location = self.location(&access, credentials.clone()).await?;
        let key;
        (access.repository, key) = self
            .query(&Order::Connect(location, request.password))
            .await?;
        access.secret_digest = self.store(&Secret { key, credentials })?;
        Ok(access)
    }

    /// Stores a secret with a target's key and new credentials, if they open its repository. Returns its digest.
    pub(super) async fn register_credentials(
        &self,
        target: TargetId,
        credentials: S3Credentials,
    ) -> Result<[u8; 32], CodedError> {
        let mut access = self.access(target).await?;
        access.location.credentials = Some(credentials.clone());
        let secret = Secret {
            key: access.key.clone(),
            credentials: Some(credentials),
        };
        self.query::<()>(&Order::Check(access)).await?;
        self.store(&secret)
    }

    fn store(&self, secret: &Secret) -> Result<[u8; 32], CodedError> {
        let secret = serde_json::to_string(secret).map_err(other_error)?;
        block_in_place(|| self.storage.store_backup_secret(&secret))?;
        Ok(Storage::secret_digest(&secret))
    }

    /// The location of a job's target, with the latest credentials. Without it, the job fails with the server's error.
    pub(super) async fn current_location(&self, job: &Job) -> Option<Location> {
        // Without a quorum, this node's state is the best that there is.
        let _ = self.log.linearize().await;
        Some(self.access(job.task.target()?).await.ok()?.location)
    }

    pub(super) async fn access(&self, target: TargetId) -> Result<Access, CodedError> {
        self.check_host()?;
        let target = self
            .log
            .with_state(|state| state.object::<BackupTarget>(target).cloned());
        let target = target
            .ok_or_else(|| CodedError::new(ErrorCode::NotFound, "the backup target was deleted"))?;
        let Secret { key, credentials } =
            serde_json::from_str(&self.secret(&target).await?).map_err(other_error)?;
        Ok(Access {
            location: self.location(&target.access, credentials).await?,
            writes_catalog: self.log.with_state(State::has_level_4),
            key,
        })
    }

    /// Lets a worker carry out an order on a backup target.
    pub(super) async fn query_target<T: DeserializeOwned>(
        &self,
        target: TargetId,
        order: impl FnOnce(Access) -> Order,
    ) -> Result<T, CodedError> {
        self.query(&order(self.access(target).await?)).await
    }

    /// Each node checks that a directory is one of its allowed paths.
    async fn location(
        &self,
        access: &TargetAccess,
        credentials: Option<S3Credentials>,
    ) -> Result<Location, CodedError> {
        let (storage, mut url) = (self.storage.clone(), access.location.clone());
        if url.starts_with('/') {
            let resolve = move || storage.resolve_allowed_path(&url, ErrorCode::RequestInvalid);
            url = run_blocking(resolve).await??.to_string_lossy().into_owned();
        }
        Ok(Location {
            url,
            endpoint: access.endpoint.clone(),
            region: access.region.clone(),
            credentials,
            retries: Retries::default(),
        })
    }

    async fn secret(&self, target: &BackupTarget) -> Result<String, CodedError> {
        let digest = target.access.secret_digest;
        if let Some(secret) = block_in_place(|| self.storage.backup_secret(digest)) {
            return Ok(secret);
        }
        for node in self.other_hosts() {
            if let Ok(Some::<String>(secret)) = self.ask(node, DataRequest::Secret(target.id)).await
                && Storage::secret_digest(&secret) == digest
            {
                return block_in_place(|| self.storage.store_backup_secret(&secret))
                    .map(|()| secret);
            }
        }
        let name = &target.meta.name;
        let text = format!("no node that is up has the key of backup target {name}");
        Err(CodedError::new(ErrorCode::Disk, text).with_fix(
            "repeat `godwit backup target create` with the same name, location and password",
        ))
    }

    /// Responds to a member's request for a secret. Witnesses and workers without the label do not get it.
    pub(super) async fn send_secret(&self, to: NodeId, target: TargetId) -> Option<String> {
        // The target may be new to this node, which may be the only one that has the secret.
        self.log.linearize().await.ok()?;
        let digest = self.log.with_state(|state| {
            state.node(to).filter(|node| node.may_have_backup_keys())?;
            Some(state.object::<BackupTarget>(target)?.access.secret_digest)
        })?;
        block_in_place(|| self.storage.backup_secret(digest))
    }

    fn other_hosts(&self) -> Vec<NodeId> {
        self.log.with_state(|state| {
            state
                .hosts()
                .map(|node| node.id)
                .filter(|id| *id != self.me && state.holds_lease(*id))
                .collect()
        })
    }

    fn check_host(&self) -> Result<(), CodedError> {
        match self
            .log
            .with_state(|state| state.node(self.me).is_some_and(Node::may_have_backup_keys))
        {
            true => Ok(()),
            false if self.me.is_worker() => Err(CodedError::new(
                ErrorCode::Denied,
                "the node is a worker, and has no access to backups",
            )
            .with_fix("use a node that is not a worker, or trust this one with all backups by giving it the label backup-keys=allow")),
            false => Err(CodedError::new(
                ErrorCode::RequestInvalid,
                "this node runs no VMs, so it has no access to backups",
            )
            .with_fix("send the request to a member that is not a witness")),
        }
    }

    /// Fetches the secrets of new targets, so that they survive the loss of a node, and deletes what is no longer needed.
    pub(crate) async fn maintain(self: Arc<Self>) {
        let targets = |state: &State| state.objects::<BackupTarget>().cloned().collect::<Vec<_>>();
        let (mut changes, mut fetched, mut cleanup_at) = (
            self.replica.changes(),
            Vec::new(),
            Instant::now() + CLEANUP_INTERVAL,
        );
        loop {
            let current = self.log.with_state(targets);
            if current != fetched && self.check_host().is_ok() {
                let mut is_complete = true;
                for target in &current {
                    is_complete &= self.secret(target).await.is_ok();
                }
                if !is_complete {
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
                fetched = current;
            }
            if Instant::now() >= cleanup_at && self.log.linearize().await.is_ok() {
                let used: Vec<_> = self
                    .log
                    .with_state(targets)
                    .iter()
                    .map(|target| target.access.secret_digest)
                    .chain(self.notifier.key_digests())
                    .collect();
                block_in_place(|| {
                    // The next cleanup tries again.
                    let unused = [
                        self.storage.unused_backup_secrets(&used),
                        self.changes.unused(&*self.log),
                    ];
                    unused
                        .iter()
                        .flatten()
                        .for_each(|path| drop(std::fs::remove_file(path)));
                });
                cleanup_at = Instant::now() + CLEANUP_INTERVAL;
            }
            if let Ok(Err(_)) = timeout(CLEANUP_INTERVAL, changes.changed()).await {
                return std::future::pending().await;
            }
        }
    }
}
