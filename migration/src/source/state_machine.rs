//! The source's state machine: events and the time in, commands out.
//!
//! ```text
//! Offering -> Copying -> OpeningWindow -> Switching -> After -> Finished
//!    |          |  ^         |  |     ^       |          |
//!    |          |  +---------+  |     |       |          +-- link lost: redials, resynchronises
//!    |          |         post-copy: GivingUp |
//!    +----------+---------------+-----+-------+
//!    |  any failure, cancel, cut link, time up
//!    v
//! Unwinding (until the guest runs) -> Finished
//! ```
//!
//! `After` begins with [`Command::Relinquish`] and has no way back to a running guest. For a
//! forecast, `Surveying` takes the place of all phases after `Offering`.
//!
//! # Invariants, asserted
//! - No [`Command::ResumeGuest`] after [`Command::Relinquish`] (MIG-30).
//! - A failure before [`Command::Relinquish`] ends with a guest that runs at the source, or with a
//!   report that it could not be resumed (MIG-31).
//! - [`Command::Finish`] is the last command.
//!
//! # Refused
//! Clocks, randomness, I/O: a driver carries out the commands in order and reports the results. No
//! message of a peer makes the machine panic.

use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::{FromSource, FromTarget, MAX_REASONS, Mode, Offer, SwitchKind};

use super::after::After;
use super::api::{Command, Event, Request, RoundKind, RoundSent, Step, SurveyScope};
use super::core::Core;
use super::stale::GivingUp;
use super::survey::Survey;
use super::switch::Switching;
use crate::fault::Side;
use crate::forecast::{Forecast, OnDisk};
use crate::options::Options;
use crate::policy::{Decision, RoundFacts};
use crate::report::{Outcome, Phase as Shown, Progress, Receipt, RoundReport};
use crate::{PageSet, link_lost};

/// If the window took longer than this to open, another round follows (MIG-17).
const WINDOW_IS_FRESH: Duration = Duration::from_millis(10);
/// How often a paused guest is asked to resume before it is reported as stuck.
const RESUME_TRIES: u32 = 3;

/// The source's side of a migration.
#[derive(Debug)]
pub struct Source {
    core: Core,
    phase: Phase,
}

/// The state of each phase.
#[derive(Debug)]
pub(super) enum Phase {
    Offering { deadline: Duration },
    Copying(Copying),
    Surveying(Box<Survey>),
    OpeningWindow(OpeningWindow),
    GivingUp(GivingUp),
    Switching(Switching),
    After(After),
    Unwinding { outcome: Outcome, tries: u32 },
    Finished,
}

/// A round under way.
#[derive(Debug)]
pub(super) struct Copying {
    began: Duration,
    step: CopyStep,
}

#[derive(Debug)]
enum CopyStep {
    StartingLog,
    /// Collecting the pages that were written while the window opened; they join `pending` in the
    /// next round.
    CatchingUp {
        pending: PageSet,
    },
    Sending,
    AwaitingAck {
        sent: RoundSent,
        at: Duration,
    },
    Collecting {
        sent: RoundSent,
        acked: Duration,
    },
}

/// Waiting until the change of owner is announced.
#[derive(Debug)]
pub(super) struct OpeningWindow {
    kind: SwitchKind,
    pending: PageSet,
    asked: Duration,
    predicted: Duration,
}

impl Source {
    /// Offers the guest to a target that has just been connected. `options` must have been checked
    /// and must agree with the offer's mode. `now` is a time since any fixed origin, the same for
    /// all later calls.
    pub fn start(
        offer: Offer,
        options: Options,
        request: Request,
        now: Duration,
    ) -> (Self, Vec<Command>) {
        let deadline = now + options.prepare_timeout;
        let hello = FromSource::Offer(Box::new(offer.clone()));
        let mut core = Core::new(offer, options, request, now);
        core.shown(Shown::Preparing, now);
        let source = Self {
            core,
            phase: Phase::Offering { deadline },
        };
        (source, vec![Command::SendControl(hello)])
    }

    /// As [`Source::start`], but only to forecast the migration: the source watches the guest
    /// and sends samples of its memory; the guest stays. On success this ends with
    /// [`ErrorCode::OnlyForecast`], and [`Source::forecast`] returns the result.
    pub fn survey(
        offer: Offer,
        options: Options,
        scope: SurveyScope,
        now: Duration,
    ) -> (Self, Vec<Command>) {
        let (mut source, commands) = Self::start(offer, options, Request::default(), now);
        source.core.survey = Some(scope);
        (source, commands)
    }

