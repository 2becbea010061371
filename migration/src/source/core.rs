//! State that all phases of the source share: what must be undone after a failure, and the data for
//! the receipt.

use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::{
    FromSource, MAX_RUNS, Mode, Offer, PageRun, ResumeTimes, RoundTotals, TimeoutAction,
};

use super::api::{Command, Request, RoundKind, RoundSent, RoundSoFar, Step, SurveyScope};
use super::state_machine::Phase;
use crate::PageSet;
use crate::forecast::Forecast;
use crate::options::Options;
use crate::policy::{Choice, Eta, Outlook, Policy, RoundFacts};
use crate::ports::PAGE_BYTES;
use crate::report::{
    Blackout, BytesByKind, MAX_ROUND_REPORTS, Outcome, Phase as Shown, PhaseTime, Progress,
    Receipt, RoundReport,
};

/// Time to pause, save, restore and resume a guest, as assumed before any was measured.
const BASE_SWITCH_COST: Duration = Duration::from_millis(3);
/// The most phases that a receipt lists.
const MAX_PHASES: usize = 64;

/// Whether the guest runs at the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Runs {
    Yes,
    /// A pause was ordered and is not confirmed.
    Perhaps,
    No,
}

/// Times of the steps of the switch.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SwitchTimes {
    pub(super) ordered: Option<Duration>,
    pub(super) paused: Option<Duration>,
    pub(super) pages_sent: Option<Duration>,
    pub(super) saved: Option<Duration>,
    pub(super) resumed: Option<(Duration, ResumeTimes)>,
}

#[derive(Debug)]
pub(super) struct Core {
    pub(super) offer: Offer,
    pub(super) options: Options,
    pub(super) policy: Policy,
    pub(super) out: Vec<Command>,
    pub(super) began: Duration,
    pub(super) now: Duration,
    pub(super) runs: Runs,
    pub(super) relinquished: bool,
    pub(super) dirty_log: bool,
    pub(super) window: bool,
    pub(super) sending: bool,
    pub(super) link_up: bool,
    pub(super) throttle: u8,
    /// The shortest time from the end of a round to its acknowledgement.
    pub(super) round_trip: Duration,
    pub(super) times: SwitchTimes,
    pub(super) progress: Progress,
    pub(super) requested_pages: u64,
    pub(super) recoveries: u32,
    /// `Some` for a forecast.
    pub(super) survey: Option<SurveyScope>,
    pub(super) forecast: Option<Forecast>,
    /// Whether the target can run the guest before its memory is there.
    pub(super) post_copy: bool,
    /// Whether the target starts from a retained copy.
    pub(super) retained: bool,
    request: Request,
    eta: Eta,
    phases: Vec<PhaseTime>,
    rounds: Vec<RoundReport>,
    bytes: BytesByKind,
    from_disk_pages: u64,
    throttle_max: u8,
    outcome: Option<Outcome>,
}

impl Core {
    pub(super) fn new(offer: Offer, options: Options, request: Request, now: Duration) -> Self {
        Self {
            policy: Policy::new(&options),
            offer,
            options,
            out: Vec::new(),
            began: now,
            now,
            runs: Runs::Yes,
            relinquished: false,
            dirty_log: false,
            window: false,
            sending: false,
            link_up: true,
            throttle: 0,
            round_trip: Duration::MAX,
            times: SwitchTimes::default(),
            progress: Progress::default(),
            requested_pages: 0,
            recoveries: 0,
            survey: None,
            forecast: None,
            post_copy: false,
            retained: false,
            request,
            eta: Eta::default(),
            phases: Vec::new(),
            rounds: Vec::new(),
            bytes: BytesByKind::default(),
            from_disk_pages: 0,
            throttle_max: 0,
            outcome: None,
        }
    }

    /// Blackout of a switch without its last pages: two messages to the target, one back, and the
    /// work on both sides.
    pub(super) fn switch_cost(&self) -> Duration {
        BASE_SWITCH_COST
            + self
                .round_trip
                .saturating_mul(2)
                .min(Duration::from_secs(60))
    }

    /// The options that a migration to this target would use.
    pub(super) fn forecast_options(&self) -> Options {
        let mode = match self.options.mode {
            Mode::Hybrid if !self.post_copy => Mode::PreCopy,
            mode => mode,
        };
        Options {
            mode,
            ..self.options.clone()
        }
    }

    /// The longest time for a round that begins now. `None` if the user chose to cancel at the
    /// timeout; else the timeout cuts the round short (MIG-60).
    pub(super) fn round_time(&self) -> Option<Duration> {
        match self.options.timeout_action {
            TimeoutAction::Cancel => None,
            TimeoutAction::PostCopy | TimeoutAction::Pause => {
                Some((self.began + self.options.timeout).saturating_sub(self.now))
            }
        }
    }

