//! Commands about rolls and upgrades (`docs/spec/rolls.md`). [`crate::plan::roll`] decides on their steps.

mod label;
mod outage;
mod steps;

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    EventKind, Object, ObjectRef, Roll, RollChange, RollCommand, RollNode, RollOptions, RollStep,
    Scheduling,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, MigrationId, NodeId, OperationId};
use xxhash_rust::xxh3::xxh3_128;

use super::resource::new_meta;
use super::{Context, Refusal, State, check};

const MAX_COMMANDS: usize = 1000;

/// The ID of a VM's migration in an upgrade. Every leader derives the same one.
#[must_use]
pub fn upgrade_migration_id(upgrade: OperationId, guest: GuestId) -> MigrationId {
    let bytes = [*upgrade.as_bytes(), *guest.as_bytes()];
    MigrationId::from_bytes(xxh3_128(bytes.as_flattened()).to_be_bytes())
}

impl State {
    /// The roll or upgrade that is running or has stopped.
    #[must_use]
    pub fn active_roll(&self) -> Option<&Roll> {
        self.objects::<Roll>().find(|roll| roll.ended.is_none())
    }

    pub(super) fn apply_roll(
        &mut self,
        context: &Context<'_>,
        command: &RollCommand,
    ) -> Result<ObjectRef, Refusal> {
        let found = self.table::<Roll>().want(command.roll).cloned();
        let unfinished = |roll: Roll| {
            roll.ended
                .is_none()
                .then_some(roll)
                .ok_or(Refusal::OperationEnded)
        };
        let roll = match &command.change {
            RollChange::Start(options, batches) => {
                self.start_roll(context, command.roll, options, batches)?
            }
            RollChange::Resume(options, batches) => {
                self.resume_roll(context, unfinished(found?)?, options, batches)?
            }
            RollChange::Abort => aborted(context, unfinished(found?)?, "was aborted"),
            RollChange::Driver(driver, report) => {
                steps::after_report(context, found?, *driver, report)?
            }
            RollChange::Leader(generation, decision) => {
                self.after_decision(context, unfinished(found?)?, *generation, decision)?
            }
        };
        self.put_roll(context, roll);
        Ok(ObjectRef::Roll(command.roll))
    }

    /// The roll continues without a node that was removed.
    pub(super) fn remove_from_roll(&mut self, context: &Context<'_>, node: NodeId) {
        if let Some(mut roll) = self.active_roll().cloned() {
            roll.nodes.retain(|one| one.id != node);
            self.put_roll(context, roll);
        }
    }

    /// A recovered state may lack the latest steps, so nothing is known about the hosts.
    pub(super) fn abort_roll_for_recovery(&mut self, context: &Context<'_>) {
        if let Some(roll) = self.active_roll().cloned() {
            self.put_roll(
                context,
                aborted(context, roll, "was aborted by the cluster's recovery"),
            );
        }
    }

    fn start_roll(
        &mut self,
        context: &Context<'_>,
        id: OperationId,
        options: &RollOptions,
        batches: &[Vec<NodeId>],
    ) -> Result<Roll, Refusal> {
        self.check_no_roll()?;
        self.check_no_label_roll()?;
        self.check_roll(options, batches)?;
        let object = ObjectRef::Roll(id);
        if self.object::<Roll>(id).is_some() {
            return Err(Refusal::Exists { object });
        }
        if batches.is_empty() && !options.is_upgrade {
            return Err(Refusal::invalid("batches", "must not be empty"));
        }
        let nodes = (1..)
            .zip(batches)
            .flat_map(|(batch, nodes)| nodes.iter().map(move |&id| (id, batch)))
            .map(|(id, batch)| {
                let earlier = self.left_with_outage(id);
                RollNode {
                    id,
                    batch,
                    step: RollStep::Pending,
                    commands_done: 0,
                    boot: earlier.and_then(|node| node.boot),
                    behind: Vec::new(),
                    outage: earlier.and_then(|node| node.outage),
                }
            })
            .collect();
        let oldest = self
            .objects::<Roll>()
            .min_by_key(|roll| roll.meta.revision)
            .map(|roll| roll.id);
        if let Some(oldest) = oldest.filter(|_| self.objects::<Roll>().len() >= Roll::MAX) {
            self.table_mut::<Roll>().remove(oldest);
            self.deleted(context, ObjectRef::Roll(oldest));
        }
        let kind = if options.is_upgrade {
            "upgrade"
        } else {
            "roll"
        };
        let name = format!("{kind}-{}", context.revision);
        self.happened(
            context,
            object,
            EventKind::Operation,
            format!("started {name}"),
        );
        Ok(Roll {
            id,
            meta: new_meta(context, &name),
            options: options.clone(),
            nodes,
            vms: Vec::new(),
            waits_for: Vec::new(),
            error: None,
            ended: None,
            is_acknowledged: false,
        })
    }

    fn resume_roll(
        &mut self,
        context: &Context<'_>,
        mut roll: Roll,
        options: &RollOptions,
        batches: &[Vec<NodeId>],
    ) -> Result<Roll, Refusal> {
        if roll.options.is_upgrade || options.is_upgrade {
            return Err(Refusal::invalid(
                "upgrade",
                "cannot be resumed; it continues by itself",
            ));
        }
        self.check_roll(options, batches)?;
        for node in &mut roll.nodes {
            if node.step > RollStep::DrainRequested {
                node.batch = 0;
                outage::note(node, &roll.options, context.now);
                self.resume_node(node, &roll.options, options);
                continue;
            }
            let Some((batch, _)) = (1..)
                .zip(batches)
                .find(|(_, nodes)| nodes.contains(&node.id))
            else {
                return Err(Refusal::invalid(
                    "batches",
                    "must have all pending nodes of the roll",
                ));
            };
            (node.batch, node.step) = (batch, RollStep::Pending);
        }
        roll.options = options.clone();
        roll.error = None;
        roll.waits_for.clear();
        roll.meta.generation = roll.meta.generation.next();
        let message = format!("{} was resumed", roll.meta.name);
        self.happened(
            context,
            ObjectRef::Roll(roll.id),
            EventKind::Operation,
            message,
        );
        Ok(roll)
    }

