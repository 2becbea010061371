//! Corrects the cluster time after a leader's clock was ahead (CLU-70).
//!
//! The time otherwise only advances, so every period that is measured with it would stall until the real time has caught up.

use godwit_proto::api::Time;
use godwit_proto::cluster::{
    BackupSchedule, ClusterCommand, Command, Entry, Guest, Identity, Job, Migration,
    MigrationPhase, Node, Object, ObjectRef, Operation, OperationRecord, OperationState, Rebalance,
    Roll, VmSnapshot, Volume,
};
use godwit_proto::id::{NodeId, Timestamp};

use super::{Context, Refusal, State, millis_between};

/// A smaller lead is waited out.
const MIN_LEAD_MS: u64 = 60_000;
/// Two clocks agree within this, which includes the time that a proposal takes.
const AGREEMENT_MS: u64 = 30_000;
/// Bounds the proposals while a leader's clock stays ahead.
const MAX_PROPOSERS: usize = 4;

impl State {
    /// The command with which `node`, whose clock shows `clock`, should have the cluster time corrected.
    #[must_use]
    pub fn time_correction(&self, node: NodeId, clock: Timestamp) -> Option<ClusterCommand> {
        if !self.has_level_4() || millis_between(clock, self.now) < MIN_LEAD_MS {
            return None;
        }
        // It may be the leader's clock that is behind, so a second one must confirm it.
        let others = || {
            self.nodes()
                .map(|other| other.id)
                .filter(|id| !id.is_worker() && Some(*id) != self.leader())
        };
        let is_trusted = match others().next() {
            Some(_) => others()
                .filter(|id| self.holds_lease(*id))
                .take(MAX_PROPOSERS)
                .any(|id| id == node),
            // A clock that has lost its battery shows a time before the cluster existed.
            None => {
                Some(node) == self.leader() && self.nodes().any(|one| one.meta.created <= clock)
            }
        };
        is_trusted.then_some(ClusterCommand::SetTimeBack { node, clock })
    }

    /// The cluster time after `entry`.
    pub(super) fn time_of(&self, entry: &Entry) -> Timestamp {
        match entry.command {
            Command::Cluster(ClusterCommand::SetTimeBack { .. }) => entry.header.now,
            _ => entry.header.now.max(self.now),
        }
    }

    pub(super) fn set_time_back(
        &mut self,
        context: &Context<'_>,
        node: NodeId,
        clock: Timestamp,
    ) -> Result<ObjectRef, Refusal> {
        let now = context.now;
        if self.time_correction(node, clock).is_none()
            || now.as_millis().abs_diff(clock.as_millis()) > AGREEMENT_MS
        {
            return Err(Refusal::invalid(
                "clock",
                "must be behind the cluster time, and agree with the leader's clock",
            ));
        }
        self.redate_resources(now);
        self.redate_operations(now);
        self.journal.set_time_back(now);
        let future = self
            .objects::<Identity>()
            .filter(|one| one.meta.created > now);
        for mut identity in Vec::from_iter(future.cloned()) {
            // It keeps the validity that it has left, so an expired one stays expired.
            let lead_ms = millis_between(now, self.now);
            identity.expires =
                Timestamp::from_millis(identity.expires.as_millis().saturating_sub(lead_ms));
            (identity.meta.created, identity.meta.revision) = (now, context.revision);
            self.changed(context, ObjectRef::Identity(identity.id));
            self.table_mut::<Identity>().put(identity);
        }
        let message = format!(
            "set the cluster time back from {} to {}, because a leader's clock was ahead",
            Time(self.now),
            Time(now)
        );
        Ok(self.updated(context, ObjectRef::Settings, message))
    }

