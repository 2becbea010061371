//! The filters of a tap that depend on the cluster's state.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use godwit_system::ebpf::load_classifier;

use super::bpf::{self, ACCEPT, CONTINUE, Condition, Instruction};
use super::groups::{self, BUDGET, MAX_PROGRAMS, Part, Rules};
use super::netlink::{Link, RuleStages, Stage};
use super::projects::{self, End, Subnet};
use super::{Separation, broadcasts, exempt, flows, foreign_sources, vlan};

/// What a NIC may exchange with others. The default restricts nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Whether it is on a NAT network.
    pub is_nat: bool,
    /// Its address there, if it may also send from others.
    pub unenforced_address: Option<Ipv4Addr>,
    /// Its separation from other NAT networks, if there are any.
    pub separation: Option<Arc<Separation>>,
    /// Its isolation from other projects on a NAT network.
    pub isolation: Isolation,
    /// What it accepts, if a security group selects its VM.
    pub rules: Option<Arc<Rules>>,
    /// What it may send, if one of those groups has an outbound rule. It needs `tracking`.
    pub outbound: Option<Arc<Rules>>,
    /// How the replies to its UDP packets are recognized.
    pub tracking: Tracking,
    /// Its VLAN on a bridged network.
    pub vlan: Option<u16>,
}

/// How a NIC with security groups recognizes UDP replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Tracking {
    /// By their high port. An older version can take over such a tap.
    #[default]
    Off,
    /// By either, because the VM has flows from before the tracking began.
    Learning,
    /// By their flow.
    On,
}

/// The programs of one direction, for the stages of the same names.
#[derive(Default)]
pub(super) struct RulePrograms {
    pub(super) exempt: Vec<Vec<Instruction>>,
    pub(super) rules: Vec<Vec<Instruction>>,
    pub(super) replies: Vec<Vec<Instruction>>,
}

/// How a NIC is isolated from the VMs of other projects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Not at all.
    #[default]
    None,
    /// It gets no unicast frames for other NICs. The filters of the other projects do the rest.
    Unicast,
    /// It exchanges frames only with the hosts, the outside, and the VMs with these numbers.
    Project(Subnet, Arc<BTreeSet<u16>>),
}

impl Policy {
    /// Whether it keeps any frame from the VM, or the VM from any peer.
    #[must_use]
    pub fn restricts(&self) -> bool {
        self.separation.is_some()
            || self.isolation != Isolation::None
            || self.rules.is_some()
            || self.vlan.is_some()
    }

    /// Applies what differs from `old` to the tap of the NIC with the address `mac`. Without `old`, the tap may have any
    /// policy. During the change, a frame passes only if the old or the new filter of each kind allows it.
    ///
    /// # Errors
    /// The tap is missing, the kernel lacks `sch_ingress`, `cls_bpf` or (for a VLAN or tracking) eBPF, or this process lacks the
    /// privilege.
    pub fn apply(&self, tap: &str, mac: [u8; 6], old: Option<&Self>) -> io::Result<()> {
        if old == Some(self) {
            return Ok(());
        }
        let link = Link::open(tap)?;
        if self.is_nat && old.is_none_or(|old| !old.is_nat) {
            link.set_mtu(crate::bridge::PORT_MTU)?;
            let limited = link
                .add_qdisc()
                .and_then(|()| link.set_loaded(Stage::BROADCASTS, &broadcasts::load()?));
            if let Err(error) = limited {
                tracing::warn!(%error, tap, "cannot limit a VM's broadcasts, which needs Linux 5.8 with sch_ingress and cls_bpf");
            }
        }
        if self.unenforced_address != old.and_then(|old| old.unenforced_address) {
            let tagged = link
                .add_qdisc()
                .and_then(|()| match self.unenforced_address {
                    Some(own) => {
                        link.set_loaded(Stage::FOREIGN_SOURCES, &foreign_sources::load(own)?)
                    }
                    None => link.set(Stage::FOREIGN_SOURCES, &[]),
                });
            if let Err(error) = tagged {
                tracing::warn!(%error, tap, "cannot limit a VM's connections from other addresses, which needs sch_ingress and cls_bpf");
            }
        }
        if self.restricts() {
            link.add_qdisc()?;
        }
        if old.is_none_or(|old| old.vlan != self.vlan) {
            let stages = [Stage::UNTAG, Stage::TAG];
            for (stage, program) in stages.into_iter().zip([vlan::untag, vlan::tag]) {
                match self.vlan {
                    Some(id) => link.set_loaded(stage, &load_classifier(&program(id))?)?,
                    None => link.set(stage, &[])?,
                }
            }
            self.vlan.map_or(Ok(()), |id| link.allow_vlan(id))?;
        }
        if old.is_none_or(|old| {
            (&old.separation, &old.isolation) != (&self.separation, &self.isolation)
        }) {
            let mut programs = self.isolation.programs(mac);
            // As the first, it is added last and removed first, so that no program changes its place unchecked.
            for (all, first) in programs
                .iter_mut()
                .zip(self.separation.iter().flat_map(|one| one.programs(mac)))
            {
                all.insert(0, first);
            }
            link.set(Stage::SOURCES, &programs[0])?;
            link.set(Stage::DESTINATIONS, &programs[1])?;
        }
        if old.is_none_or(|old| {
            (&old.rules, &old.outbound, old.tracking)
                != (&self.rules, &self.outbound, self.tracking)
        }) {
            self.apply_rules(&link, tap)?;
        }
        Ok(())
    }

