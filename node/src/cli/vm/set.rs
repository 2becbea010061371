//! `godwit vm set`.

use std::time::Duration;

use clap::Args;
use godwit_proto::api::{Guest, SetNic, SetPolicy, SetSize};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::Value;

use godwit_system::size::Size;

use super::Name;
use super::create::{CpuArg, FailoverArg};
use super::hardware::HardwareArgs;
use super::outcome::Outcome;
use super::resize::ResizeArgs;
use super::stop::{grace_label, parse_grace};
use super::tuning::TuningArgs;
use crate::cli::common::allow_open::AllowOpen;
use crate::cli::common::args::{Assignment, merged, parse_queues, parse_switch, split_commas};
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::waiting::Wait;
use crate::cli::storage::replica_text::report_pending_protection;

/// How often to merge the labels again if they have changed meanwhile.
const MAX_TRIES: u32 = 8;

/// Change a VM's vCPUs, memory, hardware options, labels, failover policy or limits
///
/// A running VM gets new vCPUs and memory immediately, within its maxima. What it cannot take while it runs stays pending
/// until its next start, for example after `godwit vm reboot`.
#[derive(Args, Debug)]
pub(super) struct Set {
    #[command(flatten)]
    guest: Name,
    /// Number of vCPUs, 1 to 64
    #[arg(long, visible_alias = "cpus", value_name = "N")]
    vcpus: Option<u32>,
    /// Memory size, such as 2G. Without K, M, G or T, it is in bytes
    #[arg(long, value_name = "SIZE")]
    memory: Option<Size>,
    /// CPU features presented to the guest, from its next start on
    #[arg(long, value_enum, value_name = "CPU")]
    cpu: Option<CpuArg>,
    #[command(flatten)]
    resize: ResizeArgs,
    #[command(flatten)]
    hardware: HardwareArgs,
    /// Cancel the changes that are not in effect yet
    #[arg(long)]
    cancel_pending: bool,
    /// Queues per disk and queue pairs per NIC: 1 to 16, or auto for one per vCPU, up to 8
    #[arg(long, value_name = "N", value_parser = parse_queues)]
    queues: Option<u16>,
    /// Change a NIC's filters, as in net0,anti-spoofing=on,host-isolation=off; repeatable
    #[arg(long = "nic", value_name = "ID,OPTION...", value_parser = parse_nic)]
    nics: Vec<SetNic>,
    /// Add or remove the channel for qemu-guest-agent
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    guest_agent: Option<bool>,
    /// High availability (HA) policy if the VM's node fails: never, restart or standby. restart[=PRIORITY] restarts
    /// the VM on another node, and standby[=PRIORITY] continues it there with its memory and connections.
    /// PRIORITY is 0 to 255; higher priorities restart first
    #[arg(long, value_name = "POLICY")]
    failover: Option<FailoverArg>,
    /// Time allowed for a graceful shutdown before the VM is forced off, on `vm stop` or host shutdown; stored as the
    /// stop-grace label
    #[arg(long, value_name = "SECONDS", value_parser = parse_grace)]
    stop_grace: Option<Duration>,
    /// Label to add or change; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE")]
    labels: Vec<Assignment>,
    /// Label to remove; repeatable
    #[arg(long = "no-label", value_name = "KEY")]
    no_labels: Vec<String>,
    #[command(flatten)]
    open: AllowOpen,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    tuning: TuningArgs,
}