    /// When copying ends at the latest. If a round is cut short at the timeout, the target has as long again
    /// to acknowledge it.
    pub(super) fn copy_deadline(&self) -> Duration {
        match self.options.timeout_action {
            TimeoutAction::Cancel => self.began + self.options.timeout,
            TimeoutAction::PostCopy | TimeoutAction::Pause => self.began + self.options.timeout * 2,
        }
    }

    pub(super) fn send(&mut self, message: FromSource) {
        self.out.push(Command::SendControl(message));
    }

    /// Sends `items` in messages of at most `most`. There is at least one message, and the last one
    /// is marked.
    pub(super) fn send_list<T: Clone>(
        &mut self,
        items: &[T],
        most: usize,
        message: fn(Vec<T>, bool) -> FromSource,
    ) {
        let mut rest = items;
        while rest.len() > most {
            self.send(message(rest[..most].to_vec(), false));
            rest = &rest[most..];
        }
        self.send(message(rest.to_vec(), true));
    }

    /// Sends the runs of `pages`, as [`Core::send_list`] does.
    pub(super) fn send_runs(
        &mut self,
        pages: &PageSet,
        message: fn(Vec<PageRun>, bool) -> FromSource,
    ) {
        let runs = pages.runs().map(|(first, count)| PageRun { first, count });
        self.send_list(&runs.collect::<Vec<_>>(), MAX_RUNS, message);
    }

    pub(super) fn set_throttle(&mut self, percent: u8) {
        if percent != self.throttle {
            self.throttle = percent;
            self.throttle_max = self.throttle_max.max(percent);
            self.progress.throttle_percent = percent;
            self.out.push(Command::SetThrottle(percent));
        }
    }

    /// Records what the failure of a command says about the guest.
    pub(super) fn failed(&mut self, step: Step) {
        match step {
            Step::PauseGuest => self.runs = Runs::Yes,
            Step::StartDirtyLog => self.dirty_log = false,
            _ => {}
        }
    }

    pub(super) fn resume(&mut self) {
        assert!(!self.relinquished, "what was given up does not run here");
        self.out.push(Command::ResumeGuest);
    }

    /// Ends the migration because the target broke the protocol.
    pub(super) fn protocol(&mut self, found: &str) -> Phase {
        self.stay(CodedError::new(
            ErrorCode::PeerProtocol,
            format!("the target sent {found}"),
        ))
    }

    pub(super) fn timed_out(&mut self, what: &str) -> Phase {
        self.stay(CodedError::new(ErrorCode::TimedOut, what))
    }

    /// Ends the migration before the relinquish: undoes everything, the pause of the guest first
    /// (MIG-31, MIG-61).
    pub(super) fn stay(&mut self, error: CodedError) -> Phase {
        assert!(!self.relinquished, "what was given up does not stay");
        let resuming = self.runs != Runs::Yes;
        if resuming {
            self.resume();
        }
        if self.sending {
            self.out.push(Command::StopSending);
        }
        self.set_throttle(0);
        if self.link_up {
            self.send(FromSource::Abort(error.clone()));
        }
        self.stop_dirty_log();
        let outcome = Outcome::StayedAtSource(error);
        if resuming {
            self.shown(Shown::Unwinding, self.now);
            return Phase::Unwinding { outcome, tries: 0 };
        }
        self.finish(outcome)
    }

    pub(super) fn finish(&mut self, outcome: Outcome) -> Phase {
        self.shown(Shown::Finished, self.now);
        self.outcome = Some(outcome.clone());
        // Not before: it takes the kernel some time, while the guest that was given away waits to run.
        self.stop_dirty_log();
        self.out.push(Command::Finish(outcome));
        Phase::Finished
    }

    fn stop_dirty_log(&mut self) {
        if std::mem::take(&mut self.dirty_log) {
            self.out.push(Command::StopDirtyLog);
        }
    }

    pub(super) fn shown(&mut self, phase: Shown, now: Duration) {
        self.progress.phase = phase;
        if self.phases.len() < MAX_PHASES {
            self.phases.push(PhaseTime {
                phase,
                began: now - self.began,
            });
        }
    }

    pub(super) fn add_bytes(&mut self, bytes: &BytesByKind) {
        self.bytes.add(bytes);
        self.progress.sent_bytes = self.bytes.total();
    }

    /// Sends pages that the target requested.
    pub(super) fn send_requested(&mut self, run: PageRun) {
        self.requested_pages += run.count;
        self.out.push(Command::SendPages {
            run,
            requested: true,
        });
    }

