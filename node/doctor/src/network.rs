//! What the NAT network of guests needs.

use std::path::Path;

use godwit_daemon::config::DataDir;
use godwit_network::{Config, NatNetwork, NetworkError, Range};
use godwit_peers::identity::Credentials;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_vmm::devices::virtio::net::may_make_taps;

use super::finding::Finding;

/// What is looked at.
const SUBJECT: &str = "network";
const WITHOUT: &str = "VMs on this host cannot have a NIC";

pub(crate) fn look(data_dir: &Path, subnet: Option<Range>) -> Vec<Finding> {
    let taps = may_make_taps().map_err(|error| CodedError::from_error(ErrorCode::Tap, &error));
    if let Err(error) = taps {
        return vec![match rustix::process::geteuid().is_root() {
            true => Finding::lack(SUBJECT, told(error)).with_fix("sudo modprobe tun"),
            false => Finding::note(SUBJECT, "not checked: only root can create NICs for VMs")
                .with_fix("sudo godwit doctor"),
        }];
    }
    let identity = Credentials::load(&DataDir::untouched(data_dir).identity());
    let cluster = identity.ok().map(|(node, _)| node.cluster().to_string());
    let config = Config {
        range: subnet.unwrap_or_else(NatNetwork::free_range),
        ..Config::new(cluster.as_deref().unwrap_or("none"))
    };
    let checked = NatNetwork::check(&config);
    if checked.is_ok() && NatNetwork::lacks_table(&config).unwrap_or(false) {
        let text = "the NAT network's firewall table is missing: VMs have no outbound access or published ports, \
                    and this host may forward between its other networks";
        let error = CodedError::new(ErrorCode::Tap, text)
            .with_fix("start the node's daemon, which restores the table");
        return vec![Finding::error(SUBJECT, error)];
    }
    vec![nat(checked, cluster.is_some())]
}

/// `is_member`: the network of this machine's own cluster was looked for.
fn nat(checked: Result<(), NetworkError>, is_member: bool) -> Finding {
    match checked {
        Ok(()) => Finding::ok(SUBJECT, "NAT networking is available for VMs"),
        Err(NetworkError::Taken { owner, .. }) if !is_member => {
            let text = format!("this host already has a NAT network, owned by {owner}");
            Finding::note(SUBJECT, text)
                .with_fix("only one cluster per host can have a NAT network")
        }
        Err(error) => Finding::lack(SUBJECT, told(error.coded())),
    }
}

fn told(mut error: CodedError) -> CodedError {
    error.message = format!("{WITHOUT}: {}", error.message);
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::State;

    #[test]
    fn a_host_without_nat_runs_guests_all_the_same() {
        let missing = NetworkError::Program {
            program: "nft",
            package: "nftables",
            source: std::io::ErrorKind::NotFound.into(),
        };
        let found = nat(Err(missing), true);
        assert_eq!(found.state(), State::Note);
        assert!(
            format!("{found:?}").contains("install the package nftables"),
            "{found:?}"
        );
        for (is_member, fix) in [
            (true, "use an existing bridge"),
            (false, "one cluster per host"),
        ] {
            let taken = NetworkError::Taken {
                part: "bridge",
                name: "godwit0".into(),
                owner: "a cluster".into(),
            };
            let found = nat(Err(taken), is_member);
            assert_eq!(found.state(), State::Note);
            assert!(format!("{found:?}").contains(fix), "{found:?}");
        }
        assert_eq!(nat(Ok(()), true).state(), State::Ok);
    }
}
