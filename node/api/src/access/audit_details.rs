//! Adds to an audit record what its path does not show: where something went, and which roles were granted (ACC-33).

use godwit_proto::api::{AuditOutcome, AuditRecord};
use godwit_proto::cluster::{
    AccessCommand, BackupCommand, Command, Grant, GuestCommand, GuestControl, MigrationCommand,
    ObjectRef, ReplicaChange, ResourceCommand, RetentionChange, Task, project_name,
};
use godwit_proto::codes::CodedError;

use super::gate::shorten;
use super::{Access, Scoped, lock};

enum Destination<'a> {
    Existing(ObjectRef),
    /// The kind and the name of an object in a project.
    New(&'static str, &'a str),
}

impl Scoped<'_> {
    /// Notes the executable, the file or the user in a guest that the request concerns.
    pub(crate) fn note_subject(&self, subject: &str) {
        if let Some(record) = lock(&self.access.record).as_mut() {
            record.destination = Some(shorten(subject));
        }
    }

    /// Notes a command of the request, which may still be denied.
    pub(crate) fn note_for_audit(&self, command: &Command) {
        let mut record = lock(&self.access.record);
        let Some(record) = record.as_mut() else {
            return;
        };
        if let Command::Access(
            AccessCommand::CreateIdentity { grants, .. } | AccessCommand::SetGrants(_, grants),
        ) = command
        {
            record.roles = Some(roles(grants));
        }
        let (kind, name) = match destination(command) {
            None => return,
            Some(Destination::Existing(object)) => {
                (object.kind(), self.object_name(object).unwrap_or_default())
            }
            Some(Destination::New(kind, name)) => {
                *lock(&self.access.receiving_project) = Some(shorten(project_name::project(name)));
                (kind, name)
            }
        };
        record.destination = Some(shorten(&format!("{kind} {name}")));
    }
}

impl Access {
    /// Returns a function that writes a second record, if the request fails after its response has begun.
    pub(crate) fn late_failure(&self) -> impl Fn(&CodedError) + use<> {
        let (cluster, record) = (self.cluster.clone(), lock(&self.record).clone());
        move |error| {
            if let Some(record) = record.clone() {
                cluster.audit(AuditRecord {
                    at: crate::service::now().into(),
                    outcome: AuditOutcome::Failed,
                    code: Some(error.code().exit_code()),
                    ..record
                });
            }
        }
    }

    /// Writes a record, and a second one for another project in which the request creates something.
    pub(super) fn audit(&self, record: AuditRecord) {
        let project = lock(&self.receiving_project).take();
        if project.is_some() && project != record.project {
            self.cluster.audit(AuditRecord {
                project,
                ..record.clone()
            });
        }
        self.cluster.audit(record);
    }
}

/// Those in the cluster come first, because a long text is truncated.
fn roles(grants: &[Grant]) -> String {
    let mut grants = Vec::from_iter(grants);
    grants.sort_by_key(|grant| grant.project.is_some());
    let names = grants.iter().map(|grant| match &grant.project {
        Some(project) => format!("{}:{project}", grant.role.name()),
        None => grant.role.name().into(),
    });
    match grants.is_empty() {
        true => "none".into(),
        false => names.collect::<Vec<_>>().join(" "),
    }
}

fn destination(command: &Command) -> Option<Destination<'_>> {
    use Destination::{Existing, New};
    Some(match command {
        Command::Guest(GuestCommand::Start { node: target, .. })
        | Command::Migration(
            MigrationCommand::Prepare { target, .. }
            | MigrationCommand::PrepareWithVolumes { target, .. }
            | MigrationCommand::PrepareOffline { target, .. }
            | MigrationCommand::PrepareWithSize { target, .. },
        ) => Existing(ObjectRef::Node(*target)),
        Command::Guest(GuestCommand::Control { control, .. })
            if let GuestControl::Rename(name) = &**control =>
        {
            New("VM", name)
        }
        Command::Resource(ResourceCommand::ChangeRetained(_, change))
            if let RetentionChange::Restore(_, name) = &**change =>
        {
            New("volume", name)
        }
        Command::Replica(command) => match command.change {
            ReplicaChange::MovePool(pool) => Existing(ObjectRef::Pool(pool)),
            ReplicaChange::Add(node) => Existing(ObjectRef::Node(node)),
            _ => return None,
        },
        Command::Backup(BackupCommand::CreateJob(_, task)) => match &**task {
            Task::Template { image, .. } => New("image", image),
            Task::Backup { target, .. } => Existing(ObjectRef::Target(*target)),
            Task::RestoreInPlace { guest, .. } => Existing(ObjectRef::Guest(*guest)),
            task => New("VM", &task.new_guest()?.name),
        },
        _ => return None,
    })
}
