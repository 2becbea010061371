//! Applies what the writer of a volume reports.

use godwit_proto::cluster::{
    ReplicaId, Replication, Scrub, SyncState, VolumeReplica, WriterReport,
};

use super::{CANNOT_SCRUB, CHECK_NODE, Edit, RENEW_PROCESS, RESOLVE_DISPUTE, Refusal, check};
use crate::state::millis_between;

/// How long a writer's report may take to reach the log.
const REPORT_DELAY_MS: u64 = 60_000;

impl Edit<'_> {
    pub(super) fn report(&mut self, term: u64, report: &WriterReport) -> Result<(), Refusal> {
        let now = self.now;
        let Replication {
            writer, successor, ..
        } = &mut self.replication;
        if let Some(next) = successor.as_mut().filter(|next| next.term == term) {
            match report {
                WriterReport::Announce(certificate) => {
                    next.certificate = Some(*certificate);
                    return Ok(());
                }
                // The VM has switched to the replica in the new pool.
                WriterReport::Opened(id) if *id == next.replica && next.epoch == writer.epoch => {
                    *writer = *next;
                }
                _ => {}
            }
        }
        self.require_current(self.replication.writer.term == term)?;
        match report {
            WriterReport::Announce(certificate) => {
                self.replication.writer.certificate = Some(*certificate);
            }
            WriterReport::Opened(id) => self.replica(*id)?.term = term,
            WriterReport::Admit {
                replica: id,
                version,
                bytes,
                damage,
            } => {
                // The successor would not know that it has to wait for this replica.
                let is_allowed =
                    self.replica(*id)?.problem.is_none() && !self.replication.is_handover_open;
                // The copy of a primary that was enlarged by hand would lack its end.
                let problem = self
                    .replication
                    .primary()
                    .and_then(|primary| primary.problem.as_ref());
                self.require_current(problem.is_none_or(|problem| problem.is_lost))?;
                self.require_current(is_allowed && *version == self.replication.version)?;
                let origin = self.replication.primary().map(VolumeReplica::origin);
                let replica = self.replica(*id)?;
                // The primary may have changed since the replica was added.
                let is_new = replica.sync == SyncState::New;
                if is_new {
                    replica.source = replica.source.and(origin);
                }
                (replica.sync, replica.since, replica.term) = (SyncState::InSync, now, term);
                (replica.error, replica.resync_percent, replica.resync_bytes) =
                    (None, None, *bytes);
                self.note(*id, "is in sync");
                self.replication.copy_bytes = 0;
                // It may have the data that no reachable replica had. If no scrub is possible now, the next one finds out.
                if !is_new
                    && (self.replication.damage.is_some() || self.replication.has_mismatch)
                    && self.state.has_level_5()
                    && !self.replication.scrub.is_requested
                {
                    let _ = self.request_scrub();
                }
                if let Some(damage) = damage {
                    self.note_copy_damage(*damage);
                }
            }
            WriterReport::Drop {
                replica,
                version,
                reason,
            } => self.drop_replica(*replica, *version, reason)?,
            WriterReport::Progress {
                replica: id,
                percent,
                bytes,
            } => {
                let replica = self.replica(*id)?;
                if !replica.is_in_sync() {
                    (replica.error, replica.resync_percent, replica.resync_bytes) =
                        (None, Some(*percent.min(&100)), *bytes);
                }
            }
            &WriterReport::Scrubbed {
                count,
                repaired_bytes,
                conflict_bytes,
                digests,
            } => {
                self.finish_scrub(count, repaired_bytes, conflict_bytes)?;
                if let Some(check) = digests {
                    self.record_digest_check(check);
                }
            }
            &WriterReport::Conflict { count, bytes } => self.note_conflict(count, bytes)?,
            &WriterReport::Damage {
                count,
                offset,
                bytes,
            } => self.note_damage(count, offset, bytes)?,
            &WriterReport::Mismatch { offset, lost_bytes } => {
                self.note_mismatch(self.replication.writer.replica, offset, lost_bytes);
            }
            WriterReport::Generation(version, generation) => {
                self.require_current(
                    *version == self.replication.version
                        && !generation.is_below(self.replication.generation),
                )?;
                self.replication.generation = *generation;
            }
            WriterReport::CannotScrub => {
                (
                    self.replication.scrub.is_requested,
                    self.replication.scrub.barred_term,
                ) = (false, term);
                self.fail_scrub(format!("it {CANNOT_SCRUB}"), RENEW_PROCESS);
            }
            WriterReport::Diverged(id) => {
                self.set_aside(*id, "has data that the primary lacks")?;
                self.replica(*id)?.is_disputed = true;
            }
            WriterReport::UnconfirmedFlush(id) => {
                self.set_aside(*id, "has an unconfirmed flush that the primary lacks")?;
            }
        }
        Ok(())
    }

    fn set_aside(&mut self, id: ReplicaId, reason: &str) -> Result<(), Refusal> {
        let is_stale = self.replica(id)?.sync == SyncState::Stale;
        self.require_current(is_stale)?;
        self.replica(id)?.is_discarded = true;
        self.note(id, &format!("{reason}; see `godwit volume retained list`"));
        Ok(())
    }

    pub(super) fn request_scrub(&mut self) -> Result<(), Refusal> {
        self.check_conflicts()?;
        let has_digests = self.state.has_level_4();
        self.require(
            self.replication.in_sync().count() > 1 || has_digests && self.replication.is_single(),
            "has only one replica in sync",
            "a scrub needs two",
        )?;
        self.require(self.replication.can_scrub(), CANNOT_SCRUB, RENEW_PROCESS)?;
        self.replication.add_metadata();
        let scrub = &mut self.replication.scrub;
        (scrub.is_requested, scrub.uses_digests) = (true, has_digests);
        scrub.damaged_bytes = None;
        Ok(())
    }

    /// REP-16.
    fn finish_scrub(
        &mut self,
        count: u64,
        repaired_bytes: u64,
        conflict_bytes: u64,
    ) -> Result<(), Refusal> {
        self.require_current(count == self.replication.scrub.count)?;
        // The scrub of a migration with `--verify` must include the target.
        let migration = self.guest.and_then(|guest| self.state.migration_of(guest));
        self.require_current(migration.is_none_or(|found| {
            self.replication
                .on(found.target)
                .is_some_and(VolumeReplica::is_in_sync)
        }))?;
        self.record_scrub(repaired_bytes, conflict_bytes);
        Ok(())
    }

    /// The dispute begins only when the scrub ends, because it would prevent the remaining repairs.
    fn note_conflict(&mut self, count: u64, bytes: u64) -> Result<(), Refusal> {
        self.require_current(count == self.replication.scrub.count && bytes > 0)?;
        let scrub = &mut self.replication.scrub;
        if scrub.is_requested {
            scrub.found_bytes = scrub.found_bytes.max(Some(bytes));
        } else {
            let canceled = scrub.canceled;
            self.record_scrub(0, bytes);
            // The writer may not have seen the cancellation yet.
            self.replication.scrub.canceled = canceled;
        }
        Ok(())
    }

    fn record_scrub(&mut self, repaired_bytes: u64, conflict_bytes: u64) {
        let could_repair = self.replication.in_sync().count() > 1 || self.replication.is_single();
        self.replication.has_mismatch &= !(self.replication.scrub.uses_digests && could_repair);
        self.replication.scrub = Scrub {
            is_requested: false,
            count: self.replication.scrub.count + 1,
            finished: Some(self.now),
            repaired_bytes,
            conflict_bytes,
            barred_term: 0,
            canceled: None,
            found_bytes: None,
            uses_digests: false,
            digests: self.replication.scrub.digests,
            damaged_bytes: None,
        };
        let replicas = &mut self.replication.replicas;
        let are_equal = conflict_bytes == 0 && replicas.iter().all(VolumeReplica::is_in_sync);
        for replica in replicas.iter_mut().filter(|replica| replica.is_in_sync()) {
            // The new copy of a migration has nothing that its source lacks.
            replica.is_disputed = conflict_bytes > 0 && replica.replaces.is_none();
            replica.source.take_if(|_| are_equal);
        }
        if conflict_bytes > 0 {
            // The other side may have been dropped or removed while the report was on its way.
            let dropped = self.replication.replicas.iter_mut().filter(|one| {
                one.sync == SyncState::Stale
                    && millis_between(one.since, self.now) < REPORT_DELAY_MS
            });
            for replica in dropped.chain(&mut self.replication.removed) {
                replica.is_disputed = true;
            }
            let text = format!(
                "a scrub found {conflict_bytes} bytes that differ between the replicas, without a majority; each keeps its version"
            );
            self.fail_scrub(text, RESOLVE_DISPUTE);
        } else if repaired_bytes > 0 {
            self.event = Some(format!(
                "a scrub repaired {repaired_bytes} bytes; check the disks"
            ));
        }
    }

    pub(super) fn cancel_scrub(&mut self) -> Result<(), Refusal> {
        self.require(
            self.replication.scrub.is_requested,
            "is not being scrubbed",
            "",
        )?;
        // The migration would take the end of the scrub for its success.
        let migration = self.guest.and_then(|guest| self.state.migration_of(guest));
        self.require(
            migration.is_none_or(|found| !found.terms.verify),
            "is being verified for a migration",
            "cancel the migration first",
        )?;
        let scrub = &mut self.replication.scrub;
        (scrub.is_requested, scrub.canceled) = (false, Some(self.now));
        self.event = Some("the scrub was canceled".into());
        if let Some(bytes) = self.replication.scrub.found_bytes {
            self.note_conflict(self.replication.scrub.count, bytes)?;
        }
        Ok(())
    }

    fn fail_scrub(&mut self, text: String, fix: &'static str) {
        self.event = Some(format!("{text}; {fix}"));
        let migration = self.guest.and_then(|guest| self.state.migration_of(guest));
        self.failure = migration
            .filter(|found| found.terms.verify)
            .map(|found| (found.source, text, fix));
    }

    /// REP-05.
    fn drop_replica(&mut self, id: ReplicaId, version: u64, reason: &str) -> Result<(), Refusal> {
        check::text("reason", reason)?;
        let (now, epoch) = (self.now, self.replication.writer.epoch);
        self.replication
            .successor
            .take_if(|next| (next.replica, next.epoch) == (id, epoch));
        let is_detaching = self.may_detach(id);
        self.require_current(version == self.replication.version)?;
        self.require_current(is_detaching || !self.is_writing(id) && !self.is_last_in_sync(id))?;
        let replica = self.replica(id)?;
        if replica.is_in_sync() {
            (replica.sync, replica.since) = (SyncState::Stale, now);
        }
        (replica.error, replica.resync_percent) = (Some(reason.into()), None);
        self.failure = Some((replica.node, reason.into(), CHECK_NODE));
        // Invalidates an admission that is in flight.
        self.replication.version += 1;
        if is_detaching {
            self.spare_migration();
            self.note(
                id,
                &format!("is out of sync: {reason}; its VM continues on the other replicas"),
            );
        } else {
            self.note(id, &format!("is out of sync: {reason}"));
        }
        Ok(())
    }

    /// Whether `id` is the primary of a running VM, which can continue without it (REP-33).
    fn may_detach(&self, id: ReplicaId) -> bool {
        let found = &self.replication;
        let is_spare = |other: &VolumeReplica| {
            other.id != id && self.state.is_replica_working(other) && !other.is_disputed
        };
        self.state.has_level_5()
            && found.writer.replica == id
            && found.writer.epoch.is_some()
            && found.successor.is_none_or(|next| next.replica != id)
            && found.in_sync().any(is_spare)
    }

    /// Keeps a failure of the detached primary from aborting a migration that does not read it.
    pub(super) fn spare_migration(&mut self) {
        let migration = self.guest.and_then(|guest| self.state.migration_of(guest));
        if migration.is_some_and(|found| {
            let target = self.replication.on(found.target);
            !found.terms.verify && target.is_some_and(VolumeReplica::is_usable)
        }) {
            self.failure = None;
        }
    }
}
