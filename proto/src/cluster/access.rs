//! Identities, roles, projects and quotas (`docs/spec/access.md`).

use rkyv::{Archive, Deserialize, Serialize};

use super::{FeatureLevel, Meta, Object, ObjectRef, limits, project_name};
use crate::id::{IdentityId, ProjectId, Timestamp};
use crate::record::Kind;
use crate::{api, record};

keywords! {
    /// What an identity may do. Each role includes the ones before it.
    #[derive(PartialOrd, Ord)]
    pub enum AccessRole {
        /// Reads configuration and status, but no data of VMs.
        Viewer = "viewer",
        /// Creates, changes and uses VMs and their data.
        Operator = "operator",
        /// Also manages access and, in the cluster, nodes, pools, networks and quotas.
        Admin = "admin",
    }
}

/// A role in one project, or in the whole cluster.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
    Clone,
    Debug,
    PartialEq,
    Eq,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The role.
    pub role: AccessRole,
    /// The name of the project. If it is absent, the role applies to the cluster and to all projects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

impl Grant {
    /// All rights.
    pub const CLUSTER_ADMIN: Self = Self {
        role: AccessRole::Admin,
        project: None,
    };

    /// The highest role that `grants` give in `project`, or in the cluster.
    #[must_use]
    pub fn role_in(grants: &[Self], project: Option<&str>) -> Option<AccessRole> {
        let applies =
            |grant: &&Self| grant.project.is_none() || grant.project.as_deref() == project;
        grants.iter().filter(applies).map(|grant| grant.role).max()
    }
}

/// How a client proves that it is an identity.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Credential {
    /// With the API token that has this SHA-256.
    Token([u8; 32]),
    /// With the certificate that has this SHA-256.
    Certificate([u8; 32]),
    /// With any certificate that `godwit cluster client` has issued for this name. Without such an identity, those
    /// certificates have all rights.
    ClientName(String),
    /// With a login to a node's dashboard through OpenID Connect.
    Oidc(Box<OidcUser>),
}

/// A user of an OpenID Connect provider. An identity has exactly one of the subject, the email address and the group.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
    Clone,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct OidcUser {
    /// The issuer URL of the provider.
    pub issuer: String,
    /// The provider's ID for the user: the claim `sub`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// An email address that the provider has verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// A group at the provider, for all its members. Needs feature level 4; responses include it only for requests with
    /// the header `Godwit-Feature-Level: 4`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[rkyv(with = crate::field::Required<{ crate::field::name("oidc.group") }, 4>)]
    pub group: Option<String>,
}

impl OidcUser {
    /// The form that is stored and compared: the issuer without a final slash, and the address in lowercase.
    #[must_use]
    pub fn normalized(&self) -> Self {
        Self {
            issuer: self.issuer.trim_end_matches('/').into(),
            subject: self.subject.clone(),
            email: self.email.as_deref().map(str::to_ascii_lowercase),
            group: self.group.clone(),
        }
    }
}

/// A client of the API.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Its ID.
    pub id: IdentityId,
    /// Name and age. An identity that belongs to a project is named `PROJECT/NAME`, also in `default`.
    pub meta: Meta,
    /// Its credential.
    pub credential: Credential,
    /// Its roles.
    pub grants: Vec<Grant>,
    /// When it expires.
    pub expires: Timestamp,
    /// When it was revoked, which is final.
    pub revoked: Option<Timestamp>,
}
record!(Identity, Kind::Identity, version = 1);

impl Identity {
    /// The project whose administrators manage the identity with this name.
    #[must_use]
    pub fn owner_of(name: &str) -> Option<&str> {
        name.split_once('/').map(|(project, _)| project)
    }

    /// Whether it is neither revoked nor expired.
    #[must_use]
    pub fn is_active(&self, now: Timestamp) -> bool {
        self.revoked.is_none() && now < self.expires
    }
}

