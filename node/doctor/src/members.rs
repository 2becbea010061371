//! The other members of the cluster, as this machine's daemon sees them.

use std::net::ToSocketAddrs;
use std::time::Duration;

use godwit_control_plane::feature_level::unsupported_daemon;
use godwit_proto::api::{Node, NodeState, NodeUsage, SlowLink, Usage};
use godwit_proto::codes::ErrorCode;
use godwit_raft::MAX_ROUND_TRIP;
use godwit_system::udp::path_mtu;

use super::finding::Finding;

/// Members that are named in a line; the others are counted.
const MAX_SHOWN: usize = 8;
/// The most members to which the way is looked at.
const MAX_WAYS: usize = 64;
/// Nodes answer within half a second, so a larger difference is that of the clocks.
const CLOCKS_APART: Duration = Duration::from_secs(2);
/// From here on certificates of clients are refused that are new, or old ones taken.
const CLOCKS_FAR_APART: Duration = Duration::from_secs(30);
/// QUIC needs packets of 1200 bytes (RFC 9000, section 14), with the headers of UDP and IPv6 or a tunnel's.
const LEAST_MTU: u32 = 1280;

/// `own` is the id of the node that answered.
pub(crate) fn look(own: &str, nodes: &[Node], usage: &Usage) -> Vec<Finding> {
    let others: Vec<_> = nodes.iter().filter(|node| node.id != own).collect();
    let mut findings = Vec::new();
    if let Some(own) = usage.nodes.get(own) {
        findings.extend(own.jail_lacks.as_deref().map(jail));
        findings.extend(unexplained(&own.unexplained_files));
    }
    if others.is_empty() {
        return findings;
    }
    findings.push(reached(&others, usage));
    findings.extend(versions(nodes, usage));
    findings.extend(clocks(nodes, usage));
    findings
}

