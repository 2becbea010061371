//! Refuses what would leave too little room for the loss of a node, in clusters that keep that room.
//!
//! The guests of the fullest nodes are placed elsewhere on trial, as a failover would, in the cluster as it will be once the
//! moves and drains under way are over. A change is refused if guests would then be without a place that have one without
//! the change. So a cluster that already lacks the room still allows everything that makes it no worse.

use std::collections::BTreeMap;

use godwit_proto::cluster::{
    Command, FailoverPolicy, Guest, GuestCommand, GuestControl, GuestTemplate, MigrationCommand,
    MigrationResize, NodeCommand, OperationKind, OwnCordon, Owner, RunIntent, Scheduling,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, NodeId, OperationId};

use super::drain::{moves, of_node, owned_by};
use super::horizon::Horizon;
use super::node_loss::{Losses, Survival, by_size};
use super::standby::{reserve_standby, standby_demand};
use crate::commands;
use crate::scheduler::{Amount, Demand, Inventory, Purpose, Rejection, Scheduler, check};
use crate::state::State;

/// The most guests that a refusal names.
const MAX_NAMED: usize = 8;

/// Checks whether a command leaves enough room for the loss of a node, if the cluster keeps that room and the user has not
/// decided otherwise for this command. To be called before the command is in the log, by the leader, for one command at a
/// time.
///
/// # Errors
/// The command would leave too little room: which guests lack a place, what is missing, and what would help.
pub fn check_room(state: &State, command: &Command) -> Result<(), CodedError> {
    if !state.keeps_room_for_node_loss() {
        return Ok(());
    }
    if let Some(steps) = command.steps() {
        return state.rehearse(steps, &check_room);
    }
    match command {
        Command::Node(
            NodeCommand::Cordon {
                use_reserve: true, ..
            }
            | NodeCommand::Drain {
                use_reserve: true, ..
            },
        )
        | Command::Guest(GuestCommand::Start {
            use_reserve: true, ..
        }) => Ok(()),
        Command::Node(command) => check_node_command(state, command),
        Command::Guest(command) => check_guest_command(state, command),
        Command::Migration(MigrationCommand::PrepareWithSize {
            guest,
            target,
            size,
            use_reserve: false,
            ..
        }) => state.guest(*guest).map_or(Ok(()), |guest| {
            check_growth(state, &size.peak(guest), Some(*target))
        }),
        _ => Ok(()),
    }
}

/// The same for the start of a guest that need not be part of the state yet.
///
/// # Errors
/// As [`check_room`].
pub fn check_room_to_start(state: &State, guest: &Guest, node: NodeId) -> Result<(), CodedError> {
    if !state.keeps_room_for_node_loss() {
        return Ok(());
    }
    let refusal = RefusedChange {
        sentence: format!("cannot start VM {}", guest.meta.name),
        fix: "add a node, or reduce the VM's memory or vCPUs",
        has_force: true,
    };
    let mut after = Outlook::of(state);
    after.start(guest, node);
    after.check(&refusal, || Outlook::of(state))
}

/// The same for the drain of a node.
///
/// # Errors
/// As [`check_room`].
pub fn check_room_to_drain(
    state: &State,
    node: NodeId,
    move_replicas: bool,
) -> Result<(), CodedError> {
    let operation = OperationId::from_bytes([0; 16]);
    check_room(state, &commands::drain(node, operation, move_replicas))
}

fn check_node_command(state: &State, command: &NodeCommand) -> Result<(), CodedError> {
    let (node, verb) = match command {
        NodeCommand::Cordon { node, .. } => (*node, "cordon"),
        NodeCommand::OwnCordon { node, change }
            if matches!(
                **change,
                OwnCordon::Set {
                    use_reserve: false,
                    ..
                }
            ) =>
        {
            (*node, "cordon")
        }
        NodeCommand::Drain { node, .. } => (*node, "drain"),
        NodeCommand::Remove { node, force: false } => (*node, "remove"),
        _ => return Ok(()),
    };
    let Some(found) = state.node(node) else {
        return Ok(());
    };
    let is_drain = matches!(command, NodeCommand::Drain { .. });
    let is_closed = match &found.scheduling {
        Scheduling::Enabled => false,
        Scheduling::Cordoned { .. } => !is_drain,
        Scheduling::Draining { .. } => true,
    };
    if is_closed {
        return Ok(());
    }
    let keeps_replicas = matches!(
        command,
        NodeCommand::Drain {
            move_replicas: false,
            ..
        }
    );
    let has_replicas = || {
        state
            .volumes_on(node)
            .any(|volume| volume.mirrored().is_some_and(|found| found.wanted > 1))
    };
    let refusal = RefusedChange {
        sentence: format!("cannot {verb} node {}", found.meta.name),
        fix: match command {
            NodeCommand::Remove { .. } => {
                "add a node, stop some VMs, or first cordon this node with --force"
            }
            _ if keeps_replicas && has_replicas() => {
                "drain with --move-replicas, add a node, or stop some VMs"
            }
            _ => "add a node, or stop some VMs",
        },
        // That of a removal is for machines that are off: elsewhere guests would run twice.
        has_force: !matches!(command, NodeCommand::Remove { .. }),
    };
    let mut after = Outlook::of(state);
    after.inventory.close(node);
    if !matches!(
        command,
        NodeCommand::Cordon { .. } | NodeCommand::OwnCordon { .. }
    ) {
        after.horizon.drained = Some(node);
        after.horizon.moves_replicas = !keeps_replicas;
    }
    if is_drain {
        after.empty(node);
    }
    after.check(&refusal, || Outlook::of(state))
}

