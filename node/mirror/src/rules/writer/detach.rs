//! Continues on the other replicas while the primary's disk hangs or fails (REP-33), and returns to it after a hang (REP-34).
//!
//! ```text
//! attached --error--> Leaving --log--> Detached --disk responds--> Copying --> Syncing --> Synced --log--> attached
//! ```
//!
//! A hang is detected outside the writer, whose lock the stuck call may hold. That call ends with an error once the log has
//! dropped the primary; see [`Medium::is_abandoned`].

use std::io;
use std::ops::Range;
use std::time::Duration;

use godwit_proto::cluster::{Replication, WriterReport, limits};

use super::read_repair::is_source;
use super::remote_reads::Fetch;
use super::{Change, LinkId, Medium, Request, Stage, Writer};
use crate::rules::ranges::Ranges;

/// Why a primary is dropped whose disk hangs.
pub const HANG_REASON: &str = "its disk does not respond";
/// How long the log may take to drop a primary that has failed. Linux guests time a request out after 30 s.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(25);
/// The pause before the return to a disk. It doubles, up to a limit, for one that keeps hanging.
const RETURN_DELAY: Duration = Duration::from_secs(2);
const MAX_DOUBLINGS: u32 = 7;
/// A disk that has worked for this long starts with the shortest pause again.
const STABLE_TIME: Duration = Duration::from_mins(10);
/// Bounds the memory for missed writes to about 10 MiB. A primary that misses more is resynced by the next writer.
const MAX_MISSED_RANGES: usize = 1 << 18;

/// Where a guest's reads and syncs go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Route {
    /// To the primary, which nothing can replace.
    #[default]
    Direct,
    /// To the primary, in a way that can be abandoned.
    Watched,
    /// Nowhere yet: the primary has failed, but it still counts as in sync.
    Waiting,
    /// Reads use [`Writer::reread`], and a flush needs no sync of the primary.
    Remote,
}

#[derive(Debug, Default)]
pub(super) struct Detachment {
    is_allowed: bool,
    /// Whether the primary has stayed in use after an error, so that the other replicas may be copies of its damage.
    has_kept_error: bool,
    pub(super) absence: Option<Absence>,
    /// Whether the primary's admission was proposed for the current version, and may be committed at any time.
    is_proposed: bool,
    /// How often the primary has left recently, and when it last did.
    departures: u32,
    left_at: Duration,
    pub(super) fetches: u64,
}

/// The time from the primary's fault until the log has it in sync again.
#[derive(Debug)]
pub(super) struct Absence {
    phase: Phase,
    reason: String,
    /// Whether only a resync can tell what the primary lacks.
    is_final: bool,
    /// Otherwise it lacks just this.
    missed: Ranges,
    pub(super) read: Option<Fetch>,
    copy: Option<Fetch>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// Until this time at most.
    Leaving(Option<Duration>),
    /// Until this time at least.
    Detached(Duration),
    /// From here on, the primary gets the guest's writes.
    Copying,
    /// From here on, it gets the guest's reads, and flushes wait for it.
    Syncing,
    Synced,
}

impl<M: Medium> Writer<M> {
    /// Declares that the log accepts the drop of a primary, which needs feature level 5.
    pub const fn allow_detach(&mut self) {
        self.detachment.is_allowed = true;
    }

    /// Where the guest's reads and syncs go. For a flush, this must be asked after [`Writer::flush`].
    #[must_use]
    pub fn route(&self) -> Route {
        let has_spare = || self.peers.iter().any(|peer| peer.logged.is_in_sync());
        match self.phase() {
            _ if self.failure.is_some() && self.may_detach() => Route::Waiting,
            Some(Phase::Leaving(_)) => Route::Waiting,
            Some(Phase::Detached(_) | Phase::Copying) => Route::Remote,
            Some(Phase::Syncing | Phase::Synced) => Route::Watched,
            None if self.may_detach() && has_spare() => Route::Watched,
            None => Route::Direct,
        }
    }

