//! Derives the desired state of one node from the cluster's state.

use godwit_proto::cluster::{
    ChangeStatus, CpuChoice, DesiredControls, DesiredGuest, DesiredState, DesiredVolume,
    FailoverPolicy, Guest, GuestMachine, LeaseState, MachineCpu, MachineDisk, MachineNet, Move,
    Owner, PoolKind, ResourceLimits, Role, RunIntent, Volume,
};
use godwit_proto::hardware::HardwareOptions;
use godwit_proto::id::{Epoch, NodeId, VmGenerationId};
use xxhash_rust::xxh3::xxh3_128;

use crate::state::State;

/// The desired state of `node`, as of the state's revision.
#[must_use]
pub fn desired(state: &State, node: NodeId) -> DesiredState {
    let held = state.lease(node);
    let held = held.filter(|lease| lease.state == LeaseState::Held);
    let mut guests: Vec<_> = state
        .guests_on(node)
        .chain(state.standbys_on(node))
        .collect();
    guests.sort_by_key(|guest| guest.id);
    DesiredState {
        node,
        revision: state.revision(),
        incarnation: held.map(|lease| lease.incarnation),
        lease: state.settings().lease,
        ha_pause: state.ha_pause().and_then(|pause| pause.extension()),
        guests: guests
            .into_iter()
            .flat_map(|guest| {
                roles(state, node, guest).map(move |role| desired_guest(state, guest, role))
            })
            .collect(),
        serves: state.served_by(node).map(|found| found.id).collect(),
        volumes: state
            .volumes()
            .filter_map(|volume| desired_volume(state, node, volume))
            .collect(),
    }
}

fn desired_volume(state: &State, node: NodeId, volume: &Volume) -> Option<DesiredVolume> {
    let replication = volume.mirrored()?;
    let own = replication
        .replicas
        .iter()
        .chain(&replication.removed)
        .filter(|replica| replica.node == node);
    let pools: Vec<_> = own
        .filter_map(|replica| state.pool(replica.pool).cloned())
        .collect();
    if pools.is_empty() {
        return None;
    }
    let guest = volume.attached.and_then(|guest| state.guest(guest));
    Some(DesiredVolume {
        volume: volume.clone(),
        pools,
        resync_rate: match guest.and_then(|guest| state.migration_of(guest)) {
            Some(migration) => state.disk_copy_rate(migration),
            None => state
                .prepared_copy_rate(volume)
                .or(Some(state.settings().replication.resync_rate).filter(|rate| *rate > 0)),
        },
        may_erase: volume.erasing || state.is_primary_working(replication),
    })
}

fn desired_guest(state: &State, guest: &Guest, (epoch, role): (Epoch, Role)) -> DesiredGuest {
    let is_migrating = matches!(&role, Role::Source(found) | Role::Target(found) if found.token.is_some())
        || state.follows(guest.id).is_some();
    // A migration in progress or a standby has the highest epoch.
    let aborted = match guest.ownership.owner {
        Owner::Moving(handoff) => Epoch::new(handoff.successor.get().saturating_sub(1)),
        _ if guest.standby().is_some() => {
            Epoch::new(guest.ownership.highest.get().saturating_sub(1))
        }
        _ => guest.ownership.highest,
    };
    let leased = guest.failover != FailoverPolicy::Never;
    let machine = machine(state, guest);
    let mut shared = machine
        .disks
        .iter()
        .filter(|disk| disk.shared && !disk.is_presented());
    DesiredGuest {
        id: guest.id,
        name: guest.meta.name.clone(),
        generation: guest.meta.generation,
        epoch,
        revives: revivable(state, guest),
        role,
        intent: if guest.controls.is_rebooting {
            RunIntent::Stopped
        } else {
            guest.intent
        },
        leased,
        // Independent of the current policy: the previous owner may still hold that lease.
        lease_pool: shared.next().map(|disk| disk.pool.clone()),
        observed: guest.observed.state.clone(),
        observed_generation: guest.observed.generation,
        machine,
        limits: ResourceLimits {
            // The limit covers the whole process, and would starve a migration, prolong its downtime and delay post-copy.
            cpu_permille: if is_migrating {
                0
            } else {
                guest.tuning.limits.cpu_permille
            },
            // So would a low weight on a busy host.
            cpu_weight: match guest.tuning.limits.cpu_weight {
                ..ResourceLimits::DEFAULT_CPU_WEIGHT if is_migrating => 0,
                weight => weight,
            },
            ..guest.tuning.limits
        },
        aborted: Some(aborted).filter(|aborted| *aborted > epoch),
        controls: DesiredControls {
            is_paused: guest.controls.is_paused,
            target: state.hardware_target(guest).filter(|_| {
                guest.controls.change.as_ref().is_some_and(|change| {
                    matches!(
                        change.status,
                        ChangeStatus::Applying | ChangeStatus::AwaitsGuest(_)
                    )
                })
            }),
            is_changing: guest.controls.is_changing(),
            standby: guest.controls.standby.current.clone(),
            exits_on_reset: guest.controls.rescue.is_some(),
        },
    }
}