fn check_guest_command(state: &State, command: &GuestCommand) -> Result<(), CodedError> {
    match command {
        GuestCommand::Start { guest, node, .. } => match state.guest(*guest) {
            Some(guest) if guest.ownership.owner == Owner::Nobody => {
                check_room_to_start(state, guest, *node)
            }
            _ => Ok(()),
        },
        GuestCommand::Update {
            guest, template, ..
        } => check_size(state, *guest, template),
        GuestCommand::Control { guest, control, .. } => match &**control {
            GuestControl::Change {
                wanted,
                use_reserve: false,
            } => check_change(state, *guest, wanted),
            _ => Ok(()),
        },
        GuestCommand::SetPolicy {
            guest, failover, ..
        } => check_policy(state, *guest, *failover),
        GuestCommand::Tune { guest, tuning, .. } if tuning.wants_standby => {
            check_standby(state, *guest)
        }
        _ => Ok(()),
    }
}

/// A stopped guest takes no room. One that failed is restarted by itself, without another check.
fn check_size(state: &State, id: GuestId, template: &GuestTemplate) -> Result<(), CodedError> {
    let guest = state.guest(id).filter(|guest| {
        guest.ownership.owner == Owner::Nobody && guest.intent == RunIntent::Running
    });
    let Some(guest) = guest else {
        return Ok(());
    };
    let refusal = RefusedChange {
        sentence: format!("cannot update VM {}", guest.meta.name),
        fix: "add a node, or reduce the VM's memory or vCPUs",
        has_force: false,
    };
    let changed = Guest {
        template: template.clone(),
        ..guest.clone()
    };
    let mut after = Outlook::of(state);
    after.restart(&changed);
    after.check(&refusal, || {
        let mut before = Outlook::of(state);
        before.restart(guest);
        before
    })
}

/// A running guest keeps what it gives up until its node has reported that.
fn check_change(state: &State, id: GuestId, wanted: &GuestTemplate) -> Result<(), CodedError> {
    let Some(guest) = state.guest(id) else {
        return Ok(());
    };
    let (Owner::Node { .. }, Ok((mut template, _))) =
        (guest.ownership.owner, state.plan_change(guest, wanted))
    else {
        return Ok(());
    };
    template.vcpus = template.vcpus.max(wanted.vcpus);
    template.memory_bytes = template.memory_bytes.max(wanted.memory_bytes);
    let mut grown = guest.clone();
    grown.template = template;
    check_growth(state, &grown, None)
}

/// `guest` has its new size, and migrates to `target` first if there is one.
fn check_growth(state: &State, guest: &Guest, target: Option<NodeId>) -> Result<(), CodedError> {
    let Owner::Node { node, .. } = guest.ownership.owner else {
        return Ok(());
    };
    let refusal = RefusedChange {
        sentence: format!("cannot change VM {}", guest.meta.name),
        fix: "add a node, or ask for less memory or fewer vCPUs",
        has_force: true,
    };
    let mut after = Outlook::of(state);
    let counted = after.guest(guest.id).cloned();
    let node = counted
        .as_ref()
        .and_then(|counted| counted.ownership.hosts().next())
        .unwrap_or(node);
    after.put(counted.as_ref(), guest, target.unwrap_or(node));
    after.add_standby(guest.id);
    after.check(&refusal, || Outlook::of(state))
}

/// A running guest that is to be restarted elsewhere from now on needs a place there.
fn check_policy(state: &State, id: GuestId, failover: FailoverPolicy) -> Result<(), CodedError> {
    let guest = state.guest(id).filter(|guest| {
        let is_new = guest.failover == FailoverPolicy::Never && failover != FailoverPolicy::Never;
        is_new && matches!(guest.ownership.owner, Owner::Node { .. })
    });
    let Some(guest) = guest else {
        return Ok(());
    };
    let change = format!("change the failover policy of VM {}", guest.meta.name);
    check_protection(state, guest, &change, |vm| vm.failover = failover)
}

