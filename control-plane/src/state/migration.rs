//! Commands about migrations.

use godwit_proto::cluster::{
    AbortCause, EventKind, FailoverPolicy, Guest, Handoff, Migration, MigrationCommand,
    MigrationPhase, MigrationReason, MigrationResize, NodeState, ObjectRef, ObservedState, Owner,
    RunIntent, Window, limits,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId, NodeId, Revision};
use godwit_proto::migrate::{Terms, Transport};

use super::guest_control::want_running;
use super::ownership::{pass_on, revive, take_back};
use super::{Context, Refusal, State, VmAction, check};
use crate::scheduler::Purpose;

impl State {
    pub(super) fn apply_migration(
        &mut self,
        context: &Context<'_>,
        command: &MigrationCommand,
    ) -> Result<ObjectRef, Refusal> {
        match command {
            MigrationCommand::Prepare {
                migration,
                guest,
                target,
                reason,
                terms,
                expected,
            }
            | MigrationCommand::PrepareWithVolumes {
                migration,
                guest,
                target,
                reason,
                terms,
                expected,
            }
            | MigrationCommand::PrepareOffline {
                migration,
                guest,
                target,
                reason,
                terms,
                expected,
            } => {
                let offline = matches!(command, MigrationCommand::PrepareOffline { .. });
                let purpose = match command {
                    MigrationCommand::Prepare { .. } => Purpose::MoveWithoutVolumes,
                    _ => Purpose::Move,
                };
                let how = (reason, terms, purpose, offline);
                self.prepare(context, *migration, *guest, *target, how, *expected)
            }
            MigrationCommand::PrepareWithSize {
                migration,
                guest,
                target,
                terms,
                size,
                expected,
                ..
            } => {
                self.check_size_on(self.guests.want_at(*guest, *expected)?, size, *target)?;
                let how = (&MigrationReason::Asked, &**terms, Purpose::Move, false);
                let object = self.prepare(context, *migration, *guest, *target, how, *expected)?;
                self.set_migration_resize(
                    context,
                    *migration,
                    Some(MigrationResize::Planned(*size)),
                );
                Ok(object)
            }
            MigrationCommand::PrepareInPlace { migration, guest } => {
                self.prepare_in_place(context, *migration, *guest)
            }
            MigrationCommand::TargetReady { migration, token } => {
                self.target_ready(context, *migration, token)
            }
            MigrationCommand::OpenWindow { migration } => self.open_window(context, *migration),
            MigrationCommand::NoteReceipt { migration, receipt } => {
                self.note_receipt(context, *migration, receipt)
            }
            MigrationCommand::MemoryArrived { migration } => {
                self.memory_arrived(context, *migration)
            }
            MigrationCommand::Complete {
                migration,
                epoch,
                receipt,
            } => self.complete(context, *migration, *epoch, receipt.as_deref()),
            MigrationCommand::Abort {
                migration,
                cause,
                error,
            } => self.abort(context, *migration, *cause, error),
        }
    }

    fn prepare(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
        guest: GuestId,
        target: NodeId,
        (reason, terms, purpose, offline): (&MigrationReason, &Terms, Purpose, bool),
        expected: Option<Revision>,
    ) -> Result<ObjectRef, Refusal> {
        self.check_new_migration(id)?;
        let guest = self.guests.want_at(guest, expected)?.clone();
        self.check_conflicts(&guest, VmAction::of_migration(&guest, reason, terms))?;
        let (source, epoch) = match offline {
            true => (self.offline_source(&guest)?, guest.ownership.highest),
            false => want_running(&guest)?,
        };
        self.want_ready(source)?;
        self.check_migration_limits(source)?;
        self.check_fits(&guest, target, purpose)?;
        self.enforce_ports(&guest, target, purpose)?;
        self.check_replicas_can_migrate(&guest, target)?;
        self.begin_migration(
            context,
            id,
            guest,
            (source, epoch, target),
            (reason, terms, offline),
        )
    }