    /// Begins the next round: announces it to the target and sends its `pages`.
    pub(super) fn begin_round(
        &mut self,
        pages: PageSet,
        kind: RoundKind,
        within: Option<Duration>,
    ) {
        self.progress.round += 1;
        self.progress.remaining_pages = pages.count();
        let round = self.progress.round;
        self.send(FromSource::RoundBegin {
            round,
            pages: self.progress.remaining_pages,
        });
        self.sending = true;
        self.out.push(Command::SendRound {
            round,
            pages,
            kind,
            within,
        });
    }

    /// All batches of a round were sent: tells the target how many to expect.
    pub(super) fn round_sent(&mut self, sent: &RoundSent) {
        self.add_bytes(&sent.bytes);
        self.from_disk_pages += sent.from_disk_pages;
        self.progress.remaining_pages = sent.left.as_ref().map_or(0, PageSet::count);
        self.send(FromSource::RoundEnd {
            round: sent.round,
            totals: RoundTotals {
                batches: sent.batches.clone(),
                pages: sent.pages,
                bytes: sent.bytes.total(),
            },
        });
    }

    pub(super) fn chose(&mut self, facts: &RoundFacts, choice: &Choice) {
        self.progress.remaining_pages = facts.dirty_pages;
        self.expect(&choice.outlook);
    }

    /// Shows what the round that is being sent lets expect.
    pub(super) fn measured(&mut self, so_far: &RoundSoFar) {
        if !self.sending || so_far.round != self.progress.round {
            return;
        }
        let outlook = self.policy.outlook(&RoundFacts {
            round: so_far.round,
            pages: so_far.pages,
            content_pages: so_far.content_pages,
            wire_bytes: so_far.wire_bytes,
            duration: so_far.duration,
            dirty_pages: so_far.pending_pages,
            written_pages: so_far.written_pages,
            switch_cost: match self.round_trip {
                // No round was acknowledged yet.
                Duration::MAX => BASE_SWITCH_COST,
                _ => self.switch_cost(),
            },
            elapsed: self.now - self.began,
        });
        self.expect(&outlook);
    }

    fn expect(&mut self, outlook: &Outlook) {
        self.progress.link_rate = outlook.link_rate;
        self.progress.dirty_rate = outlook.dirty_rate;
        self.progress.predicted_downtime = Some(outlook.predicted_downtime);
        self.progress.eta = self.eta.update(outlook.estimate);
        self.progress.eta_late = self.eta.is_late();
    }

    pub(super) fn report_round(&mut self, round: RoundReport) {
        if self.rounds.len() == MAX_ROUND_REPORTS {
            self.rounds.remove(0);
        }
        self.rounds.push(round);
    }

    pub(super) fn receipt(&self) -> Receipt {
        Receipt {
            migration: self.offer.migration.to_string(),
            guest: self.offer.guest.to_string(),
            name: self.offer.name.clone(),
            asked_by: self.request.asked_by.clone(),
            why: self.request.why.clone(),
            mode: match self.offer.mode {
                Mode::PreCopy => "pre-copy",
                Mode::PostCopy => "post-copy",
                Mode::Hybrid => "hybrid",
                Mode::Local => "local",
            },
            outcome: self.outcome.clone(),
            phases: self.phases.clone(),
            rounds: self.rounds.clone(),
            rounds_total: self.rounds.last().map_or(0, |last| last.round),
            memory_bytes: self.offer.pages.saturating_mul(PAGE_BYTES as u64),
            from_disk_bytes: self.from_disk_pages * PAGE_BYTES as u64,
            retained_memory: self.retained,
            disk_bytes: 0,
            bytes: self.bytes,
            // The driver fills this in.
            endpoints: Vec::new(),
            blackout: self.blackout(),
            requested_pages: self.requested_pages,
            recoveries: self.recoveries,
            throttle_max_percent: self.throttle_max,
            warnings: Vec::new(),
            total: self.now - self.began,
        }
    }

    /// `None` until the source knows that the guest runs at the target.
    fn blackout(&self) -> Option<Blackout> {
        let times = &self.times;
        let (resumed, target) = times.resumed?;
        let (ordered, paused) = (times.ordered?, times.paused?);
        let restore = Duration::from_nanos(target.restore_ns);
        let resume = Duration::from_nanos(target.resume_ns);
        let last_pages = times.pages_sent.map_or(Duration::ZERO, |at| at - paused);
        let save = times.saved.map_or(Duration::ZERO, |at| at - paused);
        let state = save.saturating_sub(last_pages) + restore;
        let pause = paused - ordered;
        let total = resumed - ordered;
        Some(Blackout {
            pause,
            last_pages,
            state,
            wire: total.saturating_sub(pause + last_pages + state + resume),
            resume,
            total,
            outside: None,
        })
    }
}