/// A standby takes capacity that the VMs of other nodes may need.
fn check_standby(state: &State, id: GuestId) -> Result<(), CodedError> {
    let Some(guest) = state.guest(id).filter(|guest| !guest.tuning.wants_standby) else {
        return Ok(());
    };
    let change = format!("give VM {} a standby", guest.meta.name);
    check_protection(state, guest, &change, |vm| vm.tuning.wants_standby = true)
}

/// Checks the cluster after an `edit` that makes a guest need a place on another node.
fn check_protection(
    state: &State,
    guest: &Guest,
    change: &str,
    edit: impl FnOnce(&mut Guest),
) -> Result<(), CodedError> {
    let refusal = RefusedChange {
        sentence: format!("cannot {change}"),
        fix: "add a node, or stop some VMs",
        has_force: false,
    };
    let mut after = Outlook::of(state);
    edit(after.moved.entry(guest.id).or_insert_with(|| guest.clone()));
    after.add_standby(guest.id);
    after.check(&refusal, || Outlook::of(state))
}

/// The cluster as it will be once the moves and drains under way are over.
struct Outlook<'a> {
    state: &'a State,
    inventory: Inventory,
    /// The guests that are then somewhere else than in the state, or not part of it yet.
    moved: BTreeMap<GuestId, Guest>,
    horizon: Horizon,
    scheduler: Scheduler,
}

impl<'a> Outlook<'a> {
    fn of(state: &'a State) -> Self {
        let mut inventory = state.inventory().clone();
        inventory.unlimited();
        let mut outlook = Self {
            state,
            inventory,
            moved: BTreeMap::new(),
            horizon: Horizon {
                is_settled: true,
                ..Horizon::default()
            },
            scheduler: Scheduler::new(),
        };
        let under_way = state.migrations().filter(|one| !one.phase.is_finished());
        for guest in under_way.filter_map(|migration| state.guest(migration.guest)) {
            if let Owner::Moving(handoff) = guest.ownership.owner {
                let grown = match state
                    .migration_of(guest)
                    .and_then(|found| found.resize.as_deref())
                {
                    Some(MigrationResize::Planned(size)) => &size.peak(guest),
                    _ => guest,
                };
                outlook.put(Some(guest), grown, handoff.target);
            }
        }
        let drains = state
            .operations()
            .filter(|operation| !operation.state.is_finished());
        for drain in drains {
            let OperationKind::Drain { node } = drain.kind;
            outlook.empty(node);
        }
        outlook
    }

    /// Puts a guest on a node. `counted` is the guest as the inventory counts it, if it does.
    fn put(&mut self, counted: Option<&Guest>, guest: &Guest, node: NodeId) {
        let mut running = guest.clone();
        running.intent = RunIntent::Running;
        let settled = self.inventory.reassign(counted, &running, node);
        self.moved.insert(guest.id, settled);
    }

    fn start(&mut self, guest: &Guest, node: NodeId) {
        self.put(None, guest, node);
        self.add_standby(guest.id);
    }

    /// Counts the standby that a VM in `moved` will get. Its replicas may not exist yet.
    fn add_standby(&mut self, id: GuestId) {
        let Some(guest) = self
            .moved
            .get_mut(&id)
            .filter(|guest| guest.wants_standby())
        else {
            return;
        };
        let demand = standby_demand(self.state, &self.inventory, guest).unbound();
        if let Some(node) = self.scheduler.choose(&self.inventory, &demand) {
            *guest = reserve_standby(&mut self.inventory, guest, node);
        }
    }

    /// Starts a guest where the scheduler puts it, if anywhere.
    fn restart(&mut self, guest: &Guest) {
        let demand = Demand::new(self.state, &self.inventory, guest, Purpose::Start);
        if let Some(node) = self.scheduler.choose(&self.inventory, &demand) {
            self.start(guest, node);
        }
    }

    /// Moves the guests of a closed node away that can move.
    fn empty(&mut self, node: NodeId) {
        for guest in of_node(self.state, node) {
            let stays = !owned_by(guest, node) || guest.intent == RunIntent::Stopped;
            if stays || !moves(guest) || self.moved.contains_key(&guest.id) {
                continue;
            }
            let demand = Demand::new(self.state, &self.inventory, guest, Purpose::Move);
            if let Some(target) = self.scheduler.choose(&self.inventory, &demand) {
                self.put(Some(guest), guest, target);
            }
        }
    }

