//! Maps the source's NICs to networks of the cluster.

use std::str::FromStr;

use godwit_import::Nic;
use godwit_proto::api::{Guest, Network, NewNetworkCard};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::shell;

use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;

/// A value of `--net`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Mapping {
    source: Option<String>,
    network: String,
}

impl FromStr for Mapping {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // The source's name can have any character, but that of a network has no equals sign.
        let (source, network) = match text.rsplit_once('=') {
            Some((source, network)) => (Some(source), network),
            None => (None, text),
        };
        if network.is_empty() || source == Some("") {
            return Err("use NETWORK or SOURCE=NETWORK".into());
        }
        Ok(Self {
            source: source.map(str::to_owned),
            network: network.to_owned(),
        })
    }
}

/// The NIC of the new VM, with the source's MAC address.
pub(super) fn attach(
    session: &Session,
    mappings: &[Mapping],
    nic: &Nic,
) -> Result<NewNetworkCard, CodedError> {
    let Some(network) = network_of(mappings, nic) else {
        let text = format!(
            "no network is mapped to {:?} of NIC {}",
            nic.network, nic.id
        );
        let source = shell::word(&nic.network);
        let fix = format!("add --net {source}=NETWORK, or --skip {}", nic.id);
        return Err(usage(text, fix));
    };
    let network = session.lookup::<Network>(network, Purpose::Use)?;
    Ok(NewNetworkCard {
        network: network.name,
        id: Some(nic.id.clone()),
        mac: nic.mac.clone(),
        ..NewNetworkCard::default()
    })
}

/// Warnings for mappings that match no NIC. They are not errors, so that one set of options can serve many VMs.
pub(super) fn unused(mappings: &[Mapping], nics: &[Nic]) -> Vec<String> {
    let sources = mappings.iter().filter_map(|found| found.source.as_deref());
    sources
        .filter(|source| {
            !nics
                .iter()
                .any(|nic| nic.id == *source || nic.network == *source)
        })
        .map(|source| format!("--net: the source has no NIC or network {source:?}"))
        .collect()
}

/// Rejects an address that a VM has already, as after an earlier import of the same source.
pub(super) fn check_macs(session: &Session, nics: &[NewNetworkCard]) -> Result<(), CodedError> {
    if nics.iter().all(|nic| nic.mac.is_none()) {
        return Ok(());
    }
    for guest in session.client.list::<Guest>().wait()?.items {
        for mac in guest.networks.iter().map(|nic| &nic.mac) {
            if nics.iter().any(|nic| nic.mac.as_ref() == Some(mac)) {
                let text = format!("the MAC address {mac} is already used by VM {}", guest.name);
                return Err(CodedError::new(ErrorCode::AlreadyExists, text)
                    .with_fix("to import a second copy, add --new-macs --new-uuid"));
            }
        }
    }
    Ok(())
}

/// The most specific mapping: that of the NIC, that of its network, or that of all NICs.
fn network_of<'a>(mappings: &'a [Mapping], nic: &Nic) -> Option<&'a str> {
    let sources = [Some(nic.id.as_str()), Some(nic.network.as_str()), None];
    let found = sources.into_iter().find_map(|source| {
        mappings
            .iter()
            .rfind(|found| found.source.as_deref() == source)
    });
    found.map(|found| found.network.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_mapping_applies() {
        let mappings = ["net1=dmz", "VM Network=lan", "other", "br9=x"];
        let mappings = mappings.map(|text| text.parse::<Mapping>().unwrap());
        let nics = [
            ("net0", "VM Network"),
            ("net1", "VM Network"),
            ("net2", "br0"),
        ];
        let nics = nics.map(|(id, network)| Nic {
            id: id.into(),
            network: network.into(),
            mac: None,
            interface: Default::default(),
        });
        let found = nics.each_ref().map(|nic| network_of(&mappings, nic));
        assert_eq!(found, [Some("lan"), Some("dmz"), Some("other")]);
        assert_eq!(network_of(&mappings[..2], &nics[2]), None);
        assert_eq!(unused(&mappings, &nics).len(), 1);
        assert!("br0=".parse::<Mapping>().is_err());
    }
}
