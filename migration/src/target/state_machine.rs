//! The target's state machine: events and the time in, commands out.
//!
//! ```text
//! AwaitingOffer -> Preparing -> Receiving -> Switching -> Ready -> Starting -> Running -> Finished
//!       |              |            |            |          |         |          |  ^
//!       +--------------+------------+------------+----------+         |          +--+ link lost in
//!       |  any failure, cut link, silence                             |     post-copy: redialled
//!       v                                                             v
//!   Finished, never ran: says so to a source that relinquished  <-----+ cannot start
//! ```
//!
//! `Ready` outlives a cut link: the source may have relinquished, and then redials to say so
//! (MIG-34).
//!
//! # Invariants, asserted
//! - [`Command::ResumeGuest`] is issued at most once, and only after the source relinquished
//!   (MIG-32).
//! - [`FromTarget::NotStarted`] never follows it (MIG-33), unless the guest failed to start.
//!
//! # Refused
//! Messages that are out of order, too large, or about pages outside the guest. Before `Ready` such
//! a message ends the migration. Afterwards it is ignored, because giving up would harm the guest
//! (MIG-36).

use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::{
    FromSource, FromTarget, MAX_STREAMS, Mode, Offer, ResumeTimes, SwitchKind,
};

use super::absent::Absent;
use super::api::{Command, Event, Limits, Outcome, Step};
use super::round::OpenRound;
use super::running::Running;
use super::stale::Stale;
use super::switch::Switching;
use crate::fault::Side;
use crate::{PageSet, link_lost};

/// The target's side of a migration.
#[derive(Debug)]
pub struct Target {
    core: Core,
    phase: Phase,
}

/// The longest recovery window that a source may ask for.
const MAX_RECOVERY_WINDOW: Duration = Duration::from_secs(86_400);

#[derive(Debug)]
pub(super) struct Core {
    pub(super) limits: Limits,
    pub(super) now: Duration,
    pub(super) out: Vec<Command>,
    /// Whether there is a guest to destroy.
    pub(super) built: bool,
    pub(super) link_up: bool,
    pub(super) may_run: bool,
    /// Whether the guest has ended after it ran here.
    pub(super) guest_ended: bool,
    pub(super) restore_ns: u64,
    /// How long the target waits for the source to redial once it may have relinquished.
    pub(super) recovery_window: Duration,
}

#[derive(Debug)]
pub(super) enum Phase {
    AwaitingOffer {
        deadline: Duration,
    },
    Preparing {
        offer: Box<Offer>,
        deadline: Duration,
    },
    Receiving(Receiving),
    Switching(Switching),
    Ready(Ready),
    Starting(Starting),
    Running(Running),
    Finished(Finished),
}

/// Receiving memory while the guest runs at the source.
#[derive(Debug)]
pub(super) struct Receiving {
    offer: Box<Offer>,
    open: OpenRound,
    stale: Stale,
    deadline: Duration,
}

/// Ready to run the guest, waiting for the relinquish.
#[derive(Debug)]
pub(super) struct Ready {
    pub(super) offer: Box<Offer>,
    /// `Some` in post-copy.
    pub(super) absent: Option<Absent>,
    pub(super) deadline: Duration,
}

/// The source has relinquished, and the guest is being started.
#[derive(Debug)]
pub(super) struct Starting {
    offer: Box<Offer>,
    absent: Option<Absent>,
    since: Duration,
    /// Whether the source redialled and waits for the list of pages that have arrived.
    recovered: bool,
}

/// The end of the migration, kept to answer a source that redials.
#[derive(Debug)]
pub(super) enum Finished {
    /// No offer came, or the target refused it.
    Nothing,
    NeverRan {
        offer: Box<Offer>,
        error: CodedError,
    },
    Ran {
        offer: Box<Offer>,
        times: ResumeTimes,
        complete: bool,
    },
}

impl Target {
    /// Starts with a source that has just connected.
    pub fn start(limits: Limits, now: Duration) -> Self {
        Self {
            core: Core {
                limits,
                now,
                out: Vec::new(),
                built: false,
                link_up: true,
                may_run: false,
                guest_ended: false,
                restore_ns: 0,
                recovery_window: limits.recovery_window.unwrap_or_default(),
            },
            phase: Phase::AwaitingOffer {
                deadline: now + limits.offer_timeout,
            },
        }
    }