    fn losses(&self) -> Losses<'_> {
        Losses::new(
            self.state,
            self.inventory.clone(),
            &self.moved,
            self.horizon,
        )
    }

    /// Checks that no loss leaves more guests without a place than in the cluster `before` the change.
    fn check(
        &self,
        refusal: &RefusedChange,
        before: impl FnOnce() -> Self,
    ) -> Result<(), CodedError> {
        let mut losses = self.losses();
        let not_survived: Vec<Survival> = losses
            .fullest()
            .into_iter()
            .map(|node| losses.of(node))
            .filter(|loss| !loss.survives())
            .collect();
        if not_survived.is_empty() {
            return Ok(());
        }
        let before = before();
        let mut losses_before = before.losses();
        let worse = not_survived.into_iter().filter(|loss| {
            let before = loss.worst.map(|node| losses_before.of(node));
            before.is_none_or(|before| before.missing_bytes < loss.missing_bytes)
        });
        match worse.max_by_key(|loss| (loss.missing_bytes, std::cmp::Reverse(loss.worst))) {
            None => Ok(()),
            Some(loss) => Err(refusal.to_error(self, &loss)),
        }
    }

    fn guest(&self, id: GuestId) -> Option<&Guest> {
        self.moved.get(&id).or_else(|| self.state.guest(id))
    }

    /// What the largest guest without a place lacks on the node that comes closest.
    fn shortage(&self, node: NodeId) -> Option<String> {
        let mut found = None;
        self.losses().explained(node, |inventory, demand, guest| {
            if found
                .as_ref()
                .is_none_or(|(size, _)| by_size(guest) < *size)
            {
                found = Some((
                    by_size(guest),
                    closest(self.state, inventory, demand, guest),
                ));
            }
        });
        found?.1
    }
}

/// What a guest lacks on the open node with the fewest reasons against it and the most room.
fn closest(
    state: &State,
    inventory: &Inventory,
    demand: &Demand<'_>,
    guest: &Guest,
) -> Option<String> {
    let open = state.nodes().filter(|node| inventory.is_open(node.id));
    let rejected = open.map(|node| {
        let free = inventory.free(node.id).unwrap_or_default();
        let needed = Amount::of_guest(&guest.template);
        let missing_mib = needed.memory_mib.saturating_sub(free.memory_mib);
        let missing_cpu = needed.cpu_milli.saturating_sub(free.cpu_milli);
        let reasons = check(state, inventory, demand, node);
        let distance = (
            !demand.has_volumes_on(node.id),
            reasons.len(),
            missing_mib,
            missing_cpu,
            node.id,
        );
        (distance, &node.meta.name, reasons)
    });
    let (_, node, reasons) = rejected.min_by_key(|(distance, ..)| *distance)?;
    let (guest, reasons) = (&guest.meta.name, Rejection::join(&reasons));
    Some(format!(
        "the closest fit for VM {guest} is node {node}: {reasons}"
    ))
}

/// How a refusal is told.
struct RefusedChange {
    /// That the change is not made, as a sentence.
    sentence: String,
    /// What would make room.
    fix: &'static str,
    /// Whether the request can be repeated with `force`.
    has_force: bool,
}

impl RefusedChange {
    fn to_error(&self, after: &Outlook<'_>, loss: &Survival) -> CodedError {
        let node = loss.worst.and_then(|node| after.state.node(node));
        let node_name = node.map_or("a node", |node| &node.meta.name);
        let homeless = loss.homeless.iter().filter_map(|id| after.guest(*id));
        let homeless: Vec<&Guest> = homeless.collect();
        let named = homeless.iter().take(MAX_NAMED);
        let mut names = named
            .map(|guest| guest.meta.name.as_str())
            .collect::<Vec<_>>()
            .join(", ");
        if let Some(more @ 1..) = homeless.len().checked_sub(MAX_NAMED) {
            names.push_str(&format!(" and {more} more"));
        }
        let needed = homeless.iter().fold(Amount::default(), |sum, guest| {
            sum.plus(Amount::of_guest(&guest.template))
        });
        let message = format!(
            "{}: not enough failover capacity (N+1) would remain",
            self.sentence
        );
        let mut error = CodedError::new(ErrorCode::NoRoomForNodeLoss, message);
        error.causes.push(format!(
            "if node {node_name} failed, there would be no capacity to restart {names} ({} MiB of memory, {} vCPUs)",
            needed.memory_mib,
            needed.cpu_milli / 1000
        ));
        error
            .causes
            .extend(node.and_then(|node| after.shortage(node.id)));
        let force = match self.has_force {
            true => "; use --force (force=true) to proceed anyway",
            false => "",
        };
        error.with_fix(format!(
            "{}{force}; `godwit cluster settings --keep-room-for-node-loss off` disables this check",
            self.fix
        ))
    }
}
