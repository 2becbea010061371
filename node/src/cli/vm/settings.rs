//! `godwit vm settings`.

use godwit_proto::api::{Guest, GuestSettings};
use godwit_proto::settings::Setting;

use crate::cli::common::table::{Facts, Table};

/// All settings, by their options.
pub(super) fn table(settings: &GuestSettings) -> String {
    let mut table = Table::new(&["OPTION", "TAKES EFFECT", "VALUE"]);
    for setting in Setting::of_vms() {
        let value = settings.values.get(setting.name).unwrap_or_default();
        table.row(vec![
            format!("--{}", setting.option),
            setting.effect.phrase().into(),
            setting.kind.show(value),
        ]);
    }
    table.to_string()
}

/// Adds the settings that `vm show` has no line of its own for.
pub(super) fn add_others(facts: Facts, guest: &Guest) -> Facts {
    let add = |facts: Facts, (setting, value): (&Setting, _)| {
        facts.add(setting.option, setting.kind.show(value))
    };
    guest.settings.0.of_vm().fold(facts, add)
}