    /// Handles an event and returns the commands for the driver. `now` never falls.
    pub fn handle(&mut self, event: Event, now: Duration) -> Vec<Command> {
        let core = &mut self.core;
        core.now = core.now.max(now);
        let event = match (&self.phase, event) {
            // The source may have relinquished: try a new connection instead of giving up (MIG-36).
            (
                Phase::Ready(_) | Phase::Starting(_) | Phase::Running(_) | Phase::Finished(_),
                Event::Malformed(_) | Event::LinkFailed(_),
            ) => Event::LinkLost,
            (_, event) => event,
        };
        match event {
            Event::Control(FromSource::Ping { nonce }) => {
                return vec![Command::SendControl(FromTarget::Pong { nonce })];
            }
            Event::Control(FromSource::Pong { .. }) => return Vec::new(),
            Event::LinkLost | Event::LinkFailed(_) => core.link_up = false,
            Event::GuestEnded => core.guest_ended = core.may_run,
            Event::Control(FromSource::Recover { .. }) => core.link_up = true,
            _ => {}
        }
        let phase = std::mem::replace(&mut self.phase, Phase::Finished(Finished::Nothing));
        self.phase = match phase {
            Phase::Ready(ready) => ready.handle(event, core),
            Phase::Starting(starting) => starting.handle(event, core),
            Phase::Running(running) => running.handle(event, core),
            Phase::Finished(finished) => finished.handle(&event, core),
            before => Self::before_ready(before, event, core),
        };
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

    /// How long the target waits for a source that lost its link.
    pub fn recovery_window(&self) -> Duration {
        self.core.recovery_window
    }

    /// When [`Event::Tick`] is due, if nothing else happens.
    pub fn deadline(&self) -> Option<Duration> {
        self.phase.deadline()
    }

    /// Whether [`Command::Finish`] was issued.
    pub fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Finished(_))
    }

    /// Handles the events to which all phases before `Ready` react alike.
    fn before_ready(phase: Phase, event: Event, core: &mut Core) -> Phase {
        let error = match event {
            Event::Cancel => {
                core.out.push(Command::SendControl(FromTarget::Cancel));
                Some(CodedError::new(
                    ErrorCode::Cancelled,
                    "the migration was canceled",
                ))
            }
            Event::LinkLost => Some(link_lost(Side::Source, None)),
            Event::LinkFailed(ref cause) => Some(link_lost(Side::Source, Some(cause.clone()))),
            Event::Failed { ref error, .. }
            | Event::Malformed(ref error)
            | Event::Control(FromSource::Abort(ref error)) => Some(error.clone()),
            Event::Tick if phase.deadline().is_some_and(|due| core.now >= due) => Some(
                CodedError::new(ErrorCode::TimedOut, "the source stopped responding"),
            ),
            _ => None,
        };
        if let Some(error) = error {
            let offer = match phase {
                Phase::Preparing { offer, .. } => Some(offer),
                Phase::Receiving(receiving) => Some(receiving.offer),
                Phase::Switching(switching) => Some(switching.offer),
                _ => None,
            };
            let tell = !matches!(event, Event::Control(_) | Event::Cancel);
            return core.never_ran(offer, error, tell);
        }
        match phase {
            Phase::AwaitingOffer { deadline } => awaiting_offer(deadline, event, core),
            Phase::Preparing { offer, deadline } => preparing(offer, deadline, event, core),
            Phase::Receiving(receiving) => receiving.handle(event, core),
            Phase::Switching(switching) => switching.handle(event, core),
            other => other,
        }
    }
}

impl Phase {
    fn deadline(&self) -> Option<Duration> {
        match self {
            Self::AwaitingOffer { deadline } | Self::Preparing { deadline, .. } => Some(*deadline),
            Self::Receiving(r) => Some(r.deadline),
            Self::Switching(s) => Some(s.deadline),
            Self::Ready(r) => Some(r.deadline),
            Self::Running(r) => r.deadline(),
            Self::Starting(_) | Self::Finished(_) => None,
        }
    }
}

fn awaiting_offer(deadline: Duration, event: Event, core: &mut Core) -> Phase {
    match event {
        Event::Control(FromSource::Offer(offer)) => {
            let max = core.limits.max_pages;
            if offer.pages == 0 || offer.pages > max {
                let error = format!("the VM has {} pages, expected 1 to {max}", offer.pages);
                return core.refuse(vec![CodedError::new(ErrorCode::Memory, error)]);
            }
            if !(1..=MAX_STREAMS).contains(&offer.streams.into()) {
                return core.protocol(
                    None,
                    "a migration request with an invalid number of streams",
                );
            }
            if core.limits.recovery_window.is_none() {
                let asked = Duration::from_millis(offer.recovery_window_ms);
                core.recovery_window = asked.min(MAX_RECOVERY_WINDOW);
            }
            core.built = true;
            core.out.push(Command::Prepare(offer.clone()));
            Phase::Preparing {
                offer,
                deadline: core.now + core.limits.prepare_timeout,
            }
        }
        Event::Control(_) => core.protocol(None, "a message other than a migration request"),
        _ => Phase::AwaitingOffer { deadline },
    }
}

