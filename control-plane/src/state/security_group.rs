//! Creates, changes and deletes security groups, and finds those of a VM.

use godwit_proto::cluster::{
    Guest, InboundRule, Labels, ObjectRef, SecurityGroup, SecurityGroupCommand, TrafficSource,
    limits, project_name,
};

use super::resource::new_meta;
use super::{Context, Refusal, State, check};

impl State {
    /// The security groups of all projects, by ID.
    pub fn security_groups(&self) -> impl ExactSizeIterator<Item = &SecurityGroup> {
        self.objects::<SecurityGroup>()
    }

    /// The security groups of a VM's project that select it, by name.
    pub fn security_groups_of(&self, guest: &Guest) -> impl Iterator<Item = &SecurityGroup> {
        let project = project_name::project(&guest.meta.name);
        let groups = self.table::<SecurityGroup>().in_project(project);
        let labels = guest.labels();
        groups.filter(move |group| labels.matches(&group.guests))
    }

    pub(super) fn apply_security_group(
        &mut self,
        context: &Context<'_>,
        command: &SecurityGroupCommand,
    ) -> Result<ObjectRef, Refusal> {
        match command {
            SecurityGroupCommand::Create {
                id,
                name,
                guests,
                rules,
            } => {
                check::name_in_project("security group name", name)?;
                check_content(guests, rules)?;
                self.check_group_count(project_name::project(name))?;
                let group = SecurityGroup {
                    id: *id,
                    meta: new_meta(context, name),
                    guests: guests.clone(),
                    rules: rules.clone(),
                };
                self.create_object(context, group)
            }
            SecurityGroupCommand::Update {
                id,
                guests,
                rules,
                expected,
            } => {
                let old = self.table::<SecurityGroup>().want_at(*id, *expected)?;
                let group = SecurityGroup {
                    id: *id,
                    meta: old.meta.clone(),
                    guests: guests.as_ref().unwrap_or(&old.guests).clone(),
                    rules: rules.as_ref().unwrap_or(&old.rules).clone(),
                };
                check_content(&group.guests, &group.rules)?;
                Ok(self.replace_security_group(context, group))
            }
            SecurityGroupCommand::Delete(id) => self.delete_object::<SecurityGroup>(context, *id),
            SecurityGroupCommand::ConfirmOpen(vms) => self.confirm_open(context, vms),
        }
    }

    /// Checks that a project exists, and can have another group.
    fn check_group_count(&self, project: &str) -> Result<(), Refusal> {
        self.want_project(project)?;
        let max = limits::MAX_PROJECT_SECURITY_GROUPS;
        let count = self.table::<SecurityGroup>().in_project(project).count();
        check::below(count, max, "security groups in this project")
    }

    fn replace_security_group(
        &mut self,
        context: &Context<'_>,
        mut group: SecurityGroup,
    ) -> ObjectRef {
        group.meta.revision = context.revision;
        group.meta.generation = group.meta.generation.next();
        let message = format!("changed security group {}", group.meta.name);
        self.update_object(context, group, message)
    }
}

fn check_content(guests: &Labels, rules: &[InboundRule]) -> Result<(), Refusal> {
    check::labels("the labels that select VMs", guests)?;
    let max = limits::MAX_INBOUND_RULES;
    if rules.len() > max {
        let problem = format!("must be at most {max}, not {}", rules.len());
        return Err(Refusal::invalid("rules", problem));
    }
    for (number, rule) in (1..).zip(rules) {
        if let Err(error) = rule.check() {
            let problem = format!("is invalid: {}; {}", error.cause, error.fix);
            return Err(Refusal::invalid(format!("rule {number}"), problem));
        }
        if let TrafficSource::Guests(labels) = &rule.source {
            check::labels(&format!("the labels of rule {number}"), labels)?;
        }
    }
    Ok(())
}
