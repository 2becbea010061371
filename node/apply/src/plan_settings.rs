//! Plans a VM's settings. A change that is pending already counts as applied.

use godwit_proto::api::{Guest, PendingChange, PendingStatus};
use godwit_proto::settings::{Kind, Setting, Shown, Values};
use serde::Serialize;
use serde_json::{Value, json};

use crate::change::Change;
use crate::manifest::VmSpec;

/// A VM in a file, and in the cluster.
#[derive(Clone, Copy)]
pub(crate) struct Settings<'a> {
    pub(crate) spec: &'a VmSpec,
    pub(crate) vm: &'a Guest,
}

impl Settings<'_> {
    /// Notes and returns the settings that have to be requested. `is_live` says whether the VM runs meanwhile.
    pub(crate) fn changes(self, change: &mut Change<'_>, is_live: bool) -> Values {
        let (document, mut changes) = (json!(self.vm), Values::default());
        let shown = Shown(&document);
        for (setting, wanted) in self.spec.settings.of_vm() {
            let (name, now, pending) = (setting.name, shown.value(setting), shown.pending(setting));
            if setting.kind == Kind::Labels {
                for (key, value) in wanted.as_object().into_iter().flatten() {
                    let pending = pending.as_ref().map(|labels| labels[key].clone());
                    if self
                        .compare(
                            change,
                            &format!("{name}.{key}"),
                            Some(value),
                            &now[key],
                            pending,
                        )
                        .is_some()
                    {
                        changes.merge(setting, json!({key: value}));
                    }
                }
                continue;
            }
            // A value that is met is compared in the spelling of the API.
            let spelled = pending
                .iter()
                .chain([&now])
                .find(|value| shown.is_met(setting, wanted, value, is_live))
                .cloned();
            if self
                .compare(
                    change,
                    name,
                    spelled.or(Some(wanted.clone())),
                    &now,
                    pending,
                )
                .is_some()
            {
                changes.insert(name, wanted.clone());
            }
        }
        let mut repeat_with = |name: &str, cause: &str| {
            let setting = Setting::of_vms().find(|setting| setting.name == name);
            if let (Some(setting), Some(value), Some(_)) =
                (setting, self.spec.settings.get(name), changes.get(cause))
            {
                changes.merge(setting, value.clone());
            }
        };
        // The API rejects a file that turns failover off but keeps the standby, or that has both firmware and a kernel.
        repeat_with("standby", "failover");
        for name in ["boot.kernel", "boot.initrd", "boot.cmdline"] {
            repeat_with(name, "firmware");
        }
        // An export shows automatic queues as their number.
        if !is_live {
            repeat_with("queues", "vcpus");
        }
        changes
    }

    /// The vCPUs and the memory that the VM has at its next start.
    pub(crate) fn latest_size(self) -> (u32, u64) {
        match &self.vm.pending {
            Some(pending) => (pending.vcpus, pending.memory_bytes),
            None => (self.vm.vcpus, self.vm.memory_bytes),
        }
    }

    /// Notes and returns the `wanted` value, if it has to be requested.
    pub(crate) fn compare<T: Serialize>(
        self,
        change: &mut Change<'_>,
        field: &str,
        wanted: Option<T>,
        now: &Value,
        pending: Option<Value>,
    ) -> Option<T> {
        let wanted = wanted?;
        let value = json!(wanted);
        let status = self.vm.pending.as_ref().map(|pending| pending.status);
        let from = match pending.filter(|pending| pending != now) {
            // An export shows the value from before the pending change, and must not cancel it.
            Some(_) if value == *now && self.spec.has_pending => return None,
            Some(pending) if pending != value || status != Some(PendingStatus::Failed) => pending,
            _ => now.clone(),
        };
        if from == value {
            return None;
        }
        change.note(field, &from, &value);
        Some(wanted)
    }

    /// The pending value of a setting.
    pub(crate) fn pending<T: Serialize>(
        self,
        setting: impl FnOnce(&PendingChange) -> Option<T>,
    ) -> Option<Value> {
        setting(self.vm.pending.as_ref()?).map(|value| json!(value))
    }
}