impl Object for Identity {
    type Id = IdentityId;
    type Document = api::Identity;
    const REFERENCE: fn(IdentityId) -> ObjectRef = ObjectRef::Identity;
    const PLURAL: &str = "identities";
    const MAX: usize = limits::MAX_IDENTITIES;
    const REQUIRES: Option<(FeatureLevel, &str)> =
        Some((FeatureLevel::COMMITTED, "managing identities and projects"));

    fn id(&self) -> IdentityId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn project(&self) -> Option<&str> {
        Self::owner_of(&self.meta.name)
    }
}

/// The limits of a project. A limit that is absent does not apply.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Quota {
    /// The most VMs, including stopped ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vms: Option<u64>,
    /// The most vCPUs of all VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u64>,
    /// The most memory of all VMs, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// The largest size of all volumes, snapshots and images together, in bytes. Replicas are not counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
}

/// An amount of what quotas limit.
#[derive(serde::Serialize, serde::Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Resources {
    /// The number of VMs.
    pub vms: u64,
    /// The number of vCPUs.
    pub vcpus: u64,
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// The size of volumes, snapshots and images, in bytes.
    pub disk_bytes: u64,
}

impl Resources {
    /// Only disk space.
    #[must_use]
    pub fn disk(disk_bytes: u64) -> Self {
        Self {
            disk_bytes,
            ..Self::default()
        }
    }

    /// The sum, which saturates: the sizes in a request are only a claim.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            vms: self.vms.saturating_add(other.vms),
            vcpus: self.vcpus.saturating_add(other.vcpus),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_add(other.disk_bytes),
        }
    }
}

/// A group of VMs, volumes, images, snapshots and backups. They belong to it by their [names](project_name).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Project {
    /// Its ID.
    pub id: ProjectId,
    /// Name and age.
    pub meta: Meta,
    /// Its limits.
    pub quota: Quota,
    /// The most LAN addresses of its VMs. It is not part of the quota, whose type was released.
    #[rkyv(with = crate::field::Required<{ crate::field::name("project.lan") }, 5>)]
    pub address_limit: Option<u32>,
}
record!(Project, Kind::Project, version = 1);

impl Project {
    /// The project `default`, which is stored only once it has had a quota.
    #[must_use]
    pub fn implicit() -> Self {
        Self {
            id: ProjectId::from_bytes([0; 16]),
            meta: Meta {
                name: project_name::DEFAULT.into(),
                ..Meta::default()
            },
            quota: Quota::default(),
            address_limit: None,
        }
    }
}

impl Object for Project {
    type Id = ProjectId;
    type Document = api::Project;
    const REFERENCE: fn(ProjectId) -> ObjectRef = ObjectRef::Project;
    const PLURAL: &str = "projects";
    const MAX: usize = limits::MAX_PROJECTS;
    const REQUIRES: Option<(FeatureLevel, &str)> = Identity::REQUIRES;

    fn id(&self) -> ProjectId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn project(&self) -> Option<&str> {
        Some(&self.meta.name)
    }
}

/// Commands about identities and projects. They require feature level 3.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum AccessCommand {
    /// Create an identity.
    CreateIdentity {
        /// Its ID.
        id: IdentityId,
        /// Its name.
        name: String,
        /// Its credential.
        credential: Credential,
        /// Its roles.
        grants: Vec<Grant>,
        /// How long it is valid, in seconds.
        valid_s: u32,
    },
    /// Replace the roles of an identity.
    SetGrants(IdentityId, Vec<Grant>),
    /// Revoke an identity.
    Revoke(IdentityId),
    /// Forget an identity that is revoked or has expired.
    DeleteIdentity(IdentityId),
    /// Create a project.
    CreateProject {
        /// Its ID.
        id: ProjectId,
        /// Its name.
        name: String,
        /// Its limits.
        quota: Quota,
    },
    /// Replace the quota of a project. It may be below what the project uses.
    SetQuota(ProjectId, Quota),
    /// Delete an empty project.
    DeleteProject(ProjectId),
}
record!(AccessCommand, Kind::AccessCommand, version = 1);
