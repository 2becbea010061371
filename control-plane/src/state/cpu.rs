//! Gives a VM its CPU features when it starts, and notices hosts that lose theirs (CLU-36).

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    CpuBaseline, CpuChoice, CpuFeatures, CpuGrouping, Guest, Node, NodeReport, ObjectRef,
    VmSnapshot, limits,
};
use godwit_proto::id::{BaselineId, NodeId};

use super::{Context, Refusal, State};
use crate::feature_level::list;
use crate::scheduler::{baseline_of, boot_cpu, cpu_groups, generation};

/// Baselines that VMs may rely on, each with a host that has it.
pub(super) type Promises = Vec<(NodeId, CpuFeatures)>;

impl State {
    /// The CPU features that a new guest is promised before its first start.
    pub(super) fn promised(&self, cpu: CpuChoice) -> Option<BaselineId> {
        let is_promised = cpu == CpuChoice::Cluster && !self.has_level_5();
        self.settings.baseline.filter(|_| is_promised)
    }

    /// Chooses the CPU of a VM that starts on `node`, or gives it that of the memory that it resumes.
    pub(super) fn assign_cpu(
        &mut self,
        context: &Context<'_>,
        guest: &mut Guest,
        node: NodeId,
        resumed: Option<&VmSnapshot>,
    ) -> Result<(), Refusal> {
        let host = self.nodes.want(node)?;
        let saved = resumed.and_then(|snapshot| snapshot.boot_cpu);
        guest.boot_cpu = saved.or_else(|| boot_cpu(self, guest.template.cpu, host));
        if guest.baseline.is_some() && (resumed.is_some() || !self.has_level_5()) {
            return Ok(());
        }
        let features = match guest.template.cpu {
            CpuChoice::Cluster if self.has_level_5() => baseline_of(self, host),
            CpuChoice::Host => host.cpu.features.clone(),
            choice => {
                guest.baseline = self.promised(choice);
                return Ok(());
            }
        };
        let last = guest.baseline.and_then(|id| self.baseline(id));
        let lost = last.map_or_else(Vec::new, |last| last.features.missing_in(&features));
        guest.baseline = Some(self.intern(context, &features)?);
        if !lost.is_empty() {
            let lost = list(&Vec::from_iter(lost.iter().map(String::as_str)));
            let message = format!("the CPU of VM {} no longer has {lost}", guest.meta.name);
            self.updated(context, ObjectRef::Guest(guest.id), message);
        }
        Ok(())
    }

    /// The baselines that the CPU in `report` could lower. The first is the node's own, if it is a member.
    pub(super) fn promises_before(&self, report: &NodeReport) -> Promises {
        let known = self.node(report.id);
        let is_same = |node: &Node| {
            (&node.cpu.features, node.cpu.level) == (&report.cpu.features, report.cpu.level)
                && node.cpu.processor == report.cpu.processor
        };
        if !self.has_level_5()
            || report.cpu.witness
            || known.is_some_and(is_same)
            || self.guests.iter().all(|guest| guest.baseline.is_none())
        {
            return Vec::new();
        }
        let own = known.map(|node| (node.id, baseline_of(self, node)));
        let groups = cpu_groups(self).into_iter();
        let others = groups.filter_map(|(baseline, nodes)| {
            let mut nodes = nodes
                .into_iter()
                .filter(|node| node.missed_baseline.is_none());
            Some((nodes.find(|node| node.id != report.id)?.id, baseline))
        });
        own.into_iter().chain(others).collect()
    }

    /// After a node's report: records the baseline that its CPU falls short of, unless the administrator accepts that.
    pub(super) fn check_promises(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
        promises: Promises,
        is_accepted: bool,
    ) {
        let Some(node) = self
            .node(id)
            .filter(|node| self.has_level_5() && !node.is_witness())
        else {
            return;
        };
        let is_lacking = |baseline: &CpuFeatures| falls_short(node, baseline);
        let earlier = node
            .missed_baseline
            .as_deref()
            .filter(|baseline| is_lacking(baseline));
        let broken = promises.into_iter().find(|(host, baseline)| {
            let now = self.node(*host).map(|host| baseline_of(self, host));
            is_lacking(baseline) && now.is_some_and(|now| !baseline.missing_in(&now).is_empty())
        });
        let missed = earlier.cloned().or(broken.map(|(_, baseline)| baseline));
        let is_older = self.hosts().any(|other| is_newer(other, node));
        self.set_missed_baseline(context, id, missed.filter(|_| !is_accepted));
        if is_accepted && is_older {
            self.group_by_vendor(context);
        }
    }

