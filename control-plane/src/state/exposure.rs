//! Finds the VMs that a command takes out of a security group. One that loses its last group accepts all traffic (FWL-09).

use godwit_proto::cluster::{
    Command, Guest, GuestCommand, Labels, SecurityGroup, SecurityGroupCommand, project_name,
};

use super::State;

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
}
