//! Commits the problems that only this node can see.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::problems::{HostFacts, findings};
use godwit_proto::cluster::{Command, NotifyCommand, Receiver};
use godwit_proto::id::Timestamp;

use super::Notifier;
use crate::dashboard::Server;
use crate::host::clock::now_millis;
use crate::host::poll::next_poll;
use crate::storage::pools::Pools;
use crate::threads::locked;

const INTERVAL: Duration = Duration::from_secs(10);

impl Notifier {
    pub(crate) async fn report_findings(
        self: Arc<Self>,
        pools: Arc<Pools>,
        history: Arc<crate::vms::history::LoadHistory>,
        dashboard: Option<Arc<dyn Server>>,
    ) {
        let mut expiries = BTreeMap::new();
        loop {
            next_poll(INTERVAL).await;
            let facts = HostFacts {
                pools: pools.capacities(),
                full_at: history.pools_full_at(),
                dashboard_expiry: dashboard
                    .as_ref()
                    .and_then(|server| last_expiry(server.certificate().as_slice())),
                provider_expiry: dashboard
                    .as_ref()
                    .and_then(|server| last_expiry(server.provider_certificates())),
                receivers: self.receiver_expiries(&mut expiries).await,
                clients: locked(&self.clients).clone(),
            };
            let changed = self.log.with_state(|state| {
                let node = state.node(self.me).filter(|_| state.has_level_4())?;
                let mut found = findings(node, &facts, now_millis());
                found.retain(|finding| state.has_level_5() || !finding.needs_level_5());
                (found != node.findings).then_some(found)
            });
            if let Some(found) = changed
                && let Err(error) = self
                    .log
                    .propose_as_node(Command::Notify(NotifyCommand::Report(self.me, found)))
                    .await
            {
                tracing::info!(%error, "cannot report free space and certificates; retrying");
            }
        }
    }

    /// When the certificates of `--server-ca` expire. Each endpoint has a separate key, and is decrypted only once.
    async fn receiver_expiries(
        &self,
        known: &mut BTreeMap<[u8; 32], Option<Timestamp>>,
    ) -> BTreeMap<String, Timestamp> {
        // A worker has no keys.
        let receivers: Vec<Receiver> = self.log.with_state(|state| {
            let all = state.objects().filter(|_| !self.me.is_worker());
            all.cloned().collect()
        });
        known.retain(|id, _| {
            receivers
                .iter()
                .any(|receiver| receiver.endpoint.key_digest == *id)
        });
        let mut found = BTreeMap::new();
        for receiver in receivers {
            if !known.contains_key(&receiver.endpoint.key_digest)
                && let Ok(endpoint) = self.endpoint(&receiver).await
            {
                known.insert(receiver.endpoint.key_digest, last_expiry(&endpoint.roots));
            }
            if let Some(Some(expiry)) = known.get(&receiver.endpoint.key_digest) {
                found.insert(receiver.meta.name, *expiry);
            }
        }
        found
    }
}

/// When the last of some certificates expires. A bundle often has an old CA beside its successor.
fn last_expiry(certificates: &[impl AsRef<[u8]>]) -> Option<Timestamp> {
    let each = certificates
        .iter()
        .map(|der| godwit_tls::expiry(der.as_ref()));
    let seconds = each.flatten().max()?.as_secs();
    Some(Timestamp::from_millis(seconds.saturating_mul(1000)))
}