fn preparing(offer: Box<Offer>, deadline: Duration, event: Event, core: &mut Core) -> Phase {
    match event {
        Event::Prepared(accept) => {
            core.send(FromTarget::Accept(accept));
            let open = OpenRound::new(1, offer.streams);
            Phase::Receiving(Receiving {
                stale: Stale::new(offer.pages),
                offer,
                open,
                deadline: core.now + core.limits.silence,
            })
        }
        Event::Refused(reasons) => core.refuse(reasons),
        Event::Control(_) => core.protocol(
            Some(offer),
            "a message before its migration request was answered",
        ),
        _ => Phase::Preparing { offer, deadline },
    }
}

impl Receiving {
    fn handle(mut self, event: Event, core: &mut Core) -> Phase {
        let done = match event {
            Event::Control(FromSource::RoundBegin { round, .. }) if self.stale.is_none() => {
                self.open.begin(round)
            }
            Event::Control(FromSource::RoundEnd { round, totals }) => self.open.end(round, totals),
            Event::BatchApplied {
                round,
                stream,
                pages,
            } => self.open.apply(round, stream, pages),
            Event::Control(FromSource::Stale { runs, last }) if self.open.is_untouched() => {
                self.deadline = core.now + core.limits.silence;
                return match self.stale.list(&runs, last) {
                    Ok(pages) => {
                        core.out.extend(pages.map(Command::GiveUp));
                        Phase::Receiving(self)
                    }
                    Err(found) => core.protocol(Some(self.offer), found),
                };
            }
            Event::GivenUp => {
                if self.stale.is_given_up() {
                    core.send(FromTarget::GaveUp);
                }
                return Phase::Receiving(self);
            }
            Event::Control(FromSource::Switch { kind }) => {
                let fits = match kind {
                    // Only post-copy sends the pages again that were given up.
                    SwitchKind::LastRound(_) | SwitchKind::Local if !self.stale.is_none() => false,
                    SwitchKind::PostCopy if self.stale.is_busy() => false,
                    SwitchKind::LastRound(round) => round == self.open.round,
                    SwitchKind::PostCopy => self.open.is_untouched(),
                    SwitchKind::Local => self.offer.mode == Mode::Local && self.open.is_untouched(),
                };
                if !fits {
                    return core.protocol(
                        Some(self.offer),
                        "a handover request that does not match the migration state",
                    );
                }
                let stale = self.stale.all;
                return Phase::Switching(Switching::new(self.offer, kind, self.open, stale, core));
            }
            Event::Control(_) => Err("an unexpected message during a pre-copy round"),
            _ => return Phase::Receiving(self),
        };
        self.deadline = core.now + core.limits.silence;
        match done.and_then(|()| self.open.is_complete()) {
            Err(found) => core.protocol(Some(self.offer), found),
            Ok(false) => Phase::Receiving(self),
            Ok(true) => {
                let round = self.open.round;
                core.send(FromTarget::RoundAck { round });
                let Some(next) = round.checked_add(1) else {
                    return core.protocol(Some(self.offer), "too many rounds");
                };
                self.open = OpenRound::new(next, self.offer.streams);
                Phase::Receiving(self)
            }
        }
    }
}

impl Ready {
    fn handle(mut self, event: Event, core: &mut Core) -> Phase {
        match event {
            Event::Control(FromSource::Relinquish { epoch }) if epoch == self.offer.epoch => {
                return self.start(false, core);
            }
            _ if recovers(&event, &self.offer) => return self.start(true, core),
            Event::Control(FromSource::Abort(error)) => {
                return core.never_ran(Some(self.offer), error, false);
            }
            Event::LinkLost | Event::LinkRestored => {
                self.deadline = core.now + core.recovery_window;
            }
            Event::Tick if core.now >= self.deadline => {
                let error = "timed out waiting for the source to hand over the VM";
                let error = CodedError::new(ErrorCode::TimedOut, error);
                return core.never_ran(Some(self.offer), error, true);
            }
            other => track(&mut self.absent, &other, core),
        }
        Phase::Ready(self)
    }

