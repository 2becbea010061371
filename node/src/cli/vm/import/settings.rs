//! Chooses the source's settings that the imported VM can have, and lists the others.

use godwit_control_plane::grace;
use godwit_control_plane::state::check_identity;
use godwit_import::Loss;
use godwit_proto::api::LabelMap;
use godwit_proto::cluster::FeatureLevel;
use godwit_proto::cluster::limits::MAX_TEXT_BYTES;
use godwit_proto::settings::{Kind, Role, Setting, Values};

use crate::cli::vm::stop::{grace_label, parse_grace};

/// What limits the settings.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) level: FeatureLevel,
    /// Whether the caller is an operator of the cluster, and not only of a project.
    pub(super) is_operator: bool,
    /// Returns the reason if the cluster cannot run the VM with these settings.
    pub(super) check: &'a dyn Fn(&Values) -> Result<(), String>,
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
        labels: LabelMap,
        context: Context<'_>,
    ) -> Self {
        let mut settings = Self {
            labels,
            ..Self::default()
        };
        for found in source {
            if let Err(reason) = settings.add(found, context) {
                let detail = format!("{reason} (--{} {})", found.option, found.value);
                settings.losses.push(Loss::new(&found.item, &detail, false));
            }
        }
        settings
    }

    /// The error is the reason for the loss.
    fn add(&mut self, found: &godwit_import::Setting, context: Context<'_>) -> Result<(), String> {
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
        let mut values = self.values.clone();
        values.insert(setting.name, value);
        (context.check)(&values)?;
        self.values = values;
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
    fn choose(
        level: FeatureLevel,
        is_operator: bool,
    ) -> (Vec<&'static str>, Vec<String>, Settings) {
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
        let check = |values: &Values| match values.get("hardware.min_memory_bytes") {
            Some(_) => Err("too large".to_owned()),
            None => Ok(()),
        };
        let context = Context {
            level,
            is_operator,
            check: &check,
        };
        let settings = Settings::choose(&source, LabelMap::new(), context);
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
        let (kept, lost, settings) = choose(FeatureLevel::SUPPORTED, true);
        assert_eq!(kept, ["description", "cpu", "cpu-limit"]);
        assert_eq!(lost, ["description", "cpu-weight", "min-memory", "label"]);
        assert_eq!(
            Vec::from_iter(settings.labels.keys()),
            ["stop-grace", "tag-a"]
        );

        let (kept, lost, _) = choose(FeatureLevel::OPERATIONS, false);
        assert_eq!((kept.len(), lost.len()), (1, 5));
    }
}
