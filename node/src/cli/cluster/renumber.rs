//! `godwit cluster renumber`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;
use godwit_daemon::config::{DataDir, NodeConfig};
use godwit_peers::peers::Renumbering;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::common::args::DATA_DIR;
use crate::cli::common::error::usage;
use crate::cli::common::output::Output;

/// Update this node's configuration after hosts have changed their IP addresses. Run the same command on every node, then
/// restart its daemon
#[derive(Args, Debug)]
pub(crate) struct Renumber {
    /// The old and the new IP address of each host that has changed, such as 10.0.0.1=192.0.2.1
    #[arg(value_name = "OLD=NEW", required = true, value_parser = parse_change)]
    changes: Vec<(IpAddr, IpAddr)>,
    /// Apply changes that this node has applied before, for example to exchange two addresses back
    #[arg(long)]
    again: bool,
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
}

fn parse_change(text: &str) -> Result<(IpAddr, IpAddr), String> {
    let host = |text: &str| {
        let address = text.parse::<IpAddr>().ok();
        address.filter(|address| !address.is_unspecified() && !address.is_multicast())
    };
    let change = text.split_once('=');
    let change = change.and_then(|(old, new)| Some((host(old)?, host(new)?)));
    change.ok_or_else(|| "use two IP addresses without ports, such as 10.0.0.1=192.0.2.1".into())
}

impl Renumber {
    pub(crate) fn run(&self) -> Result<(), CodedError> {
        let changes: Renumbering = self.changes.iter().copied().collect();
        if changes.len() != self.changes.len() {
            return Err(usage(
                "an old address is given twice",
                "give each host's old and new address once",
            ));
        }
        let data = DataDir::existing(&self.data_dir)?;
        let mut config = NodeConfig::load(&data)?;
        match self.again {
            true => apply(&mut config, &changes),
            false => apply_once(&mut config, &changes)?,
        }
        config.check_address(&data)?;
        config.save(&data)?;
        Output::default().say(&format!(
            "node {} has the address {}; restart its daemon, and run this command on the other nodes",
            config.name,
            config.address()
        ));
        Ok(())
    }
}

/// Applies `changes` unless that would repeat a recorded change with a new effect. Exchanging two addresses back looks
/// exactly like running the command twice by mistake, so only the operator can tell.
fn apply_once(config: &mut NodeConfig, changes: &Renumbering) -> Result<(), CodedError> {
    let mut recorded = changes.clone();
    recorded.retain(|old, new| config.renumbered.get(old) == Some(new));
    let mut repeated = config.clone();
    apply(&mut repeated, &recorded);
    let is_chained = |new| changes.contains_key(new) && !recorded.contains_key(new);
    if repeated != *config || recorded.values().any(is_chained) {
        let list: Vec<_> = recorded
            .iter()
            .map(|(old, new)| format!("{old}={new}"))
            .collect();
        let text = format!(
            "nothing was changed, because this node has already applied {}; its address is {}",
            list.join(" "),
            config.address()
        );
        return Err(CodedError::new(ErrorCode::AlreadyExists, text)
            .with_fix("if the addresses have changed this way once more, add --again"));
    }
    apply(config, changes);
    Ok(())
}

fn apply(config: &mut NodeConfig, changes: &Renumbering) {
    let moved = |address: IpAddr| *changes.get(&address).unwrap_or(&address);
    let listeners = config
        .listen_api
        .iter_mut()
        .chain(&mut config.listen_metrics)
        .chain(&mut config.dashboard.listen);
    for address in listeners.chain([&mut config.listen]) {
        address.set_ip(moved(address.ip()));
    }
    if let Some(advertised) = &mut config.advertise
        && let Ok(address) = advertised.parse::<SocketAddr>()
    {
        *advertised = SocketAddr::new(moved(address.ip()), address.port()).to_string();
    }
    for proxy in &mut config.dashboard.trusted_proxies {
        *proxy = moved(*proxy);
    }
    if let Some(url) = &mut config.dashboard.url
        && let Some(new) = changes
            .iter()
            .find_map(|(old, new)| with_host(url, *old, *new))
    {
        *url = new;
    }
    // The cluster may not have committed an earlier change yet.
    for earlier in config.renumbered.values_mut() {
        *earlier = moved(*earlier);
    }
    config.renumbered.extend(changes);
}

/// `url` with the host `new`, if it has the host `old`.
fn with_host(url: &str, old: IpAddr, new: IpAddr) -> Option<String> {
    let host = |ip: IpAddr| {
        if ip.is_ipv6() {
            format!("[{ip}]")
        } else {
            ip.to_string()
        }
    };
    let (scheme, rest) = url.split_once("://")?;
    let rest = rest.strip_prefix(&host(old))?;
    (rest.is_empty() || rest.starts_with([':', '/']))
        .then(|| format!("{scheme}://{}{rest}", host(new)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn changes(texts: &[&str]) -> Renumbering {
        let changes = texts.iter().map(|text| parse_change(text).unwrap());
        changes.collect()
    }

    #[test]
    fn changes_can_be_chained_and_an_ambiguous_repetition_is_rejected() {
        let config = json!({"name": "a", "listen": "0.0.0.0:7400", "advertise": "10.0.0.1:7400", "listen_api": "10.0.0.1:7443",
            "dashboard": {"listen": "10.0.0.1:8443", "url": "https://10.0.0.1:8443/"}});
        let mut config: NodeConfig = serde_json::from_value(config).unwrap();
        let exchange = changes(&["10.0.0.1=10.0.0.2", "10.0.0.2=10.0.0.1"]);
        apply_once(&mut config, &exchange).unwrap();
        let error = apply_once(&mut config, &exchange).unwrap_err();
        assert!(error.fix.unwrap().contains("--again"));
        assert_eq!(config.address(), "10.0.0.2:7400");
        let mut exchanged_back = config.clone();
        apply(&mut exchanged_back, &exchange);
        assert_eq!(exchanged_back.address(), "10.0.0.1:7400");
        for _ in 0..2 {
            apply_once(&mut config, &changes(&["10.0.0.2=2001:db8::2"])).unwrap();
        }
        assert_eq!(config.listen.to_string(), "0.0.0.0:7400");
        assert_eq!(config.listen_api.unwrap().to_string(), "[2001:db8::2]:7443");
        assert_eq!(
            config.dashboard.listen.unwrap().to_string(),
            "[2001:db8::2]:8443"
        );
        assert_eq!(config.dashboard.url.unwrap(), "https://[2001:db8::2]:8443/");
        let expected = changes(&["10.0.0.1=2001:db8::2", "10.0.0.2=2001:db8::2"]);
        assert_eq!(config.renumbered, expected);
        for text in [
            "",
            "10.0.0.1",
            "10.0.0.1:7400=10.0.0.2:7400",
            "10.0.0.1=0.0.0.0",
        ] {
            assert!(parse_change(text).is_err(), "{text}");
        }
    }
}
