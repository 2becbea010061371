//! Identities, projects, contexts and the audit log.

pub(super) mod audit;
pub(super) mod context;
pub(super) mod identity;
pub(super) mod project;
