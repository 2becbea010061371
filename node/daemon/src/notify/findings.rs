//! Commits the problems that only this node can see.

use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::problems::{HostFacts, findings};
use godwit_proto::cluster::{Command, NotifyCommand};
use godwit_proto::id::Timestamp;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::{Notifier, locked};
use crate::dashboard::Server;
use crate::host::clock::now_millis;
use crate::host::poll::next_poll;
use crate::storage::pools::Pools;

const INTERVAL: Duration = Duration::from_secs(10);

impl Notifier {
    pub(crate) async fn report_findings(
        self: Arc<Self>,
        pools: Arc<Pools>,
        dashboard: Option<Arc<dyn Server>>,
    ) {
        loop {
            next_poll(INTERVAL).await;
            let facts = HostFacts {
                pools: pools.capacities(),
                dashboard_expiry: dashboard
                    .as_ref()
                    .and_then(|server| expiry(&server.certificate()?)),
                clients: locked(&self.clients).clone(),
            };
            let changed = self.log.with_state(|state| {
                let node = state.node(self.me).filter(|_| state.has_level_4())?;
                Some(findings(node, &facts, now_millis())).filter(|found| *found != node.findings)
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
}

/// The library exposes the expiry only in its error for an expired certificate.
pub(super) fn expiry(der: &[u8]) -> Option<Timestamp> {
    let der = CertificateDer::from(der);
    let certificate = EndEntityCert::try_from(&der).ok()?;
    let never = UnixTime::since_unix_epoch(Duration::MAX);
    match certificate.verify_for_usage(&[], &[], &[], never, KeyUsage::server_auth(), None, None) {
        Err(webpki::Error::CertExpired { not_after, .. }) => Some(Timestamp::from_millis(
            not_after.as_secs().saturating_mul(1000),
        )),
        _ => None,
    }
}