    pub(super) fn raise_baseline(&mut self, context: &Context<'_>) -> Result<ObjectRef, Refusal> {
        if !self.has_level_5() {
            return self.raise_single_baseline(context);
        }
        for id in Vec::from_iter(self.hosts().map(|node| node.id)) {
            self.set_missed_baseline(context, id, None);
        }
        let message = "the CPU baselines were set from the current CPUs of all nodes".into();
        Ok(self.updated(context, ObjectRef::Settings, message))
    }

    /// At the upgrade to feature level 5: keeps VMs able to migrate wherever they could before.
    pub(super) fn adopt_single_baseline(&mut self, context: &Context<'_>) {
        let Some(baseline) = self
            .settings
            .baseline
            .and_then(|id| self.baseline(id))
            .cloned()
        else {
            return;
        };
        let (able, below): (Vec<_>, Vec<_>) = self
            .hosts()
            .partition(|node| !falls_short(node, &baseline.features));
        let is_mixed = able
            .iter()
            .any(|one| able.iter().any(|other| is_newer(one, other)));
        for id in Vec::from_iter(below.iter().map(|node| node.id)) {
            self.set_missed_baseline(context, id, Some(baseline.features.clone()));
        }
        if is_mixed {
            self.group_by_vendor(context);
        }
    }

    fn set_missed_baseline(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
        missed: Option<CpuFeatures>,
    ) {
        let node = self.node(id);
        if let Some(node) = node.filter(|node| node.missed_baseline.as_deref() != missed.as_ref()) {
            let mut node = node.clone();
            node.missed_baseline = missed.map(Box::new);
            self.put_node(context, node);
        }
    }

    fn group_by_vendor(&mut self, context: &Context<'_>) {
        if self.settings.cpu_grouping != CpuGrouping::Vendor {
            self.settings.cpu_grouping = CpuGrouping::Vendor;
            self.settings.meta.revision = context.revision;
            self.index
                .inventory
                .configure(&self.settings, self.nodes.iter());
            self.changed(context, ObjectRef::Settings);
        }
    }

    /// The id of a set of CPU features. When there are too many sets, those that no guest was
    /// promised are removed.
    pub(super) fn intern(
        &mut self,
        context: &Context<'_>,
        features: &CpuFeatures,
    ) -> Result<BaselineId, Refusal> {
        let same = |baseline: &&CpuBaseline| baseline.features == *features;
        if let Some(known) = self.baselines.values().find(same) {
            return Ok(known.id);
        }
        if self.baselines.len() >= limits::MAX_BASELINES {
            let used = self.guests.iter().filter_map(|guest| guest.baseline);
            let snapshots = self.objects::<VmSnapshot>().filter(|_| self.has_level_5());
            let saved = snapshots.filter_map(|snapshot| snapshot.memory.and(snapshot.baseline));
            let used: BTreeSet<_> = used.chain(saved).chain(self.settings.baseline).collect();
            let unused = self.baselines.keys().copied();
            let unused: Vec<_> = unused.filter(|id| !used.contains(id)).collect();
            if unused.is_empty() {
                return Err(Refusal::Limit {
                    what: "CPU baselines",
                    max: limits::MAX_BASELINES,
                });
            }
            for id in unused {
                self.baselines.remove(&id);
                self.index.inventory.remove_baseline(id);
                self.deleted(context, ObjectRef::Baseline(id));
            }
        }
        let id = self.last_baseline.next();
        self.last_baseline = id;
        let baseline = CpuBaseline {
            id,
            features: features.clone(),
        };
        let inventory = &mut self.index.inventory;
        inventory.add_baseline(&baseline, self.nodes.iter());
        self.baselines.insert(id, baseline);
        self.changed(context, ObjectRef::Baseline(id));
        Ok(id)
    }
}

/// A CPU of another vendor is no accident, and joins that vendor's group.
fn falls_short(node: &Node, baseline: &CpuFeatures) -> bool {
    let features = &node.cpu.features;
    features.vendor == baseline.vendor && !baseline.missing_in(features).is_empty()
}

fn is_newer(node: &Node, than: &Node) -> bool {
    node.cpu.features.vendor == than.cpu.features.vendor && generation(node) > generation(than)
}
