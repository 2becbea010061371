//! A project with a quota, whose member creates and resizes VMs through several nodes at once.

use godwit_control_plane::workload::Workload;
use godwit_proto::cluster::{
    AccessCommand, AccessRole, ClusterCommand, Command, Credential, Desired, Grant, Guest,
    GuestCommand, GuestControl, GuestDetails, GuestEdit, GuestTemplate, NatOptions, Network,
    NetworkAttachment, NicFilter, Object, Owner, Quota, ResourceCommand, Response,
    VolumeAttachment,
};
use godwit_proto::codes::ErrorCode;
use godwit_proto::hardware::HardwareOptions;
use godwit_proto::id::{Epoch, IdentityId, NetworkId, PoolId, ProjectId, VolumeId};

use super::commands::new_guest;
use super::world::World;
use super::{Broken, Setup};

pub(super) const PROJECT: &str = "red";
pub(super) const PROJECT_ID: ProjectId = ProjectId::from_bytes([0xe0; 16]);
const MEMBER: IdentityId = IdentityId::from_bytes([0xe1; 16]);
const NAT: NetworkId = NetworkId::from_bytes([0xe2; 16]);
const GIB: u64 = 1 << 30;

impl Setup {
    /// Whether some VMs are in the project. These runs also change hardware, and the others draw no random number for it.
    pub(super) fn has_project(&self) -> bool {
        self.broken == Broken::Nothing
            && !self.has_jobs
            && !self.has_standbys
            && self.seed % 16 == 12
    }

    /// The stored name of a VM or volume that exists from the start. Odd numbers are in the project.
    pub(super) fn name(&self, prefix: &str, number: u8) -> String {
        match self.has_project() && number % 2 == 1 {
            true => format!("{PROJECT}/{prefix}{number}"),
            false => format!("{prefix}{number}"),
        }
    }
}

/// Creates the project and its member, and two LAN addresses.
pub(super) fn create(workload: &mut Workload, address_limit: u32) {
    let project = AccessCommand::CreateProject {
        id: PROJECT_ID,
        name: PROJECT.into(),
        quota: Quota::default(),
    };
    let member = AccessCommand::CreateIdentity {
        id: MEMBER,
        name: format!("{PROJECT}/member"),
        credential: Credential::Token([1; 32]),
        grants: vec![Grant {
            role: AccessRole::Operator,
            project: Some(PROJECT.into()),
        }],
        valid_s: 86_400,
    };
    for command in [project, member] {
        workload.apply(Command::Access(command)).unwrap();
    }
    if !workload.state.has_level_5() {
        return;
    }
    let network = ResourceCommand::CreateNetwork {
        id: NAT,
        name: "nat".into(),
        bridge: Network::NAT_BRIDGE.into(),
        subnet: None,
        vlan: None,
        nat: NatOptions::default(),
    };
    let settings = Desired {
        address_range: Some("192.0.2.0/31".into()),
        ..workload.state.settings().unchanged()
    };
    let range = ClusterCommand::Configure {
        settings,
        expected: None,
    };
    for command in [
        Command::Resource(network),
        Command::Cluster(range),
        Command::Resource(ResourceCommand::LimitAddresses(
            PROJECT_ID,
            Some(address_limit),
        )),
    ] {
        workload.apply(command).unwrap();
    }
}

/// Gives the project a quota a little above its use.
pub(super) fn limit(workload: &mut Workload) {
    let used = workload.state.used_by(PROJECT);
    let quota = Quota {
        vms: Some(used.vms + 2),
        vcpus: Some(used.vcpus + 6),
        memory_bytes: Some(used.memory_bytes + 6 * GIB),
        disk_bytes: Some(used.disk_bytes + 3 * GIB),
    };
    let command = Command::Access(AccessCommand::SetQuota(PROJECT_ID, quota));
    workload.apply(command).unwrap();
}

impl World {
    /// The identity that sends a user's command. Only the cluster's operator can add the simulation's bridged NICs.
    pub(super) fn author_of(&self, command: &Command) -> Option<IdentityId> {
        let is_members = match command {
            _ if !self.setup.has_project() => false,
            Command::Resource(_)
            | Command::Guest(
                GuestCommand::Create(_)
                | GuestCommand::Update { .. }
                | GuestCommand::Configure { .. }
                | GuestCommand::Delete { .. },
            ) => true,
            Command::Guest(GuestCommand::Control { guest, control, .. }) => {
                self.truth.guest(*guest).and_then(Object::project) == Some(PROJECT)
                    && matches!(&**control, GuestControl::Change { wanted, .. } if wanted.networks.is_empty())
            }
            _ => false,
        };
        is_members.then_some(MEMBER)
    }

