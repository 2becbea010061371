//! Creates the description of a new guest, and chooses the node for a guest.

use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::plan::rebalance::{Loads, make_room};
use godwit_control_plane::scheduler::{Demand, Inventory, Purpose, Scheduler, Space, explain};
use godwit_control_plane::state::State;
use godwit_proto::api::{Boot, CreateGuest, Disk, Failover, NewDisk, labels};
use godwit_proto::cluster::{
    AccessRole, AddressRange, FeatureLevel, Guest, GuestDetails, GuestOptions, GuestTemplate,
    GuestTuning, NewGuest, Owner, Volume, VolumeAttachment,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::{Queues, Slots};
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::{HugePages, Kernel};
use godwit_proto::hardware::HardwareOptions;
use godwit_proto::id::{GuestId, NodeId, VolumeId};
use godwit_proto::settings::GuestConfig;
use tokio::sync::{Mutex, MutexGuard};

use super::service::Api;
use super::view::{named_guest, named_node};
use super::{find, new_hardware, nics};
use crate::access::Scoped;

const MIB: u64 = 1 << 20;
/// The least memory of a guest with firmware, bytes.
const LEAST_WITH_FIRMWARE: u64 = 128 * MIB;
/// How long a request waits for its turn. Then it chooses anyway: an uneven spread is better than a refusal.
const LONGEST_WAIT_FOR_TURN: Duration = Duration::from_secs(5);

/// Lets the requests of this node choose nodes one after the other. The scheduler is pure, so requests that
/// saw the same state would all choose the same node.
#[derive(Clone)]
pub(super) struct Turns {
    turn: Arc<Mutex<()>>,
    longest_wait: Duration,
}

impl Default for Turns {
    fn default() -> Self {
        Self {
            turn: Arc::default(),
            longest_wait: LONGEST_WAIT_FOR_TURN,
        }
    }
}

impl Turns {
    /// Waits for the turn, which is to be held until the choice is committed. A request that has `named` its node needs none.
    pub(super) async fn wait(&self, named: Option<&str>) -> Option<MutexGuard<'_, ()>> {
        if named.is_some() {
            return None;
        }
        let turn = tokio::time::timeout(self.longest_wait, self.turn.lock());
        turn.await.ok()
    }
}

/// The node for a guest: the one that is `named`, or the best one. Only the ports of a named node are checked here, and
/// everything else when the command is applied.
pub(super) fn node(
    state: &State,
    guest: &Guest,
    purpose: Purpose,
    named: Option<&str>,
) -> Result<NodeId, CodedError> {
    if let Some(name) = named {
        let node = find::node(state, name)?;
        let checked = match node.is_witness() {
            // Otherwise a later check, such as that of free space, could hide the real reason.
            true => state.check_fits(guest, node.id, purpose),
            false => state.check_ports(guest, node.id, purpose),
        };
        return checked
            .map(|()| node.id)
            .map_err(|refusal| refusal.to_coded_error());
    }
    let best = best(state, state.inventory(), guest, purpose);
    best.map_err(|error| {
        if purpose == Purpose::Start {
            with_room(state, guest, error)
        } else {
            error
        }
    })
}

/// Adds the migrations after which a VM would fit to the error of its start.
fn with_room(state: &State, guest: &Guest, mut error: CodedError) -> CodedError {
    if error.code() != ErrorCode::Unschedulable {
        return error;
    }
    let moves = make_room(state, (&Space::default(), &Loads::default()), guest, None);
    let Some(first) = moves.first() else {
        return error;
    };
    let name = |node| named_node(state, node).name;
    let each: Vec<String> = moves
        .iter()
        .map(|one| {
            format!(
                "{} to {}",
                named_guest(state, one.guest).name,
                name(one.target)
            )
        })
        .collect();
    let room = format!(
        "it would fit on {} after migrating {}: add --make-room to do that",
        name(first.source),
        each.join(", ")
    );
    error.fix = Some(
        error
            .fix
            .map_or_else(|| room.clone(), |fix| format!("{room}; otherwise, {fix}")),
    );
    error
}

/// As [`node`], for a migration: the node must also have `space` for the volumes that are copied.
pub(super) fn target(
    state: &State,
    space: &Space,
    guest: &Guest,
    named: Option<&str>,
) -> Result<NodeId, CodedError> {
    let Some(name) = named else {
        return best(state, &space.inventory(state), guest, Purpose::Move);
    };
    let target = node(state, guest, Purpose::Move, Some(name))?;
    space.check(state, guest, target)?;
    Ok(target)
}

