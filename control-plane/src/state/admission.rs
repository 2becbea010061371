//! Machines that were admitted to the cluster but have not joined yet.
//!
//! A machine holds a certificate as soon as it is admitted, so its id is recorded first. An
//! admission is revoked like a membership, by removing the node: on request, or by the leader when
//! the machine does not join in time.
//!
//! A member that ran release `0126b1b` may lack these records, so the result of no command may depend on them. Below feature
//! level 3, there is no command for a revocation: the machine briefly becomes a member, as a [stand-in](State::stand_in),
//! and is then removed like any other.

use std::time::Duration;

use godwit_proto::cluster::{
    AdmittedMachine, Capacity, ClusterCommand, Command, EventKind, FeatureLevel, Labels, Node,
    NodeCommand, NodeCpu, NodeProcessor, NodeReport, ObjectRef, limits,
};
use godwit_proto::id::{NodeId, Revision, Timestamp};

use super::{Context, Refusal, State, check, millis_between};
use crate::commands;

/// How long an admitted machine has to join.
pub const TIME_TO_JOIN: Duration = Duration::from_hours(24);
/// The prefix of a stand-in's name. The machine's id follows, so no other node has the same name.
const STAND_IN: &str = "never-joined-";

impl State {
    /// The machines that were admitted and have not joined, by id.
    pub fn admitted(&self) -> impl ExactSizeIterator<Item = &AdmittedMachine> {
        self.admitted.values()
    }

    /// A machine that was admitted and has not joined.
    #[must_use]
    pub fn admitted_machine(&self, id: NodeId) -> Option<&AdmittedMachine> {
        self.admitted.get(&id)
    }

    /// The command with which the member `by` admits a machine. `None` if `by` is not a member.
    #[must_use]
    pub fn admission(&self, by: NodeId, machine: AdmittedMachine) -> Option<Command> {
        let by = Box::new(report_of(self.node(by)?.clone()));
        Some(Command::Cluster(ClusterCommand::Admit { by, machine }))
    }

    /// The command that removes a member, or revokes the admission of a machine.
    #[must_use]
    pub fn removal(&self, node: NodeId, force: bool) -> Command {
        match self.admitted.contains_key(&node) && self.feature_level >= FeatureLevel::COMMITTED {
            true => Command::Cluster(ClusterCommand::Revoke { node }),
            false => Command::Node(NodeCommand::Remove { node, force }),
        }
    }

    /// The command that turns an admitted machine into a member, so that it can be removed. This
    /// member has no capacity for guests, and does not change the CPU features that guests are
    /// promised.
    #[must_use]
    pub fn stand_in(&self, id: NodeId) -> Option<Command> {
        self.admitted_machine(id)?;
        let baseline = self.baseline(self.settings.baseline?)?;
        let report = NodeReport {
            id,
            name: stand_in_name(id),
            labels: Labels::default(),
            // No node listens there.
            address: "0.0.0.0:0".into(),
            certificate: [0; 32],
            capacity: Capacity {
                memory_bytes: 0,
                reserved_bytes: 0,
                cpus: 1,
            },
            cpu: NodeCpu {
                features: baseline.features.clone(),
                level: None,
                processor: NodeProcessor::Kvm,
                details: None,
                witness: false,
                pc: Default::default(),
            },
            failure_domain: String::new(),
            pools: Vec::new(),
            networks: Vec::new(),
        };
        Some(commands::join(report, false))
    }

    /// The nodes to remove at `now`: machines whose time to join is over, and stand-ins whose
    /// leader was lost before it removed them.
    #[must_use]
    pub fn overdue(&self, now: Timestamp) -> Vec<NodeId> {
        let time = u64::try_from(TIME_TO_JOIN.as_millis()).unwrap_or(u64::MAX);
        let is_late = |machine: &&AdmittedMachine| millis_between(machine.since, now) >= time;
        let late = self.admitted().filter(is_late).map(|machine| machine.id);
        let stand_ins = self
            .nodes()
            .filter(|node| is_stand_in(node.id, &node.meta.name));
        late.chain(stand_ins.map(|node| node.id)).collect()
    }

    pub(super) fn admit(
        &mut self,
        context: &Context<'_>,
        by: &NodeReport,
        machine: &AdmittedMachine,
    ) -> Result<ObjectRef, Refusal> {
        let object = self.join(context, by, false)?;
        let is_known = self.node(machine.id).is_some() || self.former_node(machine.id).is_some();
        let has_room =
            self.admitted.len() < limits::MAX_ADMITTED || self.admitted.contains_key(&machine.id);
        if !is_known && has_room {
            let name = match check::name("name", &machine.name) {
                Ok(()) => machine.name.clone(),
                Err(_) => String::new(),
            };
            let machine = AdmittedMachine {
                id: machine.id,
                name,
                since: context.now,
            };
            self.admitted.insert(machine.id, machine);
        }
        Ok(object)
    }

    pub(super) fn revoke(
        &mut self,
        context: &Context<'_>,
        id: NodeId,
    ) -> Result<ObjectRef, Refusal> {
        let object = ObjectRef::Node(id);
        if let Some(node) = self.node(id) {
            // It has joined since the command was decided, and must be removed as a member.
            return Err(Refusal::Conflict {
                object,
                expected: Revision::new(0),
                found: node.meta.revision,
            });
        }
        if self.former_node(id).is_some() {
            return Err(Refusal::NotFound { object });
        }
        self.admitted.remove(&id);
        self.remember_removed(context, id, stand_in_name(id));
        self.deleted(context, object);
        let message = format!("revoked the admission of host {id}");
        self.happened(context, object, EventKind::Deleted, message);
        Ok(object)
    }
}

fn stand_in_name(id: NodeId) -> String {
    format!("{STAND_IN}{id}")
}

/// Whether a node's name shows that it was only a stand-in.
pub(super) fn is_stand_in(id: NodeId, name: &str) -> bool {
    name == stand_in_name(id)
}

/// The report that corresponds to a member's current state.
pub(crate) fn report_of(node: Node) -> NodeReport {
    NodeReport {
        id: node.id,
        name: node.meta.name,
        labels: node.meta.labels,
        address: node.address,
        certificate: node.certificate,
        capacity: node.capacity,
        cpu: node.cpu,
        failure_domain: node.failure_domain,
        pools: node.pools,
        networks: node.networks,
    }
}
