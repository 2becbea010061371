//! The writer's side of the in-sync set: follows the log, detects slow replicas, and proposes changes.

use std::time::Duration;

use godwit_proto::cluster::{Replication, SyncState, WriterReport};

use super::{Medium, Pass, Peer, Stage, Writer};

/// How long a replica may delay the guest without a sign of life, and with only heartbeats (REP-05).
const STALL_LIMIT: Duration = Duration::from_secs(2);
const HUNG_LIMIT: Duration = Duration::from_secs(10);
/// How long a replica that delays nobody may be unreachable before that is reported.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);
/// How long a resync may make no progress.
const RESYNC_STALL_LIMIT: Duration = Duration::from_secs(60);
/// The shortest time between two progress entries in the log. If the percentage is unchanged, it is ten times longer.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

impl<M: Medium> Writer<M> {
    /// Takes the committed state. It is ignored if it is older than the last one, or if this writer is no longer in it: a writer
    /// that was replaced must keep waiting for the replicas that it knew.
    pub fn set_view(&mut self, view: &Replication, resync_rate: Option<u64>, now: Duration) {
        if view.version < self.view.version
            || view.writers().all(|writer| writer.term != self.me.term)
        {
            return;
        }
        self.peers
            .retain(|peer| view.replica(peer.logged.id).is_some());
        for logged in view
            .replicas
            .iter()
            .filter(|replica| replica.id != self.me.replica)
        {
            let Some(peer) = self
                .peers
                .iter_mut()
                .find(|peer| peer.logged.id == logged.id)
            else {
                self.peers
                    .push(Peer::new(self.me.term, logged.clone(), now));
                continue;
            };
            if view.version > self.view.version {
                // Every earlier proposal is either in this view or will be rejected.
                (peer.is_proposed, peer.dropping) = (false, None);
            }
            if peer.logged.server != logged.server {
                peer.disconnect(now, "it does not respond", false);
                (peer.failures, peer.next_at, peer.since) = (0, now, now);
            }
            if resync_rate != self.resync_rate {
                peer.next_at = now;
            }
            if let (Some(scrub), Stage::Synced) = (&mut peer.pass, peer.stage) {
                scrub.is_canceled |=
                    view.scrub.canceled > self.view.scrub.canceled && !scrub.is_recording;
            }
            peer.logged = logged.clone();
        }
        // No earlier process of this term has seen a version after this one's announcement.
        self.knows_proposals |= view.version > self.view.version && self.view.writer == self.me;
        self.follow_scrub(view.scrub);
        self.note_version(view);
        if view.scrub.count != self.view.scrub.count {
            // A read may have been repaired since the report.
            let repaired = &mut self.background.repaired_bytes;
            *repaired = repaired.saturating_sub(view.scrub.repaired_bytes);
            for peer in &mut self.peers {
                peer.unreported_bytes = 0;
            }
        }
        (self.view, self.resync_rate) = (view.clone(), resync_rate);
        self.tick(now);
    }

    /// Connects to replicas, and checks the time limits.
    pub fn tick(&mut self, now: Duration) {
        let is_announced = self.view.writers().any(|writer| writer == self.me);
        self.tick_absence(now);
        // A new connection begins with a resync, which reads the primary.
        let may_connect = !self.is_detached();
        for index in 0..self.peers.len() {
            let peer = &mut self.peers[index];
            if self.failure.is_some()
                || self.catch_up.is_some()
                || !is_announced && peer.stage == Stage::Down
            {
                peer.since = now;
                continue;
            }
            if !may_connect && peer.stage == Stage::Down && !peer.is_member() {
                (peer.since, peer.active_at) = (now, now);
            }
            if may_connect
                && peer.stage == Stage::Down
                && peer.logged.server.is_some()
                && now >= peer.next_at
            {
                (peer.stage, peer.active_at) = (Stage::Opening, now);
            }
            self.check_limits(index, now);
        }
        if !self.is_detached()
            && let Err(error) = self.tick_digests(now)
        {
            self.write_failed(&error, now);
        }
        self.tick_recorder(now);
        self.check_copy_marks(now);
        self.update_record(false);
    }