    /// The result of [`Source::survey`], once it has finished.
    pub fn forecast(&self) -> Option<&Forecast> {
        self.core.forecast.as_ref()
    }

    /// Handles an event and returns the commands for the driver; none once the migration has ended.
    /// `now` never falls.
    pub fn handle(&mut self, event: Event, now: Duration) -> Vec<Command> {
        self.core.now = self.core.now.max(now);
        if self.is_finished() {
            return Vec::new();
        }
        let core = &mut self.core;
        let event = match event {
            // The guest is at the target: try a new connection instead of giving up (MIG-36).
            Event::Malformed(_) | Event::LinkFailed(_) if core.relinquished => Event::LinkLost,
            event => event,
        };
        match event {
            Event::Control(FromTarget::Ping { nonce }) => core.send(FromSource::Pong { nonce }),
            Event::Control(FromTarget::Pong { .. }) => {}
            Event::RoundMeasured(so_far) => core.measured(&so_far),
            event => {
                self.phase = match std::mem::replace(&mut self.phase, Phase::Finished) {
                    Phase::Finished => Phase::Finished,
                    Phase::Unwinding { outcome, tries } => unwinding(outcome, tries, event, core),
                    Phase::After(after) => after.handle(event, core),
                    before => Self::before_relinquish(before, event, core),
                };
            }
        }
        let commands = std::mem::take(&mut core.out);
        let last = commands
            .iter()
            .position(|c| matches!(c, Command::Finish(_)));
        assert!(
            last.is_none_or(|at| at + 1 == commands.len()),
            "nothing follows the end"
        );
        commands
    }

    /// When [`Event::Tick`] is due, if nothing else happens.
    pub fn deadline(&self) -> Option<Duration> {
        match &self.phase {
            Phase::Offering { deadline } => Some(*deadline),
            Phase::Copying(_) => Some(self.core.copy_deadline()),
            Phase::Surveying(s) => Some(s.deadline()),
            Phase::OpeningWindow(w) => Some(w.asked + self.core.options.prepare_timeout),
            Phase::GivingUp(g) => Some(g.deadline(&self.core)),
            Phase::Switching(s) => Some(s.deadline()),
            Phase::After(a) => Some(a.deadline()),
            Phase::Unwinding { .. } | Phase::Finished => None,
        }
    }

    /// Whether [`Command::Finish`] was issued.
    pub fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Finished)
    }

    /// The current progress. `now` is as for [`Source::handle`].
    pub fn progress(&self, now: Duration) -> Progress {
        let mut progress = self.core.progress.clone();
        progress.at = now.saturating_sub(self.core.began);
        if let Phase::After(after) = &self.phase {
            progress.remaining_pages = after.remaining();
        }
        progress
    }

    /// The receipt; complete once [`Source::is_finished`].
    pub fn receipt(&self) -> Receipt {
        self.core.receipt()
    }

    /// Handles the events to which all phases before the relinquish react alike.
    fn before_relinquish(phase: Phase, event: Event, core: &mut Core) -> Phase {
        match event {
            Event::Cancel | Event::Control(FromTarget::Cancel) => {
                return core.stay(CodedError::new(
                    ErrorCode::Cancelled,
                    "the migration was canceled",
                ));
            }
            Event::LinkLost => {
                core.link_up = false;
                return core.stay(link_lost(Side::Target, None));
            }
            Event::LinkFailed(cause) => {
                core.link_up = false;
                return core.stay(link_lost(Side::Target, Some(cause)));
            }
            Event::Failed { step, error } => {
                core.failed(step);
                return core.stay(match error.code() {
                    ErrorCode::LinkLost => link_lost(Side::Target, Some(error)),
                    _ => error,
                });
            }
            Event::Control(FromTarget::Abort(error)) | Event::Malformed(error) => {
                return core.stay(error);
            }
            Event::Dirty(pages) | Event::DirtyLogStarted(pages)
                if pages.capacity() != core.offer.pages =>
            {
                return core.protocol("a dirty log of another guest");
            }
            _ => {}
        }
        match phase {
            Phase::Offering { deadline } => offering(deadline, event, core),
            Phase::Copying(copying) => copying.handle(event, core),
            Phase::Surveying(survey) => survey.handle(event, core),
            Phase::OpeningWindow(window) => window.handle(&event, core),
            Phase::GivingUp(giving_up) => giving_up.handle(event, core),
            Phase::Switching(switching) => switching.handle(event, core),
            Phase::After(_) | Phase::Unwinding { .. } | Phase::Finished => {
                unreachable!("handled by the caller")
            }
        }
    }
}

