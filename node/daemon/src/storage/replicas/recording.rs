//! Gives the volumes of this node turns at recording digests, so that they do not all read at once after an upgrade (DIG-03).

use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_mirror::control::DigestOrder;
use godwit_proto::cluster::{DesiredVolume, ObjectRef, Replication};
use tokio::sync::OwnedSemaphorePermit;

use super::Replicas;

/// The turns of a node.
pub(crate) const CONCURRENT_RECORDINGS: usize = 2;
/// How long a turn lasts for a VM, which finishes its batch afterwards, and for a server, which may be stopped.
const VM_TURN: Duration = Duration::from_mins(1);
const SERVER_TURN: Duration = Duration::from_mins(10);
/// The pause after a turn that has run out. Every idle volume asks within this time.
const PAUSE: Duration = Duration::from_secs(12);
/// How often the file of a volume without a writer is checked for missing digests.
const RECHECK_INTERVAL: Duration = Duration::from_hours(1);

/// The recording of one volume.
#[derive(Debug, Default)]
pub(super) struct Recording {
    /// The writer's term, and when this daemon first saw it.
    term: Option<(u64, Instant)>,
    /// `None` below feature level 5.
    delay: Option<Duration>,
    is_wanted: bool,
    /// With its end.
    turn: Option<(OwnedSemaphorePermit, Instant)>,
    paused_until: Option<Instant>,
    checked_at: Option<Instant>,
}

impl Recording {
    /// Begins or ends the turn. Returns whether a volume without a VM needs a server for it.
    pub(super) fn update(
        &mut self,
        node: &Arc<Replicas>,
        desired: &DesiredVolume,
        replication: &Replication,
    ) -> bool {
        let (now, writer) = (Instant::now(), replication.writer);
        let since = match self.term {
            Some((term, since)) if term == writer.term => since,
            _ => {
                *self = Self {
                    term: Some((writer.term, now)),
                    ..Self::default()
                };
                now
            }
        };
        self.delay = node.log.with_state(|state| {
            state
                .has_level_5()
                .then(|| Duration::from_secs(state.settings().digest_delay_s().into()))
        });
        // A new writer does not know what its predecessor has just written, and a VM that boots needs its disk.
        let is_due = self
            .delay
            .is_some_and(|delay| !delay.is_zero() && now >= since + delay)
            && !matches!(
                desired.volume.holder,
                Some(ObjectRef::Job(_) | ObjectRef::RetainedCopy(_))
            )
            && !desired.volume.erasing;
        let primary = replication
            .primary()
            .filter(|one| is_due && one.node == node.me && one.is_usable());
        let Some(pool) =
            primary.and_then(|one| desired.pools.iter().find(|pool| pool.id == one.pool))
        else {
            self.turn = None;
            return false;
        };
        if writer.epoch.is_none()
            && replication.is_single()
            && self.turn.is_none()
            && self
                .checked_at
                .is_none_or(|at| now >= at + RECHECK_INTERVAL)
        {
            self.is_wanted = node.storage.lacks_digests(pool, &desired.volume);
            self.checked_at = Some(now);
        }
        if self.turn.take_if(|(_, end)| now >= *end).is_some() {
            self.paused_until = Some(now + PAUSE);
        }
        if self.is_wanted && self.turn.is_none() && self.paused_until.is_none_or(|at| now >= at) {
            let length = writer.epoch.map_or(SERVER_TURN, |_| VM_TURN);
            let permit = node.recordings.clone().try_acquire_owned();
            self.turn = permit.ok().map(|permit| (permit, now + length));
        }
        self.turn.is_some() && writer.epoch.is_none()
    }

    /// Takes the writer's status. Returns whether that has changed.
    pub(super) fn set_wanted(&mut self, is_wanted: bool) -> bool {
        self.turn.take_if(|_| !is_wanted);
        std::mem::replace(&mut self.is_wanted, is_wanted) != is_wanted
    }

    pub(super) fn order(&self, verifies_reads: bool) -> Option<DigestOrder> {
        self.delay.map(|delay| DigestOrder {
            idle_time: Some(delay).filter(|delay| !delay.is_zero()),
            has_turn: self.turn.is_some(),
            verifies_reads,
        })
    }
}
