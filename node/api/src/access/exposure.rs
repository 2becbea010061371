//! Keeps a request from taking the last security group from a VM by accident (FWL-09).

use godwit_control_plane::feature_level::list;
use godwit_proto::cluster::{BackupCommand, Command, Guest, GuestCommand, SecurityGroupCommand};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;

use super::{Scoped, lock};

/// What the response to a request has to tell its caller, who may be a member of a project.
#[derive(Default)]
pub(super) struct Notices {
    warnings: Vec<String>,
    /// The VMs that have left a group. A concurrent request may have taken their other ones.
    ungrouped: Vec<GuestId>,
}

impl super::Access {
    /// Adds a warning to the response. It must name nothing that the caller may not see.
    pub(crate) fn warn(&self, text: String) {
        let mut notices = lock(&self.notices);
        // A command may be decided several times.
        if !notices.warnings.contains(&text) {
            notices.warnings.push(text);
        }
    }
}

impl Scoped<'_> {
    /// Rejects a command that opens a VM, if the caller has asked for that.
    pub(crate) fn check_exposure(&self, command: &Command) -> Result<(), CodedError> {
        if let Command::Backup(BackupCommand::CreateJob(_, task)) = command
            && let Some((original, new)) = task
                .guest()
                .and_then(|id| self.guest(id))
                .zip(task.new_guest())
            && self.security_groups_of(original).next().is_some()
            && !self.is_filtered(&new.name, &new.options.with_labels(&new.labels))
        {
            self.access.warn(format!(
                "no security group selects VM {}, unlike VM {}; create one before you start it",
                new.name, original.meta.name
            ));
        }
        let leaving = self.leaving_groups(command);
        let opened = leaving
            .iter()
            .filter(|(vm, is_last)| *is_last && has_nic(vm));
        let opened: Vec<&str> = opened.map(|(vm, _)| vm.meta.name.as_str()).collect();
        if !opened.is_empty() && self.access.allows_open == Some(false) {
            let text = format!(
                "these VMs would lose their last security group, and accept all traffic: {}",
                list(&opened)
            );
            return Err(CodedError::new(ErrorCode::InUse, text).with_fix(
                "give them another group first, or confirm with --allow-open (the header Godwit-Allow-Open: true)",
            ));
        }
        lock(&self.access.notices).ungrouped = leaving.iter().map(|(vm, _)| vm.id).collect();
        Ok(())
    }

    /// The command that follows `command` if the caller has stated that its VMs are meant to be open (FWL-12).
    pub(crate) fn confirmation_of(&self, command: &Command) -> Option<Command> {
        if self.access.allows_open != Some(true) {
            return None;
        }
        let mut vms = self.opened_by(command);
        for step in command.steps().iter().flatten().chain([command]) {
            if let Command::Guest(GuestCommand::SetPolicy { guest, .. }) = step
                && self
                    .guest(*guest)
                    .is_some_and(|vm| self.is_open_unconfirmed(vm))
            {
                vms.push(*guest);
            }
        }
        (!vms.is_empty()).then_some(Command::SecurityGroup(SecurityGroupCommand::ConfirmOpen(
            vms,
        )))
    }

    /// The warnings of a request that has made its changes.
    pub(crate) fn notices(&self) -> Vec<String> {
        let Notices {
            mut warnings,
            ungrouped,
        } = std::mem::take(&mut *lock(&self.access.notices));
        let vms = ungrouped.into_iter().filter_map(|id| self.guest(id));
        let open = vms.filter(|vm| self.security_groups_of(vm).next().is_none());
        let open: Vec<&str> = open.map(|vm| vm.meta.name.as_str()).collect();
        if !open.is_empty() {
            warnings.push(format!(
                "these VMs have no security group now, and accept all traffic: {}",
                list(&open)
            ));
        }
        warnings
    }
}

fn has_nic(vm: &Guest) -> bool {
    !vm.template.networks.is_empty()
        || vm
            .controls
            .change
            .iter()
            .any(|change| !change.wanted.networks.is_empty())
}
