//! `godwit vm set`.

use std::time::Duration;

use clap::Args;
use godwit_proto::api::{Guest, SetNic, SetSize};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::settings::{Effect, Kind, Setting, Values};
use serde_json::Value;

use super::outcome::Outcome;
use super::resize::{ResizeArgs, find_target};
use super::selection::Selection;
use super::stop::{grace_label, parse_grace};
use crate::cli::common::allow_open::AllowOpen;
use crate::cli::common::args::{parse_switch, split_commas};
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::setting_args::{Declared, GlobalOptions, SettingArgs};
use crate::cli::common::waiting::Wait;
use crate::cli::storage::replica_text::report_pending_protection;

/// The settings that a VM's node may have no capacity for.
const SIZE: [&str; 3] = ["vcpus", "memory_bytes", "queues"];
const MIN_MEMORY: &str = "hardware.min_memory_bytes";

/// Change the settings of VMs
///
/// Either all settings of a VM change, or none. What a running VM cannot take stays pending until its next start, for example after
/// `godwit vm reboot`. With --migrate, the other settings change first, and stay changed if the migration fails.
#[derive(Args, Debug)]
#[command(global_options_last())]
pub(super) struct Set {
    #[command(flatten)]
    guests: Selection,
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
        let mut reset = self.reset.iter();
        if let Some(Setting { option, .. }) = reset
            .find(|one| one.kind != Kind::Labels && self.settings.values.get(one.name).is_some())
        {
            let text = format!("--reset {option} contradicts --{option}");
            return Err(usage(text, "omit one of them"));
        }
        let values = self.values();
        if values.is_empty() && !self.cancel_pending && self.nics.is_empty() {
            return Err(usage(
                "no changes specified",
                "use --vcpus, --memory, --failover, --label or another option; see --help",
            ));
        }
        check_ranges(&values)?;
        let uuid = values.get("hardware.uuid").and_then(Value::as_str);
        if self.guests.is_group() && uuid.is_some_and(|uuid| !uuid.is_empty()) {
            return Err(usage(
                "several VMs cannot have the same UUID",
                "name one VM",
            ));
        }
        let only_cancels = values.is_empty() && self.nics.is_empty();
        let already = |_: &Session, guest: &Guest| {
            (only_cancels && guest.pending.is_none()).then(|| "has no pending change".to_owned())
        };
        let selected = self.guests.select(session)?;
        selected.run_unless(session, Purpose::Use, already, |session, guest| {
            self.set(session, guest, &values)
        })
    }

    fn set(&self, session: &mut Session, guest: &str, values: &Values) -> Result<(), CodedError> {
        let changes_devices = self.cancel_pending || !self.nics.is_empty();
        let may_migrate = self.resize.migrate && !values.only(|one| !is_size(one)).is_empty();
        let requests = [
            adds_tpm(values),
            self.cancel_pending,
            !values.is_empty(),
            may_migrate,
        ];
        // Devices and migrations take separate requests, so a mistake has to be found before the first one.
        if requests.into_iter().filter(|is_sent| *is_sent).count() + self.nics.len() > 1 {
            // Release 2aef8829 has no dry runs.
            session.client.check_guest_settings(guest, values)?;
            self.check_nics(&session.get::<Guest>(guest)?)?;
            session.rehearse(|copy| self.send(copy, guest, values).map(drop))?;
        }
        let changed = self.send(session, guest, values)?;
        if values.get("standby").is_some()
            && let Ok(updated) = godwit_client::parse::<Guest>(changed["object"].clone())
        {
            report_pending_protection(session, &updated);
        }
        let name = changed["object"]["name"]
            .as_str()
            .filter(|_| self.guests.is_group());
        let line = format!("updated VM {}", name.unwrap_or(guest));
        match changes_devices || values.of_vm().any(|(one, _)| one.effect != Effect::Now) {
            true => {
                let outcome = Outcome::of(session, changed, self.wait)?;
                outcome.check_size(values)?;
                outcome.report(session, &line)
            }
            false => session.done(&changed, &line),
        }
    }

    fn check_nics(&self, guest: &Guest) -> Result<(), CodedError> {
        for wanted in &self.nics {
            let id = &wanted.id;
            let (text, fix) = match guest.networks.iter().find(|nic| nic.id == *id) {
                None => (
                    format!("VM {} has no NIC {id:?}", guest.name),
                    "`godwit vm show` lists its NICs",
                ),
                Some(nic) if wanted.host_isolation == Some(true) && nic.address.is_none() => (
                    format!("NIC {id}: host isolation requires a NAT network"),
                    "give the hosts no address on the bridge, or use their firewall",
                ),
                Some(_) => continue,
            };
            return Err(CodedError::new(ErrorCode::RequestInvalid, text).with_fix(fix));
        }
        Ok(())
    }

    /// Returns the last response. An error says what the earlier requests have applied.
    fn send(
        &self,
        session: &mut Session,
        guest: &str,
        values: &Values,
    ) -> Result<Value, CodedError> {
        let mut applied = Vec::new();
        let sent = self.send_requests(session, guest, values, &mut applied);
        if applied.is_empty() || session.client.is_dry_run() {
            return sent;
        }
        let mut left = option_names(values);
        left.extend(self.nics.iter().map(nic_name));
        left.retain(|name| !applied.contains(name));
        let (applied, left) = (applied.join(", "), left.join(", "));
        let text =
            format!("VM {guest} was changed in part (applied: {applied}; not completed: {left})");
        sent.map_err(|error| error.causing(text))
    }

    /// A migration comes last: the cluster completes it and the resize, so an interruption of the wait drops nothing.
    fn send_requests(
        &self,
        session: &mut Session,
        guest: &str,
        values: &Values,
        applied: &mut Vec<String>,
    ) -> Result<Value, CodedError> {
        if super::tpm::prepare(session, guest, values)? {
            applied.push("the disk for the TPM state".into());
        }
        let session = &*session;
        let (mut changed, mut resize) = (Value::Null, None);
        if self.cancel_pending
            && !(self.guests.is_group() && session.get::<Guest>(guest)?.pending.is_none())
        {
            changed = session.change(session.client.cancel_guest_change(guest))?;
            applied.push("cancel-pending".into());
        }
        if !values.is_empty() {
            match self.change(session, guest, values, applied) {
                Err(error) if error.code() == ErrorCode::Unschedulable => {
                    let (before, size, after) = self.split(session, guest, values, error)?;
                    if !before.is_empty() {
                        changed = self.change(session, guest, &before, applied)?;
                    }
                    resize = Some((size, after));
                }
                result => changed = result?,
            }
        }
        for nic in &self.nics {
            changed = session.change(session.client.set_guest_nic(guest, nic))?;
            applied.push(nic_name(nic));
        }
        let Some((size, after)) = resize else {
            return Ok(changed);
        };
        if session.client.is_dry_run() {
            return self.resize.run(session, guest, &size, self.wait);
        }
        if !changed.is_null() {
            // A VM cannot migrate while its node applies a change.
            Outcome::of(session, changed, self.wait)?;
            session.say(&format!("applied {}", applied.join(", ")));
        }
        if !after.is_empty() {
            session.warn(&["--min-memory needs the new size; if this command is interrupted, set it after the migration".into()]);
        }
        let resized = self.resize.run(session, guest, &size, self.wait)?;
        applied.extend(option_names(&values.only(is_size)));
        match after.is_empty() {
            true => Ok(resized),
            false => self.change(session, guest, &after, applied),
        }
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

    fn change(
        &self,
        session: &Session,
        guest: &str,
        values: &Values,
        applied: &mut Vec<String>,
    ) -> Result<Value, CodedError> {
        let changed = self
            .open
            .client(session)
            .change_guest(guest, values, self.resize.force)?;
        if !session.client.is_dry_run() {
            session.warn(&changed.warnings);
        }
        applied.extend(option_names(values));
        Ok(changed.raw().clone())
    }

    /// Splits a change that the VM's node has `rejected` into what precedes a migration, the size, and what needs that size.
    fn split(
        &self,
        session: &Session,
        guest: &str,
        values: &Values,
        rejected: CodedError,
    ) -> Result<(Values, SetSize, Values), CodedError> {
        let sizes = values.only(is_size);
        // Without --migrate, the user may decline the migration, so nothing may change before it.
        let is_alone = sizes == *values && self.nics.is_empty() && !session.client.is_dry_run();
        let size = serde_json::from_value::<SetSize>(sizes.0.into()).unwrap_or_default();
        if size == SetSize::default() || !(is_alone || self.resize.migrate) {
            return Err(rejected);
        }
        let vm: Guest = session.get(guest)?;
        // A new selector may admit other nodes.
        if values.get("node_selector").is_none() {
            find_target(session, &vm, &size, &rejected)?;
        }
        let needs_size = values.get(MIN_MEMORY).and_then(Value::as_u64) > Some(vm.memory_bytes);
        let after = values.only(|one| needs_size && one.name == MIN_MEMORY);
        let before = values.only(|one| !is_size(one) && after.get(one.name).is_none());
        Ok((before, size, after))
    }
}

fn is_size(setting: &Setting) -> bool {
    SIZE.contains(&setting.name)
}

fn adds_tpm(values: &Values) -> bool {
    values.get("pc.tpm") == Some(&true.into())
}

fn option_names(values: &Values) -> Vec<String> {
    let settings = values.of_vm();
    settings.map(|(one, _)| one.option.to_owned()).collect()
}

fn nic_name(nic: &SetNic) -> String {
    format!("NIC {}", nic.id)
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
