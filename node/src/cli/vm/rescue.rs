//! `godwit vm rescue`.

use std::time::Duration;

use clap::Args;
use godwit_client::StopMode;
use godwit_proto::api::{Guest, RescueFirmware, RescueGuest, StartGuest, Startup};
use godwit_proto::cluster::FeatureLevel;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::iso::IsoSource;
use super::name::Name;
use super::start::{start, tell_started};
use super::watch::{LONGEST, wait_for};
use super::{grace_of, new_volumes};
use crate::cli::common::confirm::MustConfirm;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::waiting::Wait;

/// Boot a rescue system from an ISO image once, with the VM's disks attached
///
/// A running VM is shut down first. The VM gets its own configuration back, and the copy of the ISO image is deleted, when the
/// guest powers off or reboots, or at `vm stop` or `vm reboot`.
#[derive(Args, Debug)]
pub(super) struct Rescue {
    #[command(flatten)]
    guest: Name,
    /// Image (name or ID; see `godwit image list`), or a file on this machine
    #[arg(long, value_name = "IMAGE|FILE", required_unless_present = "end")]
    iso: Option<String>,
    /// Firmware for the rescue system [default: BIOS if the VM has it or the image lacks a UEFI boot loader, or else UEFI]
    #[arg(long, value_name = "uefi|bios")]
    firmware: Option<RescueFirmware>,
    /// End the rescue boot: stop the VM, and give it its own configuration back
    #[arg(long, conflicts_with_all = ["iso", "firmware"])]
    end: bool,
    #[command(flatten)]
    confirm: MustConfirm,
    #[command(flatten)]
    wait: Wait,
}

impl Rescue {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let guest = self.guest.lookup(session, Purpose::End)?;
        let name = &guest.name;
        let Some(iso) = &self.iso else {
            return self.end(session, &guest);
        };
        // Both would otherwise fail only after the VM has been stopped.
        if session.feature_level()? < FeatureLevel::HEALTH {
            return Err(CodedError::new(
                ErrorCode::FeatureLevel,
                "a rescue boot requires feature level 5",
            )
            .with_fix("run `godwit cluster upgrade`"));
        }
        if guest.firmware.is_none() && guest.memory_bytes < MIN_MEMORY_BYTES {
            let text = format!("VM {name} has less than the 128 MiB of memory that firmware needs");
            return Err(CodedError::new(ErrorCode::RequestInvalid, text)
                .with_fix(format!("run `godwit vm set {name} --memory 128M` first")));
        }
        if guest.node.is_some() {
            let seconds = grace_of(&guest).as_secs();
            self.confirm.ask(&format!(
                "Shut down VM {name} for a rescue boot, and force it off after {seconds} s?"
            ))?;
        }
        let (volume, startup) = IsoSource { iso, pool: None }.copy(session, &guest)?;
        // An image without a UEFI boot loader may still have one for a BIOS.
        let needs_bios = startup == Some(Startup::Nothing);
        let request = RescueGuest {
            volume: volume.id.clone(),
            delete_volume: true,
            firmware: self.firmware.or(needs_bios.then_some(RescueFirmware::Bios)),
        };
        // Whatever can be known is checked while the VM still runs.
        let prepared = check_firmware(self.firmware, needs_bios)
            .and_then(|()| rehearse(session, &guest, &request))
            .and_then(|()| stop(session, &guest))
            .and_then(|()| session.written(session.client.rescue_guest(&guest.id, &request)));
        if let Err(error) = prepared {
            new_volumes::delete(session, &[volume]);
            return Err(error);
        }
        let started = start(session, &guest.id, None, false, false).inspect_err(|_| {
            let undone = session.client.cancel_rescue(&guest.id).wait().is_ok();
            session.say(&match undone {
                true => format!("VM {name} is stopped, with its own configuration"),
                false => {
                    format!("VM {name} is stopped, and boots the rescue system at its next start")
                }
            });
        })?;
        tell_started(session, &started, self.wait).inspect_err(|_| {
            session.say(&format!(
                "`godwit vm rescue {name} --end` gives the VM its own configuration back"
            ));
        })?;
        session.say(&format!(
            "open the rescue system with `godwit vm screen {name}` or `godwit vm console {name}`; `godwit vm reboot {name}` ends it"
        ));
        Ok(())
    }

    fn end(&self, session: &mut Session, guest: &Guest) -> Result<(), CodedError> {
        if !guest.rescue {
            return Err(CodedError::new(
                ErrorCode::WrongState,
                format!("VM {} is not in a rescue boot", guest.name),
            ));
        }
        stop(session, guest)?;
        let line = format!(
            "VM {} has stopped, and has its own configuration",
            guest.name
        );
        session.done(&session.get::<Guest>(&guest.id)?, &line)
    }
}

/// See `check_firmware_memory` of the API.
const MIN_MEMORY_BYTES: u64 = 128 << 20;

fn check_firmware(wanted: Option<RescueFirmware>, needs_bios: bool) -> Result<(), CodedError> {
    match needs_bios && wanted == Some(RescueFirmware::Uefi) {
        true => Err(CodedError::new(
            ErrorCode::RequestInvalid,
            "the image has no UEFI boot loader",
        )
        .with_fix("omit --firmware")),
        false => Ok(()),
    }
}

/// Tries the stop, the rescue boot and the start on a copy of the cluster's state.
fn rehearse(session: &Session, guest: &Guest, request: &RescueGuest) -> Result<(), CodedError> {
    // Without a dry run, the real requests are still checked.
    let Ok(dry_run) = session.client.create_dry_run().wait() else {
        return Ok(());
    };
    let copy = session.client.in_dry_run(&dry_run.id);
    // The VM may be stopped already, or not be in a rescue boot. Other failures repeat below.
    let _ = copy.stop_guest(&guest.id, StopMode::Graceful(None)).wait();
    let _ = copy.cancel_rescue(&guest.id).wait();
    let rescued = copy.rescue_guest(&guest.id, request).wait();
    let started = rescued.and_then(|_| copy.start_guest(&guest.id, &StartGuest::default()).wait());
    let _ = session.client.delete_dry_run(&dry_run.id).wait();
    Ok(started.map(drop)?)
}

/// Stops a VM, and ends a rescue boot that it has.
fn stop(session: &Session, guest: &Guest) -> Result<(), CodedError> {
    match session
        .client
        .stop_guest(&guest.id, StopMode::Graceful(None))
        .wait()
    {
        Err(error) if error.code() != ErrorCode::WrongState => return Err(error.into()),
        _ => {}
    }
    let timeout = LONGEST + grace_of(guest) + Duration::from_secs(90);
    let stopped = wait_for(session, &guest.id, timeout, None, |guest| {
        guest.node.is_none()
    })?;
    if stopped.rescue {
        session.client.cancel_rescue(&guest.id).wait()?;
    }
    Ok(())
}
