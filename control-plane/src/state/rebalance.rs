//! Commands about rebalances.

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    EventKind, Migration, MigrationPhase, MigrationReason, MoveOutcome, ObjectRef, OperationState,
    Owner, Rebalance, RebalanceCommand, RebalanceMode, RebalanceMove, limits,
};
use godwit_proto::id::{GuestId, MigrationId, RebalanceId};
use xxhash_rust::xxh3::xxh3_128;

use super::{Context, Refusal, State, check};

/// This many finished rebalances are kept, and all those that count toward the hourly limit.
const KEPT: usize = 64;
const HOUR_MS: u64 = 3_600_000;

/// The ID of a VM's migration in a rebalance. Every leader derives the same one, so the migration is attempted only once.
#[must_use]
pub fn rebalance_migration_id(rebalance: RebalanceId, guest: GuestId) -> MigrationId {
    let bytes = [*rebalance.as_bytes(), *guest.as_bytes()];
    MigrationId::from_bytes(xxh3_128(bytes.as_flattened()).to_be_bytes())
}

impl State {
    /// The rebalance that is running or paused.
    #[must_use]
    pub fn active_rebalance(&self) -> Option<&Rebalance> {
        self.objects::<Rebalance>()
            .find(|found| !found.state.is_finished())
    }

    /// How many more migrations automatic rebalancing may start at `now_ms`.
    #[must_use]
    pub fn rebalance_allowance(&self, now_ms: u64) -> usize {
        let recent = self
            .objects::<Rebalance>()
            .filter(|found| found.automatic && is_recent(found, now_ms));
        let used: usize = recent.map(|found| found.moves.len()).sum();
        (self.settings.rebalance.per_hour as usize).saturating_sub(used)
    }

    pub(super) fn apply_rebalance(
        &mut self,
        context: &Context<'_>,
        command: &RebalanceCommand,
    ) -> Result<ObjectRef, Refusal> {
        let (id, state, verb) = match command {
            RebalanceCommand::Start {
                id,
                automatic,
                moves,
            } => return self.start_rebalance(context, *id, *automatic, moves),
            RebalanceCommand::Skip(id, skipped) => return self.skip_moves(context, *id, skipped),
            RebalanceCommand::RecordGains(id, gains) => {
                let mut rebalance = self.table::<Rebalance>().want(*id)?.clone();
                for one in &mut rebalance.moves {
                    let gain = gains.iter().find(|(guest, _)| *guest == one.guest);
                    one.actual_gain = one.actual_gain.or(gain.map(|(_, gain)| *gain));
                }
                return Ok(self.put_rebalance(context, rebalance));
            }
            RebalanceCommand::Pause(id) => (id, OperationState::Paused, "paused"),
            RebalanceCommand::Resume(id) => (id, OperationState::Running, "resumed"),
            RebalanceCommand::Abort(id) => {
                let (at, reason) = (context.now, String::new());
                (id, OperationState::Aborted { at, reason }, "aborted")
            }
        };
        let mut rebalance = self.want_unfinished_rebalance(*id)?;
        rebalance.state = state;
        rebalance.meta.generation = rebalance.meta.generation.next();
        let message = format!("{} was {verb}", rebalance.meta.name);
        let object = self.put_rebalance(context, rebalance);
        self.happened(context, object, EventKind::Operation, message);
        Ok(object)
    }

    fn start_rebalance(
        &mut self,
        context: &Context<'_>,
        id: RebalanceId,
        automatic: bool,
        moves: &[RebalanceMove],
    ) -> Result<ObjectRef, Refusal> {
        if let Some(active) = self.active_rebalance() {
            return Err(Refusal::Rebalancing {
                name: active.meta.name.clone(),
            });
        }
        self.check_moves(moves)?;
        let is_allowed = self.settings.rebalance.mode == RebalanceMode::Auto
            && moves.len() <= self.rebalance_allowance(context.now.as_millis());
        if automatic && !is_allowed {
            return Err(Refusal::invalid(
                "moves",
                "exceed what automatic rebalancing may start now",
            ));
        }
        let name = format!("rebalance-{}", context.revision);
        let object = ObjectRef::Rebalance(id);
        if self.object::<Rebalance>(id).is_some() {
            return Err(Refusal::Exists { object });
        }
        self.forget_old_rebalances(context);
        let message = format!("started {name}; VMs to migrate: {}", moves.len());
        let moves = moves.iter().map(|one| RebalanceMove {
            actual_gain: None,
            outcome: MoveOutcome::Pending,
            ..one.clone()
        });
        let rebalance = Rebalance {
            id,
            meta: context.meta(name),
            automatic,
            state: OperationState::Running,
            moves: moves.collect(),
        };
        self.put_rebalance(context, rebalance);
        self.happened(context, object, EventKind::Operation, message);
        Ok(object)
    }