    /// The connections to the replicas on which the guest could continue.
    pub fn spares(&self) -> impl Iterator<Item = LinkId> {
        let peers = self
            .peers
            .iter()
            .filter(|_| self.may_detach() && !self.detachment.has_kept_error);
        peers.filter(|peer| is_source(peer)).map(|peer| peer.link)
    }

    /// Whether the primary is being left, is out of the in-sync set, or has yet to return to it.
    #[must_use]
    pub const fn is_detached(&self) -> bool {
        self.detachment.absence.is_some()
    }

    /// Stops using the primary after `error`. Returns whether the guest can continue without it.
    pub(super) fn leave_primary(&mut self, error: &io::Error, now: Duration) -> bool {
        let is_hang = self.primary.medium().is_abandoned();
        let is_possible = is_hang || self.is_detached() || self.may_hide_error();
        if self.failure.is_some() || !is_possible {
            self.detachment.has_kept_error = true;
            return false;
        }
        let reason = match is_hang {
            true => HANG_REASON.into(),
            false => format!("its disk has failed: {error}"),
        };
        self.begin_absence(reason, !is_hang, now);
        true
    }

    /// Follows the log before `view` replaces the previous one.
    pub(super) const fn note_version(&mut self, view: &Replication) {
        // An earlier proposal is either in this view or will be rejected.
        self.detachment.is_proposed &= view.version == self.view.version;
    }

    /// Takes the steps that need neither a job nor a response.
    pub(super) fn tick_absence(&mut self, now: Duration) {
        let own = self.view.replica(self.me.replica);
        let (is_in_sync, reason) = own.map_or((true, None), |own| {
            (
                own.is_in_sync(),
                own.error.as_ref().filter(|_| !own.is_in_sync()),
            )
        });
        // The drop may have been committed after the disk has recovered.
        if !self.is_detached() && !is_in_sync || self.has_unnoticed_hang() {
            let reason = reason.map_or(HANG_REASON, String::as_str);
            self.begin_absence(reason.into(), false, now);
        }
        let has_source = self.peers.iter().any(is_source);
        let are_fetches_done = self.peers.iter().all(|peer| peer.fetches.is_empty());
        let is_dropped = !is_in_sync && !self.detachment.is_proposed;
        let delay = self.return_delay();
        let Some(absence) = &mut self.detachment.absence else {
            return;
        };
        match absence.phase {
            Phase::Leaving(_) if is_dropped => absence.phase = Phase::Detached(now + delay),
            // The time of the fault was taken before the call that found it, which may have blocked for longer than the timeout.
            Phase::Leaving(None) if now > self.detachment.left_at => {
                absence.phase = Phase::Leaving(Some(now + LEAVE_TIMEOUT));
            }
            Phase::Synced if is_in_sync && are_fetches_done => {
                self.detachment.absence = None;
                self.background.clear_soon();
                return;
            }
            _ => {}
        }
        // A new connection begins with a resync, for which no replica is left that is known to have the unflushed writes.
        if !has_source && (absence.is_final || !absence.missed.is_empty()) {
            let reason = format!("{}, and no other replica is connected", absence.reason);
            self.stop(&reason, now);
        } else if matches!(absence.phase, Phase::Leaving(Some(deadline)) if now >= deadline) {
            let reason = absence.reason.clone();
            self.stop(&reason, now);
        }
    }

    /// Whether the guest's changes are applied to the primary.
    pub(super) fn writes_primary(&self) -> bool {
        self.phase().is_none_or(|phase| phase >= Phase::Copying)
    }

    /// Whether the primary has the volume's content.
    pub(crate) fn reads_primary(&self) -> bool {
        self.phase().is_none_or(|phase| phase >= Phase::Syncing)
    }

    /// Whether the guest waits for the log.
    pub(super) fn is_leaving(&self) -> bool {
        matches!(self.phase(), Some(Phase::Leaving(_)))
    }

    /// Whether the volume's content can be read only over this replica's connection, so that no time limit may end it.
    pub(super) fn is_last_source(&self, index: usize) -> bool {
        let mut sources = self.peers.iter().filter(|peer| is_source(peer));
        (!self.reads_primary() || self.may_detach() && self.primary.medium().is_stalled())
            && is_source(&self.peers[index])
            && sources.all(|peer| peer.link == self.peers[index].link)
    }

