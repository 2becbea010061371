//! Keeps the tokens of migrations and standbys out of the log while the cluster has workers (WRK-06).
//!
//! Whoever has a token can send the target any memory, which then runs with the VM's disks. So the target gives it to the
//! source directly, and commits only a placeholder.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_peers::peers::Peers;
use godwit_proto::cluster::{
    Command, GuestCommand, GuestControl, MigrationCommand, Standby, StandbyChange, StandbyCommand,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{MigrationId, NodeId};
use godwit_proto::peer::PeerRequest;

use crate::consensus::cluster_log::ClusterLog;
use crate::rpc::peer::{ask, peer_of};
use crate::rpc::vm_handlers::no_migration;
use crate::threads::locked;

const PLACEHOLDER: &str = "withheld";
/// Longer than any token.
const MAX_TOKEN_BYTES: usize = 1024;
/// Long enough for the source to read the latest state.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// The tokens of the migrations from this node. A migration that has not begun to send fails if the daemon restarts.
pub(crate) struct MigrationTokens {
    me: NodeId,
    /// Set once the daemon has bound its port.
    pub(crate) peers: OnceLock<Peers>,
    received: Mutex<BTreeMap<MigrationId, String>>,
}

impl MigrationTokens {
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            me,
            peers: OnceLock::new(),
            received: Mutex::default(),
        }
    }

    /// On the target: moves the token out of a command that is about to be proposed, and to the source.
    pub(crate) async fn withhold(
        &self,
        log: &ClusterLog,
        command: &mut Command,
    ) -> Result<(), CodedError> {
        let Some((id, token)) = token_in(command) else {
            return Ok(());
        };
        if !log.with_state(State::has_workers) {
            return Ok(());
        }
        learn(log, id).await?;
        let source = log.with_state(|state| {
            if let Some(standby) = standby(state, id) {
                return peer_of(state, standby.primary).map(Some);
            }
            let found = state.migration(id).ok_or_else(no_migration)?;
            // An offline migration has no secret in its token.
            (!found.offline)
                .then(|| peer_of(state, found.source))
                .transpose()
        })?;
        let Some(source) = source else {
            return Ok(());
        };
        let token = std::mem::replace(token, PLACEHOLDER.into());
        if source.id == self.me {
            return self.receive(log, self.me, id, token).await;
        }
        let peers = self
            .peers
            .get()
            .ok_or_else(|| CodedError::new(ErrorCode::NodeNotReady, "the daemon is starting"))?;
        let request = PeerRequest::MigrationToken(Box::new((id, token)));
        ask(peers, &source, &request, SEND_TIMEOUT).await.map(drop)
    }

    /// On the source: keeps the token that the migration's target has sent.
    pub(crate) async fn receive(
        &self,
        log: &ClusterLog,
        from: NodeId,
        id: MigrationId,
        token: String,
    ) -> Result<(), CodedError> {
        learn(log, id).await?;
        log.with_state(|state| {
            let running = |id: MigrationId| {
                state
                    .migration(id)
                    .filter(|found| !found.phase.is_finished())
                    .map(|found| (found.source, found.target))
                    .or_else(|| standby(state, id).map(|found| (found.primary, found.node)))
            };
            if running(id) != Some((self.me, from)) || token.len() > MAX_TOKEN_BYTES {
                return Err(no_migration());
            }
            let mut received = locked(&self.received);
            received.retain(|id, _| running(*id).is_some());
            received.insert(id, token);
            Ok(())
        })
    }

    /// On the source: the token to use, given the one in the log.
    pub(crate) fn resolve(&self, id: MigrationId, committed: String) -> String {
        let received = locked(&self.received).get(&id).cloned();
        received
            .filter(|_| committed == PLACEHOLDER)
            .unwrap_or(committed)
    }
}

fn token_in(command: &mut Command) -> Option<(MigrationId, &mut String)> {
    match command {
        Command::Migration(MigrationCommand::TargetReady { migration, token }) => {
            Some((*migration, token))
        }
        Command::Guest(GuestCommand::Control { guest, control, .. }) => {
            let GuestControl::Standby(command) = &mut **control else {
                return None;
            };
            let StandbyCommand {
                epoch,
                change: StandbyChange::Ready(token),
                ..
            } = &mut **command
            else {
                return None;
            };
            Some((Standby::session(*guest, *epoch), token))
        }
        _ => None,
    }
}

fn standby(state: &State, session: MigrationId) -> Option<&Standby> {
    state.guests().find_map(|guest| {
        let current = guest.controls.standby.current.as_deref();
        current.filter(|standby| Standby::session(guest.id, standby.epoch) == session)
    })
}

/// This node's state may be older than the migration.
async fn learn(log: &ClusterLog, id: MigrationId) -> Result<(), CodedError> {
    match log.with_state(|state| state.migration(id).is_some()) {
        true => Ok(()),
        false => log.linearize().await,
    }
}