fn some<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let names: Vec<_> = names.into_iter().collect();
    let shown = names[..names.len().min(MAX_SHOWN)].join(", ");
    match names.len().saturating_sub(MAX_SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

fn jail(lacks: &[String]) -> Finding {
    match lacks {
        [] => Finding::ok("jail", "complete: VMs are isolated from the host"),
        lacks => {
            let text = format!("incomplete: {}", lacks.join("; "));
            Finding::note("jail", text).with_fix("run the node as root, on Linux 6.7 or newer")
        }
    }
}

fn unexplained(files: &[String]) -> Option<Finding> {
    let text = format!(
        "files that are not volumes of this node: {}",
        some(files.iter().map(String::as_str))
    );
    let fix = "check each file before deleting it: it may be another node's disk or the last copy of a volume; import it with `godwit volume create NAME --from FILE`";
    (!files.is_empty()).then(|| Finding::note("pools", text).with_fix(fix))
}

fn reached(others: &[&Node], usage: &Usage) -> Finding {
    let silent: Vec<_> = others
        .iter()
        .filter(|node| !usage.nodes.contains_key(&node.id))
        .collect();
    if silent.is_empty() {
        let names = some(others.iter().map(|node| &*node.name));
        return Finding::ok("members", format!("reachable: {names}"));
    }
    let lost = silent.iter().all(|node| node.state == NodeState::Lost);
    let names = some(silent.iter().map(|node| &*node.name));
    let text = match lost {
        true => format!("no response from {names} (also unreachable from other nodes)"),
        false => format!("no response from {names}"),
    };
    let address = &silent[0].address;
    Finding::problem("members", ErrorCode::NodeNotReady, text).with_fix(format!(
        "check `systemctl status godwit` on that node, and that firewalls allow UDP to and from {address}"
    ))
}

fn versions(nodes: &[Node], usage: &Usage) -> Option<Finding> {
    let is_unsupported = |node: &&Node| {
        let usage = usage.nodes.get(&node.id);
        usage.is_some_and(|usage| usage.feature_level.is_none())
    };
    let names = some(nodes.iter().filter(is_unsupported).map(|node| &*node.name));
    if !names.is_empty() {
        let error = unsupported_daemon(&names);
        let finding = Finding::problem("versions", error.code(), error.message);
        return Some(finding.with_fix(error.fix.unwrap_or_default()));
    }
    let known = nodes.iter().filter_map(|node| {
        let usage = usage.nodes.get(&node.id)?;
        let version = usage.version.as_deref().unwrap_or("an older version");
        let level = usage.supported_level();
        Some((format!("{version} (feature level {level})"), &*node.name))
    });
    let mut by_version = std::collections::BTreeMap::<_, Vec<_>>::new();
    for (version, name) in known {
        by_version.entry(version).or_default().push(name);
    }
    match by_version.len() {
        0 => None,
        1 => Some(Finding::ok("versions", "all nodes run the same version")),
        _ => {
            let parts = by_version.into_iter();
            let parts = parts.map(|(version, names)| format!("{version} on {}", some(names)));
            let text = format!("mixed versions: {}", parts.collect::<Vec<_>>().join("; "));
            Some(Finding::note("versions", text).with_fix(
                "upgrade the nodes one at a time; until then, migration between versions may fail",
            ))
        }
    }
}

/// How far the clock of a node is from that of the node that asked it.
fn apart(usage: &Usage, node: &NodeUsage) -> Option<Duration> {
    let asked = usage.at.0.as_millis();
    let answered = node.clock?.0.as_millis();
    Some(Duration::from_millis(asked.abs_diff(answered)))
}

fn clocks(nodes: &[Node], usage: &Usage) -> Option<Finding> {
    let known = nodes.iter().filter_map(|node| {
        let apart = apart(usage, usage.nodes.get(&node.id)?)?;
        Some((apart, &*node.name))
    });
    let (furthest, _) = known.clone().max()?;
    if furthest < CLOCKS_APART {
        return Some(Finding::ok("clocks", "in sync on all nodes"));
    }
    let wrong = known.filter(|(apart, _)| *apart >= CLOCKS_APART);
    let text = format!(
        "up to {} s of skew from this node: {}",
        furthest.as_secs(),
        some(wrong.map(|(_, name)| name))
    );
    let finding = match furthest < CLOCKS_FAR_APART {
        true => Finding::note("clocks", text),
        false => Finding::problem("clocks", ErrorCode::CertificateInvalid, text),
    };
    Some(finding.with_fix("sudo timedatectl set-ntp true    # run on each of these nodes"))
}

pub(crate) fn latency(slow: &[SlowLink]) -> Option<Finding> {
    let longest = slow.iter().map(|link| link.round_trip_ms).max()?;
    let text = format!("slow round trips to {}", SlowLink::list(slow));
    let limit = MAX_ROUND_TRIP.as_millis();
    Some(match u128::from(longest) <= limit {
        true => Finding::note(
            "latency",
            format!("{text}: replacing a failed leader takes up to 3 s"),
        )
        .with_fix("do not use fast leases in this cluster"),
        false => {
            let text = format!("{text}: at most {limit} ms are supported");
            Finding::problem("latency", ErrorCode::LinkLost, text)
                .with_fix("check the links for congestion, or run a separate cluster at each site")
        }
    })
}

/// The largest packets that the kernel sends to each of the other members, by their names. None is sent.
pub(crate) fn ways(own: &str, nodes: &[Node]) -> Vec<(String, u32)> {
    let others = nodes.iter().filter(|node| node.id != own).take(MAX_WAYS);
    let ways = others.filter_map(|node| Some((node.name.clone(), mtu_to(&node.address)?)));
    ways.collect()
}

fn mtu_to(address: &str) -> Option<u32> {
    path_mtu(address.to_socket_addrs().ok()?.next()?).ok()
}

pub(crate) fn mtu(ways: &[(String, u32)]) -> Option<Finding> {
    let least = ways.iter().map(|(_, mtu)| *mtu).min()?;
    let most = ways.iter().map(|(_, mtu)| *mtu).max()?;
    let narrow = ways.iter().filter(|(_, mtu)| *mtu == least);
    let to = some(narrow.map(|(name, _)| &**name));
    Some(match (least, most) {
        (..LEAST_MTU, _) => {
            let text =
                format!("the path MTU to {to} is {least} bytes; at least {LEAST_MTU} is required");
            Finding::problem("mtu", ErrorCode::LinkLost, text)
                .with_fix("raise the MTU of the interface or tunnel: ip link set DEVICE mtu 1500")
        }
        (least, most) if least < most => {
            let text = format!(
                "{least} bytes to {to}, but up to {most} to other nodes: a lower MTU slows migrations"
            );
            Finding::note("mtu", text)
                .with_fix("set the same MTU on all nodes that share a network")
        }
        (least, _) => Finding::ok("mtu", format!("{least} bytes to all other nodes")),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::finding::State;

    fn nodes(names: &[&str]) -> Vec<Node> {
        let node = |name: &&str| {
            json!({
                "id": name, "name": name, "labels": {}, "revision": 1, "generation": 1,
                "created": "2026-11-20T14:30:00.000Z", "address": "127.0.0.1:7400", "certificate": "",
                "state": "ready", "scheduling": "enabled", "failure_domain": "", "cpus": 1, "used_vcpus": 0,
                "memory_bytes": 1, "used_memory_bytes": 0, "guests": 0, "serves": 0, "cpu_vendor": "",
                "pools": [], "networks": [],
            })
        };
        serde_json::from_value(names.iter().map(node).collect()).unwrap()
    }

    /// What each node told: its version, and the seconds of its clock. The first one asked at second 30.
    fn usage(told: &[(&str, &str, u32)]) -> Usage {
        let nodes = told.iter().map(|(name, version, second)| {
            let clock = format!("2026-11-20T14:30:{second:02}.300Z");
            let usage = json!({"load_permille": 0, "available_bytes": 0, "version": version, "clock": clock, "feature_level": 3});
            ((*name).to_owned(), usage)
        });
        let nodes: serde_json::Map<_, _> = nodes.collect();
        let usage = json!({"type": "usage", "at": "2026-11-20T14:30:30.000Z", "nodes": nodes, "guests": {}});
        serde_json::from_value(usage).unwrap()
    }

    fn found(findings: &[Finding], subject: &str) -> (State, Option<u8>) {
        let named =
            |one: &&Finding| format!("{one:?}").contains(&format!("subject: \"{subject}\""));
        let one = findings.iter().find(named);
        let one = one.unwrap_or_else(|| panic!("{subject}: {findings:?}"));
        (one.state(), one.code())
    }

    #[test]
    fn members_that_answer_with_the_same_version_and_time_are_well() {
        let told = [("a", "1", 30), ("b", "1", 30), ("c", "1", 31)];
        let findings = look("a", &nodes(&["a", "b", "c"]), &usage(&told));
        assert!(findings.len() == 3, "{findings:?}");
        assert!(
            findings.iter().all(|one| one.state() == State::Ok),
            "{findings:?}"
        );
        assert!(look("a", &nodes(&["a"]), &usage(&told[..1])).is_empty());
    }

    #[test]
    fn a_member_that_is_silent_or_old_or_in_another_time_is_told() {
        let told = [("a", "1", 30), ("b", "2", 35)];
        let findings = look("a", &nodes(&["a", "b", "c"]), &usage(&told));
        assert_eq!(found(&findings, "members"), (State::Problem, Some(69)));
        assert_eq!(found(&findings, "versions"), (State::Note, None));
        assert_eq!(found(&findings, "clocks"), (State::Note, None));
        let told = [("a", "1", 30), ("b", "1", 0)];
        let mut usage = usage(&told);
        usage.nodes.get_mut("a").unwrap().jail_lacks = Some(vec!["no user".into()]);
        usage.at = "2026-11-20T14:31:30.000Z".parse().unwrap();
        let findings = look("a", &nodes(&["a", "b"]), &usage);
        assert_eq!(found(&findings, "clocks"), (State::Problem, Some(78)));
        assert_eq!(found(&findings, "jail"), (State::Note, None));
        usage.nodes.get_mut("b").unwrap().feature_level = None;
        let findings = look("a", &nodes(&["a", "b"]), &usage);
        assert_eq!(found(&findings, "versions"), (State::Problem, Some(80)));
    }

    #[test]
    fn the_way_to_other_members_is_wide_enough_or_not() {
        let of = |ways: &[u32]| {
            let ways: Vec<_> = ways.iter().map(|mtu| ("b".to_owned(), *mtu)).collect();
            mtu(&ways).map(|found| found.state())
        };
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[1500, 1500]), Some(State::Ok));
        assert_eq!(of(&[1500, 9000]), Some(State::Note));
        assert_eq!(of(&[1200, 9000]), Some(State::Problem));
        let own = ways("a", &nodes(&["a", "b"]));
        assert!(own[0].0 == "b" && own[0].1 > LEAST_MTU, "{own:?}");
    }

    #[test]
    fn a_slow_link_is_a_note_and_an_unsupported_one_a_problem() {
        let of = |ms: u64| {
            let link = json!({"node": {"id": "b", "name": "b"}, "round_trip_ms": ms});
            latency(&[serde_json::from_value(link).unwrap()]).map(|found| found.state())
        };
        assert!(latency(&[]).is_none());
        assert_eq!(
            [of(250), of(251)],
            [Some(State::Note), Some(State::Problem)]
        );
    }

    #[test]
    fn of_many_names_the_first_are_told() {
        assert_eq!(some(["a", "b"]), "a, b");
        let many = ["x"; 11];
        assert!(some(many).ends_with("x and 3 more"));
    }
}
