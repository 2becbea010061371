//! The reasons why commands are refused.

use godwit_proto::cluster::{Guest, Migration, MigrationPhase, Node, NodeState, ObjectRef, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, Revision};

use crate::scheduler::Rejection;

/// The most reasons that a refusal lists.
const MAX_CAUSES: usize = 16;

/// How a machine that was a node becomes one again. Volumes may be in its data directory, so that is kept.
pub const JOIN_ANEW: &str = "stop its daemon, move its data directory aside (it may contain VM disks), and join it as a \
    new node with `godwit cluster join` and a token from a cluster member";

/// Why a command is refused. It has changed nothing then.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The object of the command does not exist.
    #[error("{object} not found")]
    NotFound {
        /// The missing object.
        object: ObjectRef,
    },
    /// The object to create exists already.
    #[error("{object} already exists")]
    Exists {
        /// The existing object.
        object: ObjectRef,
    },
    /// Another object of the same kind has this name.
    #[error("the name {name:?} is already used by {object}")]
    NameTaken {
        /// The name.
        name: String,
        /// The object that has the name.
        object: ObjectRef,
    },
    /// The object has changed since the client read it.
    #[error("{object} was modified at revision {found}, after it was read at revision {expected}")]
    Conflict {
        /// The changed object.
        object: ObjectRef,
        /// The revision that the client read.
        expected: Revision,
        /// The revision at which the object last changed.
        found: Revision,
    },
    /// The maximum number of these objects exists already.
    #[error("limit reached: the cluster already has {max} {what}")]
    Limit {
        /// The kind of object, in the plural.
        what: &'static str,
        /// The maximum.
        max: usize,
    },
    /// A value is invalid.
    #[error("{field} {problem}")]
    Invalid {
        /// The name of the value.
        field: String,
        /// The problem with the value.
        problem: String,
    },
    /// The object is in use.
    #[error("{object} is in use by {user}")]
    InUse {
        /// The object.
        object: String,
        /// The user of the object.
        user: String,
    },
    /// Removing the node would lose a volume's current data.
    #[error("node {node} is in use by volume {volume}: it has the last in-sync replica")]
    LastCopy {
        /// The node's name.
        node: String,
        /// The volume's name.
        volume: String,
    },
    /// The guest's state does not allow the command.
    #[error("VM {name} {found}")]
    GuestState {
        /// The guest's name.
        name: String,
        /// The guest's state, as a phrase.
        found: String,
        /// What to do about it.
        fix: &'static str,
    },
    /// The volume's state does not allow the command.
    #[error("volume {name} {found}")]
    VolumeState {
        /// The volume's name.
        name: String,
        /// The volume's state, as a phrase.
        found: &'static str,
        /// What to do about it.
        fix: &'static str,
    },
    /// The node that reports on a guest does not own it any more.
    #[error("VM {name} is at epoch {current}; a copy with epoch {found} must not run")]
    StaleEpoch {
        /// The guest's name.
        name: String,
        /// The highest epoch that was given out.
        current: Epoch,
        /// The epoch in the report.
        found: Epoch,
    },
    /// The chosen node cannot take the guest.
    #[error("node {node} cannot run VM {guest}")]
    DoesNotFit {
        /// The guest's name.
        guest: String,
        /// The node's name.
        node: String,
        /// All reasons why the node cannot take it.
        rejections: Vec<Rejection>,
    },
    /// The node's state does not allow the command.
    #[error("node {name} {}", state_text(*state))]
    NodeState {
        /// The node's name.
        name: String,
        /// The node's state.
        state: NodeState,
        /// What to do about it.
        fix: &'static str,
    },
    /// A node with this id has joined with another certificate.
    #[error("node {name} is registered with a different certificate")]
    OtherCertificate {
        /// The node's name.
        name: String,
    },
    /// The node was removed. Its id can never be used again.
    #[error("node {name} was removed from the cluster")]
    Former {
        /// The node's former name.
        name: String,
    },
    /// The machine was admitted, but its admission was revoked before it joined.
    #[error("this host was admitted but never joined: its admission expired, or it was removed")]
    NeverJoined,
    /// The last node of a cluster cannot be removed.
    #[error("node {name} is the last node in the cluster")]
    LastNode {
        /// The node's name.
        name: String,
    },
    /// Only witnesses would be available without this host.
    #[error(
        "node {name} is the last available host in the cluster, and a witness cannot take over its VMs or images"
    )]
    LastHost {
        /// The node's name.
        name: String,
    },
    /// A witness was chosen to store data.
    #[error("node {name} is a witness, which stores no volumes or images")]
    Witness {
        /// The node's name.
        name: String,
    },
    /// A node lacks CPU features that new guests are promised.
    #[error("node {name} lacks features of the cluster's CPU baseline: {}", missing.join(", "))]
    BelowBaseline {
        /// The node's name.
        name: String,
        /// The missing features.
        missing: Vec<String>,
        /// Whether the node could join if the baseline were lowered.
        can_lower: bool,
    },
    /// The state of a node's lease does not allow the command.
    #[error("the lease of node {name} {found}")]
    LeaseState {
        /// The node's name.
        name: String,
        /// The state of the lease, as a phrase.
        found: &'static str,
    },
    /// The command comes from a leader whose reign is over.
    #[error(
        "the leader changed: the term that began at revision {reign} ended, and a new one began at revision {current}"
    )]
    Deposed {
        /// The reign of the leader that proposed the command.
        reign: Revision,
        /// The current reign.
        current: Revision,
    },
    /// The phase of the migration does not allow the command.
    #[error("the migration {}", phase_text(phase))]
    MigrationPhase {
        /// The phase.
        phase: MigrationPhase,
    },
    /// The limit on concurrent migrations is reached.
    #[error("migration limit reached: {count} in progress {place}")]
    TooManyMigrations {
        /// The number of migrations.
        count: u32,
        /// The scope of the limit, as a phrase.
        place: String,
    },
    /// Another operation is in the way.
    #[error("{message}")]
    Busy {
        /// The error code.
        code: ErrorCode,
        /// The object, and the operation.
        message: String,
        /// How to wait for it.
        fix: String,
    },
    /// The guest or its node has begun a step that cannot be undone.
    #[error("operation {name} can no longer be canceled")]
    Irreversible {
        /// The operation's name.
        name: String,
        /// What else ends it.
        fix: &'static str,
    },
    /// The operation has ended already.
    #[error("the operation has already finished")]
    OperationEnded,
    /// Only one rebalance runs at a time.
    #[error(
        "{name} has not finished; wait for it, or abort it with `godwit cluster rebalance --abort`"
    )]
    Rebalancing {
        /// The name of the unfinished one.
        name: String,
    },
    /// No node can carry out a job now.
    #[error("the {task} is not possible: {reason}")]
    Unavailable {
        /// The kind of job.
        task: &'static str,
        /// The cause.
        reason: String,
    },
    /// The project does not exist.
    #[error("project {name:?} not found")]
    NoProject {
        /// Its name.
        name: String,
    },
    /// The entry's identity is unknown, revoked or expired.
    #[error("the credential {0}")]
    Unauthenticated(&'static str),
    /// The roles of the entry's identity do not allow the command.
    #[error("permission denied: {action} requires the role {needed}")]
    Denied {
        /// What was attempted.
        action: &'static str,
        /// The role and where it is needed, as a phrase.
        needed: String,
    },
    /// The command would exceed a quota.
    #[error(
        "project {project} would exceed its quota: it uses {used} of {limit} {what}, and this needs {more} more"
    )]
    Quota {
        /// The project's name.
        project: String,
        /// What the quota limits, with its unit.
        what: &'static str,
        /// The amount in use.
        used: u64,
        /// The quota.
        limit: u64,
        /// The amount that the command adds.
        more: u64,
    },
    /// The state of an identity, a project or the CA does not allow the command.
    #[error("{message}")]
    Access {
        /// What is wrong.
        message: String,
        /// What to do about it.
        fix: &'static str,
    },
    /// The idempotency key was used for another request.
    #[error("the idempotency key was already used for a different request")]
    KeyReused,
}

