//! The queries about a broken checkpoint stream, and a host that loses packets.

use std::time::Duration;

use godwit_control_plane::agent::primary_finding;
use godwit_control_plane::ownership::arbitration::LinkProbe;
use godwit_proto::cluster::Standby;
use godwit_proto::id::GuestId;
use godwit_proto::peer::{StandbyFinding, StandbyQuery};

use crate::Broken;
use crate::host::Key;
use crate::world::{Event, Message, World};

/// When the transport first repeats a lost packet. The time doubles with each further loss.
const RETRANSMISSION: Duration = Duration::from_millis(26);

impl World {
    /// Sends the queries of one end.
    pub(crate) fn arbitrate(&mut self, host: usize, guest: GuestId, standby: &Standby) {
        let key = (guest, standby.epoch);
        let ends = [standby.primary, standby.node].map(|node| self.host_of(node));
        let is_primary = host == ends[0];
        if self.setup.broken == Broken::NoArbiter || !self.truth.holds_lease(standby.primary) {
            let finding = match is_primary {
                true => StandbyFinding::Equal,
                false => StandbyFinding::PrimaryGone,
            };
            return self.send(host, host, Message::Finding(key, finding));
        }
        let links = StandbyQuery::Links {
            primary: standby.primary,
            standby: standby.node,
        };
        for arbiter in (0..self.setup.voters).filter(|voter| !ends.contains(voter)) {
            self.send(host, arbiter, Message::Query(key, links));
        }
        if !is_primary {
            let process = StandbyQuery::Primary(guest, standby.primary_epoch);
            self.send(host, ends[0], Message::Query(key, process));
        }
    }

    pub(crate) fn queried(&mut self, host: usize, from: usize, key: Key, query: StandbyQuery) {
        let (finding, took) = match query {
            StandbyQuery::Primary(guest, epoch) => (
                primary_finding(&self.found(host), guest, epoch),
                Duration::ZERO,
            ),
            StandbyQuery::Links { primary, standby } => {
                self.probe(host, [primary, standby].map(|node| self.host_of(node)))
            }
        };
        if let Some(finding) = finding {
            let delay = took + self.retransmissions(host, from);
            let (from, to, message) = (host, from, Message::Finding(key, finding));
            self.after(delay, Event::Deliver { from, to, message });
        }
    }

    pub(crate) fn record_finding(&mut self, host: usize, key: Key, finding: StandbyFinding) {
        let clock = self.clock(host);
        if let Some(daemon) = &mut self.hosts[host].daemon {
            daemon.agent.record_finding(clock, key, finding);
        }
        self.act(host);
    }

    /// How long packet loss delays a message between two hosts.
    pub(crate) fn retransmissions(&mut self, from: usize, to: usize) -> Duration {
        let is_on_path = |(host, _): &(usize, u64)| from != to && [from, to].contains(host);
        let Some((_, percent)) = self.standbys.lossy.filter(is_on_path) else {
            return Duration::ZERO;
        };
        let losses = (0..8)
            .take_while(|_| self.random.below(100) < percent)
            .count();
        RETRANSMISSION * ((1 << losses) - 1)
    }

    /// Returns the finding, and how long it takes.
    fn probe(&mut self, host: usize, ends: [usize; 2]) -> (Option<StandbyFinding>, Duration) {
        let mut replies = Vec::new();
        for end in ends {
            if !self.reaches(host, end) {
                continue;
            }
            let mut at = Duration::ZERO;
            for _ in 0..LinkProbe::PINGS {
                at += self.between(0, 2);
                at += self.retransmissions(host, end) + self.retransmissions(end, host);
                replies.push((at, end == ends[0]));
            }
        }
        replies.sort_unstable();
        let (mut probe, mut last) = (LinkProbe::default(), Duration::ZERO);
        for (at, is_from_primary) in replies {
            if at <= probe.deadline() {
                probe.reply(is_from_primary, at);
                last = at;
            }
        }
        (probe.finding(), probe.deadline().max(last))
    }
}
