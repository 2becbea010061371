//! Identities, projects and quotas.

use serde::{Deserialize, Serialize};

use super::{CreateRequest, Resource, Time};
use crate::cluster::{Grant, OidcUser, Quota, Resources};

/// The kind of an identity's credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum CredentialKind {
    /// An API token, sent as `Authorization: Bearer TOKEN`.
    Token,
    /// One client certificate.
    Certificate,
    /// All certificates that `godwit cluster client` has issued, or will issue, for the identity's name.
    ClientName,
    /// A login to the dashboard through OpenID Connect.
    Oidc,
}

/// `POST /v1/identities`: the identity to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateIdentity {
    /// The name. An identity named `PROJECT/NAME` has a role only in that project, whose administrators manage it. If the
    /// request is confined to a project, a name without one is in that project.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewNameInProject"))]
    pub name: String,
    /// The kind of credential.
    pub credential: CredentialKind,
    /// For a certificate, its SHA-256 in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_sha256: Option<String>,
    /// For `oidc`, the user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oidc: Option<OidcUser>,
    /// The roles.
    pub roles: Vec<Grant>,
    /// How long the identity is valid, in seconds: at most 3650 days. The default is 90 days, or 3650 for `client-name` and `oidc`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_seconds: Option<u32>,
}

/// `PUT /v1/identities/{identity}/roles`: replaces the roles of an identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetRoles {
    /// The roles.
    pub roles: Vec<Grant>,
}

/// Whether an identity can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum IdentityState {
    /// It can be used.
    Active,
    /// It has expired.
    Expired,
    /// It was revoked.
    Revoked,
}

/// A client of the API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Identity {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the identity last changed.
    pub revision: u64,
    /// When the identity was created.
    pub created: Time,
    /// The kind of credential.
    pub credential: CredentialKind,
    /// For `oidc`, the user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oidc: Option<OidcUser>,
    /// The roles.
    pub roles: Vec<Grant>,
    /// When the identity expires.
    pub expires: Time,
    /// Whether the identity can be used.
    pub state: IdentityState,
    /// The API token. Only the response that creates the identity has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// `GET /v1/whoami`: the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct WhoAmI {
    /// The caller's name in events and in the audit log.
    pub name: String,
    /// The caller's roles.
    pub roles: Vec<Grant>,
    /// The project to which the request was confined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// When the caller's identity expires. Absent if the caller has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<Time>,
}

/// `POST /v1/projects`: the project to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateProject {
    /// The name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
    pub name: String,
    /// The limits.
    #[serde(default)]
    pub quota: Quota,
}

/// A project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Project {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the project last changed.
    pub revision: u64,
    /// When the project was created.
    pub created: Time,
    /// The limits.
    pub quota: Quota,
    /// What counts against the limits, including pending changes and unfinished jobs.
    pub used: Resources,
    /// The most LAN addresses that its VMs may have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_limit: Option<u32>,
    /// The number of LAN addresses that they have, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses_used: Option<u32>,
}

/// `PUT /v1/projects/{project}/address-limit`: the project's quota for LAN addresses. Requires feature level 5.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetAddressLimit {
    /// The most LAN addresses that its VMs may have. Without it, there is no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
}

impl Resource for Identity {
    const COLLECTION: &str = "identities";
    const KIND: &str = "identity";
    const NOUN: &str = "identity";
}

impl CreateRequest for CreateIdentity {
    type Resource = Identity;
}

impl Resource for Project {
    const COLLECTION: &str = "projects";
    const KIND: &str = "project";
    const NOUN: &str = "project";
}

impl CreateRequest for CreateProject {
    type Resource = Project;
}