    /// Withdraws the grant of the previous driver, whose commands may differ from the new ones.
    fn resume_node(&self, node: &mut RollNode, old: &RollOptions, new: &RollOptions) {
        let are_same = |count| old.digest(count) == new.digest(count);
        // With `--reboots none`, the operator states that this command does not reboot the node after all.
        let current = node.commands_done;
        if are_same(current + 1) && old.reboots(current) && !new.reboots(current) {
            node.outage = None;
        }
        match node.step {
            RollStep::Returning | RollStep::Restoring | RollStep::Done => return,
            RollStep::Rebooting | RollStep::Down if are_same(node.commands_done + 1) => {
                if new.reboots(node.commands_done) {
                    return;
                }
                node.commands_done += 1;
            }
            _ if !are_same(node.commands_done) => node.commands_done = 0,
            _ => {}
        }
        // Draining an empty node again would forget which VMs are to return.
        node.step = match self.node(node.id).map(|found| &found.scheduling) {
            Some(Scheduling::Draining { .. }) => RollStep::Draining,
            Some(Scheduling::Cordoned { .. }) if self.guests_on(node.id).next().is_none() => {
                node.step.min(RollStep::Drained)
            }
            _ => RollStep::Cordoned,
        };
    }

    fn check_roll(&self, options: &RollOptions, batches: &[Vec<NodeId>]) -> Result<(), Refusal> {
        super::parking::check_grace(options.stop_blocked_s)?;
        if options.is_upgrade && options.stop_blocked_s.is_some() {
            return Err(Refusal::invalid(
                "upgrade",
                "cannot stop VMs, because it drains no node",
            ));
        }
        if options.timeout_s == 0 {
            return Err(Refusal::invalid("timeout", "must be at least 1 s"));
        }
        check::entries("commands", options.commands.len(), MAX_COMMANDS)?;
        if options.is_upgrade
            && (!options.commands.is_empty() || batches.iter().any(|batch| batch.len() > 1))
        {
            return Err(Refusal::invalid(
                "upgrade",
                "must have no commands, and one node in each batch",
            ));
        }
        let mut seen = BTreeSet::new();
        if batches.iter().any(Vec::is_empty)
            || !batches.iter().flatten().all(|node| seen.insert(*node))
        {
            return Err(Refusal::invalid(
                "batches",
                "must not be empty or repeat a node",
            ));
        }
        seen.into_iter()
            .try_for_each(|node| self.nodes.want(node).map(drop))
    }

    /// Checks that no roll or upgrade is unfinished.
    ///
    /// # Errors
    /// [`Refusal::Busy`], which names it.
    pub fn check_no_roll(&self) -> Result<(), Refusal> {
        self.active_roll().map_or(Ok(()), |roll| {
            Err(Refusal::Busy {
                code: ErrorCode::InUse,
                message: format!(
                    "another roll or upgrade is unfinished (operation {})",
                    roll.meta.name
                ),
                fix: format!(
                    "wait for it, or run `godwit operation cancel {}` with the cluster's version of godwit",
                    roll.id
                ),
            })
        })
    }

    /// Stores a roll, after the steps that need no decision.
    fn put_roll(&mut self, context: &Context<'_>, mut roll: Roll) {
        let commands = roll.options.commands.len().max(1);
        for node in &mut roll.nodes {
            if node.step == RollStep::Drained && node.commands_done as usize >= commands {
                node.step = RollStep::Returning;
            }
        }
        let has_ended = match roll.options.is_upgrade {
            true => roll.error.is_some(),
            false => roll.batch().next().is_none(),
        };
        roll.ended = roll.ended.or(has_ended.then_some(context.now));
        let (object, before) = (ObjectRef::Roll(roll.id), self.object::<Roll>(roll.id));
        if before == Some(&roll) {
            return;
        }
        let is_new_result =
            before.is_some_and(|before| (&before.error, before.ended) != (&roll.error, roll.ended));
        let relabeled = label::changed(before, &roll);
        let result = match &roll.error {
            Some(error) => Some(format!("{} stopped: {}", roll.meta.name, error.message)),
            None => roll.ended.map(|_| format!("{} completed", roll.meta.name)),
        };
        if let Some(message) = result.filter(|_| is_new_result) {
            roll.waits_for.clear();
            self.happened(context, object, EventKind::Operation, message);
        }
        roll.meta.revision = context.revision;
        self.put_object(context, roll);
        // Watchers and compare-and-set writers of a node must notice its new label.
        for id in relabeled {
            if let Some(node) = self.node(id).cloned() {
                self.put_node(context, node);
            }
        }
    }
}

fn aborted(context: &Context<'_>, mut roll: Roll, how: &str) -> Roll {
    for node in &mut roll.nodes {
        outage::note(node, &roll.options, context.now);
    }
    let error = CodedError::new(
        ErrorCode::Cancelled,
        format!("the {} {how}", roll.kind().name()),
    );
    let fix = match roll.options.is_upgrade {
        true => "run `godwit cluster upgrade` to continue",
        false => "drained nodes stay drained; run `godwit node restore` for each when it is ready",
    };
    Roll {
        error: Some(Box::new(error.with_fix(fix))),
        ended: Some(context.now),
        ..roll
    }
}
