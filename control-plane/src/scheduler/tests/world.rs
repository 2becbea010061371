//! Small clusters for tests, built step by step.

use godwit_proto::cluster::{
    Command, CpuChoice, GuestCommand, NewGuest, ObservedState, ResourceCommand, RuleKind, Strength,
};
use godwit_proto::id::{GuestId, NodeId, RuleId};

use crate::scheduler::{Explanation, Purpose, Scheduler, Verdict, explain};
use crate::state::tests::commands;
use crate::workload::Workload;

/// A cluster of equal nodes with 16 GiB of memory (not overcommitted), 4 processors, and all pools
/// and networks.
pub(crate) struct World {
    pub(crate) workload: Workload,
    scheduler: Scheduler,
    nodes: u8,
    guests: u8,
    rules: u8,
}

impl World {
    pub(crate) fn new() -> Self {
        Self {
            workload: Workload::of_nodes(0, 1),
            scheduler: Scheduler::new(),
            nodes: 0,
            guests: 0,
            rules: 0,
        }
    }

    pub(crate) fn node(&mut self, name: &str, rack: &str, labels: &[(&str, &str)]) -> NodeId {
        self.nodes += 1;
        let id = NodeId::from_bytes([self.nodes; 16]);
        let mut report = self.workload.node(0);
        report.id = id;
        report.name = name.into();
        report.labels = labels.iter().copied().collect();
        report.failure_domain = rack.into();
        report.capacity.memory_bytes = 16 << 30;
        report.capacity.reserved_bytes = 0;
        report.capacity.cpus = 4;
        report.pools = self.workload.state.pools().map(|pool| pool.id).collect();
        report.networks = self.workload.state.networks().map(|net| net.id).collect();
        self.apply(commands::join(report, true));
        self.apply(commands::grant_lease(id));
        id
    }

    /// A guest with 1 GiB of memory and 1 vCPU, and no other requirements.
    pub(crate) fn new_guest(&mut self, name: &str, labels: &[(&str, &str)]) -> NewGuest {
        self.guests += 1;
        let mut new = self.workload.plain_guest(CpuChoice::Cluster);
        new.id = GuestId::from_bytes([self.guests; 16]);
        new.name = name.into();
        new.labels = labels.iter().copied().collect();
        new.template.vcpus = 1;
        new.template.memory_bytes = 1 << 30;
        new
    }

    /// Creates and starts a guest. Returns its node.
    pub(crate) fn start(&mut self, new: NewGuest) -> Option<NodeId> {
        let id = new.id;
        self.apply(Command::Guest(GuestCommand::Create(Box::new(new))));
        self.workload.start(&mut self.scheduler, id)
    }

    /// Creates a guest and starts it on a given node.
    pub(crate) fn start_on(&mut self, new: NewGuest, node: NodeId) -> GuestId {
        let guest = new.id;
        self.apply(Command::Guest(GuestCommand::Create(Box::new(new))));
        self.apply(commands::start(guest, node));
        self.workload.report(guest, ObservedState::Running).unwrap();
        guest
    }

    pub(crate) fn rule(&mut self, name: &str, service: &str, kind: RuleKind, strength: Strength) {
        self.rules += 1;
        self.apply(Command::Resource(ResourceCommand::CreateRule {
            id: RuleId::from_bytes([self.rules; 16]),
            name: name.into(),
            guests: [("service", service)].into_iter().collect(),
            kind,
            strength,
        }));
    }

    pub(crate) fn explain_new(&self, new: &NewGuest) -> Explanation {
        let state = &self.workload.state;
        explain(
            state,
            state.inventory(),
            &state.preview(new),
            Purpose::Start,
        )
    }

    pub(crate) fn explain_start(&self, guest: GuestId) -> Explanation {
        self.explain(guest, Purpose::Start)
    }

    pub(crate) fn explain_move(&self, guest: GuestId) -> Explanation {
        self.explain(guest, Purpose::Move)
    }

    fn explain(&self, guest: GuestId, purpose: Purpose) -> Explanation {
        let state = &self.workload.state;
        let guest = state.guest(guest).unwrap();
        explain(state, state.inventory(), guest, purpose)
    }

    pub(crate) fn apply(&mut self, command: Command) {
        self.workload.apply(command).unwrap();
    }
}

/// The reasons against a node, as text.
pub(crate) fn against(explanation: &Explanation, node: NodeId) -> Vec<String> {
    let mut nodes = explanation.nodes.iter();
    match &nodes.find(|verdict| verdict.node == node).unwrap().verdict {
        Verdict::Rejected(rejections) => rejections.iter().map(ToString::to_string).collect(),
        _ => Vec::new(),
    }
}
