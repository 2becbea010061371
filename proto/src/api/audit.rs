//! The audit log.

use serde::{Deserialize, Serialize};

use super::Time;

/// How a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum AuditOutcome {
    /// The request succeeded, or a session was opened.
    Succeeded,
    /// The request was allowed, but failed.
    Failed,
    /// The caller was not authenticated, or its role does not allow the request.
    Denied,
    /// The client disconnected before the response. The change may have taken effect.
    Interrupted,
    /// A console, forwarded port or export was closed.
    Closed,
}

/// A change, a denied request, or the start or the end of a session. It never has a request's body or credential.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AuditRecord {
    /// When the request ended, by the clock of `node`.
    pub at: Time,
    /// The name of the node that received the request.
    pub node: String,
    /// The caller, as in events.
    pub actor: String,
    /// The caller's IP address and port, or `local` for the node's socket.
    pub source: String,
    /// The HTTP method.
    pub method: String,
    /// The path, without the query.
    pub path: String,
    /// The project that the request concerned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The name of the first object that the request named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<String>,
    /// Where the object was copied, moved or started, such as `VM blue/copy` or `node alpha`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// The roles that the request gave to an identity, such as `viewer admin:red`, or `none`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roles: Option<String>,
    /// How the request ended.
    pub outcome: AuditOutcome,
    /// The error code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<u8>,
    /// The revision of the request's last change, which its events have too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// Selects records of the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AuditQuery {
    /// Return the first records at or after this time. Without it, the latest records are returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// Return only records before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Time>,
    /// Return only the records of this caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<String>,
    /// Return only the records of this project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Return only records with this outcome.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<AuditOutcome>,
    /// Maximum number of records to return, 1 to 1000. Defaults to 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<usize>,
}

impl AuditQuery {
    /// The most records in a response.
    pub const MAX_RECORDS: usize = 1000;

    /// Whether the query selects `record`.
    #[must_use]
    pub fn matches(&self, record: &AuditRecord) -> bool {
        self.since.is_none_or(|since| record.at >= since)
            && self.until.is_none_or(|until| record.at < until)
            && self
                .actor
                .as_ref()
                .is_none_or(|actor| *actor == record.actor)
            && (self.project.is_none() || self.project == record.project)
            && self.outcome.is_none_or(|outcome| outcome == record.outcome)
    }

    /// Sorts `records` by time, and keeps those that fit the limit.
    pub fn trim(&self, records: &mut Vec<AuditRecord>) {
        records.sort_by_key(|record| record.at);
        let limit = self.limit.unwrap_or(100).min(Self::MAX_RECORDS);
        match self.since {
            Some(_) => records.truncate(limit),
            None => drop(records.drain(..records.len().saturating_sub(limit))),
        }
    }
}

/// `GET /v1/audit`: records from all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AuditPage {
    /// The records, oldest first.
    pub items: Vec<AuditRecord>,
    /// The nodes that did not respond, whose records are missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<String>,
}
