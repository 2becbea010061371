//! Tests random commands, most of them sensible: all invariants hold after each step, and a state
//! is the same however it was reached.

use godwit_proto::api::Startup;
use godwit_proto::cluster::{
    AbortCause, AdmittedMachine, ClusterCommand, Command, Entry, EntryHeader, FailoverPolicy,
    FeatureLevel, GuestCommand, GuestControl, GuestReport, ImageCommand, MigrationCommand,
    MigrationReason, NodeCommand, NodeState, ObservedState, Owner, ResourceCommand, Response,
    RuleKind, Scope, Strength,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{
    Epoch, Generation, GuestId, ImageId, Incarnation, MigrationId, NodeId, OperationId, RequestId,
    Revision, RuleId, Timestamp, VolumeId,
};
use godwit_proto::migrate::Terms;
use proptest::prelude::*;

use super::random_controls::control;
use super::{commands, restored};
use crate::invariants;
use crate::scheduler::{Demand, Purpose, check};
use crate::state::State;
use crate::workload::{Random, Size, Workload, change_of};

/// A generator of random commands that suit the current state.
struct Commands {
    random: Random,
    workload: Workload,
    next: u64,
}

impl Commands {
    fn new(seed: u64) -> Self {
        let size = Size {
            nodes: 5,
            guests: 12,
            services: 3,
        };
        let mut workload = Workload::full(size, seed);
        if seed % 2 == 1 {
            enable_hot_plug(&mut workload);
        }
        Self {
            random: Random::new(seed),
            workload,
            next: 0,
        }
    }

    fn id(&mut self) -> [u8; 16] {
        self.next += 1;
        let mut bytes = [0xee; 16];
        bytes[..8].copy_from_slice(&self.next.to_le_bytes());
        bytes
    }

    fn node(&mut self, state: &State) -> NodeId {
        let nodes: Vec<NodeId> = state.nodes().map(|node| node.id).collect();
        match nodes.is_empty() || self.random.one_in(40) {
            true => NodeId::from_bytes([0xcc; 16]),
            false => self.random.one_of(&nodes),
        }
    }

    fn guest(&mut self, state: &State) -> GuestId {
        let guests: Vec<GuestId> = state.guests().map(|guest| guest.id).collect();
        match guests.is_empty() || self.random.one_in(40) {
            true => GuestId::from_bytes([0xcc; 16]),
            false => self.random.one_of(&guests),
        }
    }

    fn migration(&mut self, state: &State) -> MigrationId {
        let running = state.migrations().filter(|m| !m.phase.is_finished());
        let ids: Vec<MigrationId> = running.map(|migration| migration.id).collect();
        match ids.is_empty() || self.random.one_in(10) {
            true => MigrationId::from_bytes([0xcc; 16]),
            false => self.random.one_of(&ids),
        }
    }

    fn operation(&mut self, state: &State) -> OperationId {
        let ids: Vec<OperationId> = state.operations().map(|operation| operation.id).collect();
        match ids.is_empty() {
            true => OperationId::from_bytes([0xcc; 16]),
            false => self.random.one_of(&ids),
        }
    }

    fn entry(&mut self, state: &State) -> Entry {
        let command = self.command(state);
        let request = self.random.one_in(3).then(|| {
            // Few different ids, so that some requests are repeated.
            RequestId::from_bytes([self.random.below(30) as u8; 16])
        });
        Entry {
            header: EntryHeader {
                now: Timestamp::from_millis(self.random.below(1 << 40)),
                actor: "test".into(),
                request,
                identity: None,
            },
            command,
        }
    }

    fn command(&mut self, state: &State) -> Command {
        if state.feature_level() >= FeatureLevel::COMMITTED && self.random.one_in(4) {
            let busy = state.guests().find(|guest| guest.controls.is_changing());
            let busy = busy.filter(|_| self.random.one_in(2));
            if let Some(guest) = busy.or_else(|| state.guest(self.guest(state))) {
                return commands::control(guest.id, control(&mut self.random, state, guest));
            }
        }
        match self.random.below(100) {
            0 => self.admission(state),
            1..20 => self.node_command(state),
            20..55 => Command::Guest(self.guest_command(state)),
            55..85 => Command::Migration(self.migration_command(state)),
            85..94 => Command::Resource(self.resource_command(state)),
            94 => Command::Image(self.image_command(state)),
            _ => Command::Cluster(self.cluster_command(state)),
        }
    }

    /// A command that admits a machine, or one that starts to revoke an admission.
    fn admission(&mut self, state: &State) -> Command {
        let waits = state.admitted().next().map(|machine| machine.id);
        let stand_in = waits.and_then(|id| state.stand_in(id));
        let machine = AdmittedMachine {
            id: match self.random.one_in(4) {
                true => self.node(state),
                false => NodeId::from_bytes(self.id()),
            },
            name: "new".into(),
            since: Timestamp::from_millis(0),
        };
        stand_in
            .filter(|_| self.random.one_in(2))
            .or_else(|| state.admission(self.node(state), machine))
            .unwrap_or(Command::Cluster(ClusterCommand::RaiseBaseline))
    }

    fn node_command(&mut self, state: &State) -> Command {
        let node = self.node(state);
        Command::Node(match self.random.below(20) {
            0..3 => {
                // Removed nodes cannot join again, so skip their numbers.
                let gone = state.former_nodes().len() as u64;
                let number = (self.random.below(8) + gone) as u32;
                NodeCommand::Join {
                    report: Box::new(self.workload.node(number)),
                    lower_baseline: self.random.one_in(2),
                }
            }
            3..9 => NodeCommand::GrantLease { node },
            9..13 => {
                let lease = state.lease(node);
                let incarnation = lease.map_or(Incarnation::new(9), |lease| lease.incarnation);
                NodeCommand::LapseLease {
                    node,
                    incarnation,
                    reign: match self.random.one_in(10) {
                        true => Revision::new(self.random.below(9)),
                        false => state.reign(),
                    },
                }
            }
            13 => NodeCommand::SetLabels {
                node,
                labels: [("disk", "ssd")].into_iter().collect(),
                expected: Some(state.revision()),
            },
            14 => NodeCommand::Cordon {
                node,
                reason: "test".into(),
                use_reserve: false,
            },
            15 | 16 => NodeCommand::Uncordon { node, plan: None },
            17 | 18 => return commands::drain(node, OperationId::from_bytes(self.id()), false),
            _ => NodeCommand::Remove {
                node,
                force: self.random.one_in(2),
            },
        })
    }

    fn guest_command(&mut self, state: &State) -> GuestCommand {
        let (guest, node) = (self.guest(state), self.node(state));
        let found = state.guest(guest);
        match self.random.below(20) {
            0 | 1 => {
                let mut new = self.workload.guest();
                new.template.volumes.clear();
                if self.random.one_in(4) {
                    new.failover = FailoverPolicy::Never;
                }
                GuestCommand::Create(Box::new(new))
            }
            2 => GuestCommand::SetPolicy {
                guest,
                labels: [("service", "s1")].into_iter().collect(),
                failover: match self.random.below(2) {
                    0 => FailoverPolicy::Never,
                    _ => FailoverPolicy::Restart { priority: 3 },
                },
                expected: None,
                options: Default::default(),
            },
            3 => GuestCommand::Stop {
                guest,
                expected: None,
            },
            4 => GuestCommand::Delete {
                guest,
                expected: None,
            },
            5 => {
                let mut template = self.workload.guest().template;
                template.volumes.clear();
                GuestCommand::Update {
                    guest,
                    template,
                    expected: None,
                }
            }
            6..10 => GuestCommand::Start {
                guest,
                node,
                expected: None,
                use_reserve: false,
            },
            10..13 => {
                let lost = state.guests().find(|guest| {
                    let lost = |(id, _)| state.node(id).unwrap().state == NodeState::Lost;
                    guest.ownership.runners().any(lost)
                });
                let guest = lost.map_or(guest, |guest| guest.id);
                GuestCommand::FailOver { guest, node }
            }
            _ => {
                let runner = found.and_then(|guest| guest.ownership.runners().last());
                let (node, mut epoch) = runner.unwrap_or((node, Epoch::new(1)));
                if self.random.one_in(10) {
                    epoch = Epoch::new(self.random.below(4));
                }
                let failed = CodedError::new(ErrorCode::GuestCrashed, "triple fault");
                let states = [
                    ObservedState::Running,
                    ObservedState::Paused,
                    ObservedState::Stopped,
                    ObservedState::Failed(failed),
                    ObservedState::Starting,
                ];
                let which = self.random.below(12).saturating_sub(7) as usize;
                GuestCommand::Report(GuestReport {
                    guest,
                    node,
                    epoch,
                    state: states[which].clone(),
                    generation: match found {
                        Some(guest) => guest.meta.generation,
                        None => Generation::new(1),
                    },
                    note: None,
                })
            }
        }
    }

    fn migration_command(&mut self, state: &State) -> MigrationCommand {
        let migration = self.migration(state);
        match self.random.below(13) {
            11 => MigrationCommand::MemoryArrived { migration },
            12 => MigrationCommand::NoteReceipt {
                migration,
                receipt: "{}".into(),
            },
            10 => MigrationCommand::TargetReady {
                migration,
                token: "godwit1_AA".into(),
            },
            0..4 => MigrationCommand::Prepare {
                migration: MigrationId::from_bytes(self.id()),
                guest: self.guest(state),
                target: self.node(state),
                reason: MigrationReason::Asked,
                terms: Terms::default(),
                expected: None,
            },
            4..6 => MigrationCommand::OpenWindow { migration },
            6..8 => {
                let found = state.migration(migration);
                MigrationCommand::Complete {
                    migration,
                    epoch: found.map_or(Epoch::new(1), |migration| migration.successor),
                    receipt: None,
                }
            }
            _ => MigrationCommand::Abort {
                migration,
                cause: self.random.one_of(&[
                    AbortCause::NotOpened,
                    AbortCause::SourceKept,
                    AbortCause::TargetNeverRan,
                    AbortCause::TargetGone,
                    AbortCause::SourceGone,
                ]),
                error: CodedError::new(ErrorCode::Cancelled, "test"),
            },
        }
    }

    fn image_command(&mut self, state: &State) -> ImageCommand {
        let images: Vec<ImageId> = state.images().map(|image| image.id).collect();
        if !images.is_empty() && self.random.one_in(4) {
            return ImageCommand::SetStartup {
                id: self.random.one_of(&images),
                startup: Startup::Firmware,
            };
        }
        match images.is_empty() || self.random.one_in(2) {
            true => ImageCommand::Create {
                id: ImageId::from_bytes(self.id()),
                name: format!("image-{}", self.random.below(4)),
                size_bytes: self.random.below(1 << 30),
                digest: [7; 32],
                home: self.node(state),
                startup: None,
                provisioning: Default::default(),
            },
            false => ImageCommand::Delete {
                id: self.random.one_of(&images),
            },
        }
    }

    fn resource_command(&mut self, state: &State) -> ResourceCommand {
        let number = self.random.below(4) as u8;
        let rules: Vec<RuleId> = state.rules().map(|rule| rule.id).collect();
        match self.random.below(8) {
            0..3 => ResourceCommand::CreateRule {
                id: RuleId::from_bytes(self.id()),
                name: format!("rule-{}", self.next),
                guests: [("service", ["s0", "s1", "s2", "s3"][usize::from(number)])]
                    .into_iter()
                    .collect(),
                kind: match self.random.below(3) {
                    0 => RuleKind::Affinity(Scope::FailureDomain),
                    1 => RuleKind::AntiAffinity(Scope::Node),
                    _ => RuleKind::AntiAffinity(Scope::FailureDomain),
                },
                strength: match self.random.below(2) {
                    0 => Strength::Required,
                    _ => Strength::Preferred { weight: 1 + number },
                },
            },
            3..5 if !rules.is_empty() => ResourceCommand::DeleteRule {
                id: self.random.one_of(&rules),
            },
            5 => ResourceCommand::DeletePool {
                id: godwit_proto::id::PoolId::from_bytes([number; 16]),
            },
            6 => ResourceCommand::DeleteNetwork {
                id: godwit_proto::id::NetworkId::from_bytes([number; 16]),
            },
            _ => {
                let volumes: Vec<VolumeId> = state.volumes().map(|volume| volume.id).collect();
                match volumes.is_empty() {
                    true => ResourceCommand::DeleteVolume {
                        id: VolumeId::from_bytes([0xcc; 16]),
                    },
                    false => ResourceCommand::DeleteVolume {
                        id: self.random.one_of(&volumes),
                    },
                }
            }
        }
    }

    fn cluster_command(&mut self, state: &State) -> ClusterCommand {
        let operation = self.operation(state);
        match self.random.below(5) {
            4 => ClusterCommand::Lead {
                node: self.node(state),
            },
            0 => ClusterCommand::RaiseBaseline,
            1 => ClusterCommand::PauseOperation { operation },
            2 => ClusterCommand::ResumeOperation { operation },
            _ => ClusterCommand::AbortOperation {
                operation,
                reason: "test".into(),
            },
        }
    }
}

/// Raises the feature level, and reboots the running VMs with hot plug.
fn enable_hot_plug(workload: &mut Workload) {
    workload.raise_level(FeatureLevel::COMMITTED);
    let running = workload
        .state
        .guests()
        .filter(|vm| vm.ownership.owner != Owner::Nobody);
    for guest in Vec::from_iter(running.cloned()) {
        for control in [
            change_of(&guest, |vm| vm.hardware.hot_plug = true),
            GuestControl::Reboot,
        ] {
            workload
                .apply(commands::control(guest.id, control))
                .unwrap();
        }
        for state in [ObservedState::Stopped, ObservedState::Running] {
            workload.report(guest.id, state).unwrap();
        }
    }
}

/// The state after a log of random commands. Calls `each` with every intermediate state.
fn unchecked(seed: u64, length: usize, mut each: impl FnMut(&State)) -> State {
    let mut commands = Commands::new(seed);
    let mut state = commands.workload.state.clone();
    for _ in 0..length {
        let entry = commands.entry(&state);
        state.apply(&entry);
        each(&state);
    }
    state
}

/// A random log and the state that it leads to. Checks all invariants after each step.
fn log(seed: u64, length: usize) -> (State, Vec<Entry>, State) {
    let mut commands = Commands::new(seed);
    let first = commands.workload.state.clone();
    let (mut state, mut entries) = (first.clone(), Vec::new());
    // Refusals in a row share it.
    let mut unchanged = None;
    for _ in 0..length {
        let entry = commands.entry(&state);
        let before = state.clone();
        let response = state.apply(&entry);
        let violations = [
            invariants::check(&state),
            invariants::check_step(&before, &state),
        ];
        assert_eq!(violations.concat(), [], "seed {seed}, after {entry:?}");
        match response {
            Response::Refused(_) => assert!(
                *unchanged.get_or_insert_with(|| before.snapshot().unwrap())
                    == state.snapshot().unwrap(),
                "seed {seed}: a refused entry changed something: {entry:?}"
            ),
            Response::Applied(_) => {
                unchanged = None;
                assert_placed_well(&before, &state, &entry, seed);
            }
        }
        entries.push(entry);
    }
    (first, entries, state)
}

/// Checks that a guest was only placed on a node that could take it.
fn assert_placed_well(before: &State, after: &State, entry: &Entry, seed: u64) {
    let (guest, node, purpose) = match &entry.command {
        Command::Guest(GuestCommand::Start { guest, node, .. }) => (guest, node, Purpose::Start),
        Command::Guest(GuestCommand::FailOver { guest, node }) => (guest, node, Purpose::Start),
        Command::Migration(MigrationCommand::Prepare { guest, target, .. }) => {
            (guest, target, Purpose::Move)
        }
        _ => return,
    };
    if before.revision() == after.revision() {
        return;
    }
    let mut guest = before.guest(*guest).unwrap().clone();
    if purpose == Purpose::Start {
        guest = crate::state::ownership::as_restarted(&guest);
    }
    let demand = Demand::new(before, before.inventory(), &guest, purpose);
    let found = check(
        before,
        before.inventory(),
        &demand,
        before.node(*node).unwrap(),
    );
    assert!(
        found.is_empty(),
        "seed {seed}: {entry:?} in spite of {found:?}"
    );
}

proptest! {
    #![proptest_config(crate::state::tests::cases(12))]

    #[test]
    fn invariants_hold_after_every_step_and_a_replayed_log_gives_the_same_state(
        seed in any::<u64>(),
        cut in 0_usize..250,
    ) {
        let (first, entries, last) = log(seed, 250);
        let bytes = last.snapshot().unwrap();
        let mut replayed = first.clone();
        for entry in &entries {
            // Encode and decode the entry, as a log does.
            let entry = Entry::decode(&entry.encode(godwit_proto::cluster::FeatureLevel::SUPPORTED).unwrap()).unwrap();
            replayed.apply(&entry);
        }
        prop_assert!(replayed.snapshot().unwrap() == bytes);
        // A member that receives a snapshot in between must reach the same state.
        let mut joined = first;
        for (index, entry) in entries.iter().enumerate() {
            if index == cut {
                joined = restored(&joined);
            }
            joined.apply(entry);
        }
        prop_assert!(joined.snapshot().unwrap() == bytes);
        prop_assert_eq!(joined.describe_index().0, last.describe_index().0);
    }
}

#[test]
fn the_commands_of_this_test_reach_every_part_of_the_state_machine() {
    let mut seen = std::collections::BTreeMap::new();
    let mut owners = std::collections::BTreeSet::new();
    for seed in 0..30 {
        let state = unchecked(seed, 250, |state| {
            for guest in state.guests() {
                owners.insert(match guest.ownership.owner {
                    Owner::Nobody => "nobody".into(),
                    Owner::Node { .. } => "node".into(),
                    Owner::Moving(handoff) => format!("{:?}", handoff.window),
                });
            }
        });
        for event in state.events() {
            *seen.entry(format!("{:?}", event.kind)).or_insert(0) += 1;
        }
    }
    let wanted = [
        "Created",
        "Deleted",
        "Elected",
        "FailedOver",
        "Failed",
        "MigrationAborted",
        "MigrationCompleted",
        "MigrationPrepared",
        "MigrationWindowOpen",
        "NodeLost",
        "NodeReady",
        "Operation",
        "Started",
        "Stopped",
        "Updated",
    ];
    for kind in wanted {
        assert!(
            seen.get(kind).is_some_and(|count| *count >= 5),
            "{kind}: {seen:?}"
        );
    }
    assert_eq!(owners.len(), 4, "{owners:?}");
}
