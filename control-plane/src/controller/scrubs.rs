//! Starts the periodic scrubs (REP-29), and prepares plain volumes for their digests (DIG-03).

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

use godwit_proto::cluster::{ObjectRef, Owner, ReplicaChange, ReplicaCommand, Volume};
use godwit_proto::id::{NodeId, VolumeId};
use godwit_proto::replica_file::MAX_VOLUME_BYTES;

use super::replicas::Repairs;
use crate::state::{State, is_active, millis_between};

/// The longest pause before the first scrub of a single replica. Each election restarts it, so it must stay short.
const LONGEST_PAUSE: Duration = Duration::from_hours(1);
/// How long a scrub that cannot begin delays the others on its node. A VM whose file was replaced never opens the new one.
const OPEN_TIMEOUT: Duration = Duration::from_mins(10);

/// The most volumes that get their metadata in one round. After an upgrade, all are due at once.
const MAX_CONVERSIONS: usize = 4;

/// Times on this leader's clock.
#[derive(Clone, Debug, Default)]
pub(super) struct ScrubTimers {
    /// By volume, number of scrubs and end of the last one: a time, and the age of the last scrub at that time.
    ages: BTreeMap<(VolumeId, u64, u64), (Duration, Duration)>,
    /// Since when each node has had a first scrub due, and none in progress.
    pauses: BTreeMap<NodeId, Duration>,
    /// Since when each requested scrub has waited for its writer to open the primary.
    unopened: BTreeMap<VolumeId, Duration>,
    /// Since when each plain volume could have got its metadata.
    plain: BTreeMap<VolumeId, Duration>,
}

impl Repairs {
    /// The scrubs to start, the most overdue first. Each node takes part in one at a time.
    pub(super) fn due_scrubs(&mut self, now: Duration, state: &State) -> Vec<ReplicaCommand> {
        let before = take(&mut self.scrubs);
        let interval = Duration::from_secs(state.settings().replication.scrub_interval_s.into());
        let (delay, mut commands) = (
            Duration::from_secs(state.settings().digest_delay_s().into()),
            Vec::new(),
        );
        let (mut busy, mut due) = (BTreeSet::<NodeId>::new(), Vec::new());
        let (mut counts, mut in_first_scrub) = (BTreeMap::<NodeId, u32>::new(), BTreeSet::new());
        for volume in state.volumes().filter(|volume| !volume.erasing) {
            let Some((replication, node)) = volume.replication.as_deref().zip(volume.node) else {
                continue;
            };
            *counts.entry(node).or_default() += 1;
            if state.has_level_5()
                && !delay.is_zero()
                && replication.is_plain()
                && replication.is_single()
                && state.holds_lease(node)
                && may_get_metadata(state, volume)
                && volume
                    .attached
                    .and_then(|guest| state.migration_of(state.guest(guest)?))
                    .is_none()
            {
                let since = before.plain.get(&volume.id).copied().unwrap_or(now);
                self.scrubs.plain.insert(volume.id, since);
                if self.has_passed(now, since + delay) && commands.len() < MAX_CONVERSIONS {
                    commands.push(ReplicaCommand {
                        volume: volume.id,
                        change: ReplicaChange::AddMetadata,
                    });
                }
            }
            let working = replication
                .in_sync()
                .filter(|replica| state.is_replica_working(replica));
            let is_possible = match working.count() {
                0 => false,
                // Without a VM, no writer opens a single replica before the scrub.
                1 => state.has_level_4() && replication.is_single(),
                _ => state.is_primary_working(replication),
            };
            if interval.is_zero() || !replication.can_scrub() || !is_possible {
                continue;
            }
            if replication.scrub.is_requested {
                if !replication.is_primary_confirmed() {
                    let since = before.unopened.get(&volume.id).copied().unwrap_or(now);
                    self.scrubs.unopened.insert(volume.id, since);
                    if self.has_passed(now, since + OPEN_TIMEOUT) {
                        continue;
                    }
                }
                in_first_scrub.extend(first_scrub_on(volume));
                busy.extend(volume.current_nodes());
                continue;
            }
            // The age starts from the log's time, or frequent elections would postpone scrubs forever.
            let last = replication.scrub.canceled.or(replication.scrub.finished);
            let last = last.unwrap_or(volume.meta.created);
            let age = Duration::from_millis(millis_between(last, state.now()));
            let key = (volume.id, replication.scrub.count, last.as_millis());
            let (seen, age) = before.ages.get(&key).copied().unwrap_or((now, age));
            self.scrubs.ages.insert(key, (seen, age));
            let guest = volume.attached.and_then(|guest| state.guest(guest));
            if self.has_passed(now, seen + interval.saturating_sub(age))
                && guest.is_none_or(|guest| state.migration_of(guest).is_none())
                // Their nodes check them together, which reads shared blocks once (DIG-09).
                && !(state.has_level_5() && !delay.is_zero() && matches!(volume.holder, Some(ObjectRef::Snapshot(_))))
                && (!replication.is_plain() || may_get_metadata(state, volume))
            {
                due.push((last, volume));
            }
        }
        due.sort_by_key(|(last, _)| *last);
        for (_, volume) in due {
            // After an upgrade all single replicas are overdue, and would keep their disks busy without a break.
            if let Some(node) = first_scrub_on(volume) {
                if in_first_scrub.contains(&node) {
                    continue;
                }
                let since = before.pauses.get(&node).copied().unwrap_or(now);
                self.scrubs.pauses.insert(node, since);
                if !self.has_passed(now, since + LONGEST_PAUSE.min(interval / counts[&node])) {
                    continue;
                }
            }
            if volume.current_nodes().all(|node| !busy.contains(&node)) {
                busy.extend(volume.current_nodes());
                if let Some(node) = first_scrub_on(volume) {
                    // A short scrub may end before the next plan.
                    self.scrubs.pauses.remove(&node);
                    in_first_scrub.insert(node);
                }
                commands.push(ReplicaCommand {
                    volume: volume.id,
                    change: ReplicaChange::Scrub,
                });
            }
        }
        commands
    }
}

/// The node of a single replica that has no digests yet.
fn first_scrub_on(volume: &Volume) -> Option<NodeId> {
    let found = volume.replication.as_ref()?;
    volume
        .node
        .filter(|_| found.is_single() && found.scrub.digests.is_none())
}

/// Whether the file of a plain volume has data, and can get its metadata without disturbing another operation.
fn may_get_metadata(state: &State, volume: &Volume) -> bool {
    let guest = volume.attached.and_then(|guest| state.guest(guest));
    volume.content.is_none_or(|content| !content.is_blank)
        && volume.size_bytes <= MAX_VOLUME_BYTES
        && volume.unsettled_growth().is_none()
        && matches!(volume.holder, None | Some(ObjectRef::Snapshot(_)))
        && guest.is_none_or(|guest| match guest.ownership.owner {
            Owner::Nobody => !guest.ownership.lingers,
            _ => is_active(&guest.observed.state),
        })
}