    fn check_limits(&mut self, index: usize, now: Duration) {
        let (is_last_source, is_detached) = (self.is_last_source(index), self.is_detached());
        let peer = &mut self.peers[index];
        let is_behind = peer.is_required() && peer.flushed < self.synced;
        let overdue = peer.overdue.filter(|(ticket, _)| peer.flushed < *ticket);
        peer.overdue = is_behind.then(|| overdue.unwrap_or((self.synced, now)));
        let is_overdue = peer
            .overdue
            .is_some_and(|(_, since)| now >= since + STALL_LIMIT);
        let awaits_response = match &peer.pass {
            Some(pass) => pass.ready().is_none() || !peer.backlog.admits_repairs(),
            None => {
                !matches!(peer.stage, Stage::Down | Stage::Synced)
                    || peer.has_copy_marks() && !is_detached
            }
        };
        if !awaits_response && !peer.is_reading && peer.queued == Default::default() {
            peer.active_at = now;
        }
        let stalled_since = Self::stalled_since(peer);
        if is_last_source {
            peer.active_at = now;
        } else if stalled_since.is_some_and(|since| now >= since.max(peer.heard_at) + STALL_LIMIT) {
            self.fail_peer(index, "it does not respond", now);
        } else if stalled_since.is_some_and(|since| now >= since + HUNG_LIMIT)
            || now >= peer.active_at + RESYNC_STALL_LIMIT
        {
            self.fail_peer(index, "its disk or its link makes no progress", now);
        } else if peer.stage > Stage::Opening {
            if is_overdue && peer.stage < Stage::Joining {
                peer.dropping
                    .get_or_insert_with(|| "its resync takes too long to wait for".into());
            }
        } else {
            let is_late = match (peer.is_member(), &peer.logged.server) {
                // Without a VM nothing changes, so an absent replica stays current.
                (true, _) if self.me.epoch.is_none() => false,
                (true, None) => true,
                (true, Some(_)) => is_overdue || now >= peer.since + STALL_LIMIT,
                (false, server) => {
                    server.is_some()
                        && peer.logged.error.is_none()
                        && now >= peer.since + CONNECT_LIMIT
                }
            };
            if is_late {
                peer.dropping.get_or_insert_with(|| peer.last_error.clone());
            }
        }
    }

    /// Since when a connected replica has delayed the guest without making progress.
    fn stalled_since(peer: &Peer) -> Option<Duration> {
        let flush = peer.overdue.filter(|_| peer.stage >= Stage::Joining);
        let times = [
            flush.map(|(_, since)| since),
            peer.backlog.stalled_since(),
            peer.fetches.front().map(|(_, since)| *since),
            Self::is_full(peer).then_some(peer.active_at),
        ];
        times.into_iter().flatten().min()
    }

    /// Disconnects a replica, and proposes its drop.
    pub(super) fn fail_peer(&mut self, index: usize, reason: &str, now: Duration) {
        let peer = &mut self.peers[index];
        peer.disconnect(now, reason, true);
        if peer.is_member() || peer.logged.error.as_ref() != Some(&peer.last_error) {
            peer.dropping = Some(peer.last_error.clone());
        }
    }

    /// Gives up the switch to the successor's replica, in a move to another pool.
    pub fn fail_successor(&mut self, reason: &str, now: Duration) {
        let next = self.view.successor.map(|next| next.replica);
        if let Some(index) = self
            .peers
            .iter()
            .position(|peer| Some(peer.logged.id) == next)
        {
            self.fail_peer(index, reason, now);
        }
    }

    /// Whether the writer is waiting for something that will soon need a report or a new connection.
    #[must_use]
    pub fn is_busy(&self, now: Duration) -> bool {
        self.is_absence_busy()
            || self.peers.iter().any(|peer| match peer.stage {
                Stage::Down if self.is_detached() && !peer.is_member() => false,
                Stage::Down | Stage::Opening => now < peer.since + 2 * STALL_LIMIT,
                Stage::Synced if !peer.has_copy_marks() => {
                    Self::stalled_since(peer).is_some_and(|since| now > since + STALL_LIMIT / 2)
                }
                _ => true,
            })
    }

