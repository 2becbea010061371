//! The one CPU baseline of a cluster below feature level 5. Released logs must replay with these results.

use godwit_proto::cluster::{CpuBaseline, CpuFeatures, NodeProcessor, NodeReport, ObjectRef};
use godwit_proto::id::BaselineId;

use super::{Context, Refusal, State};

impl State {
    /// The new baseline once a node is a member, if it changes. From feature level 5, only the first host sets it.
    pub(super) fn single_baseline_with(
        &mut self,
        context: &Context<'_>,
        report: &NodeReport,
        lower: bool,
    ) -> Result<Option<BaselineId>, Refusal> {
        if self.has_level_5() && self.settings.baseline.is_some() {
            return Ok(None);
        }
        let has_lost_kvm =
            self.node(report.id).is_some() && report.cpu.processor != NodeProcessor::Kvm;
        let features = match self.baseline_with(report, lower) {
            // It stays a member, and gets no guest that needs more than it has.
            Err(Refusal::BelowBaseline { .. }) if has_lost_kvm => None,
            features => features?,
        };
        features
            .map(|features| self.intern(context, &features))
            .transpose()
    }

    /// The CPU features that new guests are promised once the node is a member: those that all
    /// members have. The set shrinks automatically as long as no guest was promised more.
    fn baseline_with(
        &self,
        report: &NodeReport,
        lower: bool,
    ) -> Result<Option<CpuFeatures>, Refusal> {
        if report.cpu.witness {
            return Ok(None);
        }
        let theirs = &report.cpu.features;
        let current = self.settings.baseline.and_then(|id| self.baseline(id));
        let Some(CpuBaseline {
            features: current,
            id,
        }) = current
        else {
            return Ok(Some(theirs.clone()));
        };
        let missing = current.missing_in(theirs);
        if missing.is_empty() {
            return Ok(None);
        }
        let common = current.common(theirs);
        let is_promised = || self.guests.iter().any(|guest| guest.baseline == Some(*id));
        match common.filter(|_| lower || !is_promised()) {
            Some(common) => Ok(Some(common)),
            None => Err(Refusal::BelowBaseline {
                name: report.name.clone(),
                missing,
                can_lower: current.common(theirs).is_some(),
            }),
        }
    }

    pub(super) fn raise_single_baseline(
        &mut self,
        context: &Context<'_>,
    ) -> Result<ObjectRef, Refusal> {
        let features: Vec<_> = self.hosts().map(|node| &node.cpu.features).collect();
        let Some((first, rest)) = features.split_first() else {
            return Err(Refusal::invalid(
                "CPU baseline",
                "cannot be computed: the cluster has no nodes",
            ));
        };
        let common = rest
            .iter()
            .try_fold((*first).clone(), |common, theirs| common.common(theirs));
        let Some(common) = common else {
            return Err(Refusal::invalid(
                "CPU baseline",
                "cannot be computed: the nodes have different CPU vendors",
            ));
        };
        let id = self.intern(context, &common)?;
        self.settings.baseline = Some(id);
        self.settings.meta.revision = context.revision;
        self.changed(context, ObjectRef::Settings);
        let message =
            "the CPU baseline for new VMs was set to the features that all nodes support".into();
        Ok(self.updated(context, ObjectRef::Settings, message))
    }
}
