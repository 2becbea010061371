//! Metrics about the certificates that clients of the API have shown.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;

use crate::connection::Certificate;

/// The most clients whose certificates are remembered.
const MAX_CLIENTS: usize = 256;

/// When the certificates of clients end, in seconds since 1970: the newest that each client has shown since the daemon
/// started.
#[derive(Clone, Debug, Default)]
pub(super) struct Certificates(Arc<Mutex<BTreeMap<String, u64>>>);

impl Certificates {
    pub(super) fn shown(&self, certificate: &Certificate) {
        let mut ends = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Certificate { client, ends_at } = certificate;
        if let Some(known) = ends.get_mut(client) {
            *known = *ends_at;
        } else if ends.len() < MAX_CLIENTS {
            ends.insert(client.clone(), *ends_at);
        }
    }
}

impl Collector for Certificates {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = now.unwrap_or_default().as_secs();
        let mut ends = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Its client has another by now, or is refused.
        ends.retain(|_, ends_at| *ends_at > now);
        let (name, help) = (
            "client_certificate_expiration_timestamp",
            "Expiry of each API client certificate that this node has seen, as Unix time",
        );
        let mut metric =
            encoder.encode_descriptor(name, help, Some(&Unit::Seconds), MetricType::Gauge)?;
        for (client, ends_at) in &*ends {
            let labels = [("client", client.as_str())];
            ConstGauge::new(*ends_at).encode(metric.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
