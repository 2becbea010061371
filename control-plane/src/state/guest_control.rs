//! Pauses, reboots, renames and protects VMs.

use godwit_proto::cluster::{
    EventKind, Guest, GuestControl, ObjectRef, ObservedState, Owner, RunIntent, VmSnapshot,
};
use godwit_proto::id::{GuestId, NodeId, Revision};

use super::{Context, Refusal, State, check};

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
                want_running(&guest)?;
                let is_paused = *control == GuestControl::Pause;
                if is_paused {
                    self.check_no_job(&guest)?;
                }
                guest.controls.is_paused = is_paused;
                Some(format!(
                    "{} VM {name}",
                    if is_paused { "pausing" } else { "resuming" }
                ))
            }
            GuestControl::Reboot => {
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
            GuestControl::Change { wanted, .. } => {
                self.change_hardware(context, &mut guest, wanted)?;
                Some(format!("changing the configuration of running VM {name}"))
            }
            GuestControl::Report(report) => Some(self.finish_change(context, &mut guest, report)?),
            GuestControl::Progress(node, epoch) => {
                self.continue_change(&mut guest, (*node, *epoch))?;
                None
            }
        };
        guest.meta.generation = guest.meta.generation.next();
        self.put_guest(context, guest);
        let object = ObjectRef::Guest(id);
        if let Some(message) = message {
            self.happened(context, object, EventKind::Updated, message);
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
        check::name("VM name", name)?;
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
        self.check_no_job(guest)?;
        // A target of a released version compares the name with the source's.
        if self.migration_of(guest).is_some() {
            return Err(wrong_state(
                guest,
                "is being migrated",
                "wait for the migration to finish",
            ));
        }
        for mut snapshot in self.snapshots_of(guest.id).cloned().collect::<Vec<_>>() {
            let own = snapshot
                .meta
                .name
                .split_once('.')
                .map_or("", |(_, own)| own);
            (snapshot.meta.name, snapshot.meta.revision) =
                (format!("{name}.{own}"), context.revision);
            self.changed(context, ObjectRef::Snapshot(snapshot.id));
            self.table_mut::<VmSnapshot>().put(snapshot);
        }
        guest.meta.name = name.into();
        Ok(())
    }

    pub(super) fn check_no_job(&self, guest: &Guest) -> Result<(), Refusal> {
        match self
            .unfinished_jobs()
            .find(|job| job.task.guest() == Some(guest.id))
        {
            None => Ok(()),
            Some(job) => Err(wrong_state(
                guest,
                &format!(
                    "has an unfinished {} (job {})",
                    job.task.name(),
                    job.meta.name
                ),
                "wait for the job to finish, or cancel it",
            )),
        }
    }

    /// Starts a VM that has shut down for a reboot. If its node cannot take it any more, the controller finds another.
    pub(super) fn finish_reboot(&mut self, context: &Context<'_>, id: GuestId, node: NodeId) {
        let fits = self.guest(id).is_some_and(|guest| {
            self.check_ports(guest, node, crate::scheduler::Purpose::Start)
                .is_ok()
        });
        if fits {
            let _ = self.start(context, id, node, None);
        }
    }
}

/// The node of a VM that runs there and is not about to leave or stop.
pub(super) fn want_running(guest: &Guest) -> Result<NodeId, Refusal> {
    let (found, fix) = match (guest.ownership.owner, &guest.observed.state) {
        (Owner::Nobody, _) => ("is not running", "start it with `godwit vm start`"),
        (Owner::Moving(_), _) => ("is being migrated", "wait for the migration to finish"),
        _ if guest.intent == RunIntent::Stopped => {
            ("is being stopped", "wait until it has stopped")
        }
        _ if guest.controls.is_rebooting => ("is rebooting", "wait until it is running again"),
        (Owner::Node { node, .. }, ObservedState::Running | ObservedState::Paused) => {
            return Ok(node);
        }
        _ => (
            "has not been reported as running",
            "wait for its node to report its state",
        ),
    };
    Err(wrong_state(guest, found, fix))
}

pub(super) fn check_unprotected(guest: &Guest) -> Result<(), Refusal> {
    match guest.controls.is_protected {
        false => Ok(()),
        true => Err(wrong_state(
            guest,
            "is protected against deletion",
            "turn that off with `godwit vm set --protect off`",
        )),
    }
}

pub(super) fn wrong_state(guest: &Guest, found: &str, fix: &'static str) -> Refusal {
    Refusal::GuestState {
        name: guest.meta.name.clone(),
        found: found.into(),
        fix,
    }
}
