//! The initial cluster: four nodes with two local pools. They are equal, except that one cannot provide a TPM.

use std::rc::Rc;

use godwit_control_plane::workload::Random;
use godwit_proto::cluster::{
    ClusterCommand, Command, CpuChoice, Desired, FeatureLevel, GuestCommand, GuestTemplate, Labels,
    NewGuest, NodeCommand, NodeReport, PoolChange, PoolKind, PoolStatus, RaiseLevel, ReplicaChange,
    ResourceCommand, VolumeAttachment, VolumeContent,
};
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::DiskSpec;
use godwit_proto::hardware::HardwareOptions;
use godwit_proto::id::{GuestId, NodeId, PoolId, VolumeId};
use godwit_proto::pc::MachineType;

use super::files::{Content, File};
use super::world::World;
use crate::commands::{empty_cluster, put_target};

pub(super) const NODES: [NodeId; 4] = [node(0), node(1), node(2), node(3)];
pub(super) const NODE_WITHOUT_TPM: NodeId = NODES[0];
pub(super) const POOLS: [PoolId; 2] = [
    PoolId::from_bytes([0x70; 16]),
    PoolId::from_bytes([0x71; 16]),
];
pub(super) const VMS: [GuestId; 2] = [
    GuestId::from_bytes([0xa0; 16]),
    GuestId::from_bytes([0xa1; 16]),
];
pub(super) const DISK_BYTES: u64 = 1 << 30;

const fn node(index: u8) -> NodeId {
    NodeId::from_bytes([index + 1; 16])
}

pub(super) const fn index(node: NodeId) -> usize {
    node.as_bytes()[0] as usize - 1
}

pub(super) fn raise(level: FeatureLevel) -> Command {
    Command::RaiseLevel(RaiseLevel {
        level,
        supporters: NODES.into(),
    })
}

impl World {
    pub(super) fn new(level: FeatureLevel, seed: u64) -> Self {
        let mut workload = empty_cluster();
        let settings = Desired {
            lease: crate::LEASE,
            ..workload.state.settings().unchanged()
        };
        let mut commands = vec![
            raise(level),
            Command::Cluster(ClusterCommand::Configure {
                settings,
                expected: None,
            }),
            put_target("offsite"),
        ];
        for (id, name) in POOLS.into_iter().zip(["first", "second"]) {
            commands.push(Command::Resource(ResourceCommand::CreatePool {
                id,
                name: name.into(),
                kind: PoolKind::Local,
                path: format!("/{name}"),
            }));
        }
        let model = workload.node(0);
        for node in NODES {
            let mut report = Box::new(NodeReport {
                id: node,
                name: format!("n{}", index(node) + 1),
                pools: POOLS.into(),
                ..model.clone()
            });
            report.cpu.pc.tpm = level >= FeatureLevel::OPERATIONS && node != NODE_WITHOUT_TPM;
            let join = NodeCommand::Join {
                report,
                lower_baseline: true,
            };
            commands.extend([join, NodeCommand::GrantLease { node }].map(Command::Node));
            // Clones then wait for their replicas, and snapshots follow in order.
            if level >= FeatureLevel::OPERATIONS && seed % 4 == 3 {
                let status = PoolStatus {
                    shares_blocks: true,
                    ..PoolStatus::default()
                };
                let report = Box::new(PoolChange::Report(node, status));
                commands.push(Command::Resource(ResourceCommand::ChangePool(
                    POOLS[0], report,
                )));
            }
        }
        for command in commands {
            workload.apply(command).unwrap();
        }
        Self {
            state: Rc::new(workload.state),
            now: 0,
            clock_lead: 0,
            random: Random::new(seed),
            hosts: Default::default(),
            leader: None,
            proposals: Vec::new(),
            admissions: Default::default(),
            slowness: 1,
            is_busy: false,
            checks: Default::default(),
            is_traced: crate::tests::variable("GODWIT_SIM_TRACE").is_some(),
        }
    }

    pub(super) fn new_id(&mut self) -> [u8; 16] {
        (u128::from(self.random.number()) << 64).to_be_bytes()
    }

    pub(super) fn new_name(&self) -> String {
        format!("x{}", self.state.revision().get())
    }

    /// Uploads a volume to the first of `nodes`, with replicas on the others.
    pub(super) fn create_disk(&mut self, nodes: &[NodeId]) -> Option<VolumeAttachment> {
        let (id, name) = (VolumeId::from_bytes(self.new_id()), self.new_name());
        self.is_up(nodes[0]).then_some(())?;
        self.ask(Command::Resource(ResourceCommand::CreateVolume {
            id,
            name: name.clone(),
            pool: POOLS[0],
            node: Some(nodes[0]),
            size_bytes: DISK_BYTES,
            content: Some(VolumeContent { is_blank: false }),
            replicas: nodes.len() as u8,
            image: None,
        }))?;
        let file = File::new(Some(Content::default()), DISK_BYTES);
        self.host(nodes[0]).files.insert((id, POOLS[0]), file);
        for node in &nodes[1..] {
            self.ask_change(id, ReplicaChange::Add(*node))?;
        }
        Some(VolumeAttachment {
            id: name,
            volume: id,
            read_only: false,
        })
    }

    /// Starts an HA VM that has a disk on each set of nodes. With a TPM, the last one holds its state.
    pub(super) fn create_vm(&mut self, id: GuestId, disks: &[&[NodeId]], has_tpm: bool) {
        let volumes = disks
            .iter()
            .map(|nodes| self.create_disk(nodes).unwrap())
            .collect();
        self.recover();
        let model = empty_cluster().guest();
        let mut template = GuestTemplate {
            vcpus: 1,
            hardware: HardwareOptions {
                hot_plug: true,
                ..Default::default()
            },
            cpu: CpuChoice::Cluster,
            volumes,
            networks: Vec::new(),
            node_selector: Labels::none(),
            ..model.template
        };
        if has_tpm {
            template.firmware = Some(Firmware::Bios);
            template.hardware.pc.machine = MachineType::Pc;
            template.hardware.pc.tpm = true;
            template.volumes.last_mut().unwrap().id = DiskSpec::TPM_STATE.into();
        }
        let new = NewGuest {
            id,
            name: self.new_name(),
            template,
            ..model
        };
        self.ask(Command::Guest(GuestCommand::Create(Box::new(new))))
            .unwrap();
        self.start(id).unwrap();
    }
}
