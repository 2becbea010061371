//! Notices a mistyped address of `cluster init` and `cluster join`, and lets the repeated command correct it.

use std::path::Path;

use godwit_daemon::config::{DataDir, NodeConfig};
use godwit_daemon::host::boot_wait;
use godwit_peers::identity::{Credentials, JoinToken, sha256};
use godwit_proto::codes::CodedError;

use crate::cli::common::output::Output;

/// Only a warning, because a script may configure the host's network afterward.
pub(super) fn warn_of_foreign_addresses(config: &NodeConfig) {
    for (option, address) in [
        ("--listen", Some(config.listen)),
        ("--listen-api", config.listen_api),
        ("--listen-metrics", config.listen_metrics),
    ] {
        if let Some(address) = address.filter(|address| boot_wait::missing(*address).is_some()) {
            Output::default().warn(&format!(
                "{option}: no interface of this host has the address {}, so the daemon cannot listen there; if it is \
                 mistyped, repeat this command with the right one (see `ip -brief address`)",
                address.ip()
            ));
        }
    }
}

/// Gives the node in `data_dir` the addresses of `wanted`, if nothing else differs and its daemon has never run. The node
/// keeps its identity, so a join needs no new token. Returns whether it was changed.
pub(super) fn correct(
    data_dir: &Path,
    wanted: &NodeConfig,
    token: Option<&JoinToken>,
) -> Result<bool, CodedError> {
    let Ok(data) = DataDir::existing(data_dir) else {
        return Ok(false);
    };
    let has_run = [data.replica(), data.membership(), data.guests()]
        .iter()
        .any(|path| path.exists());
    let (false, Ok(stored), Ok((credentials, _))) = (
        has_run,
        NodeConfig::load(&data),
        Credentials::load(&data.identity()),
    ) else {
        return Ok(false);
    };
    let mut wanted = wanted.clone();
    if credentials.node.is_worker() {
        wanted.labels.clear();
        wanted.listen_api = None;
    }
    let corrected = NodeConfig {
        listen: wanted.listen,
        advertise: wanted.advertise.clone(),
        listen_api: wanted.listen_api,
        listen_metrics: wanted.listen_metrics,
        ..stored.clone()
    };
    let mut authorities = credentials.certificates.trusted().iter();
    let is_same_cluster =
        token.is_none_or(|token| authorities.any(|one| sha256(one) == token.authority));
    if corrected == stored || corrected != wanted || !is_same_cluster {
        return Ok(false);
    }
    corrected.save(&data)?;
    eprintln!(
        "changed the addresses of node {}; other nodes reach it at {}",
        corrected.name,
        corrected.address()
    );
    Ok(true)
}
