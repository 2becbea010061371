//! Reads settings from the document of a VM, which omits defaults and shows what is in effect.

use serde_json::Value;

use super::{Kind, Setting, field};
use crate::cluster::PortMapping;
use crate::device::Queues;
use crate::hardware::MEMORY_SECTION_BYTES;

/// An [`api::Guest`](crate::api::Guest) as JSON, from this version or an earlier one.
#[derive(Clone, Copy, Debug)]
pub struct Shown<'a>(pub &'a Value);

impl Shown<'_> {
    /// The value that is in effect.
    #[must_use]
    pub fn value(self, setting: &Setting) -> Value {
        let vm = self.0;
        match (setting.name, at(vm, setting.name)) {
            ("standby", status) => status.is_object().into(),
            ("queues", Value::Null) => 1.into(),
            ("hardware.uuid", Value::Null) => vm["id"].clone(),
            ("boot_order", _) => {
                let disks = vm["disks"].as_array().into_iter().flatten();
                field::order(disks.filter_map(|disk| disk["id"].as_str()))
            }
            (_, Value::Null) if setting.is_declared_only() => setting.default_value(),
            (_, Value::Null) => setting.kind.omitted(),
            (_, value) => value.clone(),
        }
    }

    /// The value at the VM's next start, if that is another one.
    #[must_use]
    pub fn pending(self, setting: &Setting) -> Option<Value> {
        let (pending, name) = (&self.0["pending"], setting.name);
        let declared = pending.pointer(&format!("/settings/{}", name.replace('.', "/")));
        let released = Some(at(pending, name)).filter(|value| !value.is_null());
        let value = declared.or(released)?;
        (*value != self.value(setting)).then(|| value.clone())
    }

    /// Whether asking for `wanted` gives the `shown` value. `is_live` says whether the VM keeps running.
    #[must_use]
    pub fn is_met(self, setting: &Setting, wanted: &Value, shown: &Value, is_live: bool) -> bool {
        let vm = self.0;
        let number = |value: &Value| value.as_u64().unwrap_or_default();
        let (most, has) = (number(wanted), number(shown));
        let is_in_effect = *shown == self.value(setting);
        // A running VM shows the maxima and the queues that it got at its start.
        let is_derived =
            is_in_effect && vm["node"].is_object() && vm["hardware"]["hot_plug"] == true;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        wanted == shown
            || match (setting.name, setting.kind) {
                ("hardware.max_vcpus", _) if is_derived => {
                    most == 0 || has == most.max(number(&vm["vcpus"]))
                }
                ("hardware.max_memory_bytes", _) if is_derived => {
                    let least = most.max(number(&vm["memory_bytes"]));
                    most == 0 || (least..least.saturating_add(MEMORY_SECTION_BYTES)).contains(&has)
                }
                ("queues", _) if is_in_effect && *wanted == 0 => {
                    is_live || has == u64::from(Queues::PerVcpu.count(number(&vm["vcpus"]) as u32))
                }
                ("hardware.uuid", _) => {
                    let or_id = |uuid: &Value| {
                        uuid.as_str()
                            .filter(|one| !one.is_empty())
                            .or(vm["id"].as_str())
                            .map(str::to_ascii_lowercase)
                    };
                    or_id(wanted) == or_id(shown)
                }
                ("ports", _) => {
                    PortMapping::parse_list(&text(wanted)) == PortMapping::parse_list(&text(shown))
                }
                // An empty command line differs from the default one.
                ("boot.cmdline", _) => false,
                (_, Kind::Text) => text(wanted) == text(shown),
                (_, Kind::Order) => {
                    wanted == "" || (text(shown) + ",").starts_with(&(text(wanted) + ","))
                }
                (_, Kind::Failover) => {
                    let priority =
                        |policy: &Value| policy.get("restart").map(|one| number(&one["priority"]));
                    priority(wanted) == priority(shown)
                }
                _ => false,
            }
    }
}

fn at<'a>(document: &'a Value, name: &str) -> &'a Value {
    name.split('.').fold(document, |object, key| &object[key])
}
