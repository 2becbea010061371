//! Changes any set of a VM's settings, or none of them (`docs/spec/settings.md`).

mod warnings;

use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::feature_level::requirement;
use godwit_control_plane::plan::check_room;
use godwit_control_plane::state::check_not_in_rescue;
use godwit_control_plane::{advice, grace};
use godwit_proto::api::CreateGuest;
use godwit_proto::cluster::{Applied, FailoverPolicy, Guest, GuestEdit, GuestTemplate, ObjectRef};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::{DiskSpec, Kernel};
use godwit_proto::settings::GuestConfig;

use crate::access::Scoped;
use crate::edit::{Edit, decision, has_device};
use crate::error::ApiError;
use crate::idempotency::ChangeRequest;
use crate::routes::{replicas, standby};
use crate::service::{Api, Decision, ForceQuery};
use crate::{find, placing};

/// The number of the only command of a request. Below feature level 5, each [`Part`] may need its own.
const WHOLE: u8 = 0;

/// The settings that one command of the log stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Details = 1,
    Protection,
    Tuning,
    Policy,
    Template,
}

/// In the order in which they change. A standby is checked before failover is turned on for it, and ends before the VM gets
/// hardware that rules it out.
const PARTS: [Part; 5] = [
    Part::Details,
    Part::Protection,
    Part::Tuning,
    Part::Policy,
    Part::Template,
];

type Editor<'a> = dyn Fn(&mut GuestConfig) -> Result<(), CodedError> + Sync + 'a;

/// A request that changes settings.
#[derive(Clone, Copy)]
pub(crate) struct Change<'a> {
    pub(crate) name: &'a str,
    /// The revision that the client last saw, if it has said so.
    pub(crate) revision: Option<u64>,
    pub(crate) force: ForceQuery,
    /// What is written even if it stays the same, which repeats a failed hot plug or confirms an open VM.
    pub(crate) always: &'a [Part],
    pub(crate) edit: &'a Editor<'a>,
}

impl<'a> Change<'a> {
    pub(crate) fn of(name: &'a str, always: &'a [Part], edit: &'a Editor<'a>) -> Self {
        Self {
            name,
            revision: None,
            force: ForceQuery::default(),
            always,
            edit,
        }
    }

    /// Makes the change, and responds with the VM.
    pub(crate) async fn commit(
        mut self,
        api: &Api,
        asked: &ChangeRequest,
    ) -> Result<Response, ApiError> {
        api.cluster.linearize().await?;
        let done = |step: u8| api.look(|state| asked.done(step, state));
        if let Some(applied) = done(WHOLE)? {
            return Ok(respond(api, StatusCode::OK, applied, false).await);
        }
        // An earlier attempt has checked the revision, and raised it.
        if PARTS
            .iter()
            .any(|part| matches!(done(*part as u8), Ok(Some(_))))
        {
            self.revision = None;
        }
        let (guest, config) = api.look(|state| {
            let guest = find::guest(state, self.name)?;
            Ok::<_, CodedError>((Box::new(guest.clone()), self.config(guest)?))
        })?;
        let parts = self.parts(&guest, &config);
        check_on_nodes(api, &guest, &config).await?;
        let applied = match parts.len() {
            0 if self
                .revision
                .is_none_or(|read| read == guest.meta.revision.get()) =>
            {
                Applied {
                    revision: guest.meta.revision,
                    object: ObjectRef::Guest(guest.id),
                }
            }
            // The log reports the conflict.
            0 => {
                self.commit_parts(api, asked, WHOLE, &[Part::Policy])
                    .await?
            }
            2.. if !api.look(|state| state.has_level_5()) => {
                self.commit_each(api, asked, &parts).await?
            }
            _ => self.commit_parts(api, asked, WHOLE, &parts).await?,
        };
        warnings::warn(api, &guest, &config.template).await;
        // An edit that sets the ports to what they are changes nothing, but deserves the warning too.
        let mut probe = config.clone();
        probe.details.ports.extend(
            guest
                .published_ports()
                .map(godwit_proto::cluster::PortMapping::from),
        );
        if (self.edit)(&mut probe).is_ok() && probe.details.ports == config.details.ports {
            warnings::of_labeled_ports(api, &guest, &config);
        }
        Ok(respond(api, StatusCode::OK, applied, parts.contains(&Part::Policy)).await)
    }

