//! Follows the first packet of a connection through a firewall table.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The kernel's `NFT_JUMP_STACK_SIZE`.
const MAX_DEPTH: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Table {
    /// `ip`, `ip6` or `inet`.
    pub(super) family: String,
    pub(super) name: String,
    /// The iptables command that manages it, if any.
    pub(super) iptables: Option<&'static str>,
    pub(super) chains: BTreeMap<String, Chain>,
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    /// Empty unless the kernel calls the chain to filter packets.
    pub(super) hook: String,
    pub(super) drops_by_default: bool,
    pub(super) rules: Vec<Rule>,
}

#[derive(Debug)]
pub(super) struct Rule {
    /// Each test, with the result that it must have.
    pub(super) tests: Vec<(Test, bool)>,
    pub(super) action: Action,
}

#[derive(Clone, Debug)]
pub(super) enum Test {
    /// Interface names, which may end with `*`.
    From(Vec<String>),
    To(Vec<String>),
    Protocol(Vec<String>),
    Port(Vec<RangeInclusive<u16>>),
    Bridged,
    /// The result is the same for every new, unmarked unicast connection.
    Constant(bool),
    /// It depends on something else, such as addresses.
    Unknown,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

pub(super) struct Packet<'a> {
    /// The interfaces that it may use. One that a rule matches is enough.
    pub(super) from: &'a [String],
    pub(super) to: &'a [String],
    pub(super) protocol: &'a str,
    pub(super) port: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Accepted,
    /// It is dropped unless a rule with an unknown test accepts it.
    MaybeDropped,
    Dropped,
}

impl Table {
    pub(super) fn verdict(&self, chain: &Chain, packet: &Packet<'_>) -> Verdict {
        let mut may_pass = false;
        let is_accepted = self.walk(chain, packet, 0, &mut may_pass);
        match (is_accepted.unwrap_or(!chain.drops_by_default), may_pass) {
            (true, _) => Verdict::Accepted,
            (false, true) => Verdict::MaybeDropped,
            (false, false) => Verdict::Dropped,
        }
    }

    /// Whether the rules that certainly match accept the packet; `None` if it returns from the chain.
    fn walk(
        &self,
        chain: &Chain,
        packet: &Packet<'_>,
        depth: usize,
        may_pass: &mut bool,
    ) -> Option<bool> {
        let mut may_return = false;
        for rule in &chain.rules {
            let results = || {
                rule.tests
                    .iter()
                    .map(|(test, wanted)| test.has_result(*wanted, packet))
            };
            if results().any(|result| result == Some(false)) {
                continue;
            }
            let is_accepted = match &rule.action {
                Action::Accept => Some(true),
                Action::Drop => Some(false),
                Action::Return => None,
                // Targets such as LOG are not chains.
                Action::Jump(name) | Action::Goto(name) => self
                    .chains
                    .get(name)
                    .filter(|_| depth < MAX_DEPTH)
                    .and_then(|called| self.walk(called, packet, depth + 1, may_pass)),
            };
            if is_accepted.is_none() && matches!(rule.action, Action::Jump(_)) {
                continue;
            }
            if results().all(|result| result.is_some()) {
                *may_pass |= may_return && is_accepted == Some(false);
                return is_accepted;
            }
            *may_pass |= is_accepted == Some(true);
            may_return |= is_accepted.is_none();
        }
        None
    }
}

impl Test {
    fn has_result(&self, wanted: bool, packet: &Packet<'_>) -> Option<bool> {
        let any = |names: &[String], patterns: &[String]| {
            names
                .iter()
                .any(|name| wanted == patterns.iter().any(|pattern| is_match(pattern, name)))
        };
        let result = match self {
            Self::From(patterns) => return Some(any(packet.from, patterns)),
            Self::To(patterns) => return Some(any(packet.to, patterns)),
            Self::Protocol(names) => names.iter().any(|name| name == packet.protocol),
            Self::Port(ranges) => ranges.iter().any(|range| range.contains(&packet.port)),
            Self::Bridged => packet.from == packet.to,
            Self::Constant(result) => *result,
            Self::Unknown => return None,
        };
        Some(result == wanted)
    }
}

fn is_match(pattern: &str, name: &str) -> bool {
    pattern
        .strip_suffix('*')
        .map_or(pattern == name, |start| name.starts_with(start))
}