/// Whether some node could start `guest` with `template`, once it has stopped.
pub(super) fn could_start(state: &State, guest: &Guest, template: &GuestTemplate) -> bool {
    let mut inventory = state.inventory().clone();
    inventory.remove_guest(guest);
    let mut stopped = guest.clone();
    stopped.template = template.clone();
    stopped.ownership.owner = Owner::Nobody;
    stopped.controls.change = None;
    let demand = Demand::new(state, &inventory, &stopped, Purpose::Start);
    Scheduler::new().choose(&inventory, &demand).is_some()
}

fn best(
    state: &State,
    inventory: &Inventory,
    guest: &Guest,
    purpose: Purpose,
) -> Result<NodeId, CodedError> {
    let demand = Demand::new(state, inventory, guest, purpose);
    let chosen = Scheduler::new().choose(inventory, &demand);
    chosen.ok_or_else(|| {
        let explanation = explain(state, inventory, guest, purpose);
        explanation.to_error().unwrap_or_else(|| {
            let message = format!("no node can run VM {}", guest.meta.name);
            CodedError::new(ErrorCode::Unschedulable, message)
        })
    })
}

/// The purpose for which the guest needs a node in its present state.
pub(super) const fn purpose(guest: &Guest) -> Purpose {
    match guest.ownership.owner {
        Owner::Nobody => Purpose::Start,
        Owner::Node { .. } | Owner::Moving(_) => Purpose::Move,
    }
}

/// Converts a request for a new guest, and finds the objects that it names.
pub(super) fn new_guest(
    state: &Scoped<'_>,
    request: &CreateGuest,
    id: GuestId,
) -> Result<NewGuest, CodedError> {
    new_guest_with(state, request, id, |name| {
        Ok(state.resolve::<Volume>(name)?.id)
    })
}

/// As [`new_guest`], with the function that finds a volume.
pub(super) fn new_guest_with(
    state: &Scoped<'_>,
    request: &CreateGuest,
    id: GuestId,
    volume: impl Fn(&str) -> Result<VolumeId, CodedError>,
) -> Result<NewGuest, CodedError> {
    let disks = (0..).zip(&request.disks);
    let firmware = request.firmware.as_deref().map(Firmware::from);
    let mut node_selector = request.node_selector.clone();
    if let Some((key, value)) = firmware.as_ref().and_then(Firmware::node_label) {
        node_selector.insert(key.into(), value.into());
    }
    let mut networks = Vec::new();
    for (index, card) in (0..).zip(&request.networks) {
        networks.push(nics::attach(state, index, card, &networks)?);
    }
    let (own_labels, options) = GuestOptions::split(labels(&request.labels));
    let mut new = NewGuest {
        id,
        name: request.name.clone(),
        labels: own_labels,
        options,
        template: GuestTemplate {
            vcpus: request.vcpus,
            memory_bytes: request.memory_bytes,
            huge_pages: match request.huge_pages {
                Some(kind) => kind.into(),
                // Older daemons leave transparent huge pages out of a VM's memory limit, and would kill the VM.
                None if state.feature_level() < FeatureLevel::COMMITTED => HugePages::None,
                None => HugePages::Transparent,
            },
            cpu: request.cpu.into(),
            boot: match firmware {
                None => request.boot.clone().into(),
                Some(_) => Boot::default().into(),
            },
            firmware,
            volumes: disks
                .map(|(index, disk)| disk_of(index, disk, &volume))
                .collect::<Result<_, _>>()?,
            networks,
            rng: request.rng,
            guest_agent: request.guest_agent,
            node_selector: labels(&node_selector),
            slots: Slots::default(),
            queues: match request.queues {
                Some(count) => Queues::requested(count),
                None if state.feature_level() >= FeatureLevel::COMMITTED => Queues::PerVcpu,
                None => Queues::default(),
            },
            hardware: HardwareOptions::default(),
        },
        failover: request.failover.into(),
        tuning: request.tuning.over(GuestTuning {
            wants_standby: request.standby && request.failover != Failover::Never,
            ..GuestTuning::default()
        }),
        details: GuestDetails::default(),
    };
    new_hardware::choose(state, request, &mut new.template)?;
    if !request.settings.is_empty() {
        let mut config = GuestConfig::of_new(&new);
        config.apply(&request.settings.0)?;
        // The disks keep their slots in another order.
        let devices = new.template.devices().unwrap_or_default();
        let slots = config.template.device_set().change(&devices, &[]);
        config.template.slots =
            slots.map_err(|error| CodedError::from_error(ErrorCode::RequestInvalid, &error))?;
        (new.template, new.tuning, new.details) = (config.template, config.tuning, config.details);
    }
    Ok(new)
}