    async fn commit_parts(
        self,
        api: &Api,
        asked: &ChangeRequest,
        step: u8,
        parts: &[Part],
    ) -> Result<Applied, CodedError> {
        api.commit(asked, step, |state| self.decide(state, parts))
            .await
    }

    /// Older nodes cannot read the command that makes several edits. After a rehearsal, only a concurrent change or a fault
    /// can leave the request half done.
    async fn commit_each(
        mut self,
        api: &Api,
        asked: &ChangeRequest,
        parts: &[Part],
    ) -> Result<Applied, CodedError> {
        api.look(|state| {
            let command = self.decide(state, parts)?.command;
            let allowed = state.authorize(&api.access.grants, &command);
            allowed.map_err(|refusal| refusal.to_coded_error())?;
            state.check_exposure(&command)?;
            state.rehearse(command.steps().unwrap_or_default(), &|copy, step| {
                let allowed = copy.authorize(&api.access.grants, step);
                allowed.map_err(|refusal| refusal.to_coded_error())?;
                requirement(copy, step)
                    .map_or_else(|| check_room(copy, step), |needed| Err(needed.error()))
            })
        })?;
        let mut applied = self
            .commit_parts(api, asked, parts[0] as u8, &parts[..1])
            .await?;
        self.revision = None;
        for part in &parts[1..] {
            let next = self.commit_parts(api, asked, *part as u8, &[*part]).await;
            applied = next.map_err(|mut error| {
                error
                    .message
                    .insert_str(0, "only some of the settings were changed: ");
                error
            })?;
        }
        Ok(applied)
    }

    /// The settings of `guest` after the change.
    fn config(self, guest: &Guest) -> Result<GuestConfig, CodedError> {
        // A value that equals the rescue system's looks like no change, and would be lost with it.
        if let Some(rescue) = &guest.controls.rescue {
            let mut own = GuestConfig::with(guest, &rescue.original);
            if (self.edit)(&mut own).is_ok() && own.template != rescue.original {
                check_not_in_rescue(guest).map_err(|refusal| refusal.to_coded_error())?;
            }
        }
        let before = GuestConfig::of(guest);
        let mut config = before.clone();
        (self.edit)(&mut config)?;
        // Without failover the stored setting has no effect. It is reset when failover is turned on again.
        if config.failover == FailoverPolicy::Never {
            config.tuning.wants_standby = guest.tuning.wants_standby;
        }
        // The default would silently be used instead of an invalid grace period.
        if let Some(seconds) = config.labels.value(grace::LABEL)
            && before.labels.value(grace::LABEL) != Some(seconds)
        {
            grace::parse(seconds)?;
        }
        check_template(guest, &before.template, &config.template)?;
        Ok(config)
    }

    fn parts(self, guest: &Guest, config: &GuestConfig) -> Vec<Part> {
        let before = GuestConfig::of(guest);
        let differs = |part: &Part| match part {
            Part::Details => config.details != before.details,
            Part::Protection => config.is_protected != before.is_protected,
            Part::Tuning => config.tuning != guest.tuning,
            Part::Policy => (&config.labels, config.failover) != (&before.labels, before.failover),
            Part::Template => config.template != before.template,
        };
        let parts = PARTS.into_iter();
        let mut parts =
            Vec::from_iter(parts.filter(|part| differs(part) || self.always.contains(part)));
        // A new standby may need the new hardware, or the quota that it frees.
        if parts.contains(&Part::Template)
            && config.tuning.wants_standby
            && config.failover != FailoverPolicy::Never
        {
            parts.rotate_right(1);
        }
        parts
    }