    /// Records a change by the guest, after the primary has applied it or not.
    pub(super) fn note_missed(&mut self, range: &Range<u64>) {
        let is_applied = self.writes_primary();
        let Some(absence) = &mut self.detachment.absence else {
            return;
        };
        absence.read.take_if(|read| read.overlaps(range));
        if is_applied {
            absence.missed.remove(range);
        } else if !absence.is_final {
            absence.missed.insert(range.clone());
        }
        if absence.missed.len() > MAX_MISSED_RANGES {
            (absence.is_final, absence.missed) = (true, Ranges::default());
            absence.phase = absence.phase.min(Phase::Detached(Duration::ZERO));
        }
    }

    /// Postpones a return for lack of space. The guest does not have to wait for that pool yet.
    pub(super) fn pause_return(&mut self, now: Duration) {
        let delay = self.return_delay();
        if let Some(absence) = &mut self.detachment.absence
            && absence.phase == Phase::Copying
        {
            (absence.phase, absence.copy) = (Phase::Detached(now + delay), None);
        }
    }

    /// Whether [`Self::advance_return`] has something to do now.
    pub(super) fn is_return_due(&self) -> bool {
        let absence = self.detachment.absence.as_ref();
        let copy = absence.and_then(|absence| absence.copy.as_ref());
        copy.is_some_and(Fetch::has_data) && self.failure.is_none()
    }

    /// Where to put the response to a fetch, unless it is no longer needed.
    pub(super) fn fetch_with(&mut self, id: u64) -> Option<&mut Fetch> {
        let absence = self.detachment.absence.as_mut()?;
        let mut fetches = absence.read.iter_mut().chain(&mut absence.copy);
        fetches.find(|fetch| fetch.awaits(id))
    }

    /// Copies the next missed writes to the primary. Returns whether it has them all, and must be synced.
    pub(super) fn advance_return(&mut self, now: Duration) -> bool {
        let Some(absence) = &mut self.detachment.absence else {
            return false;
        };
        if self.failure.is_some() || absence.is_final {
            return false;
        }
        if matches!(absence.phase, Phase::Detached(until) if now >= until) {
            match self.primary.medium().resume() {
                Ok(true) => absence.phase = Phase::Copying,
                Ok(false) => {}
                Err(_) => absence.is_final = true,
            }
        }
        if absence.phase == Phase::Copying
            && let Err(error) = self.copy_missed(now).and_then(|()| self.copy_missed(now))
        {
            self.write_failed(&error, now);
        }
        if let Some(absence) = &mut self.detachment.absence
            && absence.phase == Phase::Copying
            && absence.missed.is_empty()
        {
            (absence.phase, absence.read, absence.copy) = (Phase::Syncing, None, None);
            self.primary.set_record(self.primary.record().clone());
        }
        self.phase() == Some(Phase::Syncing)
    }

    /// The primary has synced everything that it had when [`Self::advance_return`] asked for that.
    pub(super) fn note_return_synced(&mut self) {
        if let Some(absence) = &mut self.detachment.absence
            && absence.phase == Phase::Syncing
        {
            absence.phase = Phase::Synced;
        }
    }

    /// The proposal that drops the primary, or admits it again.
    pub(super) fn report_absence(&mut self) -> Option<WriterReport> {
        let (replica, version) = (self.me.replica, self.view.version);
        let absence = self.detachment.absence.as_ref()?;
        match absence.phase {
            Phase::Leaving(_) => Some(WriterReport::Drop {
                replica,
                version,
                reason: absence.reason.clone(),
            }),
            Phase::Synced if self.view.is_detached() && !self.view.is_handover_open => {
                self.detachment.is_proposed = true;
                Some(WriterReport::Admit {
                    replica,
                    version,
                    bytes: 0,
                    damage: None,
                })
            }
            _ => None,
        }
    }

    /// Whether a report, or the next step of a return, will follow soon.
    pub(super) fn is_absence_busy(&self) -> bool {
        self.phase()
            .is_some_and(|phase| !matches!(phase, Phase::Detached(_)))
    }