impl Refusal {
    pub(super) fn invalid(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Invalid {
            field: field.into(),
            problem: problem.into(),
        }
    }

    /// Succeeds if nothing speaks against running `guest` on `node`.
    pub(super) fn unless_fitting(
        guest: &Guest,
        node: &Node,
        rejections: Vec<Rejection>,
    ) -> Result<(), Self> {
        match rejections.is_empty() {
            true => Ok(()),
            false => Err(Self::DoesNotFit {
                guest: guest.meta.name.clone(),
                node: node.meta.name.clone(),
                rejections,
            }),
        }
    }

    pub(super) fn guest_state(guest: &Guest, found: &str, fix: &'static str) -> Self {
        Self::GuestState {
            name: guest.meta.name.clone(),
            found: found.into(),
            fix,
        }
    }

    pub(super) fn migration_phase(migration: &Migration) -> Self {
        let phase = migration.phase.clone();
        Self::MigrationPhase { phase }
    }

    pub(super) fn volume_state(volume: &Volume, found: &'static str, fix: &'static str) -> Self {
        let name = volume.meta.name.clone();
        Self::VolumeState { name, found, fix }
    }

    /// The error code, for programs.
    #[must_use]
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::NotFound { .. } | Self::NoProject { .. } => ErrorCode::NotFound,
            Self::Unauthenticated(_) => ErrorCode::Unauthenticated,
            Self::Denied { .. } => ErrorCode::Denied,
            Self::Quota { .. } => ErrorCode::QuotaExceeded,
            Self::Exists { .. } | Self::NameTaken { .. } | Self::OtherCertificate { .. } => {
                ErrorCode::AlreadyExists
            }
            Self::Conflict { .. } | Self::Deposed { .. } => ErrorCode::Conflict,
            Self::Limit { .. } => ErrorCode::LimitReached,
            Self::Invalid { .. } | Self::Witness { .. } => ErrorCode::RequestInvalid,
            Self::InUse { .. } | Self::LastCopy { .. } => ErrorCode::InUse,
            Self::GuestState { .. }
            | Self::VolumeState { .. }
            | Self::LeaseState { .. }
            | Self::MigrationPhase { .. }
            | Self::LastNode { .. }
            | Self::LastHost { .. }
            | Self::Rebalancing { .. }
            | Self::Unavailable { .. }
            | Self::Access { .. }
            | Self::Irreversible { .. }
            | Self::OperationEnded => ErrorCode::WrongState,
            Self::Busy { code, .. } => *code,
            Self::StaleEpoch { .. } => ErrorCode::StaleEpoch,
            Self::DoesNotFit { .. } => ErrorCode::Unschedulable,
            Self::NodeState { .. } => ErrorCode::NodeNotReady,
            Self::BelowBaseline { .. } => ErrorCode::CpuIncompatible,
            Self::TooManyMigrations { .. } => ErrorCode::MigrationLimit,
            Self::KeyReused => ErrorCode::KeyReused,
            Self::Former { .. } | Self::NeverJoined => ErrorCode::NotMember,
        }
    }

    /// What the user can do about the refusal.
    #[must_use]
    pub fn fix(&self) -> Option<String> {
        Some(match self {
            Self::Conflict { .. } => "fetch the latest version and try again".into(),
            Self::NameTaken { .. } => "choose another name".into(),
            Self::GuestState { fix, .. }
            | Self::VolumeState { fix, .. }
            | Self::NodeState { fix, .. }
                if !fix.is_empty() =>
            {
                (*fix).into()
            }
            Self::StaleEpoch { .. } => "destroy this copy".into(),
            Self::DoesNotFit {
                node, rejections, ..
            } => {
                let steps = rejections.iter().map(|rejection| rejection.remedy(node));
                let steps: Option<Vec<String>> = steps.collect();
                steps.map_or_else(
                    || "let the scheduler choose a node".into(),
                    |steps| steps.join(", and "),
                )
            }
            Self::OtherCertificate { name } => {
                format!("if node {name} was wiped, remove it with --force and join it under a new ID")
            }
            Self::BelowBaseline {
                can_lower: true, ..
            } => "start this node with `godwit node --lower-cpu-baseline`: VMs started afterwards get fewer CPU \
                features, and VMs that are already running cannot migrate to this node"
                .into(),
            Self::BelowBaseline {
                can_lower: false, ..
            } => "upgrade all nodes first; a cluster can have both CPU vendors from feature level 5".into(),
            Self::TooManyMigrations { .. } => {
                "wait for a migration to finish, or raise the limit".into()
            }
            Self::Former { .. } | Self::NeverJoined => JOIN_ANEW.into(),
            Self::LastNode { .. } => "to shut down the cluster, stop the daemon".into(),
            Self::LastCopy { node, .. } => {
                format!("move it with `godwit node drain {node} --move-replicas`, or use --force to accept the loss")
            }
            Self::LastHost { .. } => "start or add another host first".into(),
            Self::Witness { .. } => {
                "choose another node, or run the command on one; see `godwit node list`".into()
            }
            Self::Access { fix, .. } => (*fix).into(),
            Self::Busy { fix, .. } => fix.clone(),
            Self::Irreversible { fix, .. } => (*fix).into(),
            Self::NoProject { .. } => "`godwit project list` shows the projects".into(),
            Self::Unauthenticated(_) => {
                "ask an administrator for a new one (`godwit identity create`)".into()
            }
            Self::Denied { .. } => "`godwit whoami` shows your roles".into(),
            Self::Quota { .. } => {
                "delete or shrink something, or ask an administrator to raise the quota with `godwit project set`".into()
            }
            Self::KeyReused => "use a new key for each request".into(),
            _ => return None,
        })
    }

    /// The refusal as users see it.
    #[must_use]
    pub fn to_coded_error(&self) -> CodedError {
        let mut error = CodedError::new(self.code(), self.to_string());
        if let Self::DoesNotFit { rejections, .. } = self {
            let causes = rejections.iter().take(MAX_CAUSES);
            error.causes = causes.map(ToString::to_string).collect();
        }
        match self.fix() {
            Some(fix) => error.with_fix(fix),
            None => error,
        }
    }
}

const fn state_text(state: NodeState) -> &'static str {
    match state {
        NodeState::Ready => "is ready",
        NodeState::Joining => "has no lease yet",
        NodeState::Lost => "is lost: its lease expired",
    }
}

const fn phase_text(phase: &MigrationPhase) -> &'static str {
    match phase {
        MigrationPhase::Prepared => "is not ready for handover yet",
        MigrationPhase::WindowOpen => "is in the handover phase",
        MigrationPhase::Completed { .. } => "has already completed",
        MigrationPhase::Aborted { .. } => "was aborted",
    }
}
