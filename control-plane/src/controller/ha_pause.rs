//! Extends the leases of nodes for an HA pause, and takes the extensions back (HLT-11 to HLT-14).

use std::collections::BTreeSet;
use std::time::Duration;

use godwit_proto::cluster::{
    Command, Fault, HaPause, HaPausePhase, HealthCommand, Heartbeat, LeaderReport, LeaseExtension,
};
use godwit_proto::id::{NodeId, Revision};

use super::in_flight::Subject;
use super::{Controller, Tick};
use crate::state::State;

/// How often the remaining time is committed. A leader change prolongs the pause by up to this.
const COUNTDOWN_INTERVAL: Duration = Duration::from_secs(10);

/// The current request to pause or resume, by this leader's clock.
#[derive(Clone, Debug)]
pub(super) struct PauseTimer {
    request: Revision,
    /// The end of the extensions that this leader grants.
    ends_at: Duration,
    /// When they have ended by every clock, like those of earlier leaders.
    expires_at: Duration,
    /// The nodes that have confirmed their extension.
    confirmed: BTreeSet<NodeId>,
}

impl Controller {
    /// A new leader does not know which nodes have an extension, and assumes that all do.
    pub(super) fn adopt_ha_pause(&mut self, now: Duration, state: &State) {
        self.follow_ha_pause(state);
        if let Some(timer) = &self.ha_pause {
            for lease in state.leases() {
                self.table.set_extension(lease.node, now, timer.expires_at);
            }
        }
    }

    /// Like a lease, the pause counts from the last round that a quorum answered, which precedes the election of any successor.
    fn follow_ha_pause(&mut self, state: &State) {
        let pause = state.ha_pause();
        if pause.map(|pause| pause.request) == self.ha_pause.as_ref().map(|timer| timer.request) {
            return;
        }
        let start = self.table.last_confirmed();
        // Nodes may still have the extensions of the previous request.
        let (ends_at, expires_at) = self
            .ha_pause
            .as_ref()
            .map_or((start, start), |old| (old.ends_at, old.expires_at));
        self.ha_pause = pause.map(|pause| PauseTimer {
            request: pause.request,
            ends_at: ends_at.max(start + remaining(pause)),
            expires_at: expires_at
                .max(start + self.bound.outlast(remaining(pause)) + self.bound.margin),
            confirmed: BTreeSet::new(),
        });
    }

    /// The extension for a node whose lease has just been renewed.
    pub(super) fn extend_lease(
        &mut self,
        now: Duration,
        heartbeat: &Heartbeat,
        state: &State,
    ) -> Option<LeaseExtension> {
        self.follow_ha_pause(state);
        // A node gives up its extension when it learns of a later request.
        let timer = self
            .ha_pause
            .as_mut()
            .filter(|timer| heartbeat.seen >= timer.request)?;
        let Some(request) = state.ha_pause()?.extension() else {
            self.table
                .set_extension(heartbeat.node, now, Duration::ZERO);
            return None;
        };
        let step = self
            .table
            .set_extension(heartbeat.node, now, timer.expires_at)?;
        if heartbeat.extended == Some(request) {
            timer.confirmed.insert(heartbeat.node);
        }
        Some(LeaseExtension {
            request,
            valid_for_ms: millis(timer.ends_at.saturating_sub(now)),
            step_ms: millis(step),
        })
    }

    /// Reports silent nodes, and the progress of the pause.
    pub(super) fn run_ha_pause(&mut self, tick: &mut Tick<'_>) {
        let (now, state) = (tick.now, tick.state);
        self.follow_ha_pause(state);
        let overdue = self
            .table
            .extended(now)
            .filter(|(_, is_overdue)| *is_overdue);
        let silent: BTreeSet<NodeId> = overdue.map(|(node, _)| node).collect();
        for node in state.nodes() {
            // A new leader counts each lease from its election, which says nothing about the node.
            let is_silent = silent.contains(&node.id)
                || !self.heard.contains_key(&node.id) && state.is_silent(node.id);
            if is_silent != node.conditions.iter().any(|one| one.fault == Fault::Silent) {
                let command = self.leader_report(LeaderReport::Silent(node.id, is_silent));
                self.propose(tick, Subject::Node(node.id), command);
            }
        }
        let Some(pause) = state.ha_pause() else {
            return;
        };
        if pause.phase == HaPausePhase::EndingByForce {
            // The state ends this phase when another node falls silent.
            let shown = silent.iter().filter(|node| state.is_silent(**node));
            shown.for_each(|node| self.table.revoke_extension(*node));
        }
        if let Some(report) = self.ha_pause_step(now, state, pause) {
            let command = self.leader_report(report);
            self.propose(tick, Subject::HaPause, command);
        }
    }

    fn ha_pause_step(&self, now: Duration, state: &State, pause: HaPause) -> Option<LeaderReport> {
        let timer = self.ha_pause.as_ref()?;
        let left = timer.ends_at.saturating_sub(now);
        let is_over = left.is_zero() || pause.extension().is_none();
        let mut holders = state.leases().filter(|lease| state.holds_lease(lease.node));
        if is_over && self.table.extended(now).next().is_none() {
            Some(LeaderReport::PauseEnded(pause.request))
        } else if pause.phase == HaPausePhase::Starting
            && holders.all(|lease| timer.confirmed.contains(&lease.node))
        {
            Some(LeaderReport::PauseActive(pause.request))
        } else {
            (remaining(pause) >= left + COUNTDOWN_INTERVAL)
                .then(|| LeaderReport::PauseRemaining(pause.request, millis(left) + 1))
        }
    }

    const fn leader_report(&self, report: LeaderReport) -> Command {
        Command::Health(HealthCommand::Leader(self.reign, report))
    }
}

fn remaining(pause: HaPause) -> Duration {
    Duration::from_millis(pause.remaining_ms.into())
}

fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}
