//! `godwit vm set`.

use std::time::Duration;

use clap::Args;
use godwit_proto::api::{Guest, SetNic, SetSize};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::settings::{Effect, Kind, Setting, Values};
use serde_json::Value;

use super::Name;
use super::outcome::Outcome;
use super::resize::ResizeArgs;
use super::stop::{grace_label, parse_grace};
use crate::cli::common::allow_open::AllowOpen;
use crate::cli::common::args::{parse_switch, split_commas};
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::setting_args::{Declared, SettingArgs};
use crate::cli::common::waiting::Wait;
use crate::cli::storage::replica_text::report_pending_protection;

/// The settings that a VM's node may have no capacity for.
const SIZE: [&str; 3] = ["vcpus", "memory_bytes", "queues"];

/// Change a VM's settings
///
/// Either all settings change, or none. What a running VM cannot take stays pending until its next start, for example after
/// `godwit vm reboot`.
#[derive(Args, Debug)]
pub(super) struct Set {
    #[command(flatten)]
    guest: Name,
    #[command(flatten)]
    settings: SettingArgs<Self>,
    /// Return a setting to its default, as in --reset cmdline; repeatable
    #[arg(long, value_name = "OPTION", value_parser = parse_option)]
    reset: Vec<&'static Setting>,
    #[command(flatten)]
    resize: ResizeArgs,
    /// Cancel the changes that are not in effect yet, before any other change
    #[arg(long)]
    cancel_pending: bool,
    /// Change a NIC's filters after the settings, as in net0,anti-spoofing=on,host-isolation=off; repeatable
    #[arg(long = "nic", value_name = "ID,OPTION...", value_parser = parse_nic)]
    nics: Vec<SetNic>,
    /// Time allowed for a graceful shutdown before the VM is forced off, on `vm stop` or host shutdown; stored as the
    /// stop-grace label
    #[arg(long, value_name = "SECONDS", value_parser = parse_grace)]
    stop_grace: Option<Duration>,
    #[command(flatten)]
    open: AllowOpen,
    #[command(flatten)]
    wait: Wait,
}

impl Declared for Set {
    fn settings() -> impl Iterator<Item = &'static Setting> {
        Setting::of_vms()
    }
}

impl Set {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let values = self.values();
        let changes_devices = self.cancel_pending || !self.nics.is_empty();
        if values.is_empty() && !changes_devices {
            return Err(usage(
                "no changes specified",
                "use --vcpus, --memory, --failover, --label or another option; see --help",
            ));
        }
        let guest = self.guest.find(session, Purpose::Use)?;
        check_ranges(&values)?;
        let adds_tpm = values.get("pc.tpm") == Some(&true.into());
        let requests = [adds_tpm, self.cancel_pending, !values.is_empty()].into_iter();
        // Devices take requests of their own, so a mistake has to be found before the first one.
        if requests.filter(|is_sent| *is_sent).count() + self.nics.len() > 1 {
            session.rehearse(|copy| self.send(copy, &guest, &values).map(drop))?;
        }
        let changed = self.send(session, &guest, &values)?;
        if values.get("standby").is_some()
            && let Ok(updated) = godwit_client::parse::<Guest>(changed["object"].clone())
        {
            report_pending_protection(session, &updated);
        }
        let line = format!("updated VM {guest}");
        match changes_devices || values.of_vm().any(|(one, _)| one.effect != Effect::Now) {
            true => Outcome::of(session, changed, self.wait)?.report(session, &line),
            false => session.done(&changed, &line),
        }
    }

    /// Returns the last response.
    fn send(
        &self,
        session: &mut Session,
        guest: &str,
        values: &Values,
    ) -> Result<Value, CodedError> {
        super::tpm::prepare(session, guest, values)?;
        let mut changed = Value::Null;
        if self.cancel_pending {
            changed = session.change(session.client.cancel_guest_change(guest))?;
        }
        if !values.is_empty() {
            changed = self.change(session, guest, values)?;
        }
        for nic in &self.nics {
            changed = session.change(session.client.set_guest_nic(guest, nic))?;
        }
        Ok(changed)
    }

    fn values(&self) -> Values {
        let mut values = self.settings.values.clone();
        for setting in &self.reset {
            if values.get(setting.name).is_none() {
                values.insert(setting.name, Value::Null);
            }
        }
        // A change of the labels confirms that the VM is meant to be open.
        if self.open.allow_open && values.get("labels").is_none() {
            values.insert("labels", serde_json::json!({}));
        }
        if let Some((key, seconds)) = self.stop_grace.map(grace_label) {
            values.insert(&format!("labels.{key}"), seconds.into());
        }
        values
    }

    fn change(&self, session: &Session, guest: &str, values: &Values) -> Result<Value, CodedError> {
        let send = |values: &Values| {
            let changed =
                self.open
                    .client(session)
                    .change_guest(guest, values, self.resize.force)?;
            if !session.client.is_dry_run() {
                session.warn(&changed.warnings);
            }
            Ok::<_, CodedError>(changed.raw().clone())
        };
        let rejected = match send(values) {
            Err(error) if error.code() == ErrorCode::Unschedulable => error,
            other => return other,
        };
        // The real run may find a node for the new size.
        if session.client.is_dry_run() {
            return if self.resize.migrate {
                Ok(Value::Null)
            } else {
                Err(rejected)
            };
        }
        let [size, rest] =
            [true, false].map(|is_size| values.only(|one| SIZE.contains(&one.name) == is_size));
        // A migration cannot be undone if the rest is rejected, so it is offered only for the size alone.
        let size = serde_json::from_value::<SetSize>(size.0.into()).ok();
        let size = size
            .filter(|size| *size != SetSize::default() && (rest.is_empty() || self.resize.migrate));
        let (size, has_more) = (
            size.ok_or(rejected)?,
            !rest.is_empty() || !self.nics.is_empty(),
        );
        let resized = self
            .resize
            .run(session, guest, &size, self.wait, has_more)?;
        match rest.is_empty() {
            true => Ok(resized),
            false => send(&rest).map_err(|error| error.causing("only the size was changed")),
        }
    }
}

/// The API would name its own fields and units.
fn check_ranges(values: &Values) -> Result<(), CodedError> {
    for (Setting { option, kind, .. }, value) in values.of_vm() {
        if matches!(kind, Kind::Number { .. }) && !value.is_null() && !kind.allows(value) {
            let text = format!("--{option} must be {}", kind.expected());
            return Err(CodedError::new(ErrorCode::RequestInvalid, text));
        }
    }
    Ok(())
}

fn parse_option(text: &str) -> Result<&'static Setting, &'static str> {
    let found = Setting::of_vms().find(|setting| setting.option == text);
    found.ok_or("use the option of a setting, without its dashes")
}

fn parse_nic(text: &str) -> Result<SetNic, String> {
    let usage = "use the NIC's ID, followed by anti-spoofing=on|off, host-isolation=on|off or both";
    let parts = split_commas(text);
    let (id, options) = parts
        .split_first()
        .filter(|_| parts.len() > 1)
        .ok_or(usage)?;
    let mut nic = SetNic {
        id: id.clone(),
        ..SetNic::default()
    };
    for option in options {
        match option.split_once('=') {
            Some(("anti-spoofing", value)) => nic.anti_spoofing = Some(parse_switch(value)?),
            Some(("host-isolation", value)) => nic.host_isolation = Some(parse_switch(value)?),
            _ => return Err(format!("unknown option {option:?}; {usage}")),
        }
    }
    Ok(nic)
}
