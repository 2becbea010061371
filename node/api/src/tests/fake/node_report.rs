//! What the nodes of the fake cluster report when they join.

use godwit_proto::cluster::{Capacity, CpuFeatures, CpuLevel, NodeCpu, NodeProcessor, NodeReport};

use super::node_id;

pub(crate) fn report(number: u8, name: &str) -> NodeReport {
    NodeReport {
        id: node_id(number),
        name: name.into(),
        labels: [("zone", name)].into_iter().collect(),
        address: format!("127.0.0.{}:7400", number + 1),
        certificate: [number; 32],
        capacity: Capacity {
            memory_bytes: 8 << 30,
            reserved_bytes: 0,
            cpus: 8,
        },
        cpu: NodeCpu {
            features: CpuFeatures {
                vendor: "GenuineIntel".into(),
                signature: 0x0005_0654,
                physical_bits: 46,
                features: vec!["sse2".into()],
                components: Vec::new(),
            },
            level: Some(CpuLevel::V2),
            processor: NodeProcessor::Kvm,
            details: None,
            witness: false,
            pc: Default::default(),
        },
        failure_domain: String::new(),
        pools: Vec::new(),
        networks: Vec::new(),
    }
}