impl Set {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let changes_labels =
            !self.labels.is_empty() || !self.no_labels.is_empty() || self.stop_grace.is_some();
        let changes_policy = self.failover.is_some() || changes_labels || self.open.allow_open;
        let changes_hardware = self.changes_size()
            || self.cancel_pending
            || self.cpu.is_some()
            || !self.hardware.request().is_empty()
            || !self.nics.is_empty()
            || self.guest_agent.is_some();
        let tuning = self.tuning.request();
        if !changes_hardware
            && !changes_policy
            && tuning.is_empty()
            && self.hardware.protect.is_none()
        {
            let error = CodedError::new(ErrorCode::Usage, "no changes specified");
            let fix = "use --vcpus, --memory, --queues, --nic, --failover, --stop-grace, --label, --no-label or another option; see --help";
            return Err(error.with_fix(fix));
        }
        let guest = self.guest.find(session, Purpose::Use)?;
        super::tpm::prepare(session, &guest, &self.hardware.request())?;
        // The hardware first, because that change is the most likely to be rejected.
        let mut changed = self.set_hardware(session, &guest)?;
        if let Some(enabled) = self.hardware.protect {
            changed = session.change(session.client.set_delete_protection(&guest, enabled))?;
        }
        if !tuning.is_empty() {
            changed = session.change(session.client.set_guest_tuning(&guest, &tuning))?;
        }
        if changes_policy {
            changed = self.set_policy(session, &guest, changes_labels)?;
        }
        if self.failover.is_some()
            && let Ok(updated) = godwit_client::parse::<Guest>(changed["object"].clone())
        {
            report_pending_protection(session, &updated);
        }
        let line = format!("updated VM {guest}");
        match changes_hardware {
            true => Outcome::of(session, changed, self.wait)?.report(session, &line),
            false => session.done(&changed, &line),
        }
    }

    const fn changes_size(&self) -> bool {
        self.vcpus.is_some() || self.memory.is_some() || self.queues.is_some()
    }

    /// Returns the last response, or null if there is nothing to change.
    fn set_hardware(&self, session: &Session, guest: &str) -> Result<Value, CodedError> {
        let (client, mut changed) = (&session.client, Value::Null);
        if self.cancel_pending {
            changed = session.change(client.cancel_guest_change(guest))?;
        }
        let mut options = Some(self.hardware.request()).filter(|options| !options.is_empty());
        // The minimum must not exceed the memory at any step, so it goes first if the memory shrinks.
        if let (Some(memory), Some(request)) = (self.memory, &options)
            && request.min_memory_bytes.is_some()
        {
            let now: Guest = session.get(guest)?;
            if memory.0
                < now
                    .pending
                    .map_or(now.memory_bytes, |pending| pending.memory_bytes)
            {
                changed = session.change(client.set_guest_hardware(guest, request))?;
                options = None;
            }
        }
        if self.changes_size() {
            let size = SetSize {
                vcpus: self.vcpus,
                memory_bytes: self.memory.map(|memory| memory.0),
                queues: self.queues,
                revision: None,
            };
            changed = self.resize.run(session, guest, &size, self.wait)?;
        }
        if let Some(request) = &options {
            changed = session.change(client.set_guest_hardware(guest, request))?;
        }
        if let Some(cpu) = self.cpu {
            changed = session.change(client.set_guest_cpu(guest, cpu.into()))?;
        }
        for nic in &self.nics {
            changed = session.change(client.set_guest_nic(guest, nic))?;
        }
        if let Some(enabled) = self.guest_agent {
            changed = session.change(client.set_guest_agent(guest, enabled))?;
        }
        Ok(changed)
    }

    fn set_policy(
        &self,
        session: &mut Session,
        guest: &str,
        changes_labels: bool,
    ) -> Result<Value, CodedError> {
        let mut request = SetPolicy {
            failover: self.failover.map(|failover| failover.policy),
            ..SetPolicy::default()
        };
        // An older node rejects the field, so it is sent only if it matters.
        if let Some(failover) = self.failover
            && (failover.standby || session.get::<Guest>(guest)?.standby.is_some())
        {
            request.standby = Some(failover.standby);
        }
        let mut tries = 1;
        loop {
            if changes_labels {
                self.merge_labels(session, guest, &mut request)?;
            }
            match session.change(self.open.client(session).set_guest_policy(guest, &request)) {
                // Something of the guest changed meanwhile; its state does all the time.
                Err(error) if error.code() == ErrorCode::Conflict && tries < MAX_TRIES => {
                    tries += 1;
                }
                changed => return changed,
            }
        }
    }

    /// A change replaces all labels, so those that are not named are sent as the guest has them
    /// now.
    fn merge_labels(
        &self,
        session: &mut Session,
        guest: &str,
        request: &mut SetPolicy,
    ) -> Result<(), CodedError> {
        let guest: Guest = session.get(guest)?;
        let mut labels = merged(guest.labels, &self.labels, &self.no_labels);
        labels.extend(self.stop_grace.map(grace_label));
        request.labels = Some(labels);
        request.revision = Some(guest.revision);
        Ok(())
    }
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
