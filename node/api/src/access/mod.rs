//! Who calls, what it may do and see, and the record of that (`docs/spec/access.md`).
//!
//! ```text
//! request -> login: an identity -> policy: the route's role -> the route, which sees a `Scoped` state -> audit record
//! ```
//!
//! The state checks the roles again when it applies a command.

mod audit_details;
pub(super) mod creator;
pub(super) mod dashboard;
mod exposure;
mod gate;
mod login;
mod policy;
pub(super) mod redact;
mod scoped;

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use godwit_control_plane::state::{OidcClaims, Refusal, State, denied};
use godwit_proto::api::AuditRecord;
use godwit_proto::cluster::{AccessRole, Command, Credential, Grant, Identity};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{IdentityId, Revision, Timestamp};
use tokio::time::{Instant, sleep};

pub(super) use self::gate::{Gate, admit};
pub(super) use self::scoped::Scoped;
use crate::Freshness;
use crate::cluster::Cluster;
use crate::service::{lock, look, now};

/// How often a stream checks that its caller still has its rights.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long the stream of an identity lasts without a quorum, which may have revoked it. An election takes less.
const WITHOUT_QUORUM: Duration = Duration::from_secs(10);

/// What a caller's rights rest on.
#[derive(Clone, Debug)]
enum Basis {
    /// The socket that it has opened.
    Socket,
    /// A certificate with this name, for which no identity exists.
    Client(String),
    /// An identity, as it was at a revision.
    Identity {
        id: IdentityId,
        revision: Revision,
        expires: Timestamp,
        /// The user of a provider who has logged in as this identity.
        user: Option<Arc<OidcClaims>>,
    },
    /// The identities of a user's groups at a provider, as they were.
    Groups(Arc<OidcClaims>, Vec<Identity>),
}

/// The rights of one request.
pub(super) struct Access {
    cluster: Arc<dyn Cluster>,
    basis: Basis,
    pub(super) grants: Vec<Grant>,
    /// The project to which the request is confined.
    pub(super) project: Option<String>,
    /// See [`godwit_proto::api::FEATURE_LEVEL`].
    pub(super) knows_level_4: bool,
    pub(super) knows_level_5: bool,
    /// Read once, so that all objects of a response agree.
    freshness: std::sync::OnceLock<Freshness>,
    /// The role that the route needs in the project of each object that it names.
    role: AccessRole,
    saw_quorum: Mutex<Instant>,
    /// What is written when this is dropped, so that a client cannot avoid the audit log by disconnecting.
    record: Mutex<Option<AuditRecord>>,
    /// The project in which the request creates a copy.
    receiving_project: Mutex<Option<String>>,
    /// See [`godwit_proto::api::ALLOW_OPEN`].
    allows_open: Option<bool>,
    notices: Mutex<exposure::Notices>,
}

impl Access {
    /// No rights.
    pub(super) fn none(cluster: Arc<dyn Cluster>) -> Self {
        Self {
            cluster,
            basis: Basis::Socket,
            grants: Vec::new(),
            project: None,
            knows_level_4: false,
            knows_level_5: false,
            freshness: std::sync::OnceLock::new(),
            role: AccessRole::Admin,
            saw_quorum: Mutex::new(Instant::now()),
            record: Mutex::default(),
            receiving_project: Mutex::default(),
            allows_open: Some(false),
            notices: Mutex::default(),
        }
    }

    /// How recently the state was confirmed.
    pub(super) fn freshness(&self) -> &Freshness {
        self.freshness.get_or_init(|| self.cluster.freshness())
    }

    /// Distinguishes callers, including the members of one group. Empty for those that have all rights without an identity.
    pub(super) fn principal(&self) -> Vec<u8> {
        match &self.basis {
            Basis::Identity { id, .. } => id.as_bytes().to_vec(),
            Basis::Groups(user, _) => format!("{}\0{}\0", user.issuer, user.subject).into_bytes(),
            Basis::Socket | Basis::Client(_) => Vec::new(),
        }
    }

