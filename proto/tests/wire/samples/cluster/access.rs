//! Samples of the records about identities and projects.

use godwit_proto::cluster::{
    AccessCommand, AccessRole, Credential, Grant, Identity, OidcUser, Project, Quota,
};
use godwit_proto::id::{IdentityId, ProjectId};

use super::*;

const IDENTITY: IdentityId = IdentityId::from_bytes([0xa1; 16]);
const PROJECT: ProjectId = ProjectId::from_bytes([0xa2; 16]);
const QUOTA: Quota = Quota {
    vms: Some(10),
    vcpus: None,
    memory_bytes: Some(64 << 30),
    disk_bytes: Some(1 << 40),
};

pub(super) fn records() -> Vec<Sample> {
    let identity = |credential, revoked| Identity {
        id: IDENTITY,
        meta: meta("ann"),
        credential,
        grants: grants(),
        expires: NOW,
        revoked,
    };
    let project = Project {
        address_limit: None,
        id: PROJECT,
        meta: meta("red"),
        quota: QUOTA,
    };
    let oidc = |subject: Option<&str>, email: Option<&str>, group: Option<&str>| {
        let user = OidcUser {
            issuer: "https://login.example.org".into(),
            subject: subject.map(Into::into),
            email: email.map(Into::into),
            group: group.map(Into::into),
        };
        identity(Credential::Oidc(Box::new(user)), None)
    };
    let user = oidc(Some("1234"), Some("ann@example.org"), None);
    let create_identity = AccessCommand::CreateIdentity {
        id: IDENTITY,
        name: "ann".into(),
        credential: Credential::Token([1; 32]),
        grants: grants(),
        valid_s: 86_400,
    };
    let create_project = AccessCommand::CreateProject {
        id: PROJECT,
        name: "red".into(),
        quota: QUOTA,
    };
    let mut samples = vec![
        record("identity-token", identity(Credential::Token([1; 32]), None)),
        record(
            "identity-certificate",
            identity(Credential::Certificate([2; 32]), None),
        ),
        record(
            "identity-client-name",
            identity(Credential::ClientName("ann".into()), Some(NOW)),
        ),
        record("identity-oidc", user),
        record("identity-oidc-group", oidc(None, None, Some("ops"))),
        record("project", project),
        record(
            "change-of-identity",
            change_of(ObjectRef::Identity(IDENTITY)),
        ),
        record("change-of-project", change_of(ObjectRef::Project(PROJECT))),
    ];
    for (name, command) in [
        ("create-identity", create_identity),
        ("set-grants", AccessCommand::SetGrants(IDENTITY, grants())),
        ("revoke", AccessCommand::Revoke(IDENTITY)),
        ("delete-identity", AccessCommand::DeleteIdentity(IDENTITY)),
        ("create-project", create_project),
        ("set-quota", AccessCommand::SetQuota(PROJECT, QUOTA)),
        ("delete-project", AccessCommand::DeleteProject(PROJECT)),
    ] {
        samples.push(record(&format!("access-command-{name}"), command));
    }
    samples
}

/// An entry with the field `entry.identity`.
pub(super) fn entry() -> Sample {
    let entry = Entry {
        header: EntryHeader {
            identity: Some(IDENTITY),
            ..header()
        },
        command: Command::Access(AccessCommand::DeleteProject(PROJECT)),
    };
    let name = "cluster-entry-with-identity.level3".into();
    sample_of(name, entry, FeatureLevel::COMMITTED)
}

fn grants() -> Vec<Grant> {
    let grant = |role, project: Option<&str>| Grant {
        role,
        project: project.map(Into::into),
    };
    vec![
        grant(AccessRole::Viewer, None),
        grant(AccessRole::Operator, Some("red")),
        grant(AccessRole::Admin, Some("blue")),
    ]
}