    /// A request of the member. It does not look at the quota.
    pub(super) fn member_wish(&mut self) -> Command {
        let (id, size) = (self.id(), 1 + self.random.below(3));
        let name = format!("{PROJECT}/new-{}", self.requests);
        let own = self.truth.guests();
        let own = Vec::from_iter(own.filter(|guest| guest.project() == Some(PROJECT)));
        let guest: &Guest = self.random.one_of(&own);
        let is_stopped = guest.ownership.owner == Owner::Nobody;
        let expected = Some(guest.meta.revision);
        Command::Guest(match self.random.below(8) {
            0 => {
                return Command::Resource(ResourceCommand::CreateVolume {
                    id: VolumeId::from_bytes(id),
                    name,
                    pool: PoolId::from_bytes([0; 16]),
                    node: None,
                    size_bytes: size * GIB,
                    content: None,
                    replicas: 0,
                    image: None,
                });
            }
            // The simulated processes expect their VM to exist.
            1..4 if guest.ownership.highest == Epoch::default() => GuestCommand::Delete {
                guest: guest.id,
                expected,
            },
            choice @ 1..6 if is_stopped => {
                let resize = GuestEdit::Template(Box::new(GuestTemplate {
                    vcpus: size as u32,
                    memory_bytes: size * GIB,
                    ..guest.template.clone()
                }));
                // If the quota rejects the size, the description must stay too.
                let describe = GuestEdit::Details(Box::new(GuestDetails {
                    description: name,
                    ..GuestDetails::default()
                }));
                match choice == 5 && self.truth.has_level_5() {
                    true => GuestCommand::Configure {
                        guest: guest.id,
                        edits: vec![describe, resize],
                        expected,
                    },
                    false => resize.command(guest.id, expected),
                }
            }
            _ => {
                // This spare volume is in `default`.
                let foreign = self.random.one_in(4).then(|| VolumeAttachment {
                    id: "root".into(),
                    volume: VolumeId::from_bytes([4; 16]),
                    read_only: false,
                });
                let template = GuestTemplate {
                    vcpus: size as u32,
                    memory_bytes: GIB,
                    volumes: Vec::from_iter(foreign),
                    networks: Vec::new(),
                    slots: Default::default(),
                    hardware: HardwareOptions {
                        hot_plug: true,
                        ..HardwareOptions::default()
                    },
                    ..guest.template.clone()
                };
                let mut new = new_guest(id, name, template);
                if self.truth.network(NAT).is_some() {
                    let [.., high, low] = (self.requests + 2).to_be_bytes();
                    new.template.networks.push(NetworkAttachment {
                        id: "net0".into(),
                        network: NAT,
                        mac: [0x52, 0x54, 0x67, 0x77, high, low],
                        filter: NicFilter {
                            anti_spoofing: true,
                            host_isolation: true,
                        },
                    });
                    new.details.address = (size < 3).then(|| [192, 0, 2, size as u8 - 1].into());
                }
                GuestCommand::Create(Box::new(new))
            }
        })
    }

    /// Counts the state's response to a command of the member.
    pub(super) fn count_member(&mut self, command: &Command, response: &Response) {
        let what = match (response, command) {
            (Response::Refused(error), _)
                if ["LAN addresses", "in use by another VM"]
                    .iter()
                    .any(|text| error.message.contains(text)) =>
            {
                "requests for an address that is not available"
            }
            (Response::Refused(error), _) if error.code() == ErrorCode::QuotaExceeded => {
                "requests above the quota"
            }
            (Response::Refused(error), _) if error.message.contains("the VM's project") => {
                "requests for another project's volume"
            }
            (Response::Refused(_), _) => return,
            (_, Command::Guest(GuestCommand::Create(_))) => "VMs that a member has created",
            (
                _,
                Command::Guest(
                    GuestCommand::Update { .. }
                    | GuestCommand::Configure { .. }
                    | GuestCommand::Control { .. },
                ),
            ) => "VMs that a member has changed",
            _ => return,
        };
        self.count(what);
    }
}