    pub(super) fn check_new_migration(&self, id: MigrationId) -> Result<(), Refusal> {
        let object = ObjectRef::Migration(id);
        self.migrations
            .find(id)
            .map_or(Ok(()), |_| Err(Refusal::Exists { object }))
    }

    /// Records a migration that has passed all checks.
    pub(super) fn begin_migration(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
        mut guest: Guest,
        (source, epoch, target): (NodeId, Epoch, NodeId),
        (reason, terms, offline): (&MigrationReason, &Terms, bool),
    ) -> Result<ObjectRef, Refusal> {
        let object = ObjectRef::Migration(id);
        let successor = guest.ownership.highest.next();
        let target_node = self.nodes.want(target)?;
        let mut terms = terms.clone();
        if self.settings.migration_transport == Transport::Tcp && !offline && source != target {
            terms.transport.get_or_insert(Transport::Tcp);
        }
        let migration = Migration {
            id,
            meta: context.meta(format!("{}-{successor}", guest.meta.name)),
            guest: guest.id,
            source,
            epoch,
            target,
            successor,
            target_certificate: target_node.certificate,
            token: None,
            reason: reason.clone(),
            asked_by: context.actor.into(),
            terms: terms.clone(),
            phase: MigrationPhase::Prepared,
            receipt: None,
            memory_follows: false,
            offline,
            resize: None,
        };
        let (name, from) = (&guest.meta.name, self.name_of(source));
        let message = match migration.is_in_place() {
            true => format!("replacing the process of VM {name} on {from}"),
            false => format!(
                "migrating VM {name} from {from} to {}",
                self.name_of(target)
            ),
        };
        guest.ownership.highest = successor;
        guest.ownership.revives = None;
        if offline {
            self.note_volumes_blank(&guest, successor);
        } else {
            guest.ownership.owner = Owner::Moving(Handoff {
                migration: id,
                source,
                epoch,
                target,
                successor,
                window: Window::Closed,
            });
        }
        let vm = guest.id;
        self.put_guest(context, guest);
        self.put_migration(context, migration);
        self.happened(context, object, EventKind::MigrationPrepared, message);
        // The writer reports an error again if it persists, which aborts the migration.
        self.change_replicas(context, vm, |found| {
            found.scrub.is_requested |= terms.verify;
            found
                .replicas
                .iter_mut()
                .filter(|replica| replica.node == target)
                .for_each(|replica| replica.error = None);
        });
        self.finish_offline_migration(context, vm);
        Ok(object)
    }

    pub(super) fn check_migration_limits(&self, source: NodeId) -> Result<(), Refusal> {
        let inventory = self.inventory();
        let (here, everywhere) = (inventory.migrations_of(source), inventory.migrations());
        if here >= self.settings.migrations_per_node {
            return Err(Refusal::TooManyMigrations {
                count: here,
                place: format!("on {}", self.name_of(source)),
            });
        }
        if everywhere >= self.settings.migrations_per_cluster {
            return Err(Refusal::TooManyMigrations {
                count: everywhere,
                place: "in the cluster".into(),
            });
        }
        Ok(())
    }

    pub(super) fn want_ready(&self, id: NodeId) -> Result<(), Refusal> {
        let node = self.nodes.want(id)?;
        match node.state {
            NodeState::Ready => Ok(()),
            state => Err(Refusal::NodeState {
                name: node.meta.name.clone(),
                state,
                fix: "wait until the node is ready",
            }),
        }
    }

    /// A migration that has not ended, and the handoff of its guest.
    fn want_moving(&self, id: MigrationId) -> Result<(&Migration, Handoff), Refusal> {
        let migration = self.migrations.want(id)?;
        if migration.phase.is_finished() {
            return Err(Refusal::migration_phase(migration));
        }
        match self.guests.want(migration.guest)?.ownership.owner {
            Owner::Moving(handoff) if handoff.migration == id => Ok((migration, handoff)),
            _ => Err(Refusal::NotFound {
                object: ObjectRef::Migration(id),
            }),
        }
    }