fn offering(deadline: Duration, event: Event, core: &mut Core) -> Phase {
    match event {
        Event::Control(FromTarget::Accept(accept)) => {
            if accept.retained && core.offer.retained.is_none() {
                return core.protocol("an acceptance of a retained copy that was not offered");
            }
            if !accept.post_copy && !core.policy.does_without_post_copy() {
                return core.stay(
                    CodedError::new(
                        ErrorCode::Refused,
                        "the target does not support post-copy migration",
                    )
                    .with_fix("allow userfaultfd on the target, or use pre-copy"),
                );
            }
            (core.post_copy, core.retained) = (accept.post_copy, accept.retained);
            if let Some(mut scope) = core.survey {
                if !accept.reads_disks {
                    scope.on_disk = OnDisk::default();
                }
                return Survey::begin(scope, core);
            }
            match core.offer.mode {
                Mode::PreCopy | Mode::Hybrid => {
                    core.dirty_log = true;
                    core.out.push(Command::StartDirtyLog);
                    core.shown(Shown::Copying, core.now);
                    Copying::at(CopyStep::StartingLog, core.now)
                }
                Mode::PostCopy => {
                    let all = PageSet::full(core.offer.pages);
                    open_window(SwitchKind::PostCopy, all, Duration::ZERO, core)
                }
                Mode::Local => {
                    let none = PageSet::empty(core.offer.pages);
                    open_window(SwitchKind::Local, none, Duration::ZERO, core)
                }
            }
        }
        Event::Control(FromTarget::Refuse(mut reasons)) => {
            reasons.truncate(MAX_REASONS);
            if reasons.is_empty() {
                reasons.push(CodedError::new(
                    ErrorCode::Refused,
                    "the target gave no reason",
                ));
            }
            core.finish(Outcome::Refused(reasons))
        }
        Event::Tick if core.now >= deadline => {
            core.timed_out("the target did not respond to the migration request")
        }
        Event::Control(_) => core.protocol("an unexpected response to the migration request"),
        _ => Phase::Offering { deadline },
    }
}

impl Copying {
    /// Sends `pages` as the next round.
    fn begin(pages: PageSet, core: &mut Core) -> Phase {
        let limits = [core.round_time(), core.policy.trial()];
        let within = limits.into_iter().flatten().min();
        core.begin_round(pages, RoundKind::Copy, within);
        Self::at(CopyStep::Sending, core.now)
    }

    const fn at(step: CopyStep, began: Duration) -> Phase {
        Phase::Copying(Self { began, step })
    }

    fn handle(self, event: Event, core: &mut Core) -> Phase {
        match (self.step, event) {
            (CopyStep::StartingLog, Event::DirtyLogStarted(populated)) => {
                Self::begin(populated, core)
            }
            (CopyStep::CatchingUp { mut pending }, Event::Dirty(dirty)) => {
                pending.union(&dirty);
                Self::begin(pending, core)
            }
            (CopyStep::Sending, Event::RoundSent(sent)) if sent.round == core.progress.round => {
                core.sending = false;
                core.round_sent(&sent);
                Self::at(CopyStep::AwaitingAck { sent, at: core.now }, self.began)
            }
            (
                CopyStep::AwaitingAck { sent, at },
                Event::Control(FromTarget::RoundAck { round }),
            ) if round == core.progress.round => {
                if core.options.copies_only {
                    let text = "only the memory was copied; the VM was not migrated";
                    return core.stay(CodedError::new(ErrorCode::OnlyForecast, text));
                }
                core.round_trip = core.round_trip.min(core.now - at);
                core.out.push(Command::CollectDirty);
                let acked = core.now;
                Self::at(CopyStep::Collecting { sent, acked }, self.began)
            }
            (CopyStep::Collecting { sent, acked }, Event::Dirty(dirty)) => {
                Self::choose(self.began, &sent, acked, dirty, core)
            }
            (_, Event::Control(_)) => {
                core.protocol("an unexpected message during a pre-copy round")
            }
            (_, Event::Tick) if core.now >= core.copy_deadline() => {
                core.timed_out("timed out copying guest memory")
            }
            (step, _) => Self::at(step, self.began),
        }
    }

