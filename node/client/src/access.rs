//! The API operations on identities, projects and the audit log. [`Client::list`], [`Client::show`], [`Client::create`] and
//! [`Client::delete`] also work with an [`Identity`] or a [`Project`].

use godwit_proto::api::{
    AuditOutcome, AuditPage, AuditQuery, Identity, Project, SetRoles, WhoAmI, Written,
};
use godwit_proto::cluster::Quota;
use hyper::Method;

use crate::{Call, Client};

/// Access control. Daemons that do not support it respond with `NotFound`.
impl Client {
    /// Shows the caller's name and roles, and the project to which its requests are confined.
    pub fn who_am_i(&self) -> Call<WhoAmI> {
        self.call(Method::GET, &["whoami"])
    }

    /// Replaces the roles of an identity.
    pub fn set_identity_roles(
        &self,
        identity: &str,
        request: &SetRoles,
    ) -> Call<Written<Identity>> {
        self.put::<Identity, _>(identity, "roles", request)
    }

    /// Revokes an identity, which is final.
    pub fn revoke_identity(&self, identity: &str) -> Call<Written<Identity>> {
        self.action::<Identity, _>(Method::POST, identity, "revoke")
    }

    /// Replaces the quota of a project. A limit that is absent is removed.
    pub fn set_quota(&self, project: &str, quota: &Quota) -> Call<Written<Project>> {
        self.put::<Project, _>(project, "quota", quota)
    }

    /// Replaces a project's quota for LAN addresses. `None` is no limit.
    pub fn set_address_limit(&self, project: &str, limit: Option<u32>) -> Call<Written<Project>> {
        self.put::<Project, _>(
            project,
            "address-limit",
            &godwit_proto::api::SetAddressLimit { limit },
        )
    }

    /// Lists records of the audit log, from all nodes that respond.
    pub fn audit(&self, query: &AuditQuery) -> Call<AuditPage> {
        let outcome = query.outcome.map(|outcome| match outcome {
            AuditOutcome::Succeeded => "succeeded",
            AuditOutcome::Failed => "failed",
            AuditOutcome::Denied => "denied",
            AuditOutcome::Interrupted => "interrupted",
            AuditOutcome::Closed => "closed",
        });
        self.call(Method::GET, &["audit"])
            .param("since", query.since)
            .param("until", query.until)
            .param("actor", query.actor.as_deref())
            .param("project", query.project.as_deref())
            .param("outcome", outcome)
            .param("limit", query.limit)
    }
}