    fn target_ready(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
        token: &str,
    ) -> Result<ObjectRef, Refusal> {
        let migration = match self.offline_migration(id) {
            Some(migration) => migration,
            None => self.want_moving(id)?.0,
        };
        if migration.phase == MigrationPhase::WindowOpen {
            return Err(Refusal::migration_phase(migration));
        }
        check::filled("token", token)?;
        if migration.token.is_some() {
            return Err(Refusal::invalid("token", "is already set"));
        }
        let mut migration = migration.clone();
        migration.token = Some(token.into());
        self.put_migration(context, migration);
        Ok(ObjectRef::Migration(id))
    }

    fn open_window(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
    ) -> Result<ObjectRef, Refusal> {
        let (migration, mut handoff) = self.want_moving(id)?;
        if handoff.window == Window::Open || self.is_copying_disks(migration) {
            return Err(Refusal::migration_phase(migration));
        }
        let mut migration = migration.clone();
        let mut guest = self.guests.want(migration.guest)?.clone();
        if guest.intent == RunIntent::Stopped {
            return Err(Refusal::guest_state(
                &guest,
                "is being stopped",
                "abort the migration",
            ));
        }
        // A lost node cannot prove that it owns the guest. A guest that needs no proof may
        // continue.
        self.nodes.want(handoff.source)?;
        self.nodes.want(handoff.target)?;
        if guest.failover != FailoverPolicy::Never {
            self.want_ready(handoff.source)?;
            self.want_ready(handoff.target)?;
        }
        handoff.window = Window::Open;
        guest.ownership.owner = Owner::Moving(handoff);
        migration.phase = MigrationPhase::WindowOpen;
        let message = format!("VM {} is ready for handover", guest.meta.name);
        self.put_guest(context, guest);
        self.put_migration(context, migration);
        let object = ObjectRef::Migration(id);
        self.happened(context, object, EventKind::MigrationWindowOpen, message);
        Ok(object)
    }

    fn complete(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
        epoch: Epoch,
        receipt: Option<&str>,
    ) -> Result<ObjectRef, Refusal> {
        if self.offline_migration(id).is_some() {
            return self.complete_offline(context, id, epoch);
        }
        let (migration, handoff) = self.want_moving(id)?;
        let mut migration = migration.clone();
        let mut guest = self.guests.want(migration.guest)?.clone();
        if epoch != handoff.successor {
            return Err(Refusal::StaleEpoch {
                name: guest.meta.name,
                current: handoff.successor,
                found: epoch,
            });
        }
        if handoff.window == Window::Closed {
            return Err(Refusal::migration_phase(&migration));
        }
        if let Some(receipt) = receipt {
            check::longest("receipt", receipt, limits::MAX_RECEIPT_BYTES)?;
        }
        guest.ownership.owner = Owner::Node {
            node: handoff.target,
            epoch,
        };
        guest.observed.state = match guest.controls.is_paused {
            true => ObservedState::Paused,
            false => ObservedState::Running,
        };
        guest.observed.at = context.now;
        migration.phase = MigrationPhase::Completed { at: context.now };
        migration.receipt = receipt.map(Into::into);
        migration.memory_follows = receipt.is_none() && migration.terms.may_leave_memory();
        migration.token = None;
        let (name, node) = (&guest.meta.name, self.name_of(handoff.target));
        let message = match handoff.is_in_place() {
            true => format!("replaced the process of VM {name} on {node}"),
            false => format!("migrated VM {name} to {node}"),
        };
        if handoff.is_in_place() {
            self.keep_returning(guest.id, handoff.epoch, epoch);
        }
        // The order matters: the source does not count as empty while the guest still needs memory
        // from it.
        self.put_migration(context, migration);
        self.settle_volumes(context, &guest, handoff.target);
        self.put_guest(context, guest);
        let object = ObjectRef::Migration(id);
        self.happened(context, object, EventKind::MigrationCompleted, message);
        Ok(object)
    }

