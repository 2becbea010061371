//! The steps of a migration by name: the commands that the machines give their drivers.

use std::fmt;
use std::str::FromStr;

use godwit_proto::codes::CodedError;
use godwit_proto::migrate::{FromSource, FromTarget};

use super::plan::PlanError;
use crate::{source, target};

/// The side that takes a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Side {
    /// The host that the guest comes from.
    Source,
    /// The host that the guest goes to.
    Target,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Source => "source",
            Self::Target => "target",
        })
    }
}

/// What happens when a step fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnError {
    /// The machine learns of the failure and decides.
    Told,
    /// The link counts as lost, as for every message that cannot be sent.
    LinkLost,
    /// The step is skipped, with a line in the log.
    LeftOut,
    /// The step cannot fail.
    Never,
}

macro_rules! steps {
    ($($(#[$doc:meta])* $name:ident = $side:ident $text:literal $on_error:ident,)*) => {
        /// A command of a machine to its driver. Displayed and parsed as `SIDE:NAME`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Step {
            $($(#[$doc])* $name,)*
            /// One of `UNTAKEN`: a plan may name it, and its fault never strikes.
            Untaken(Side, &'static str),
        }

        impl Step {
            /// Every step that is taken, in about that order.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The side that takes the step.
            #[must_use]
            pub const fn side(self) -> Side {
                match self { $(Self::$name => Side::$side,)* Self::Untaken(side, _) => side }
            }

            /// The name without the side.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => $text,)* Self::Untaken(_, name) => name }
            }

            /// What happens when the step fails.
            #[must_use]
            pub const fn on_error(self) -> OnError {
                match self { $(Self::$name => OnError::$on_error,)* Self::Untaken(..) => OnError::Never }
            }
        }
    };
}

steps! {
    /// The offer is sent.
    SendOffer = Source "send-offer" LinkLost,
    /// The dirty log is started.
    StartDirtyLog = Source "start-dirty-log" Told,
    /// A round is announced.
    SendRoundBegin = Source "send-round-begin" LinkLost,
    /// Pages are read, encoded and sent.
    SendRound = Source "send-round" Told,
    /// The end of a round is sent.
    SendRoundEnd = Source "send-round-end" LinkLost,
    /// The dirty log is collected.
    CollectDirty = Source "collect-dirty" Told,
    /// The throttle of the vCPUs is changed.
    SetThrottle = Source "set-throttle" Told,
    /// The change of owner is announced.
    OpenWindow = Source "open-window" Told,
    /// The guest is paused.
    PauseGuest = Source "pause-guest" Told,
    /// Its state is saved.
    SaveState = Source "save-state" Told,
    /// The digests of the paused guest's memory are computed.
    DigestMemory = Source "digest-memory" Told,
    /// The target is told that the guest is paused.
    SendSwitch = Source "send-switch" LinkLost,
    /// The pages that the target has to give up are announced.
    SendStale = Source "send-stale" LinkLost,
    /// The missing pages are listed.
    SendMissing = Source "send-missing" LinkLost,
    /// Digests are sent.
    SendDigests = Source "send-digests" LinkLost,
    /// The state is sent.
    SendState = Source "send-state" LinkLost,
    /// The source relinquishes the guest; if this fails, its disks stay locked.
    Relinquish = Source "relinquish" LeftOut,
    /// The target is told of the relinquish.
    SendRelinquish = Source "send-relinquish" LinkLost,
    /// Pages are sent in post-copy.
    SendPages = Source "send-pages" Told,
    /// The target is told that all pages were sent.
    SendPushDone = Source "send-push-done" LinkLost,
    /// The source dials the target again.
    Redial = Source "redial" Never,
    /// The first message on the new connection is sent.
    SendRecover = Source "send-recover" LinkLost,
    /// The guest is resumed at the source.
    ResumeSource = Source "resume-guest" Told,
    /// The sending of pages is stopped.
    StopSending = Source "stop-sending" Never,
    /// The target is told that the source keeps the guest.
    SourceAbort = Source "send-abort" LinkLost,
    /// The dirty log is stopped.
    StopDirtyLog = Source "stop-dirty-log" LeftOut,
    /// The migration ends at the source.
    SourceFinish = Source "finish" Never,

    /// The offer is checked, and the guest built.
    Prepare = Target "prepare" Told,
    /// The offer is accepted.
    SendAccept = Target "send-accept" LinkLost,
    /// The offer is refused.
    SendRefuse = Target "send-refuse" LinkLost,
    /// A batch of pages is written into memory.
    ApplyBatch = Target "apply-batch" Told,
    /// A round is acknowledged.
    SendRoundAck = Target "send-round-ack" LinkLost,
    /// Stale pages are given up.
    GiveUp = Target "give-up" Told,
    /// The source is told that they were given up.
    SendGaveUp = Target "send-gave-up" LinkLost,
    /// Memory is compared with the source's digests.
    CheckDigests = Target "check-digests" Told,
    /// Accesses to missing pages are made to wait.
    RegisterMissing = Target "register-missing" Told,
    /// The state is restored.
    RestoreState = Target "restore-state" Told,
    /// The source is told that the target is ready.
    SendReady = Target "send-ready" LinkLost,
    /// The guest is resumed at the target.
    ResumeTarget = Target "resume-guest" Told,
    /// The source is told that the guest was not started.
    SendNotStarted = Target "send-not-started" LinkLost,
    /// The guest is announced to the network.
    AnnounceNetwork = Target "announce-network" LeftOut,
    /// The source is told that the guest runs.
    SendResumed = Target "send-resumed" LinkLost,
    /// Pages that vCPUs or devices wait for are requested.
    RequestPages = Target "request-pages" LinkLost,
    /// Pages are installed in post-copy.
    InstallPages = Target "install-pages" Told,
    /// After a reconnect, the source is told which pages have arrived.
    SendReceived = Target "send-received" LinkLost,
    /// All memory has arrived; the handling of page faults ends.
    MemoryWhole = Target "memory-whole" Never,
    /// The source is told that the migration is complete.
    SendComplete = Target "send-complete" LinkLost,
    /// The source is told that the target gives up.
    TargetAbort = Target "send-abort" LinkLost,
    /// The source is asked to stop.
    SendCancel = Target "send-cancel" LinkLost,
    /// The guest that was built is destroyed.
    Discard = Target "discard" Never,
    /// The migration ends at the target.
    TargetFinish = Target "finish" Never,
}

/// Steps that released programs accept in a plan, and that no machine takes.
const UNTAKEN: [Step; 5] = [
    Step::Untaken(Side::Source, "close-window"),
    Step::Untaken(Side::Source, "free-memory"),
    Step::Untaken(Side::Source, "cancel-too-late"),
    Step::Untaken(Side::Target, "commit"),
    Step::Untaken(Side::Target, "cancel-too-late"),
];

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.side(), self.name())
    }
}