    /// The identity against which the state checks `command`. If no group allows it, the state rejects it for the first.
    pub(super) fn identity_for(&self, state: &State, command: &Command) -> Option<IdentityId> {
        match &self.basis {
            Basis::Identity { id, .. } => Some(*id),
            Basis::Groups(_, groups) => {
                let allowing = groups
                    .iter()
                    .find(|group| state.authorize(&group.grants, command).is_ok());
                Some(
                    allowing
                        .or(groups.first())
                        .expect("a login by groups has a group")
                        .id,
                )
            }
            Basis::Socket | Basis::Client(_) => None,
        }
    }

    pub(super) fn expires(&self) -> Option<Timestamp> {
        match &self.basis {
            Basis::Identity { expires, .. } => Some(*expires),
            Basis::Groups(_, groups) => groups.iter().map(|group| group.expires).min(),
            Basis::Socket | Basis::Client(_) => None,
        }
    }

    /// Whether the caller has used a node's own socket, and no token.
    pub(super) const fn is_local(&self) -> bool {
        matches!(self.basis, Basis::Socket)
    }

    pub(super) fn role_in(&self, project: Option<&str>) -> Option<AccessRole> {
        Grant::role_in(&self.grants, project)
    }

    /// Whether the caller has roles only in projects.
    pub(super) fn is_member(&self) -> bool {
        self.role_in(None).is_none()
    }

    /// Whether the request sees the objects of all projects.
    pub(super) fn sees_all(&self) -> bool {
        self.project.is_none() && !self.is_member()
    }

    /// Whether the request sees the objects of `project`.
    pub(super) fn sees_project(&self, project: &str) -> bool {
        self.role_in(Some(project)).is_some()
            && self.project.as_deref().is_none_or(|own| own == project)
    }

    pub(super) fn require(
        &self,
        action: &'static str,
        role: AccessRole,
        project: Option<&str>,
    ) -> Result<(), CodedError> {
        match self.role_in(project) >= Some(role) {
            true => Ok(()),
            false => Err(denied(action, role, project).to_coded_error()),
        }
    }

    /// Whether the caller still has the rights with which it was admitted.
    pub(super) fn is_current(&self) -> bool {
        match &self.basis {
            Basis::Socket => true,
            Basis::Client(name) => look(&self.cluster, |state| {
                state
                    .identity_with(&Credential::ClientName(name.clone()))
                    .is_none()
            }),
            Basis::Identity {
                id,
                revision,
                expires,
                ..
            } => {
                let current = look(&self.cluster, |state| {
                    state
                        .object::<Identity>(*id)
                        .map(|found| found.meta.revision)
                });
                current == Some(*revision) && now() < *expires && self.had_quorum_recently()
            }
            Basis::Groups(user, groups) => {
                self.had_quorum_recently()
                    && look(&self.cluster, |state| {
                        state.oidc_groups(user, now()).into_iter().eq(groups)
                    })
            }
        }
    }

    fn had_quorum_recently(&self) -> bool {
        let mut saw_quorum = lock(&self.saw_quorum);
        if self.cluster.has_quorum() {
            *saw_quorum = Instant::now();
        }
        saw_quorum.elapsed() < WITHOUT_QUORUM
    }

    pub(crate) fn check_current(&self) -> Result<(), CodedError> {
        match self.is_current() {
            true => Ok(()),
            false => Err(
                Refusal::Unauthenticated("was changed or revoked during the request")
                    .to_coded_error(),
            ),
        }
    }

    /// Waits until the caller has lost those rights.
    pub(super) async fn lost(&self) {
        if self.is_local() {
            return std::future::pending().await;
        }
        while self.is_current() {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Notes for the audit log what the request is about, unless it has named something before.
    pub(super) fn concerns(&self, project: Option<&str>, name: &str) {
        let mut record = lock(&self.record);
        if let Some(record) = record.as_mut() {
            record.object.get_or_insert_with(|| gate::shorten(name));
            record.project = record.project.take().or(project.map(gate::shorten));
        }
    }

    /// Notes a change for the audit log.
    pub(super) fn committed(&self, revision: Revision) {
        if let Some(record) = lock(&self.record).as_mut() {
            record.revision = Some(revision.get());
        }
    }
}

impl Drop for Access {
    fn drop(&mut self) {
        if let Some(record) = lock(&self.record).take() {
            self.audit(AuditRecord {
                at: now().into(),
                ..record
            });
        }
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.basis.fmt(f)
    }
}
