//! The switch: the guest is paused, the source sends the last pages and the state (MIG-18), and waits
//! until the target is ready (MIG-20).

use std::time::Duration;

use godwit_proto::migrate::{DigestMode, FromSource, FromTarget, MAX_DIGESTS, SwitchKind};

use super::after::After;
use super::api::{Command, Event, RoundKind};
use super::core::{Core, Runs};
use super::push::PushPlan;
use super::state_machine::Phase;
use crate::PageSet;
use crate::report::{Phase as Shown, RoundReport};

/// The progress of the switch.
#[derive(Debug)]
pub(super) struct Switching {
    kind: SwitchKind,
    /// Pages that the target lacks.
    pending: PageSet,
    /// The plan for post-copy, once the missing pages are announced.
    plan: Option<PushPlan>,
    deadline: Duration,
    /// Whether the target was told that the guest is paused.
    announced: bool,
    pages_sent: bool,
    digested: bool,
    state: Option<Vec<u8>>,
    state_sent: bool,
}

impl Switching {
    /// Orders the pause.
    pub(super) fn begin(
        kind: SwitchKind,
        pending: PageSet,
        predicted: Duration,
        core: &mut Core,
    ) -> Phase {
        core.shown(Shown::Switching, core.now);
        core.runs = Runs::Perhaps;
        core.times.ordered = Some(core.now);
        core.out.push(Command::PauseGuest);
        core.progress.remaining_pages = pending.count();
        Phase::Switching(Self {
            kind,
            pending,
            plan: None,
            deadline: core.now + core.options.switch_timeout + predicted.saturating_mul(4),
            announced: false,
            pages_sent: !matches!(kind, SwitchKind::LastRound(_)),
            digested: kind == SwitchKind::Local || core.offer.digests != DigestMode::Switch,
            state: None,
            state_sent: false,
        })
    }

    /// When the paused guest has waited too long.
    pub(super) fn deadline(&self) -> Duration {
        self.deadline
    }

    pub(super) fn handle(mut self, event: Event, core: &mut Core) -> Phase {
        match event {
            Event::Paused if core.runs == Runs::Perhaps => {
                core.runs = Runs::No;
                core.times.paused = Some(core.now);
                if core.dirty_log {
                    core.out.push(Command::CollectDirty);
                } else {
                    self.announce(core);
                }
            }
            Event::Dirty(dirty) if core.runs == Runs::No && !self.announced => {
                self.pending.union(&dirty);
                self.announce(core);
            }
            Event::RoundSent(sent) if !self.pages_sent && self.announced => {
                if self.kind != SwitchKind::LastRound(sent.round) {
                    return Phase::Switching(self);
                }
                core.sending = false;
                core.round_sent(&sent);
                core.times.pages_sent = Some(core.now);
                self.pages_sent = true;
                core.report_round(RoundReport {
                    round: sent.round,
                    began: core.times.paused.unwrap_or(core.now) - core.began,
                    duration: core.now - core.times.paused.unwrap_or(core.now),
                    pages: sent.pages,
                    bytes: sent.bytes,
                    dirty_pages: 0,
                    dirty_rate: 0.0,
                    link_rate: core.progress.link_rate,
                    throttle_percent: core.throttle,
                    predicted_downtime: core.progress.predicted_downtime.unwrap_or_default(),
                    reason: None,
                });
            }
            Event::Digests(runs) if !self.digested => {
                let message = |runs, last| FromSource::Digests { runs, last };
                core.send_list(&runs, MAX_DIGESTS, message);
                self.digested = true;
                self.send_state(core);
            }
            Event::Saved(state) if core.runs == Runs::No && !self.state_sent => {
                core.times.saved = Some(core.now);
                self.state = Some(state);
                self.send_state(core);
            }
            Event::Control(FromTarget::Ready) => {
                if !(self.pages_sent && self.state_sent) {
                    return core
                        .protocol("a ready message before all pages and the VM state were sent");
                }
                return After::relinquish(self.plan, core);
            }
            // Restoring the state may touch missing pages.
            Event::Control(FromTarget::PageRequest(run)) if self.state_sent => {
                let Some(plan) = &mut self.plan else {
                    return core.protocol("a request for pages that it already has");
                };
                if let Some(run) = plan.request(run) {
                    core.send_requested(run);
                }
            }
            Event::PagesSent { bytes, .. } => core.add_bytes(&bytes),
            Event::Control(_) => {
                return core.protocol("an unexpected message during the handover");
            }
            Event::Tick if core.now >= self.deadline => {
                let what = "timed out waiting for the target to be ready for the paused VM";
                return core.timed_out(what);
            }
            _ => {}
        }
        Phase::Switching(self)
    }

    /// Tells the target how memory follows, and starts to send it.
    fn announce(&mut self, core: &mut Core) {
        self.announced = true;
        core.send(FromSource::Switch { kind: self.kind });
        match self.kind {
            SwitchKind::LastRound(_) => {
                core.begin_round(self.pending.clone(), RoundKind::Last, None);
            }
            SwitchKind::PostCopy => {
                self.pending.widen(core.options.unit_pages);
                let message = |runs, last| FromSource::Missing { runs, last };
                core.send_runs(&self.pending, message);
                self.plan = Some(PushPlan::new(self.pending.clone()));
            }
            SwitchKind::Local => {}
        }
        if !self.digested {
            let mut at_target = PageSet::full(core.offer.pages);
            if self.kind == SwitchKind::PostCopy {
                at_target.subtract(&self.pending);
            }
            core.out.push(Command::DigestMemory(at_target));
        }
        // The state is saved while the last pages are sent.
        core.out.push(Command::SaveState);
    }

    /// Sends the state once the missing pages and the digests have been sent, as the target
    /// expects.
    fn send_state(&mut self, core: &mut Core) {
        if self.announced
            && self.digested
            && let Some(bytes) = self.state.take()
        {
            self.state_sent = true;
            core.send(FromSource::State { bytes });
        }
    }
}
