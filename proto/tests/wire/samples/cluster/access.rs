//! Samples of the records about identities and projects.

use godwit_proto::cluster::{
    AccessCommand, AccessRole, Credential, Grant, Identity, Project, Quota,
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
        id: PROJECT,
        meta: meta("red"),
        quota: QUOTA,
    };
    let change = |object| Change {
        revision: REVISION,
        object,
        deleted: false,
    };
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
        record(
            "identity-oidc",
            identity(
                Credential::Oidc(Box::new(godwit_proto::cluster::OidcUser {
                    issuer: "https://login.example.org".into(),
                    subject: Some("1234".into()),
                    email: Some("ann@example.org".into()),
                    group: None,
                })),
                None,
            ),
        ),
        record(
            "identity-oidc-group",
            identity(
                Credential::Oidc(Box::new(godwit_proto::cluster::OidcUser {
                    issuer: "https://login.example.org".into(),
                    subject: None,
                    email: None,
                    group: Some("ops".into()),
                })),
                None,
            ),
        ),
        record("project", project),
        record("change-of-identity", change(ObjectRef::Identity(IDENTITY))),
        record("change-of-project", change(ObjectRef::Project(PROJECT))),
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