    /// A retained copy keeps its time, which is in the name of its file. So does a project, whose time guards older backups.
    fn redate_resources(&mut self, now: Timestamp) {
        let limit = |time: &mut Timestamp| *time = now.min(*time);
        self.admitted
            .values_mut()
            .for_each(|machine| limit(&mut machine.since));
        self.redate_in_order::<VmSnapshot>(now, |one, time| one.meta.created = time);
        self.redate_in_order::<Node>(now, |one, time| one.meta.created = time);
        self.redate_in_order::<Guest>(now, |one, time| one.meta.created = time);
        self.redate(|schedule: &mut BackupSchedule| {
            limit(&mut schedule.meta.created);
            limit(&mut schedule.last_due);
        });
        self.redate(|node: &mut Node| {
            if let Some(certificate) = &mut node.rotation {
                limit(&mut certificate.renewed);
            }
        });
        self.redate(|guest: &mut Guest| {
            limit(&mut guest.observed.at);
            if let Some(stall) = &mut guest.observed.stall {
                limit(&mut stall.since);
            }
            if let Some(backups) = &mut guest.backups {
                let each = backups
                    .targets
                    .iter_mut()
                    .filter_map(|one| one.last_success.as_mut());
                each.chain(&mut backups.last_success).for_each(limit);
            }
        });
        self.redate(|volume: &mut Volume| {
            limit(&mut volume.meta.created);
            if let Some(found) = &mut volume.replication {
                let each = found.replicas.iter_mut().map(|replica| &mut replica.since);
                each.chain(&mut found.scrub.finished)
                    .chain(&mut found.scrub.canceled)
                    .for_each(limit);
            }
        });
    }

    fn redate_operations(&mut self, now: Timestamp) {
        let limit = |time: &mut Timestamp| *time = now.min(*time);
        let limit_end = |state: &mut OperationState| {
            if let OperationState::Done { at } | OperationState::Aborted { at, .. } = state {
                limit(at);
            }
        };
        self.redate(|job: &mut Job| {
            limit(&mut job.meta.created);
            limit(&mut job.since);
        });
        self.redate(|migration: &mut Migration| {
            limit(&mut migration.meta.created);
            if let MigrationPhase::Completed { at } | MigrationPhase::Aborted { at, .. } =
                &mut migration.phase
            {
                limit(at);
            }
        });
        self.redate(|drain: &mut Operation| {
            limit(&mut drain.meta.created);
            limit_end(&mut drain.state);
        });
        self.redate(|rebalance: &mut Rebalance| {
            limit(&mut rebalance.meta.created);
            limit_end(&mut rebalance.state);
        });
        self.redate(|record: &mut OperationRecord| {
            limit(&mut record.meta.created);
            record.ended.iter_mut().for_each(limit);
        });
        self.redate(|roll: &mut Roll| {
            limit(&mut roll.meta.created);
            roll.ended.iter_mut().for_each(limit);
            let latest = now
                .as_millis()
                .saturating_add(u64::from(roll.options.timeout_s) * 1000);
            for outage in roll
                .nodes
                .iter_mut()
                .filter_map(|node| node.outage.as_mut())
            {
                outage.until = outage.until.min(Timestamp::from_millis(latest));
            }
        });
    }

    /// Age decides a node's address in the mesh, the VM that gets a contested port, and the latest snapshot.
    fn redate_in_order<T: Object>(
        &mut self,
        now: Timestamp,
        set_created: impl Fn(&mut T, Timestamp),
    ) {
        let future = self.objects::<T>().filter(|one| one.meta().created > now);
        let mut future = Vec::from_iter(future.cloned());
        future.sort_by_key(|one| one.meta().created);
        for (rank, mut object) in (1_u64..).zip(future) {
            set_created(&mut object, Timestamp::from_millis(now.as_millis() + rank));
            self.table_mut::<T>().put(object);
        }
    }

    /// The revisions stay, because they order the objects whose times are now equal.
    fn redate<T: Object>(&mut self, change: impl Fn(&mut T)) {
        for mut object in Vec::from_iter(self.objects::<T>().cloned()) {
            change(&mut object);
            self.table_mut::<T>().put(object);
        }
    }
}
