//! Creates and deletes projects, and keeps the objects of each one to themselves.

use godwit_proto::cluster::project_name::{self, DEFAULT};
use godwit_proto::cluster::{
    BackupCommand, Command, Guest, GuestCommand, GuestControl, GuestTemplate, Identity, Image,
    ImageCommand, Object, ObjectRef, Project, Quota, SecurityGroup, Task, Volume,
};
use godwit_proto::id::{GuestId, ProjectId};

use crate::state::resource::new_meta;
use crate::state::{Context, Refusal, State, check};

impl State {
    pub(in crate::state) fn want_project(&self, name: &str) -> Result<(), Refusal> {
        match name == DEFAULT || self.object_named::<Project>(name).is_some() {
            true => Ok(()),
            false => Err(Refusal::NoProject {
                name: name.chars().take(80).collect(),
            }),
        }
    }

    pub(super) fn create_project(
        &mut self,
        context: &Context<'_>,
        id: ProjectId,
        name: &str,
        quota: Quota,
    ) -> Result<ObjectRef, Refusal> {
        check::name("project name", name)?;
        let implicit = Project::implicit().id;
        if name == DEFAULT || id == implicit {
            return Err(Refusal::NameTaken {
                name: DEFAULT.into(),
                object: ObjectRef::Project(implicit),
            });
        }
        // One place stays free for `default`.
        let others = self.objects::<Project>().filter(|one| one.id != implicit);
        check::below(others.count() + 1, Project::MAX, Project::PLURAL)?;
        self.create_object(
            context,
            Project {
                id,
                meta: new_meta(context, name),
                quota,
                address_limit: None,
            },
        )
    }

    pub(in crate::state) fn change_limits(
        &mut self,
        context: &Context<'_>,
        id: ProjectId,
        change: impl FnOnce(&mut Project),
    ) -> Result<ObjectRef, Refusal> {
        let implicit = Project::implicit();
        let mut project = match self.table::<Project>().want(id) {
            Err(_) if id == implicit.id => implicit,
            found => found?.clone(),
        };
        change(&mut project);
        project.meta.revision = context.revision;
        project.meta.generation = project.meta.generation.next();
        let message = format!("changed the quota of project {}", project.meta.name);
        Ok(self.update_object(context, project, message))
    }

    pub(super) fn delete_project(
        &mut self,
        context: &Context<'_>,
        id: ProjectId,
    ) -> Result<ObjectRef, Refusal> {
        if id == Project::implicit().id {
            return Err(Refusal::Access {
                message: "project default cannot be deleted".into(),
                fix: "set its quota to 0 VMs to keep it empty",
            });
        }
        let name = self.table::<Project>().want(id)?.meta.name.as_str();
        // A later project with the same name must not inherit members. Revoked identities stay revoked.
        let is_member = |identity: &&Identity| {
            let mut projects = identity.grants.iter().map(|grant| grant.project.as_deref());
            identity.revoked.is_none()
                && (identity.project() == Some(name)
                    || projects.any(|project| project == Some(name)))
        };
        let job = self
            .unfinished_jobs()
            .find(|job| job.project() == Some(name));
        let user = self
            .first_in::<Guest>(name)
            .or_else(|| self.first_in::<Volume>(name))
            .or_else(|| self.first_in::<Image>(name))
            .or_else(|| self.first_in::<SecurityGroup>(name))
            .or(job.map(|job| ObjectRef::Job(job.id)))
            .or_else(|| {
                self.objects::<Identity>()
                    .find(is_member)
                    .map(|identity| ObjectRef::Identity(identity.id))
            });
        match user {
            Some(user) => Err(self.in_use(ObjectRef::Project(id), self.called(user))),
            None => {
                let name = name.to_owned();
                self.delete_retained(context, |copy| copy.project() == Some(&name));
                self.delete_object::<Project>(context, id)
            }
        }
    }

    fn first_in<T: Object>(&self, project: &str) -> Option<ObjectRef> {
        self.table::<T>()
            .in_project(project)
            .next()
            .map(|object| T::REFERENCE(object.id()))
    }

    /// A VM never leaves its project, and has only volumes of that project. Other commands report what does not exist.
    pub(super) fn check_projects(&self, command: &Command) -> Result<(), Refusal> {
        let of = |guest: &GuestId| self.guest(*guest).map(|guest| guest.meta.name.as_str());
        let change = |guest, template| {
            of(guest).map_or(Ok(()), |name| self.check_own_volumes(name, template))
        };
        let stays = |guest, name: &str, field| match of(guest).map(project_name::project) {
            Some(project) if project != project_name::project(name) => Err(Refusal::invalid(
                field,
                format!("must be in the VM's project, {project}"),
            )),
            _ => Ok(()),
        };
        match command {
            Command::Guest(GuestCommand::Create(new)) => {
                check::name_in_project("VM name", &new.name)?;
                self.check_own_volumes(&new.name, &new.template)
            }
            Command::Guest(GuestCommand::Update {
                guest, template, ..
            }) => change(guest, template),
            Command::Guest(GuestCommand::Control { guest, control, .. }) => match &**control {
                GuestControl::Change { wanted, .. } => change(guest, &**wanted),
                GuestControl::Rename(name) => {
                    check::name_in_project("VM name", name)?;
                    stays(guest, name, "the new name")
                }
                _ => Ok(()),
            },
            Command::Image(ImageCommand::Create { name, .. }) => {
                crate::state::image::check_name(name)
            }
            Command::Backup(BackupCommand::CreateJob(_, task)) => match &**task {
                Task::BootTest(test)
                    if project_name::project(&test.vm) != project_name::project(&test.new.name) =>
                {
                    Err(Refusal::invalid(
                        "the temporary VM",
                        "must be in the project of the backup",
                    ))
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn check_own_volumes(&self, guest: &str, template: &GuestTemplate) -> Result<(), Refusal> {
        let project = project_name::project(guest);
        let mut volumes = self.volumes_of(template);
        match volumes.find(|volume| volume.project() != Some(project)) {
            None => Ok(()),
            Some(volume) => Err(Refusal::invalid(
                "volumes",
                format!(
                    "must be in the VM's project, {project}, and {} is not",
                    volume.meta.name
                ),
            )),
        }
    }
}
