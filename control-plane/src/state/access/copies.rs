//! Lets a member copy a VM to which an operator has given more than members can (ACC-32).

use godwit_proto::cluster::{
    AccessRole, FailoverPolicy, Grant, GuestOptions, GuestPreferences, GuestTemplate, Labels,
    Network, NewGuest, NicFilter, PublishedPort, ResourceLimits, RuleKind,
};

use super::effects::MAX_MEMBER_GRACE;
use crate::state::State;

impl State {
    /// Removes from a clone or a restored VM what `grants` do not allow, and returns a warning for each part. The copy keeps
    /// every restriction of the original.
    pub fn limit_copy(&self, grants: &[Grant], new: &mut NewGuest) -> Vec<String> {
        if Grant::role_in(grants, None) >= Some(AccessRole::Operator) {
            return Vec::new();
        }
        let mut lost = self.limit_labels(new);
        lost.extend(self.limit_nics(&mut new.template));
        let tuning = &mut new.tuning;
        lost.extend(std::mem::take(&mut tuning.pinned).then(|| "pinning".into()));
        lost.extend(
            tuning
                .start_priority
                .take()
                .map(|priority| format!("start priority {priority}")),
        );
        if tuning.limits.cpu_weight > ResourceLimits::DEFAULT_CPU_WEIGHT {
            lost.push(format!(
                "CPU weight {}",
                std::mem::take(&mut tuning.limits.cpu_weight)
            ));
        }
        if let FailoverPolicy::Restart {
            priority: priority @ 1..,
        } = new.failover
        {
            new.failover = FailoverPolicy::Restart { priority: 0 };
            lost.push(format!("failover priority {priority}"));
        }
        let warn = |part| {
            format!(
                "VM {} does not get {part}, which needs an operator of the cluster",
                new.name
            )
        };
        lost.into_iter().map(warn).collect()
    }

    fn limit_labels(&self, new: &mut NewGuest) -> Vec<String> {
        let before = new.options.with_labels(&new.labels).into_owned();
        let longest = MAX_MEMBER_GRACE.as_secs().to_string();
        let kept = before
            .iter()
            .filter(|(key, value)| PublishedPort::from_label(key, value).is_none());
        let mut labels: Labels = kept
            .map(|(key, value)| match key {
                GuestPreferences::GRACE_LABEL
                    if GuestPreferences::parse_grace(value) > Some(MAX_MEMBER_GRACE) =>
                {
                    (key, longest.as_str())
                }
                _ => (key, value),
            })
            .collect();
        for rule in self
            .rules()
            .filter(|rule| !matches!(rule.kind, RuleKind::NodeAffinity { .. }))
        {
            if labels.matches(&rule.guests) {
                labels = labels
                    .iter()
                    .filter(|(key, _)| rule.guests.value(key).is_none())
                    .collect();
            }
        }
        // A lost label may also have kept the VM on certain nodes.
        let remaining: Vec<&Labels> = self.required_node_labels(&labels).collect();
        let lifted = self
            .required_node_labels(&before)
            .filter(|nodes| !remaining.contains(nodes));
        new.template.node_selector = new
            .template
            .node_selector
            .iter()
            .chain(lifted.flat_map(Labels::iter))
            .collect();

        let changed = before
            .iter()
            .filter(|(key, value)| labels.value(key) != Some(*value));
        let mut lost: Vec<String> = changed
            .map(|(key, value)| format!("the label {key}={value}"))
            .collect();
        if self.is_filtered(&new.name, &before) && !self.is_filtered(&new.name, &labels) {
            lost.push("any security group without those labels".into());
        }
        (new.labels, new.options) = GuestOptions::split(labels);
        lost
    }

    fn limit_nics(&self, template: &mut GuestTemplate) -> Vec<String> {
        const FILTERED: NicFilter = NicFilter {
            anti_spoofing: true,
            host_isolation: true,
        };
        let (mut lost, count) = (Vec::new(), template.networks.len());
        let devices = template.devices().unwrap_or_default().to_vec();
        template.networks.retain_mut(|nic| {
            let is_nat = self
                .network(nic.network)
                .is_some_and(|network| network.bridge == Network::NAT_BRIDGE);
            if !is_nat {
                lost.push(format!("NIC {} on a bridged network", nic.id));
            } else if std::mem::replace(&mut nic.filter, FILTERED) != FILTERED {
                lost.push(format!("the exemption of NIC {} from its filters", nic.id));
            }
            is_nat
        });
        if template.networks.len() < count {
            template.slots = template.device_set().keep(&devices).unwrap_or_default();
        }
        lost
    }
}