    /// Starts the guest: the source has relinquished it.
    fn start(mut self, recovered: bool, core: &mut Core) -> Phase {
        assert!(!core.may_run, "a guest is started once");
        core.may_run = true;
        core.out.push(Command::ResumeGuest(self.offer.epoch.next()));
        if recovered {
            ask_again(&mut self.absent, core);
        }
        Phase::Starting(Starting {
            offer: self.offer,
            absent: self.absent,
            since: core.now,
            recovered,
        })
    }
}

impl Starting {
    fn handle(mut self, event: Event, core: &mut Core) -> Phase {
        match event {
            Event::Resumed => {
                let times = ResumeTimes {
                    restore_ns: core.restore_ns,
                    resume_ns: nanoseconds(core.now - self.since),
                };
                let absent = self
                    .absent
                    .unwrap_or_else(|| Absent::new(PageSet::empty(self.offer.pages)));
                return Running::begin(self.offer, absent, times, self.recovered, core);
            }
            _ if recovers(&event, &self.offer) => {
                self.recovered = true;
                ask_again(&mut self.absent, core);
            }
            Event::LinkLost => self.recovered = false,
            Event::Failed {
                step: Step::ResumeGuest,
                error,
            } => {
                core.may_run = false;
                core.not_started(&self.offer, error.clone());
                return core.never_ran(Some(self.offer), error, false);
            }
            // Devices that resume may touch missing pages.
            other => track(&mut self.absent, &other, core),
        }
        Phase::Starting(self)
    }
}

/// Whether `event` is the first message of the source of `offer` on a new connection.
pub(super) fn recovers(event: &Event, offer: &Offer) -> bool {
    matches!(event, Event::Control(FromSource::Recover { migration, epoch })
        if *migration == offer.migration && *epoch == offer.epoch)
}

/// Handles the page faults and the installed pages of a guest that does not run yet.
pub(super) fn track(absent: &mut Option<Absent>, event: &Event, core: &mut Core) {
    match (absent, event) {
        (Some(absent), &Event::Fault(run)) => absent.fault(run, core.link_up, &mut core.out),
        (Some(absent), &Event::PagesInstalled(run)) => absent.installed(run),
        _ => {}
    }
}

fn ask_again(absent: &mut Option<Absent>, core: &mut Core) {
    if let Some(absent) = absent {
        absent.ask_again(&mut core.out);
    }
}

impl Finished {
    fn handle(self, event: &Event, core: &mut Core) -> Phase {
        match &self {
            Self::NeverRan { offer, error } => {
                // The source relinquished before it learnt that the target had given up.
                let late = matches!(event, Event::Control(FromSource::Relinquish { epoch })
                    if *epoch == offer.epoch);
                if late || recovers(event, offer) {
                    core.not_started(offer, error.clone());
                }
            }
            Self::Ran {
                offer,
                times,
                complete,
            } if recovers(event, offer) => {
                core.send(FromTarget::Resumed(*times));
                if *complete {
                    core.send(FromTarget::Complete);
                }
            }
            _ => {}
        }
        Phase::Finished(self)
    }
}

impl Core {
    pub(super) fn send(&mut self, message: FromTarget) {
        self.out.push(Command::SendControl(message));
    }

    pub(super) fn protocol(&mut self, offer: Option<Box<Offer>>, found: &str) -> Phase {
        let error = format!("the source sent {found}");
        self.never_ran(offer, CodedError::new(ErrorCode::PeerProtocol, error), true)
    }

    fn not_started(&mut self, offer: &Offer, error: CodedError) {
        let epoch = offer.epoch;
        self.send(FromTarget::NotStarted { epoch, error });
    }

    fn refuse(&mut self, reasons: Vec<CodedError>) -> Phase {
        self.send(FromTarget::Refuse(reasons.clone()));
        self.discard();
        self.out.push(Command::Finish(Outcome::Refused(reasons)));
        Phase::Finished(Finished::Nothing)
    }

    /// Ends the migration with a guest that has not run here and never will.
    pub(super) fn never_ran(
        &mut self,
        offer: Option<Box<Offer>>,
        error: CodedError,
        tell: bool,
    ) -> Phase {
        assert!(!self.may_run, "what may have run is not called never run");
        if tell && self.link_up {
            self.send(FromTarget::Abort(error.clone()));
        }
        self.discard();
        self.out
            .push(Command::Finish(Outcome::NeverRan(error.clone())));
        Phase::Finished(match offer {
            Some(offer) => Finished::NeverRan { offer, error },
            None => Finished::Nothing,
        })
    }

    fn discard(&mut self) {
        if std::mem::take(&mut self.built) {
            self.out.push(Command::Discard);
        }
    }
}

/// Nanoseconds for the wire; 584 years at most.
pub(super) fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
