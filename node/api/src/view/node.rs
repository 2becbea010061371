//! Nodes.

use godwit_control_plane::health;
use godwit_control_plane::plan::rebalance::ROLL_LABEL;
use godwit_control_plane::state::State;
use godwit_proto::api;
use godwit_proto::api::label_map;
use godwit_proto::cluster::{AdmittedMachine, CpuLevel, Fault, Node};

use super::{named_network, named_node, named_pool};

pub(in super::super) fn node(state: &State, node: &Node) -> api::Node {
    let guests = state.guests_on(node.id).count() as u64;
    let (mut used_vcpus, mut used_memory_bytes) = (0, 0);
    for guest in state.guests_on(node.id).chain(state.standbys_on(node.id)) {
        used_vcpus += u64::from(guest.template.vcpus);
        used_memory_bytes += guest.template.memory_bytes;
    }
    let mut labels = label_map(&node.meta.labels);
    labels.extend(
        state
            .roll_label(node.id)
            .map(|value| (ROLL_LABEL.into(), value)),
    );
    let capacity = &node.capacity;
    let certificate = node.certificate.map(|byte| format!("{byte:02x}")).concat();
    api::Node {
        id: node.id.to_string(),
        name: node.meta.name.clone(),
        labels,
        revision: node.meta.revision.get(),
        generation: node.meta.generation.get(),
        created: node.meta.created.into(),
        address: node.address.clone(),
        certificate,
        state: node.state.into(),
        unconfirmed_since: None,
        failover: None,
        lease: state.lease(node.id).map(Into::into),
        scheduling: (&node.scheduling).into(),
        cordon_cause: node.cordon_cause(),
        witness: node.is_witness(),
        worker: node.id.is_worker(),
        failure_domain: node.failure_domain.clone(),
        cpus: capacity.cpus,
        used_vcpus,
        memory_bytes: capacity
            .memory_bytes
            .saturating_sub(capacity.reserved_bytes),
        used_memory_bytes,
        guests,
        serves: state.served_by(node.id).count() as u64,
        cpu_vendor: node.cpu.features.vendor.clone(),
        processor: node.cpu.processor.into(),
        cpu_level: node.cpu.level.map(|level: CpuLevel| level.name().into()),
        pools: node.pools.iter().map(|id| named_pool(state, *id)).collect(),
        networks: node
            .networks
            .iter()
            .map(|id| named_network(state, *id))
            .collect(),
        conditions: conditions(state, node),
        usage: None,
    }
}

fn conditions(state: &State, node: &Node) -> Vec<api::NodeCondition> {
    let current = node
        .conditions
        .iter()
        .filter(|_| state.holds_lease(node.id));
    let documents = current.map(|condition| api::NodeCondition {
        kind: condition.fault.into(),
        subject: match condition.fault {
            Fault::Pool(id, _) => Some(named_pool(state, id)),
            Fault::Network(id, _) => Some(named_network(state, id)),
            Fault::Link(id) => Some(named_node(state, id)),
            Fault::Unresponsive(id)
            | Fault::DiskStalled(id)
            | Fault::DiskErrors(id)
            | Fault::DiskRetries(id)
            | Fault::BackupUnreadable(id)
            | Fault::VmNetwork(id, _) => Some(super::named_guest(state, id)),
            Fault::Cpu | Fault::Clock | Fault::Silent | Fault::DataDirectory => None,
        },
        message: health::describe(state, condition),
        since: condition.since.into(),
    });
    documents.collect()
}

pub(in super::super) fn ha_pause(state: &State) -> Option<api::HaPause> {
    state.ha_pause().map(|pause| api::HaPause {
        phase: pause.phase,
        until: pause.until.into(),
        message: health::describe_pause(&pause),
    })
}

pub(in super::super) fn admitted(machine: &AdmittedMachine) -> api::Admitted {
    api::Admitted {
        id: machine.id.to_string(),
        name: machine.name.clone(),
        since: machine.since.into(),
    }
}