/// The epoch of the memory that may continue. The log also records one when the target of an open handover is removed by
/// force, but that target never said that it did not run the VM: the old memory may no longer match the disks.
fn revivable(state: &State, guest: &Guest) -> Option<Epoch> {
    let epoch = guest.ownership.revives?;
    let from_epoch = state.migrations();
    let from_epoch = from_epoch.filter(|found| found.guest == guest.id && found.epoch == epoch);
    let last = from_epoch.max_by_key(|found| found.successor)?;
    state.node(last.target).map(|_| epoch)
}

/// A node has two roles for a VM that migrates in place.
fn roles(
    state: &State,
    node: NodeId,
    guest: &Guest,
) -> impl Iterator<Item = (Epoch, Role)> + use<> {
    let roles = match guest.ownership.owner {
        Owner::Node { node: owner, epoch } if owner == node => [Some((epoch, Role::Owner)), None],
        Owner::Node { .. } | Owner::Nobody => {
            let standby = guest.standby().filter(|standby| standby.node == node);
            [standby.map(|standby| (standby.epoch, Role::Standby)), None]
        }
        Owner::Moving(handoff) => {
            let migration = state.migration(handoff.migration);
            let with = |peer, peer_epoch| Move {
                migration: handoff.migration,
                peer,
                peer_epoch,
                window: handoff.window,
                token: migration.and_then(|migration| migration.token.clone()),
            };
            // The target's process would give up waiting while large disks are copied.
            let is_target = node == handoff.target
                && !migration.is_some_and(|migration| state.is_copying_disks(migration));
            [
                (node == handoff.source).then(|| {
                    (
                        handoff.epoch,
                        Role::Source(with(handoff.target, handoff.successor)),
                    )
                }),
                is_target.then(|| {
                    (
                        handoff.successor,
                        Role::Target(with(handoff.source, handoff.epoch)),
                    )
                }),
            ]
        }
    };
    roles.into_iter().flatten()
}

/// The hardware of a guest, with all references resolved. They always resolve: the state refuses
/// templates that refer to missing objects, and keeps objects that guests use.
#[must_use]
pub fn machine(state: &State, guest: &Guest) -> GuestMachine {
    let template = &guest.template;
    let disks = template.volumes.iter().filter_map(|attachment| {
        let volume = state.volume(attachment.volume)?;
        let pool = state.pool(volume.pool)?;
        Some(MachineDisk {
            id: attachment.id.clone(),
            volume: volume.id,
            pool: match volume.backup {
                Some(_) => godwit_proto::cluster::BackupDisk::POOL_PATH.into(),
                None => pool.path.clone(),
            },
            shared: pool.kind != PoolKind::Local || volume.backup.is_some(),
            size_bytes: volume.size_bytes,
            read_only: attachment.read_only,
        })
    });
    let nets = template.networks.iter().filter_map(|attachment| {
        let network = state.network(attachment.network)?;
        Some(MachineNet {
            id: attachment.id.clone(),
            bridge: network.bridge.clone(),
            mac: attachment.mac,
            filter: attachment.filter,
            subnet: network.subnet.clone(),
            vlan: network.vlan,
        })
    });
    let promised = guest.baseline.and_then(|id| state.baseline(id));
    GuestMachine {
        vcpus: template.vcpus,
        memory_bytes: template.memory_bytes,
        huge_pages: template.huge_pages,
        cpu: match (promised, template.cpu) {
            (Some(baseline), _) => MachineCpu::Features(
                baseline.features.clone(),
                guest.boot_cpu.and_then(|cpu| cpu.arch_capabilities),
            ),
            (None, CpuChoice::Level(level)) => MachineCpu::Level(level),
            (None, CpuChoice::Cluster | CpuChoice::Host) => MachineCpu::Host,
        },
        boot: template.boot.clone(),
        firmware: template.firmware.clone(),
        disks: disks.collect(),
        nets: nets.collect(),
        rng: template.rng,
        guest_agent: template.guest_agent,
        slots: template.slots.clone(),
        queues: template.queues,
        hardware: HardwareOptions {
            generation_id: template.hardware.pc.is_pc().then(|| generation_id(guest)),
            ..template.hardware
        },
    }
}

/// A clone or a restored backup is a new VM. The result must be the same in every release.
fn generation_id(guest: &Guest) -> VmGenerationId {
    let rollback = guest
        .controls
        .last_rollback
        .map_or([0; 16], |job| *job.as_bytes());
    let digest = xxh3_128([*guest.id.as_bytes(), rollback].as_flattened());
    VmGenerationId::from_bytes(digest.to_le_bytes())
}
