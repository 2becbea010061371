//! Finds the address at which the processes of a node await guests from other nodes.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use crate::config::NodeConfig;

/// How long the lookup of a name may take.
const LOOK_UP: Duration = Duration::from_secs(5);

/// Returns the address of this host at which its node is reached. A node that listens on all addresses uses the one that
/// it advertises, because a process that awaits a guest must name a single address to the source.
pub(crate) async fn find(config: &NodeConfig) -> IpAddr {
    let listen = config.listen.ip();
    let Some(advertise) = config
        .advertise
        .as_ref()
        .filter(|_| listen.is_unspecified())
    else {
        return listen;
    };
    let found = tokio::time::timeout(LOOK_UP, tokio::net::lookup_host(advertise)).await;
    let mut found = found.into_iter().flatten().flatten().map(|at| at.ip());
    let own = found.find(|ip| UdpSocket::bind((*ip, 0)).is_ok());
    own.unwrap_or_else(|| {
        tracing::warn!(
            "{advertise} is not an address of this host, so VMs cannot migrate to this node"
        );
        listen
    })
}

#[cfg(test)]
mod tests {
    use godwit_vmm::processor::ProcessorChoice;

    use super::*;

    #[tokio::test]
    async fn a_node_that_listens_on_all_addresses_awaits_guests_where_it_is_reached() {
        for (listen, advertise, at) in [
            ("0.0.0.0:7400", "127.0.0.2:7400", "127.0.0.2"),
            ("[::]:7400", "127.0.0.1:7400", "127.0.0.1"),
            ("127.0.0.3:7400", "127.0.0.2:7400", "127.0.0.3"),
            // Behind a translation of addresses.
            ("0.0.0.0:7400", "203.0.113.9:7400", "0.0.0.0"),
        ] {
            let config = NodeConfig {
                name: "a".into(),
                listen: listen.parse().unwrap(),
                advertise: Some(advertise.into()),
                listen_api: None,
                listen_metrics: None,
                dashboard: Default::default(),
                renumbered: std::collections::BTreeMap::new(),
                failure_domain: String::new(),
                labels: Default::default(),
                guest_files: None,
                host_shutdown: Default::default(),
                makes_cluster: None,
                witness: false,
                processor: ProcessorChoice::default(),
            };
            assert_eq!(find(&config).await, at.parse::<IpAddr>().unwrap());
        }
    }
}