/// Rejects a new LAN address that another machine uses. The VM's node keeps checking that.
pub(super) async fn address_is_free(
    api: &Api,
    address: Option<std::net::Ipv4Addr>,
) -> Result<(), CodedError> {
    // No probe is sent for an address that the cluster would reject, so a member cannot scan the LAN.
    let may_assign = |address: &_| {
        api.look(|state| {
            let range: AddressRange = state.settings().address_range.parse().unwrap_or_default();
            range.contains(*address) || range.is_empty() && !state.access.is_member()
        })
    };
    let Some(address) = address.filter(may_assign) else {
        return Ok(());
    };
    if let Some(mac) = api.cluster.address_user(address).await {
        let text = format!(
            "address {address} is in use by the machine {} on the LAN",
            crate::view::mac(mac)
        );
        return Err(CodedError::new(ErrorCode::RequestInvalid, text)
            .with_fix("choose another address, or take it from that machine"));
    }
    // It names the host's interfaces, which a member neither sees nor changes.
    if !api.access.is_member()
        && let Some(warning) = api.cluster.address_warning(address).await
    {
        api.access.warn(warning);
    }
    Ok(())
}

/// Checks what the guest boots: its files with [`path`], and whether the parts fit each other.
pub(super) async fn boot(api: &Api, request: &CreateGuest) -> Result<(), CodedError> {
    let boot = &request.boot;
    if let Some(firmware) = &request.firmware {
        if *boot != Boot::default() {
            let text =
                "firmware and boot are mutually exclusive: firmware boots from the VM's disks";
            let error = CodedError::new(ErrorCode::RequestInvalid, text);
            return Err(error.with_fix("omit one of them, or make the firmware empty"));
        }
        check_firmware_memory(request.memory_bytes)?;
        if let Firmware::File(file) = firmware.as_str().into() {
            path(api, "firmware", &file).await?;
        }
    }
    for (field, file) in [("boot.kernel", &boot.kernel), ("boot.initrd", &boot.initrd)] {
        if let Some(file) = file
            && !(field == "boot.kernel" && file == Kernel::FIRST_DISK)
        {
            path(api, field, file).await?;
        }
    }
    Ok(())
}

/// The smallest memory size from `bytes` upward with which firmware boots.
pub(super) fn firmware_memory(bytes: u64) -> u64 {
    let bytes = bytes.max(LEAST_WITH_FIRMWARE);
    bytes.checked_next_multiple_of(MIB).unwrap_or(bytes)
}

/// Rejects a new memory size for a VM whose next start uses `template`.
pub(super) fn check_new_memory(template: &GuestTemplate, bytes: u64) -> Result<(), CodedError> {
    template
        .firmware
        .as_ref()
        .map_or(Ok(()), |_| check_firmware_memory(bytes))
}

pub(super) fn check_firmware_memory(bytes: u64) -> Result<(), CodedError> {
    if firmware_memory(bytes) == bytes {
        return Ok(());
    }
    let text = "with firmware, memory_bytes must be a multiple of 1 MiB and at least 128 MiB";
    Err(CodedError::new(ErrorCode::RequestInvalid, text).with_fix("give the VM more memory"))
}

/// Refuses a relative path, which would differ between nodes, and a path from which guests may not use files according to
/// this node. Each node checks the path again before it uses it.
pub(super) async fn path(api: &Api, field: &str, path: &str) -> Result<(), CodedError> {
    // The answer would tell which files the host has.
    api.access
        .require("using a file of the host", AccessRole::Operator, None)?;
    if !path.starts_with('/') {
        let message = format!("{field} must be an absolute path");
        return Err(CodedError::new(ErrorCode::RequestInvalid, message));
    }
    let allowed = api.cluster.allows(path.into()).await;
    allowed.map(drop).map_err(|mut error| {
        error.message = format!("{field}: {}", error.message);
        error
    })
}

fn disk_of(
    index: u32,
    disk: &NewDisk,
    volume: impl Fn(&str) -> Result<VolumeId, CodedError>,
) -> Result<VolumeAttachment, CodedError> {
    let kind = if disk.cdrom { Disk::CDROM } else { "disk" };
    let id = disk.id.clone().unwrap_or_else(|| format!("{kind}{index}"));
    if disk.cdrom && !Disk::is_cdrom(&id) {
        let text =
            format!("disks[{index}].id of a CD-ROM must be cdrom followed by a number, not {id:?}");
        let error = CodedError::new(ErrorCode::RequestInvalid, text);
        return Err(error.with_fix("omit the ID"));
    }
    Ok(VolumeAttachment {
        id,
        volume: volume(&disk.volume)?,
        read_only: disk.read_only || disk.cdrom,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_that_keeps_its_turn_delays_others_only_for_a_while() {
        let turns = Turns {
            longest_wait: Duration::from_millis(10),
            ..Turns::default()
        };
        assert!(turns.wait(Some("alpha")).await.is_none());
        let kept = turns.wait(None).await;
        assert!(kept.is_some());
        assert!(turns.wait(None).await.is_none());
        drop(kept);
        assert!(turns.wait(None).await.is_some());
    }
}