    fn apply_rules(&self, link: &Link, tap: &str) -> io::Result<()> {
        let [inbound, outbound] = self.rule_programs().map(|mut programs| {
            for all in programs.iter_mut().flat_map(|found| [&mut found.rules, &mut found.replies]) {
                if all.len() > MAX_PROGRAMS {
                    all.truncate(MAX_PROGRAMS);
                    tracing::warn!(tap, "a VM's security groups are too large, so some traffic that they allow is dropped; use fewer peers");
                }
            }
            programs
        });
        if let Some(programs) = inbound.as_ref().filter(|_| self.tracking == Tracking::Off) {
            link.set(Stage::INBOUND.exempt, &programs.exempt)?;
            let allowed = link.set(Stage::INBOUND.rules, &programs.rules);
            // Even after a failure, so that the VM is not left open.
            return link.set(Stage::DENY_UNTRACKED, &deny()).and(allowed);
        }
        link.set(Stage::UNRECORDED, &self.reply_programs())?;
        let sent = set_direction(
            link,
            &Stage::OUTBOUND,
            Stage::INBOUND.record,
            outbound.as_ref(),
        );
        if inbound.is_none() {
            link.set(Stage::DENY_UNTRACKED, &[])?;
        }
        set_direction(
            link,
            &Stage::INBOUND,
            Stage::OUTBOUND.record,
            inbound.as_ref(),
        )?;
        link.set(Stage::DENY_UNTRACKED, &[]).and(sent)
    }

    /// Match what the VM sends to a peer whom a rule admits. A flow would keep admitting that peer after the rule is removed.
    fn reply_programs(&self) -> Vec<Vec<Instruction>> {
        let rules = self.rules.iter().filter(|_| self.outbound.is_none());
        let all = rules.flat_map(|rules| {
            groups::programs(
                rules,
                End::Destination,
                Part::Datagrams(Condition::All(Vec::new())),
            )
        });
        all.take(MAX_PROGRAMS).collect()
    }

    /// The programs for frames to the VM and from it, if those are restricted. A stage has one too many if it is too large.
    pub(super) fn rule_programs(&self) -> [Option<RulePrograms>; 2] {
        let Some(inbound) = self.rules.as_deref() else {
            return [None, None];
        };
        let compile = |parts: &[(&Rules, End, Part)]| {
            let all = parts
                .iter()
                .flat_map(|(rules, end, part)| groups::programs(rules, *end, part.clone()));
            Vec::from_iter(all.take(MAX_PROGRAMS + 1))
        };
        let open = (self.tracking != Tracking::On).then(|| exempt::client_ports(inbound));
        let mut received = vec![(inbound, End::Source, Part::Requests)];
        let tracked = || Part::Datagrams(Condition::All(Vec::new()));
        let Some(outbound) = self.outbound.as_deref() else {
            let programs = RulePrograms {
                exempt: vec![exempt::inbound(false, open)],
                rules: compile(&received),
                replies: vec![bpf::compile_with(
                    &Condition::All(Vec::new()),
                    ACCEPT,
                    CONTINUE,
                )],
            };
            return [Some(programs), None];
        };
        received.push((outbound, End::Source, Part::Replies));
        let mut sent = vec![
            (outbound, End::Destination, Part::Requests),
            (inbound, End::Destination, Part::Replies),
        ];
        if let Some(open) = open {
            received.push((
                outbound,
                End::Source,
                Part::Datagrams(exempt::udp_port(2, open)),
            ));
            sent.push((inbound, End::Destination, Part::NamedDatagrams));
        }
        [
            (
                exempt::inbound(true, None),
                received,
                (outbound, End::Source, tracked()),
            ),
            (
                exempt::outbound(),
                sent,
                (inbound, End::Destination, tracked()),
            ),
        ]
        .map(|(exempt, rules, replies)| {
            Some(RulePrograms {
                exempt: vec![exempt],
                rules: compile(&rules),
                replies: compile(&[replies]),
            })
        })
    }
}

/// Restricts one direction, or lifts that. `record` is the stage of the other one that records its flows.
fn set_direction(
    link: &Link,
    stages: &RuleStages,
    record: Stage,
    programs: Option<&RulePrograms>,
) -> io::Result<()> {
    let Some(programs) = programs else {
        let all = [
            stages.deny,
            stages.gate,
            stages.replies,
            stages.rules,
            stages.exempt,
            record,
        ];
        return all.into_iter().try_for_each(|stage| link.set(stage, &[]));
    };
    let allow = || {
        let all = programs.exempt.iter().chain(&programs.rules);
        link.set(stages.rules, &bpf::join(all, BUDGET))?;
        link.set(stages.exempt, &[])?;
        // The flows outlast changes of the rules, and restarts of the daemon.
        if link.loaded(stages.gate)?.is_none() {
            let [recorder, gate] = flows::load()?;
            link.set_loaded(record, &recorder)?;
            link.set_loaded(stages.gate, &gate)?;
        }
        link.set(stages.replies, &programs.replies)
    };
    let allowed = allow();
    // Even after a failure, so that the VM is not left open.
    link.set(stages.deny, &deny()).and(allowed)
}

fn deny() -> [Vec<Instruction>; 1] {
    [bpf::compile(&Condition::Any(Vec::new()))]
}

impl Isolation {
    /// The programs for frames to the VM, and those for frames from it.
    pub(super) fn programs(&self, mac: [u8; 6]) -> [Vec<Vec<Instruction>>; 2] {
        match self {
            Self::None => [Vec::new(), Vec::new()],
            Self::Unicast => [vec![bpf::compile(&projects::is_for(mac))], Vec::new()],
            Self::Project(subnet, members) => [
                projects::sources(mac, subnet, members),
                projects::destinations(subnet, members),
            ],
        }
    }
}