impl FromStr for Step {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let mut named = Self::ALL.iter().chain(&UNTAKEN);
        let found = named.find(|step| step.to_string() == text);
        found.copied().ok_or_else(|| PlanError::NoSuchStep {
            step: text.to_owned(),
        })
    }
}

/// A command to a driver, as a step at which a fault can strike.
pub(crate) trait Struck: Sized {
    /// The event that a driver sends to its machine.
    type Event;

    /// The step of this command; `None` for pings and pongs, which belong to no step.
    fn step(&self) -> Option<Step>;

    /// The event for a cancel by the user.
    const CANCELLED: Self::Event;

    /// The event for a failure of this command; `None` if the machine does not learn of it.
    fn failed(&self, error: CodedError) -> Option<Self::Event>;
}

impl Struck for source::Command {
    type Event = source::Event;

    const CANCELLED: source::Event = source::Event::Cancel;

    fn step(&self) -> Option<Step> {
        Some(match self {
            Self::SendControl(message) => return said_by_source(message),
            Self::StartDirtyLog => Step::StartDirtyLog,
            Self::CollectDirty => Step::CollectDirty,
            Self::SendRound { .. } => Step::SendRound,
            Self::StopSending => Step::StopSending,
            Self::SetThrottle(_) => Step::SetThrottle,
            Self::OpenWindow => Step::OpenWindow,
            Self::PauseGuest => Step::PauseGuest,
            Self::SaveState => Step::SaveState,
            Self::DigestMemory(_) => Step::DigestMemory,
            Self::ResumeGuest => Step::ResumeSource,
            Self::StopDirtyLog => Step::StopDirtyLog,
            Self::Relinquish(_) => Step::Relinquish,
            Self::SendPages { .. } => Step::SendPages,
            Self::Redial => Step::Redial,
            Self::Finish(_) => Step::SourceFinish,
        })
    }

