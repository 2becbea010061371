//! The filters of a tap that depend on the cluster's state.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use godwit_system::ebpf::load_classifier;

use super::bpf::{self, Condition, Instruction};
use super::groups::{self, MAX_PROGRAMS, Rules};
use super::netlink::{Link, Stage};
use super::projects::{self, Subnet};
use super::vlan;

/// What a NIC may exchange with others. The default restricts nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Its isolation on the NAT network.
    pub isolation: Isolation,
    /// What it accepts, if a security group selects its VM.
    pub rules: Option<Arc<Rules>>,
    /// Its VLAN on a bridged network.
    pub vlan: Option<u16>,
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
    /// Applies what differs from `old` to the tap of the NIC with the address `mac`. Without `old`, the tap may have any
    /// policy. During the change, a frame passes only if the old or the new filter of each kind allows it.
    ///
    /// # Errors
    /// The tap is missing, the kernel lacks `sch_ingress`, `cls_bpf` or (for a VLAN) eBPF, or this process lacks the
    /// privilege.
    pub fn apply(&self, tap: &str, mac: [u8; 6], old: Option<&Self>) -> io::Result<()> {
        if old == Some(self) {
            return Ok(());
        }
        let link = Link::open(tap)?;
        if *self != Self::default() {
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
        if old.is_none_or(|old| old.isolation != self.isolation) {
            let [sources, destinations] = self.isolation.programs(mac);
            link.set(Stage::SOURCES, &sources)?;
            link.set(Stage::DESTINATIONS, &destinations)?;
        }
        if old.is_none_or(|old| old.rules != self.rules) {
            self.apply_rules(&link, tap)?;
        }
        Ok(())
    }

    fn apply_rules(&self, link: &Link, tap: &str) -> io::Result<()> {
        let Some(rules) = &self.rules else {
            let stages = [Stage::DENY, Stage::RULES, Stage::REPLIES];
            return stages
                .into_iter()
                .try_for_each(|stage| link.set(stage, &[]));
        };
        let mut programs = groups::programs(rules);
        let fitting: Vec<_> = programs.by_ref().take(MAX_PROGRAMS).collect();
        if programs.next().is_some() {
            tracing::warn!(
                tap,
                "a VM's security groups are too large, so some traffic that they allow is dropped; use fewer sources"
            );
        }
        link.set(Stage::REPLIES, &[groups::replies(rules)])?;
        let allowed = link.set(Stage::RULES, &fitting);
        // Even after a failure, so that the VM is not left open.
        link.set(Stage::DENY, &[bpf::compile(&Condition::Any(Vec::new()))])?;
        allowed
    }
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
