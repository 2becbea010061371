//! Pauses, reboots, renames and protects VMs.

use godwit_proto::cluster::{
    EventKind, Guest, GuestControl, ObjectRef, ObservedState, Owner, RunIntent,
};
use godwit_proto::id::{Epoch, GuestId, NodeId, Revision};
use godwit_proto::settings::GuestConfig;

use super::configure::check_declared;
use super::{Context, Refusal, State, VmAction, as_restarted, check};

impl State {
    pub(super) fn control(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        control: &GuestControl,
        expected: Option<Revision>,
    ) -> Result<ObjectRef, Refusal> {
        let mut guest = self.guests.want_at(id, expected)?.clone();
        let name = guest.meta.name.clone();
        let message = match control {
            GuestControl::Pause | GuestControl::Resume => {
                let is_paused = *control == GuestControl::Pause;
                self.check_conflicts(
                    &guest,
                    if is_paused {
                        VmAction::Pause
                    } else {
                        VmAction::Resume
                    },
                )?;
                want_running(&guest)?;
                if is_paused {
                    check_not_lingering(&guest)?;
                }
                guest.controls.is_paused = is_paused;
                Some(format!(
                    "{} VM {name}",
                    if is_paused { "pausing" } else { "resuming" }
                ))
            }
            GuestControl::Reboot => {
                self.check_conflicts(&guest, VmAction::Reboot)?;
                want_running(&guest)?;
                (guest.controls.is_rebooting, guest.controls.is_paused) = (true, false);
                Some(format!("rebooting VM {name}"))
            }
            GuestControl::Rename(new) => {
                self.rename_guest(context, &mut guest, new)?;
                Some(format!("renamed VM {name} to {new}"))
            }
            GuestControl::Protect(is_protected) => {
                self.check_not_test_vm(id)?;
                guest.controls.is_protected = *is_protected;
                Some(format!(
                    "turned {} the delete protection of VM {name}",
                    if *is_protected { "on" } else { "off" }
                ))
            }
            GuestControl::Describe(details) => {
                guest.details = (**details).clone();
                check_declared(GuestConfig::of(&guest))?;
                self.check_lan_access(&guest)?;
                // Its node needs none of them, and a new generation would invalidate a change that it is applying.
                self.put_guest(context, guest);
                let message = format!("updated the settings of VM {name}");
                return Ok(self.updated(context, ObjectRef::Guest(id), message));
            }
            GuestControl::Change { wanted, .. } => {
                self.change_hardware(context, &mut guest, wanted)?;
                Some(format!("changing the configuration of running VM {name}"))
            }
            GuestControl::Report(report) => Some(self.finish_change(context, &mut guest, report)?),
            GuestControl::Progress(node, epoch) => {
                self.continue_change(&mut guest, (*node, *epoch))?;
                None
            }
            GuestControl::Standby(command) => return self.change_standby(context, guest, command),
            GuestControl::Rescue(Some(boot)) => return self.begin_rescue(context, id, boot),
            GuestControl::Rescue(None) => return self.cancel_rescue(context, id),
            GuestControl::Park(node) => return self.park(context, guest, *node),
            GuestControl::UseVolume(node, epoch, volume) => {
                self.use_volume(&guest, (*node, *epoch), *volume)?;
                // A new generation would invalidate the change that the node is applying.
                return Ok(ObjectRef::Guest(id));
            }
        };
        guest.meta.generation = guest.meta.generation.next();
        self.put_guest(context, guest);
        let object = ObjectRef::Guest(id);
        if let Some(message) = message {
            self.updated(context, object, message);
        }
        Ok(object)
    }

    /// The volumes keep their names, as they may be attached to another VM later.
    fn rename_guest(
        &mut self,
        context: &Context<'_>,
        guest: &mut Guest,
        name: &str,
    ) -> Result<(), Refusal> {
        check::name_in_project("VM name", name)?;
        if let Some(holder) = self
            .guests
            .by_name(name)
            .filter(|holder| holder.id != guest.id)
        {
            return Err(Refusal::NameTaken {
                name: name.into(),
                object: ObjectRef::Guest(holder.id),
            });
        }
        self.check_not_test_vm(guest.id)?;
        self.check_conflicts(guest, VmAction::Rename)?;
        for mut snapshot in self.snapshots_of(guest.id).cloned().collect::<Vec<_>>() {
            let own = snapshot
                .meta
                .name
                .split_once('.')
                .map_or("", |(_, own)| own);
            (snapshot.meta.name, snapshot.meta.revision) =
                (format!("{name}.{own}"), context.revision);
            self.put_object(context, snapshot);
        }
        guest.meta.name = name.into();
        Ok(())
    }

    /// Starts a VM again that has shut down for a reboot. It never leaves the node in between, so a cordon cannot keep it
    /// down, and a drain does not end. The controller takes over if the node is lost, if the VM has left a disk there,
    /// or if only others fit the pending change.
    pub(super) fn finish_reboot(&mut self, context: &Context<'_>, guest: &Guest, node: NodeId) {
        let (object, name) = (ObjectRef::Guest(guest.id), &guest.meta.name);
        self.happened(
            context,
            object,
            EventKind::Stopped,
            format!("VM {name} shut down to reboot"),
        );
        let mut restarted = as_restarted(guest);
        self.end_rescue(context, &mut restarted);
        let fits = self.change_fits_on(&restarted, node);
        if self.want_ready(node).is_ok()
            && !self.has_detached_volume(guest)
            && (fits || !self.can_restart_changed(&restarted))
        {
            if fits {
                self.apply_pending_change(context, &mut restarted);
            }
            if self.give(context, restarted.clone(), node, None).is_ok() {
                let message = format!("starting VM {name} on {}", self.name_of(node));
                return self.happened(context, object, EventKind::Started, message);
            }
        }
        self.release(context, &restarted, ObservedState::Stopped);
    }
}

/// Only a VM that runs shows that the process on a lost node is fenced, and no change can end before that.
pub(super) fn check_not_lingering(guest: &Guest) -> Result<(), Refusal> {
    match guest.ownership.lingers {
        false => Ok(()),
        true => Err(Refusal::guest_state(
            guest,
            "has not run since its failover",
            "wait until it is running",
        )),
    }
}

/// The node and the epoch of a VM that runs and is not about to stop.
pub(super) fn want_running(guest: &Guest) -> Result<(NodeId, Epoch), Refusal> {
    let (found, fix) = match (guest.ownership.owner, &guest.observed.state) {
        (Owner::Nobody, _) => ("is not running", "start it with `godwit vm start`"),
        _ if guest.intent == RunIntent::Stopped => {
            ("is being stopped", "wait until it has stopped")
        }
        (Owner::Node { node, epoch }, ObservedState::Running | ObservedState::Paused) => {
            return Ok((node, epoch));
        }
        _ => (
            "has not been reported as running",
            "wait for its node to report its state",
        ),
    };
    Err(Refusal::guest_state(guest, found, fix))
}

pub(super) fn check_unprotected(guest: &Guest) -> Result<(), Refusal> {
    match guest.controls.is_protected {
        false => Ok(()),
        true => Err(Refusal::guest_state(
            guest,
            "is protected against deletion",
            "turn that off with `godwit vm set --protect off`",
        )),
    }
}