    /// Records the source's receipt: the source knows more about the migration than the target that
    /// completed it. Only the first receipt counts.
    fn note_receipt(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
        receipt: &str,
    ) -> Result<ObjectRef, Refusal> {
        check::longest("receipt", receipt, limits::MAX_RECEIPT_BYTES)?;
        let object = ObjectRef::Migration(id);
        let mut migration = self.migrations.want(id)?.clone();
        if !migration.phase.is_finished() || migration.receipt.is_some() {
            return Err(Refusal::migration_phase(&migration));
        }
        migration.receipt = Some(receipt.to_owned());
        // The source writes the receipt once it has sent all memory.
        migration.memory_follows = false;
        let source = migration.source;
        self.put_migration(context, migration);
        self.end_drains(context, &[source]);
        Ok(object)
    }

    fn memory_arrived(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
    ) -> Result<ObjectRef, Refusal> {
        let object = ObjectRef::Migration(id);
        let mut migration = self.migrations.want(id)?.clone();
        if !migration.memory_follows {
            return Err(Refusal::migration_phase(&migration));
        }
        migration.memory_follows = false;
        let source = migration.source;
        self.put_migration(context, migration);
        self.end_drains(context, &[source]);
        Ok(object)
    }

    fn abort(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
        cause: AbortCause,
        error: &CodedError,
    ) -> Result<ObjectRef, Refusal> {
        if self.offline_migration(id).is_some() {
            return self.abort_offline(context, id, cause, error);
        }
        let (migration, handoff) = self.want_moving(id)?;
        let possible = match (cause, handoff.window) {
            (AbortCause::NotOpened, Window::Closed) | (AbortCause::SourceKept, _) => true,
            (
                AbortCause::TargetNeverRan | AbortCause::TargetGone | AbortCause::SourceGone,
                window,
            ) => window == Window::Open,
            (AbortCause::NotOpened, Window::Open) => false,
        };
        if !possible {
            return Err(Refusal::migration_phase(migration));
        }
        check_error(error)?;
        let mut guest = self.guests.want(migration.guest)?.clone();
        // A target whose daemon is down may still be fetching pages. This comes first, so that no drain of the source ends.
        if self.has_level_4()
            && (cause, error.code()) == (AbortCause::SourceGone, ErrorCode::Unconfirmed)
            && migration.terms.may_leave_memory()
        {
            let mut migration = migration.clone();
            migration.memory_follows = true;
            self.put_migration(context, migration);
        }
        match cause {
            AbortCause::NotOpened | AbortCause::SourceKept => take_back(&mut guest, handoff),
            AbortCause::TargetNeverRan if !self.has_detached_volume(&guest) => {
                revive(&mut guest, handoff);
            }
            AbortCause::TargetNeverRan | AbortCause::TargetGone => {
                take_back(&mut guest, handoff);
                // Only the source can tell whether it still runs the guest.
                guest.observed.state = ObservedState::Starting;
            }
            AbortCause::SourceGone => pass_on(&mut guest, handoff),
        }
        self.put_guest(context, guest);
        self.abort_migration(context, id, error.clone());
        Ok(ObjectRef::Migration(id))
    }
}

const MAX_ERROR_CAUSES: usize = 16;

/// Checks an error that was reported by a node. It is shown to users, so its size must be bounded.
pub(super) fn check_error(error: &CodedError) -> Result<(), Refusal> {
    let max = limits::MAX_TEXT_BYTES;
    check::longest("error message", &error.message, max)?;
    if error.causes.len() > MAX_ERROR_CAUSES {
        return Err(Refusal::invalid("error", "has too many causes"));
    }
    let texts = error.causes.iter().chain(&error.fix);
    texts
        .into_iter()
        .try_for_each(|text| check::longest("error", text, max))
}

/// Truncates an error so that the state accepts it. A rejected command would be proposed again without end.
#[must_use]
pub fn truncate_error(mut error: CodedError) -> CodedError {
    error.causes.truncate(MAX_ERROR_CAUSES);
    let texts = error.causes.iter_mut().chain(&mut error.fix);
    for text in texts.chain([&mut error.message]) {
        text.truncate(text.floor_char_boundary(limits::MAX_TEXT_BYTES));
    }
    error
}
