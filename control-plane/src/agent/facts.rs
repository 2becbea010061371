//! The facts about a node: its guest processes and their status.

use godwit_proto::codes::CodedError;
use godwit_proto::id::{Epoch, GuestId, MigrationId};
use godwit_proto::process::StandbyStatus;

/// A guest process of this node.
///
/// A process that has ended is listed until the agent asks to destroy it. A process that is to be
/// created is listed from the moment its [`Start`](super::Action::Start) or
/// [`PrepareReceive`](super::Action::PrepareReceive) is taken up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The guest.
    pub guest: GuestId,
    /// The current epoch of the process.
    pub epoch: Epoch,
    /// Whether the guest needs a proof to run.
    pub leased: bool,
    /// The status of the guest.
    pub doing: Doing,
    /// Whether a restarted daemon has adopted the process, and it has not responded yet. It is `Starting` until then.
    pub is_unread: bool,
    /// The current or last migration away from this process.
    pub sending: Option<Sending>,
    /// The receipt, as JSON, of the migration that brought the guest here.
    pub receipt: Option<String>,
    /// Its status as a primary or a standby. A standby is `Starting` until it resumes the VM.
    pub standby: Option<StandbyStatus>,
}

/// The status of a guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Doing {
    /// The process is being created, or waits for its first proof.
    Starting,
    /// The guest runs.
    Running,
    /// The guest's vCPUs are stopped.
    Paused,
    /// The guest is to arrive by migration and was not handed over yet.
    Receiving {
        /// The migration that brings the guest.
        migration: MigrationId,
        /// How the source reaches the process, once the process listens.
        token: Option<String>,
    },
    /// The process has ended, and never runs the guest again under this epoch.
    Ended(End),
}

/// How a guest process ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The guest ran, and was stopped or powered itself off.
    Stopped,
    /// The guest reset itself, and its process was launched to exit then.
    Reset,
    /// The guest ran, and was shut down by its host: with the host itself, or by a signal. Unlike a
    /// stopped guest it is started again.
    Interrupted(CodedError),
    /// The guest crashed or could not be started, or its process died.
    Failed(CodedError),
    /// The guest was to arrive by migration, and its process reported that it never ran the guest
    /// and never will. A process that died cannot report this.
    NeverRan(CodedError),
}

/// A migration away from this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sending {
    /// The migration.
    pub migration: MigrationId,
    /// The progress of the migration.
    pub stage: Stage,
}

/// The progress of a source process in a migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The process copies the guest's state.
    Copying,
    /// The process is ready to switch and asks for permission.
    WantsWindow,
    /// The process has permission to switch.
    MaySwitch,
    /// The process kept the guest, and will not give it up in this migration.
    Kept(CodedError),
    /// The process gave the guest up.
    Relinquished {
        /// Whether the target still needs memory from this process.
        serving: bool,
        /// Set if the process gave up waiting for the target, and does not know what became of the
        /// guest.
        lost: Option<CodedError>,
    },
}

impl Found {
    /// Whether the process gave its guest up.
    #[must_use]
    pub fn is_relinquished(&self) -> bool {
        let stage = self.sending.as_ref().map(|sending| &sending.stage);
        matches!(stage, Some(Stage::Relinquished { .. }))
    }

    /// Whether the target of a migration still needs memory from this process.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        let stage = self.sending.as_ref().map(|sending| &sending.stage);
        let serves = matches!(stage, Some(Stage::Relinquished { serving: true, .. }));
        serves && !matches!(self.doing, Doing::Ended(_))
    }

    /// The migration in which the process may have given its guest up since it was last looked at,
    /// because it had permission to switch or was about to get it.
    #[must_use]
    pub fn may_have_switched(&self) -> Option<MigrationId> {
        let sending = self.sending.as_ref()?;
        let switches = matches!(sending.stage, Stage::WantsWindow | Stage::MaySwitch);
        (switches && !matches!(self.doing, Doing::Ended(_))).then_some(sending.migration)
    }

    /// Whether the process may run its guest now or later.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        !matches!(self.doing, Doing::Ended(_)) && !self.is_relinquished()
    }
}
