//! Chooses the source's settings that the imported VM can have, and lists the others. Nothing here does I/O.

use godwit_control_plane::grace;
use godwit_control_plane::state::check_identity;
use godwit_import::Loss;
use godwit_proto::api::{CreateGuest, LabelMap};
use godwit_proto::cluster::FeatureLevel;
use godwit_proto::cluster::limits::MAX_TEXT_BYTES;
use godwit_proto::settings::{Kind, Role, Setting, Values};

use crate::cli::vm::stop::{grace_label, parse_grace};

/// The settings that only some nodes can provide.
pub(super) const NODE_DEPENDENT: [&str; 2] = ["cpu", "huge-pages"];

/// What limits the settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Context {
    pub(super) level: FeatureLevel,
    /// Whether the caller is an operator of the cluster, and not only of a project.
    pub(super) is_operator: bool,
    /// Whether to omit [`NODE_DEPENDENT`].
    pub(super) lacks_node: bool,
}

/// The settings of an imported VM.
#[derive(Debug, Default)]
pub(super) struct Settings {
    pub(super) values: Values,
    /// These include the user's.
    pub(super) labels: LabelMap,
    pub(super) losses: Vec<Loss>,
}

impl Settings {
    pub(super) fn choose(
        source: &[godwit_import::Setting],
        request: &CreateGuest,
        context: Context,
    ) -> Self {
        let mut settings = Self {
            labels: request.labels.clone(),
            ..Self::default()
        };
        for found in source {
            if let Err(reason) = settings.add(found, request, context) {
                let detail = format!("{reason} (--{} {})", found.option, found.value);
                settings.losses.push(Loss::new(&found.item, &detail, false));
            }
        }
        settings
    }

    /// The error is the reason for the loss.
    fn add(
        &mut self,
        found: &godwit_import::Setting,
        request: &CreateGuest,
        context: Context,
    ) -> Result<(), String> {
        let mut text = found.value.as_str();
        match (found.option, text.split_once('=')) {
            (grace::LABEL, _) => return self.add_label(grace_label(parse_grace(text)?)),
            ("label", Some((key, value))) => return self.add_label((key.into(), value.into())),
            _ => {}
        }
        let setting = Setting::of_vms().find(|setting| setting.option == found.option);
        let setting = setting.ok_or("unknown setting")?;
        if context.level < FeatureLevel(setting.level) {
            return Err(format!("needs feature level {}", setting.level));
        }
        if setting.role != Role::Member && !context.is_operator {
            return Err("only an operator of the cluster can set this".into());
        }
        if context.lacks_node && NODE_DEPENDENT.contains(&setting.option) {
            return Err("no node can run the VM with this".into());
        }
        if setting.kind == Kind::Text && text.len() > MAX_TEXT_BYTES {
            text = &text[..text.floor_char_boundary(MAX_TEXT_BYTES)];
            let detail = format!("the text after its first {MAX_TEXT_BYTES} bytes");
            self.losses.push(Loss::new(&found.item, &detail, false));
        }
        let value = setting
            .kind
            .parse(text)
            .ok()
            .filter(|value| setting.kind.allows(value));
        let value =
            value.ok_or_else(|| format!("the value must be {}", setting.kind.expected()))?;
        let fits = match (setting.option, value.as_u64()) {
            ("min-memory", Some(least)) => least <= request.memory_bytes,
            ("max-memory", Some(most)) => most >= request.memory_bytes,
            ("max-vcpus", Some(most)) => most >= request.vcpus.into(),
            _ => true,
        };
        if !fits {
            return Err("does not fit the VM's size".into());
        }
        self.values.insert(setting.name, value);
        // Reserved huge pages rule out the balloon, which a minimum size needs.
        if self.values.get("huge_pages").is_some()
            && self.values.get("hardware.min_memory_bytes").is_some()
        {
            self.values = self.values.only(|other| other.name != setting.name);
            return Err("a VM cannot have both huge pages and a minimum memory size".into());
        }
        Ok(())
    }

    fn add_label(&mut self, (key, value): (String, String)) -> Result<(), String> {
        let mut labels = self.labels.clone();
        labels.entry(key).or_insert(value);
        let pairs = labels
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()));
        check_identity("vm", &pairs.collect(), "").map_err(|error| error.message)?;
        self.labels = labels;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The options that are kept, and those that are lost.
    fn choose(context: Context) -> (Vec<&'static str>, Vec<String>, Settings) {
        let source = [
            ("description", "ü".repeat(600)),
            ("cpu", "host".into()),
            ("cpu-limit", "1.5".into()),
            ("cpu-weight", "1024".into()),
            ("min-memory", "1G".into()),
            ("label", "tag-a=true".into()),
            ("label", "tag-c++=true".into()),
            ("stop-grace", "90".into()),
        ];
        let source = source.map(|(option, value)| godwit_import::Setting {
            item: option.into(),
            option,
            value,
        });
        let settings = Settings::choose(&source, &CreateGuest::new("web"), context);
        let kept = settings
            .values
            .of_vm()
            .map(|(setting, _)| setting.option)
            .collect();
        let lost = settings
            .losses
            .iter()
            .map(|loss| loss.item.clone())
            .collect();
        (kept, lost, settings)
    }

    #[test]
    fn a_setting_is_kept_or_listed_as_lost() {
        let (kept, lost, settings) = choose(Context {
            level: FeatureLevel::SUPPORTED,
            is_operator: true,
            lacks_node: false,
        });
        assert_eq!(kept, ["description", "cpu", "cpu-limit"]);
        assert_eq!(lost, ["description", "cpu-weight", "min-memory", "label"]);
        assert_eq!(
            Vec::from_iter(settings.labels.keys()),
            ["stop-grace", "tag-a"]
        );

        let (kept, lost, _) = choose(Context {
            level: FeatureLevel::OPERATIONS,
            is_operator: false,
            lacks_node: true,
        });
        assert_eq!((kept.len(), lost.len()), (0, 6));
    }
}
