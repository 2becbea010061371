//! Finds the VMs that a command takes out of a security group. One that loses its last group accepts all traffic (FWL-09).

use godwit_proto::cluster::{
    Command, Guest, GuestCommand, Labels, ObjectRef, SecurityGroup, SecurityGroupCommand,
    project_name,
};
use godwit_proto::id::GuestId;

use super::{Context, Refusal, State};

impl State {
    /// Whether a security group would select a VM with this name and these labels.
    #[must_use]
    pub fn is_filtered(&self, name: &str, labels: &Labels) -> bool {
        let mut groups = self
            .table::<SecurityGroup>()
            .in_project(project_name::project(name));
        groups.any(|group| labels.matches(&group.guests))
    }

    /// The VMs that `command` would take out of a security group, each with whether it would then have none.
    #[must_use]
    pub fn leaving_groups(&self, command: &Command) -> Vec<(&Guest, bool)> {
        if let Some(steps) = command.steps() {
            let leaving = steps.iter().flat_map(|step| self.leaving_groups(step));
            return leaving.collect();
        }
        let (id, selector) = match command {
            Command::SecurityGroup(SecurityGroupCommand::Delete(id)) => (*id, None),
            Command::SecurityGroup(SecurityGroupCommand::Update {
                id,
                guests: Some(selector),
                ..
            }) => (*id, Some(selector)),
            Command::Guest(GuestCommand::SetPolicy {
                guest,
                labels,
                options,
                ..
            }) => {
                let labels = options.with_labels(labels);
                let leaving = self.guest(*guest).filter(|vm| {
                    self.security_groups_of(vm)
                        .any(|group| !labels.matches(&group.guests))
                });
                return Vec::from_iter(
                    leaving.map(|vm| (vm, !self.is_filtered(&vm.meta.name, &labels))),
                );
            }
            _ => return Vec::new(),
        };
        let Some(group) = self.object::<SecurityGroup>(id) else {
            return Vec::new();
        };
        let leaving = self
            .guests
            .in_project(project_name::project(&group.meta.name))
            .filter(|vm| {
                let labels = vm.labels();
                labels.matches(&group.guests)
                    && !selector.is_some_and(|selector| labels.matches(selector))
            });
        leaving
            .map(|vm| (vm, self.security_groups_of(vm).all(|other| other.id == id)))
            .collect()
    }

    /// Whether a VM has lost its last group, has none now, and nobody has confirmed that (FWL-12).
    #[must_use]
    pub fn is_open_unconfirmed(&self, vm: &Guest) -> bool {
        vm.controls.has_lost_groups && self.security_groups_of(vm).next().is_none()
    }

    /// The VMs whose loss of their last group `command` would record.
    #[must_use]
    pub fn opened_by(&self, command: &Command) -> Vec<GuestId> {
        let leaving = self.leaving_groups(command).into_iter();
        leaving
            .filter(|(_, is_last)| *is_last && self.has_level_4())
            .map(|(vm, _)| vm.id)
            .collect()
    }

    pub(super) fn record_opened(&mut self, context: &Context<'_>, vms: &[GuestId]) {
        for vm in vms {
            self.set_lost_groups(context, *vm, true);
        }
    }

    pub(super) fn confirm_open(
        &mut self,
        context: &Context<'_>,
        vms: &[GuestId],
    ) -> Result<ObjectRef, Refusal> {
        let first = vms
            .first()
            .ok_or_else(|| Refusal::invalid("VMs", "must not be empty"))?;
        for id in vms {
            if self
                .guest(*id)
                .is_some_and(|vm| self.is_open_unconfirmed(vm))
            {
                self.set_lost_groups(context, *id, false);
            }
        }
        Ok(ObjectRef::Guest(*first))
    }

    fn set_lost_groups(&mut self, context: &Context<'_>, id: GuestId, has_lost: bool) {
        let Some(mut vm) = self.guest(id).cloned() else {
            return;
        };
        let name = &vm.meta.name;
        let message = match has_lost {
            true => format!("VM {name} has lost its last security group, and accepts all traffic"),
            false => format!("confirmed that VM {name} needs no security group"),
        };
        vm.controls.has_lost_groups = has_lost;
        // Its revision stays, so that a client can still change a group and then the VM as it has read it.
        self.guests.put(vm);
        self.updated(context, ObjectRef::Guest(id), message);
    }
}