    fn failed(&self, error: CodedError) -> Option<source::Event> {
        let step = match self {
            Self::SendControl(_) => return Some(source::Event::LinkLost),
            Self::StartDirtyLog => source::Step::StartDirtyLog,
            Self::CollectDirty => source::Step::CollectDirty,
            Self::SendRound { .. } => source::Step::SendRound,
            Self::SetThrottle(_) => source::Step::SetThrottle,
            Self::OpenWindow => source::Step::OpenWindow,
            Self::PauseGuest => source::Step::PauseGuest,
            Self::SaveState => source::Step::SaveState,
            Self::DigestMemory(_) => source::Step::DigestMemory,
            Self::ResumeGuest => source::Step::ResumeGuest,
            Self::SendPages { .. } => source::Step::SendPages,
            _ => return None,
        };
        Some(source::Event::Failed { step, error })
    }
}

fn said_by_source(message: &FromSource) -> Option<Step> {
    Some(match message {
        FromSource::Offer(_) => Step::SendOffer,
        FromSource::RoundBegin { .. } => Step::SendRoundBegin,
        FromSource::RoundEnd { .. } => Step::SendRoundEnd,
        FromSource::Switch { .. } => Step::SendSwitch,
        FromSource::Stale { .. } => Step::SendStale,
        FromSource::Missing { .. } => Step::SendMissing,
        FromSource::State { .. } => Step::SendState,
        FromSource::Digests { .. } => Step::SendDigests,
        FromSource::Relinquish { .. } => Step::SendRelinquish,
        FromSource::PushDone => Step::SendPushDone,
        FromSource::Recover { .. } => Step::SendRecover,
        FromSource::Abort(_) => Step::SourceAbort,
        FromSource::Ping { .. }
        | FromSource::Pong { .. }
        | FromSource::DiskPages(_)
        | FromSource::Frames(_) => {
            return None;
        }
    })
}

impl Struck for target::Command {
    type Event = target::Event;

    const CANCELLED: target::Event = target::Event::Cancel;

    fn step(&self) -> Option<Step> {
        Some(match self {
            Self::SendControl(message) => return said_by_target(message),
            Self::Prepare(_) => Step::Prepare,
            Self::RequestPages(_) => Step::RequestPages,
            Self::GiveUp(_) => Step::GiveUp,
            Self::CheckDigests(_) => Step::CheckDigests,
            Self::RegisterMissing(_) => Step::RegisterMissing,
            Self::RestoreState(_) => Step::RestoreState,
            Self::ResumeGuest(_) => Step::ResumeTarget,
            Self::AnnounceNetwork => Step::AnnounceNetwork,
            Self::MemoryWhole => Step::MemoryWhole,
            Self::Discard => Step::Discard,
            Self::Finish(_) => Step::TargetFinish,
        })
    }

    fn failed(&self, error: CodedError) -> Option<target::Event> {
        let step = match self {
            Self::SendControl(_) | Self::RequestPages(_) => return Some(target::Event::LinkLost),
            Self::Prepare(_) => return Some(target::Event::Refused(vec![error])),
            Self::GiveUp(_) => target::Step::GiveUp,
            Self::CheckDigests(_) => target::Step::CheckDigests,
            Self::RegisterMissing(_) => target::Step::RegisterMissing,
            Self::RestoreState(_) => target::Step::RestoreState,
            Self::ResumeGuest(_) => target::Step::ResumeGuest,
            _ => return None,
        };
        Some(target::Event::Failed { step, error })
    }
}

fn said_by_target(message: &FromTarget) -> Option<Step> {
    Some(match message {
        FromTarget::Accept(_) => Step::SendAccept,
        FromTarget::Refuse(_) => Step::SendRefuse,
        FromTarget::RoundAck { .. } => Step::SendRoundAck,
        FromTarget::GaveUp => Step::SendGaveUp,
        FromTarget::Ready => Step::SendReady,
        FromTarget::Resumed(_) => Step::SendResumed,
        FromTarget::NotStarted { .. } => Step::SendNotStarted,
        FromTarget::PageRequest(_) => Step::RequestPages,
        FromTarget::Received { .. } => Step::SendReceived,
        FromTarget::Complete => Step::SendComplete,
        FromTarget::Abort(_) => Step::TargetAbort,
        FromTarget::Cancel => Step::SendCancel,
        // The driver sends it, not the machine.
        FromTarget::FirstFrame { .. } => return None,
        FromTarget::Ping { .. } | FromTarget::Pong { .. } | FromTarget::DiskPagesFound(_) => {
            return None;
        }
    })
}