    /// What to propose to the log, in this order. Proposals may be lost, delayed or repeated.
    pub fn reports(&mut self, now: Duration) -> Vec<WriterReport> {
        if self.failure.is_some() {
            return Vec::new();
        }
        let own = self.report_absence();
        let (view, me, mut reports) = (&self.view, self.me, Vec::new());
        if view.writers().all(|writer| writer != me) {
            reports.extend(me.certificate.map(WriterReport::Announce));
        }
        if view.writer.epoch == me.epoch
            && view
                .replica(me.replica)
                .is_some_and(|own| own.term < me.term)
        {
            reports.push(WriterReport::Opened(me.replica));
        }
        if view.writer.term != me.term {
            return reports;
        }
        reports.extend(own);
        let mismatch = self.verification.take_report(now);
        // Until the primary has grown, a copy lacks what direct writes have put past its size.
        let may_admit = !view.is_handover_open && !self.is_growing() && !self.is_detached();
        // A first copy waits until what it has found is repaired, or the log has the conflict.
        let (is_verified, damage) = (
            !self.verification.is_active() && self.report_conflict().is_none(),
            self.copy_damage(),
        );
        for peer in &mut self.peers {
            let (replica, version, bytes) = (peer.logged.id, view.version, peer.resync_bytes);
            if let Some(reason) = peer.dropping.clone() {
                reports.push(WriterReport::Drop {
                    replica,
                    version,
                    reason,
                });
            } else if peer.logged.is_in_sync() {
                if peer.stage > Stage::Opening && peer.logged.term < me.term {
                    reports.push(WriterReport::Opened(replica));
                }
            } else if peer.divergence.is_some() && !peer.logged.is_discarded {
                reports.extend(peer.divergence.clone());
            } else if peer.stage == Stage::Synced
                && may_admit
                && !peer.has_copy_marks()
                && (is_verified || peer.was_complete())
            {
                peer.is_proposed = true;
                reports.push(WriterReport::Admit {
                    replica,
                    version,
                    bytes,
                    damage: damage.filter(|_| peer.logged.sync == SyncState::New),
                });
            } else if now >= peer.progress_at + PROGRESS_INTERVAL
                && let Some(percent) = peer.pass.as_ref().map(Pass::percent::<M>)
                && (peer.logged.resync_percent != Some(percent)
                    || now >= peer.progress_at + 10 * PROGRESS_INTERVAL)
            {
                peer.progress_at = now;
                reports.push(WriterReport::Progress {
                    replica,
                    percent,
                    bytes,
                });
            }
        }
        reports.extend(self.report_conflict());
        reports.extend(self.report_damage());
        reports.extend(mismatch);
        if !self.is_detached() && self.is_scrub_finished() {
            reports.push(WriterReport::Scrubbed {
                count: view.scrub.count,
                repaired_bytes: self.background.repaired_bytes,
                digests: self.audit_result(),
                conflict_bytes: self
                    .peers
                    .iter()
                    .filter(|peer| peer.is_scrubbed)
                    .map(|peer| peer.conflict_bytes)
                    .max()
                    .unwrap_or(0),
            });
        }
        // Another report may change the version.
        if reports.is_empty() {
            reports.extend(self.report_generation(now));
        }
        reports
    }

    /// The log learns of a conflict immediately, so that it outlasts this process even if the scrub is canceled.
    fn report_conflict(&self) -> Option<WriterReport> {
        let scrub = self.view.scrub;
        let members = self.peers.iter().filter(|peer| peer.logged.is_in_sync());
        let bytes = members.map(|peer| peer.unreported_bytes).max()?;
        // Reporting only when the amount has doubled limits the log entries for a badly damaged replica.
        let is_news = bytes > 0 && bytes / 2 >= scrub.found_bytes.unwrap_or(0);
        let is_due = is_news
            && (scrub.is_requested || scrub.canceled.is_some() || self.copy_damage().is_some());
        is_due.then_some(WriterReport::Conflict {
            count: scrub.count,
            bytes,
        })
    }
}