    fn check_moves(&self, moves: &[RebalanceMove]) -> Result<(), Refusal> {
        let max = limits::MAX_REBALANCE_MOVES;
        let guests: BTreeSet<GuestId> = moves.iter().map(|one| one.guest).collect();
        if !(1..=max).contains(&moves.len()) || guests.len() < moves.len() {
            return Err(Refusal::invalid(
                "moves",
                format!("must be 1 to {max} migrations, each of a different VM"),
            ));
        }
        for one in moves {
            check_detail(&one.detail)?;
            self.nodes.want(one.target)?;
            let guest = self.guests.want(one.guest)?;
            let (found, fix) = if !matches!(guest.ownership.owner, Owner::Node { node, .. } if node == one.source)
            {
                (
                    "has stopped or migrated since the plan was made",
                    "make a new plan",
                )
            } else if one.source == one.target {
                ("is already on the target node", "choose another node")
            } else if guest.tuning.pinned {
                (
                    "is pinned",
                    "make a new plan, or unpin it with `godwit vm set --pin off`",
                )
            } else {
                continue;
            };
            return Err(Refusal::guest_state(guest, found, fix));
        }
        Ok(())
    }

    fn forget_old_rebalances(&mut self, context: &Context<'_>) {
        let mut all: Vec<_> = self.objects::<Rebalance>().collect();
        all.sort_by_key(|found| std::cmp::Reverse((found.meta.created, found.meta.revision)));
        // At most 1000 automatic ones are recent, so the table never fills up.
        let old = all.into_iter().enumerate().filter(|(index, found)| {
            *index >= KEPT && !(found.automatic && is_recent(found, context.now.as_millis()))
                || index + 1 >= limits::MAX_REBALANCES
        });
        for id in old.map(|(_, found)| found.id).collect::<Vec<_>>() {
            self.table_mut::<Rebalance>().remove(id);
            self.deleted(context, ObjectRef::Rebalance(id));
        }
    }

    fn skip_moves(
        &mut self,
        context: &Context<'_>,
        id: RebalanceId,
        skipped: &[(GuestId, String)],
    ) -> Result<ObjectRef, Refusal> {
        let mut rebalance = self.want_unfinished_rebalance(id)?;
        for one in rebalance
            .moves
            .iter_mut()
            .filter(|one| one.outcome == MoveOutcome::Pending)
        {
            if let Some((_, reason)) = skipped.iter().find(|(guest, _)| *guest == one.guest)
                && self
                    .migration(rebalance_migration_id(id, one.guest))
                    .is_none()
            {
                one.outcome = MoveOutcome::failed(reason);
            }
        }
        Ok(self.put_rebalance(context, rebalance))
    }

    /// Copies the result of a finished migration to its rebalance, which outlives the migration's record.
    pub(super) fn record_rebalance_outcome(
        &mut self,
        context: &Context<'_>,
        migration: &Migration,
    ) {
        let outcome = match &migration.phase {
            _ if migration.reason != MigrationReason::Rebalance => return,
            MigrationPhase::Prepared | MigrationPhase::WindowOpen => MoveOutcome::Pending,
            MigrationPhase::Completed { .. } => MoveOutcome::Migrated,
            MigrationPhase::Aborted { error, .. } => MoveOutcome::failed(&error.to_string()),
        };
        let found = self
            .objects::<Rebalance>()
            .find(|found| rebalance_migration_id(found.id, migration.guest) == migration.id);
        let Some(mut rebalance) = found.cloned() else {
            return;
        };
        let mut moves = rebalance.moves.iter_mut();
        // It is also stored when the migration starts, so that watchers see that.
        if let Some(one) =
            moves.find(|one| one.guest == migration.guest && one.outcome == MoveOutcome::Pending)
        {
            one.outcome = outcome;
            self.put_rebalance(context, rebalance);
        }
    }

    fn want_unfinished_rebalance(&self, id: RebalanceId) -> Result<Rebalance, Refusal> {
        let rebalance = self.table::<Rebalance>().want(id)?;
        match rebalance.state.is_finished() {
            true => Err(Refusal::OperationEnded),
            false => Ok(rebalance.clone()),
        }
    }

    /// Stores a rebalance, and completes it if no migration is pending.
    fn put_rebalance(&mut self, context: &Context<'_>, mut rebalance: Rebalance) -> ObjectRef {
        let object = ObjectRef::Rebalance(rebalance.id);
        let count = |outcome: MoveOutcome| {
            rebalance
                .moves
                .iter()
                .filter(|one| one.outcome == outcome)
                .count()
        };
        if !rebalance.state.is_finished() && count(MoveOutcome::Pending) == 0 {
            let (name, all) = (&rebalance.meta.name, rebalance.moves.len());
            let message = format!(
                "{name} completed: {} of {all} VMs migrated",
                count(MoveOutcome::Migrated)
            );
            rebalance.state = OperationState::Done { at: context.now };
            self.happened(context, object, EventKind::Operation, message);
        }
        rebalance.meta.revision = context.revision;
        self.put_object(context, rebalance)
    }
}

fn is_recent(rebalance: &Rebalance, now_ms: u64) -> bool {
    now_ms.saturating_sub(rebalance.meta.created.as_millis()) < HOUR_MS
}

fn check_detail(text: &str) -> Result<(), Refusal> {
    check::longest("detail", text, limits::MAX_MOVE_DETAIL_BYTES)?;
    check::text("detail", text)
}