    /// Rules out a return in this term.
    pub(super) fn give_up_primary(&mut self, reason: &str, now: Duration) {
        self.begin_absence(reason.into(), true, now);
    }

    fn phase(&self) -> Option<Phase> {
        Some(self.detachment.absence.as_ref()?.phase)
    }

    /// Without a VM, the log makes another replica the primary instead.
    const fn may_detach(&self) -> bool {
        self.detachment.is_allowed && self.me.epoch.is_some() && self.is_in_use
    }

    /// A sync reports writes that were lost at any time since the previous one, and a resync may have copied that loss.
    fn may_hide_error(&self) -> bool {
        let synced = self.synced.max(self.flushes.own_synced);
        let mut members = self.peers.iter().filter(|peer| peer.is_member());
        self.spares().next().is_some()
            && members.all(|peer| peer.stage < Stage::Draining || peer.resync_ticket <= synced)
    }

    /// Some callers ignore the errors of the medium.
    fn has_unnoticed_hang(&self) -> bool {
        self.writes_primary() && self.primary.medium().is_abandoned()
    }

    fn return_delay(&self) -> Duration {
        RETURN_DELAY
            * (1 << self
                .detachment
                .departures
                .saturating_sub(1)
                .min(MAX_DOUBLINGS))
    }

    fn begin_absence(&mut self, mut reason: String, is_final: bool, now: Duration) {
        let was_in_use = self.writes_primary();
        if was_in_use {
            let is_recent = now < self.detachment.left_at + STABLE_TIME;
            self.detachment.departures = self.detachment.departures * u32::from(is_recent) + 1;
            self.detachment.left_at = now;
        }
        let is_dropped = !self.detachment.is_proposed
            && (self.view.replica(self.me.replica)).is_some_and(|own| !own.is_in_sync());
        let phase = match is_dropped {
            true => Phase::Detached(now + self.return_delay()),
            false => Phase::Leaving(None),
        };
        reason.truncate(reason.floor_char_boundary(limits::MAX_TEXT_BYTES / 2));
        let absence = self.detachment.absence.get_or_insert_with(|| Absence {
            phase,
            reason: String::new(),
            is_final,
            missed: Ranges::default(),
            read: None,
            copy: None,
        });
        if was_in_use {
            (absence.phase, absence.copy) = (phase, None);
            absence.reason = reason.replace(char::is_control, " ");
        }
        absence.is_final |= is_final;
        self.seal = 0;
        self.background.cancel_clearing();
        self.cancel_audit();
        self.read_repairs.cancel();
        for peer in &mut self.peers {
            if matches!(peer.stage, Stage::Opening | Stage::Resyncing) {
                peer.disconnect(now, "the primary cannot be read for its resync", false);
            }
        }
    }

    /// Requests the next chunk with missed writes, or applies the response.
    fn copy_missed(&mut self, now: Duration) -> io::Result<()> {
        let Some(absence) = &mut self.detachment.absence else {
            return Ok(());
        };
        let next = || {
            let start = absence.missed.first()?.start;
            let chunk = start..(start + 1).next_multiple_of(M::CHUNK_BYTES);
            Some(Fetch::new(start..absence.missed.within(&chunk).last()?.end))
        };
        let Some(mut copy) = absence.copy.take().or_else(next) else {
            return Ok(());
        };
        let result = self.advance_fetch(&mut copy, now);
        let Some(absence) = &mut self.detachment.absence else {
            return Ok(());
        };
        let Some(data) = result.transpose()? else {
            absence.copy = Some(copy);
            return Ok(());
        };
        // What the guest has written since the request is no longer missing.
        let start = copy.range.start;
        for range in absence.missed.within(&copy.range) {
            let part = data.slice((range.start - start) as usize..(range.end - start) as usize);
            let change = match part.iter().all(|byte| *byte == 0) {
                true => Change::Zero(range.clone()),
                false => Change::Write(range.start, part),
            };
            self.primary.handle(&Request::Repair(change))?;
            absence.missed.remove(&range);
        }
        Ok(())
    }
}
