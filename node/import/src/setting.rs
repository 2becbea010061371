//! Settings of the source that Godwit has a counterpart for, besides the hardware that the guest needs to boot.

use std::fmt::Display;

use crate::vm::Vm;

/// A setting of the source, as an option of `godwit vm set`. The cluster may not accept its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The element or key in the source.
    pub item: String,
    /// The option, without its dashes.
    pub option: &'static str,
    /// The value, as it would be typed.
    pub value: String,
}

impl Vm {
    /// The loss of a disk's limit that has no counterpart.
    pub(crate) const OTHER_IO_LIMIT: &str =
        "only limits of reads plus writes are kept; see `godwit vm set --disk-limit`";

    pub(crate) fn set(&mut self, item: &str, option: &'static str, value: impl Display) {
        self.settings.push(Setting {
            item: item.into(),
            option,
            value: format!("{value}"),
        });
    }

    /// Appends to the description, which has one line.
    pub(crate) fn describe(&mut self, text: &str) {
        let earlier = self
            .settings
            .iter_mut()
            .find(|found| found.option == "description");
        let words = text.split(|c: char| c.is_whitespace() || c.is_control());
        let text = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
        match earlier {
            _ if text.is_empty() => {}
            Some(earlier) => earlier.value.extend([" ", &text]),
            None => self.set("description", "description", text),
        }
    }

    /// Records the limit of one disk or NIC, which is `count` times `unit`. Zero means no limit.
    pub(crate) fn limit(&mut self, item: &str, option: &'static str, count: &str, unit: u32) {
        match count.trim().parse::<f64>() {
            Ok(0.0) => {}
            Ok(count) if count > 0.0 => self.set(item, option, (count * f64::from(unit)) as u64),
            _ => self.minor(item, "invalid limit"),
        }
    }

    /// Godwit limits a VM's disks or NICs together. The sum of the source's limits must not slow a device that had none.
    pub(crate) fn combine_limits(&mut self) {
        let disks = self.disks.iter().filter(|disk| !disk.cdrom).count();
        for (option, devices, kind) in [
            ("disk-limit", disks, "disks"),
            ("disk-iops", disks, "disks"),
            ("net-limit", self.nics.len(), "NICs"),
        ] {
            let limits =
                Vec::from_iter(self.settings.extract_if(.., |found| found.option == option));
            if let (Some(first), true) = (limits.first(), limits.len() == devices) {
                let values = limits.iter().filter_map(|limit| limit.value.parse().ok());
                self.set(&first.item, option, values.fold(0, u64::saturating_add));
                if devices > 1 {
                    self.minor(
                        &first.item,
                        &format!("separate limits; the {kind} share their sum"),
                    );
                }
                continue;
            }
            for limit in limits {
                let detail = format!(
                    "a limit for only some {kind}; `godwit vm set --{option}` limits all together"
                );
                self.minor(&limit.item, &detail);
            }
        }
    }
}
