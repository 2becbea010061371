//! `godwit vm settings`.

use godwit_proto::api::{Guest, GuestSettings};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::settings::Setting;

use crate::cli::common::session::Session;
use crate::cli::common::table::{Facts, Table};

pub(super) fn show(session: &Session, guest: &str) -> Result<(), CodedError> {
    let shown = session.show(session.client.guest_settings(guest), table);
    shown.map_err(|error| match error.message.starts_with("API path") {
        true => CodedError::new(
            ErrorCode::FeatureLevel,
            "this node's version has no list of settings",
        )
        .with_fix("upgrade it, or use `godwit vm show`"),
        false => error,
    })
}

/// All settings, by their options.
fn table(settings: &GuestSettings) -> String {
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
