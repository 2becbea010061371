//! Turns the state of a cluster that has lost its majority into that of a smaller one (CLU-67). This is no command: the
//! result replaces the log.

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    BackupCommand, Guest, ObjectRef, ObservedState, Owner, RunIntent, Window,
};
use godwit_proto::id::{Epoch, Generation, NodeId, Revision, Timestamp};

use super::backup::end_tracking;
use super::ownership::{pass_on, revive, take_back};
use super::{Context, Refusal, State};
use godwit_proto::codes::{CodedError, ErrorCode};

/// 2026-01-01, in seconds since 1970.
const CLOCK_ORIGIN: u64 = 1_767_225_600;
const REVISIONS_PER_SECOND: u64 = 1 << 20;

/// A counter's value after a recovery. Ledgers, disk leases, replicas and RBD locks have values from entries that this state
/// lacks, and from earlier recoveries. No counter keeps up with the clock; the fixed step covers a clock that is wrong.
fn skip(value: u64, per_second: u64, now: Timestamp) -> u64 {
    let seconds = (now.as_millis() / 1000).saturating_sub(CLOCK_ORIGIN);
    (value + 1024 * per_second).max(seconds.saturating_mul(per_second))
}

impl State {
    /// Removes the `lost` nodes. With `stops_vms` no VM is meant to run afterwards, which suits a state from a backup.
    ///
    /// # Errors
    /// A node is unknown, or no node that can run VMs would remain. The state is unusable then.
    pub fn recover(
        &mut self,
        lost: &BTreeSet<NodeId>,
        stops_vms: bool,
        now: Timestamp,
    ) -> Result<(), Refusal> {
        let context = &Context {
            identity: None,
            revision: Revision::new(skip(self.revision.get(), REVISIONS_PER_SECOND, now)),
            now: now.max(self.now),
            actor: "recovery",
        };
        self.abort_roll_for_recovery(context);
        for job in Vec::from_iter(self.unfinished_jobs().map(|job| job.id)) {
            // The job may have succeeded since, so its volumes may be some VM's disks.
            self.keep_volumes_of(context, job);
            self.apply_backup(context, &BackupCommand::CancelJob(job))?;
        }
        for mut volume in Vec::from_iter(self.volumes().cloned()) {
            if let Some(replication) = &mut volume.replication {
                replication.last_term = skip(replication.last_term, 1, now);
                self.volumes.put(volume);
            }
        }
        for guest in Vec::from_iter(self.guests().cloned()) {
            self.recover_guest(context, guest, lost, stops_vms);
        }
        // The lost entries may have dropped a standby.
        self.settle_standbys(context);
        for id in lost {
            if let Some(lease) = self.lease(*id).filter(|_| self.holds_lease(*id)) {
                self.lapse_lease(context, *id, lease.incarnation, self.reign())?;
            }
        }
        let names: Vec<String> = lost.iter().map(|id| self.name_of(*id)).collect();
        for id in lost {
            self.remove_node(context, *id, true)?;
            self.former_nodes
                .entry(*id)
                .and_modify(|former| former.by_recovery = true);
        }
        let message = format!("recovered the cluster without: {}", names.join(", "));
        self.updated(context, ObjectRef::Settings, message);
        self.track_operations(context);
        (self.revision, self.now) = (context.revision, context.now);
        Ok(())
    }

    fn recover_guest(
        &mut self,
        context: &Context<'_>,
        mut guest: Guest,
        lost: &BTreeSet<NodeId>,
        stops_vms: bool,
    ) {
        end_tracking(&mut guest);
        guest.ownership.highest = Epoch::new(skip(guest.ownership.highest.get(), 1, context.now));
        // A process rejects hardware changes of generations below those that it has seen.
        guest.meta.generation = Generation::new(skip(guest.meta.generation.get(), 1, context.now));
        if let Owner::Moving(handoff) = guest.ownership.owner
            && (stops_vms || lost.contains(&handoff.source) || lost.contains(&handoff.target))
        {
            self.abort_migration(
                context,
                handoff.migration,
                CodedError::new(ErrorCode::NodeNotReady, "the cluster was recovered"),
            );
            match handoff.window {
                Window::Closed => take_back(&mut guest, handoff),
                Window::Open
                    if lost.contains(&handoff.target) && self.has_detached_volume(&guest) =>
                {
                    take_back(&mut guest, handoff);
                }
                Window::Open if lost.contains(&handoff.target) => revive(&mut guest, handoff),
                Window::Open => pass_on(&mut guest, handoff),
            }
        }
        if stops_vms {
            (guest.intent, guest.controls.parked) = (RunIntent::Stopped, None);
            self.release(context, &guest, ObservedState::Stopped);
        } else {
            self.put_guest(context, guest);
        }
    }
}