    fn choose(
        began: Duration,
        sent: &RoundSent,
        acked: Duration,
        mut dirty: PageSet,
        core: &mut Core,
    ) -> Phase {
        let written = dirty.count();
        if let Some(left) = &sent.left {
            dirty.union(left);
        }
        let facts = RoundFacts {
            round: sent.round,
            pages: sent.pages,
            content_pages: sent.content_pages,
            wire_bytes: sent.bytes.total(),
            duration: acked - began,
            dirty_pages: dirty.count(),
            written_pages: written,
            switch_cost: core.switch_cost(),
            elapsed: core.now - core.began,
        };
        let choice = core.policy.choose(&facts);
        core.chose(&facts, &choice);
        core.report_round(RoundReport {
            round: sent.round,
            began: began - core.began,
            duration: facts.duration,
            pages: sent.pages + sent.from_disk_pages,
            bytes: sent.bytes,
            dirty_pages: facts.dirty_pages,
            dirty_rate: choice.outlook.dirty_rate,
            link_rate: choice.outlook.link_rate,
            throttle_percent: core.throttle,
            predicted_downtime: choice.outlook.predicted_downtime,
            reason: Some(choice.reason),
        });
        match choice.decision {
            Decision::Continue(percent) => {
                core.set_throttle(percent);
                Self::begin(dirty, core)
            }
            Decision::Switch => {
                let kind = SwitchKind::LastRound(sent.round + 1);
                open_window(kind, dirty, choice.outlook.predicted_downtime, core)
            }
            Decision::PostCopy => open_window(SwitchKind::PostCopy, dirty, Duration::ZERO, core),
            Decision::GiveUp => {
                #[cfg(test)]
                assert_eq!(
                    choice.reason,
                    crate::policy::Reason::TimeUp,
                    "only time gives up"
                );
                core.timed_out("timed out copying guest memory")
            }
        }
    }
}

/// Announces the change of owner, unless that was done before, and then switches.
fn open_window(kind: SwitchKind, pending: PageSet, predicted: Duration, core: &mut Core) -> Phase {
    let window = OpeningWindow {
        kind,
        pending,
        asked: core.now,
        predicted,
    };
    if std::mem::replace(&mut core.window, true) {
        return window.switch(core);
    }
    core.shown(Shown::OpeningWindow, core.now);
    core.out.push(Command::OpenWindow);
    Phase::OpeningWindow(window)
}

impl OpeningWindow {
    fn handle(self, event: &Event, core: &mut Core) -> Phase {
        let late = core.now - self.asked > WINDOW_IS_FRESH;
        match event {
            // The guest wrote to memory meanwhile, so the predicted downtime is out of date.
            Event::WindowOpened if late && matches!(self.kind, SwitchKind::LastRound(_)) => {
                core.shown(Shown::Copying, core.now);
                core.out.push(Command::CollectDirty);
                let pending = self.pending;
                Copying::at(CopyStep::CatchingUp { pending }, core.now)
            }
            Event::WindowOpened => self.switch(core),
            Event::Tick if core.now >= self.asked + core.options.prepare_timeout => {
                core.timed_out("timed out announcing the ownership change")
            }
            Event::Control(_) => core.protocol("an unexpected message before the handover"),
            _ => Phase::OpeningWindow(self),
        }
    }

    fn switch(self, core: &mut Core) -> Phase {
        match self.kind {
            SwitchKind::PostCopy => GivingUp::begin(self.pending, core),
            kind => Switching::begin(kind, self.pending, self.predicted, core),
        }
    }
}

/// Waits until the guest runs at the source again.
fn unwinding(outcome: Outcome, tries: u32, event: Event, core: &mut Core) -> Phase {
    match event {
        Event::Resumed => core.finish(outcome),
        Event::Failed {
            step: Step::ResumeGuest,
            error,
        } => {
            if tries + 1 >= RESUME_TRIES {
                let stuck = CodedError::from_error(ErrorCode::SourceStuck, &error);
                return core.finish(Outcome::SourceStuck(stuck));
            }
            core.resume();
            let tries = tries + 1;
            Phase::Unwinding { outcome, tries }
        }
        _ => Phase::Unwinding { outcome, tries },
    }
}