    fn decide(self, state: &Scoped<'_>, parts: &[Part]) -> Result<Decision, CodedError> {
        let guest = find::guest(state, self.name)?;
        let config = self.config(guest)?;
        let edits = parts.iter().map(|part| {
            Ok(match part {
                Part::Details => GuestEdit::Details(Box::new(config.details.clone())),
                Part::Protection => GuestEdit::Protection(config.is_protected),
                Part::Tuning => GuestEdit::Tuning(Box::new(config.tuning)),
                Part::Policy => GuestEdit::Policy(config.labels.clone(), config.failover),
                Part::Template => {
                    let mut edit = Edit::of(state, self.name)?;
                    edit.wanted = config.template.clone();
                    let mut step = edit.finish(self.revision)?;
                    if let GuestEdit::Hardware { use_reserve, .. } = &mut step {
                        *use_reserve |= self.force.force;
                    }
                    step
                }
            })
        });
        let edits = edits.collect::<Result<_, CodedError>>()?;
        Ok(decision(guest, edits, self.revision))
    }
}

/// Responds to a committed change of a VM.
pub(crate) async fn respond(
    api: &Api,
    status: StatusCode,
    applied: Applied,
    has_advice: bool,
) -> Response {
    api.written_object_with(status, applied, |state, guest: &Guest| {
        if !has_advice {
            return Vec::new();
        }
        // Unlike the advice, this is also for the members of a project.
        if let Some(warning) = standby::lost_connections(state, guest) {
            state.access.warn(warning);
        }
        advice::of_guest(state, guest)
    })
    .await
}

/// The checks that need the files or the disks of nodes.
async fn check_on_nodes(api: &Api, guest: &Guest, config: &GuestConfig) -> Result<(), CodedError> {
    let (before, wanted) = (GuestConfig::of(guest).template, &config.template);
    if (&wanted.boot, &wanted.firmware) != (&before.boot, &before.firmware) {
        let request = CreateGuest {
            boot: wanted.boot.clone().into(),
            firmware: wanted.firmware.as_ref().map(ToString::to_string),
            memory_bytes: wanted.memory_bytes,
            ..CreateGuest::new("")
        };
        placing::boot(api, &request).await?;
    }
    if config.details.address != guest.details.address {
        placing::address_is_free(api, config.details.address).await?;
    }
    if config.failover != guest.failover {
        replicas::check_failover(api, &guest.id.to_string(), config.failover.into()).await?;
    }
    Ok(())
}

fn check_template(
    guest: &Guest,
    before: &GuestTemplate,
    wanted: &GuestTemplate,
) -> Result<(), CodedError> {
    if wanted.memory_bytes != before.memory_bytes {
        placing::check_new_memory(wanted, wanted.memory_bytes)?;
    }
    let (was_pc, is_pc) = (before.hardware.pc.is_pc(), wanted.hardware.pc.is_pc());
    let is_reordered = wanted.volumes != before.volumes;
    let (code, text, fix) = if was_pc && !is_pc && has_device(wanted, DiskSpec::TPM_STATE) {
        (
            ErrorCode::RequestInvalid,
            "machine type minimal would show the TPM's keys to the guest as a disk",
            "turn the TPM off and remove the disk tpm-state first",
        )
    } else if has_uefi(before) && !has_uefi(wanted) && has_device(wanted, DiskSpec::UEFI_VARIABLES)
    {
        (
            ErrorCode::RequestInvalid,
            "without UEFI, the guest could overwrite its UEFI variables as a disk",
            "stop the VM, and first run `godwit vm disk remove VM uefi-variables --force`",
        )
    } else if is_reordered && guest.ownership.hosts().next().is_some() {
        (
            ErrorCode::WrongState,
            "the boot order of a running VM cannot change",
            "stop the VM first",
        )
    } else if is_reordered && has_uefi(wanted) && !is_pc {
        (
            ErrorCode::RequestInvalid,
            "with machine type minimal, UEFI boots in the order of the PCI slots",
            "also set the machine type to pc",
        )
    } else if wanted.boot != before.boot
        && wanted.boot.initrd.is_some()
        && wanted.boot.kernel == Kernel::BuiltIn
    {
        (
            ErrorCode::RequestInvalid,
            "an initrd needs a kernel",
            "set both, or make both empty",
        )
    } else {
        return Ok(());
    };
    Err(CodedError::new(code, text).with_fix(fix))
}

fn has_uefi(template: &GuestTemplate) -> bool {
    matches!(
        template.firmware,
        Some(Firmware::Installed | Firmware::File(_))
    )
}
