//! The network cards of this node's guests. Each has a tap on the bridge of its network.
//!
//! The daemon creates the taps, because it has the privilege, and passes their queues to the guest's process before the
//! guest starts. It never removes a tap: a tap disappears with its process, even if that is
//! killed while no daemon runs. A bridge that is created again gets its taps back. Each epoch of a guest has its own
//! taps, so that the source and the target of a migration can be on one host.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;

use data_encoding::BASE32_NOPAD;
use godwit_control_plane::agent::Launch;
use godwit_network::{BRIDGE, Range, tap_filter};
use godwit_proto::cluster::{GuestMachine, MachineNet};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::NetSpec;
use godwit_proto::id::{Epoch, GuestId};
use godwit_proto::process::NetOverride;
use godwit_vmm::devices::virtio::net::{ETHERNET_MTU, NetConfig, make_tap, mtu_of};
use godwit_vmm::guest::TapQueues;
use ring::digest::{SHA256, digest};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::firewall::{Firewall, TapOwner};
use godwit_guest::guest_process::client::Client;

pub(crate) use godwit_vmm::devices::virtio::net::{has_bridge, may_make_taps, replug_tap};

/// The prefix of all taps' names.
const PREFIX: &str = "gw";
/// Bytes of a hash that are 13 letters in base 32: with the prefix, the longest name of an interface.
const HASH_BYTES: usize = 8;
/// More frames than the queue of a tap holds.
const QUEUE_FRAMES: usize = 1024;

/// The specification of a guest's cards in this epoch, for its process.
pub(super) fn specs(guest: GuestId, epoch: Epoch, machine: &GuestMachine) -> Vec<NetSpec> {
    specs_of(
        guest,
        epoch,
        &machine.nets,
        machine.hardware.headroom.is_some(),
    )
}

fn specs_of(guest: GuestId, epoch: Epoch, nets: &[MachineNet], has_hot_plug: bool) -> Vec<NetSpec> {
    let cards = (0_u32..).zip(nets).map(|(card, net)| NetSpec {
        id: net.id.clone(),
        tap: match has_hot_plug {
            // Its position changes when another NIC is removed.
            true => tap_name(guest, epoch, net.id.as_bytes()),
            false => tap_name(guest, epoch, &card.to_le_bytes()),
        },
        mac: Some(net.mac),
        queue_pairs: 1,
        offload: true,
    });
    cards.collect()
}

/// The MTUs of the networks of `nets` in bytes, by the IDs of the NICs.
pub(super) fn mtus(nets: &[MachineNet], firewall: &Firewall) -> BTreeMap<String, u16> {
    let mtus = nets.iter().map(|net| {
        let mtu = match net.bridge == BRIDGE {
            true => firewall.nat_mtu(net),
            // A missing bridge is reported when the tap is created.
            false => mtu_of(&net.bridge).unwrap_or(ETHERNET_MTU),
        };
        (net.id.clone(), mtu)
    });
    mtus.collect()
}

/// The changes to the cards of a guest that arrives from another host.
pub(super) fn overrides(specs: &[NetSpec]) -> Vec<NetOverride> {
    let changes = specs.iter().map(|spec| NetOverride {
        id: spec.id.clone(),
        tap: spec.tap.clone(),
    });
    changes.collect()
}

/// Creates the taps of `specs`, each on the bridge of its card in `launch`, and passes them to the guest's process before
/// the guest starts.
///
/// # Errors
/// A bridge is missing, this daemon lacks the privilege, a name is taken, or the process refuses the taps. Taps that
/// were created disappear with the process.
pub(super) fn plug(
    client: &mut Client,
    specs: &[NetSpec],
    launch: &Launch,
    firewall: &Firewall,
) -> Result<(), CodedError> {
    let owner = TapOwner {
        firewall,
        guest: launch.guest,
        epoch: Some(launch.epoch),
        name: &launch.name,
    };
    // Hand over an empty list as well: then the process opens no tap, whatever the offer of a migration says.
    let taps = make_taps(specs, &launch.machine.nets, owner)?;
    client.hand_taps(&taps).map_err(|error| error.coded())
}

/// Puts the taps of a guest's process, which were created for `epoch`, back on bridges that were created again.
pub(super) fn replug(guest: GuestId, epoch: Epoch, machine: &GuestMachine, firewall: &Firewall) {
    for (spec, net) in specs(guest, epoch, machine).iter().zip(&machine.nets) {
        // For the taps of an earlier daemon.
        firewall.addresses.watch(guest, &spec.tap, net);
        match replug_tap(&spec.tap, &net.bridge) {
            Ok(true) => {
                if net.bridge == BRIDGE {
                    let _ = tap_filter::allow_any_mtu(&spec.tap);
                }
                tracing::info!(
                    tap = spec.tap,
                    bridge = net.bridge,
                    "reattached a VM's tap device to its recreated bridge"
                );
            }
            Ok(false) => {}
            Err(error) => {
                tracing::debug!(%error, tap = spec.tap, "cannot put a guest's tap back on its bridge");
            }
        }
    }
}

/// Creates the taps, and returns their queues by card.
fn make_taps(
    specs: &[NetSpec],
    nets: &[MachineNet],
    owner: TapOwner<'_>,
) -> Result<TapQueues, CodedError> {
    let taps = specs
        .iter()
        .zip(nets)
        .map(|(spec, net)| Ok((spec.id.clone(), make_queues(spec, net, nets, owner)?)));
    taps.collect()
}

/// Creates the tap of `net`, which is one of `all` NICs of a VM.
pub(super) fn make_queues(
    spec: &NetSpec,
    net: &MachineNet,
    all: &[MachineNet],
    owner: TapOwner<'_>,
) -> Result<Vec<File>, CodedError> {
    let config = NetConfig {
        id: spec.id.clone(),
        tap: spec.tap.clone(),
        mac: spec.mac,
        queue_pairs: spec.queue_pairs,
        offload: spec.offload,
        mtu: None,
    };
    let queues = make_tap(&config, &net.bridge).map_err(|error| {
        let error = CodedError::from_error(ErrorCode::Tap, &error);
        CodedError::new(ErrorCode::Tap, format!("NIC {}: {error}", spec.id))
    })?;
    filter(&spec.tap, net, all)?;
    owner.firewall.addresses.update();
    owner.firewall.addresses.watch(owner.guest, &spec.tap, net);
    if owner.restrict(&spec.tap, net)? {
        queues.iter().for_each(discard_frames);
    }
    Ok(queues)
}

/// Discards what the bridge has flooded to a tap before it had its filters.
fn discard_frames(mut queue: &File) {
    for _ in 0..QUEUE_FRAMES {
        let ready = poll(
            &mut [PollFd::new(queue, PollFlags::IN)],
            Some(&Timespec {
                tv_sec: 0,
                tv_nsec: 0,
            }),
        );
        // A short read consumes the whole frame.
        if ready != Ok(1) || !matches!(queue.read(&mut [0; 64]), Ok(1..)) {
            return;
        }
    }
}

/// Applies a NIC's restrictions to its tap, in place of earlier ones.
pub(super) fn filter(tap: &str, net: &MachineNet, all: &[MachineNet]) -> Result<(), CodedError> {
    let failed = |what: &str, error: std::io::Error| {
        let text = format!("NIC {}: cannot enable {what}: {error}", net.id);
        CodedError::new(ErrorCode::Tap, text)
    };
    if net.filter.host_isolation {
        tap_filter::isolate_from_host(tap).map_err(|error| failed("host isolation", error))?;
    }
    if net.filter.anti_spoofing {
        let range = Range::from_stored(net.subnet.as_deref());
        // A guest with two NICs in one subnet sends from both addresses through one of them.
        let on_nat = all.iter().filter(|other| {
            other.bridge == BRIDGE && net.bridge == BRIDGE && other.subnet == net.subnet
        });
        let addresses: Vec<_> = on_nat
            .filter_map(|nic| godwit_network::address(range, nic.mac))
            .collect();
        tap_filter::prevent_spoofing(tap, net.mac, &addresses).map_err(|error| {
            failed("anti-spoofing", error).with_fix(format!(
                "load the kernel modules sch_ingress and cls_bpf on the node, or use `godwit vm set VM --nic {},anti-spoofing=off`",
                net.id
            ))
        })?;
    }
    Ok(())
}

/// The name of a tap, unique for each card of each epoch.
fn tap_name(guest: GuestId, epoch: Epoch, card: &[u8]) -> String {
    let mut bytes = guest.as_bytes().to_vec();
    bytes.extend(epoch.get().to_le_bytes());
    bytes.extend(card);
    let hash = digest(&SHA256, &bytes);
    let hash = BASE32_NOPAD.encode(&hash.as_ref()[..HASH_BYTES]);
    format!("{PREFIX}{}", hash.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn card(id: &str) -> MachineNet {
        crate::fixtures::nic(id, "br-not-there", [0x52, 0, 0, 0, 0, 1])
    }

    #[test]
    fn every_card_of_every_epoch_has_a_tap_of_its_own_with_a_name_that_fits() {
        let mut names = BTreeSet::new();
        for guest in [1, 2] {
            for epoch in 1..=50 {
                let cards = [card("a"), card("b")];
                let (guest, epoch) = (GuestId::from_bytes([guest; 16]), Epoch::new(epoch));
                let (fixed, plugged) = (
                    specs_of(guest, epoch, &cards, false),
                    specs_of(guest, epoch, &cards, true),
                );
                assert_eq!(fixed, specs_of(guest, epoch, &cards, false));
                assert_eq!(plugged[1..], specs_of(guest, epoch, &cards[1..], true));
                names.extend(fixed.into_iter().chain(plugged).map(|spec| spec.tap));
            }
        }
        assert_eq!(names.len(), 400);
        for name in names {
            assert_eq!(name.len(), 15);
            assert!(
                name.bytes()
                    .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
            );
        }
    }

    #[test]
    fn a_bridge_that_is_missing_is_told_with_its_card_and_what_to_do() {
        let cards = [card("lan")];
        let specs = specs_of(GuestId::from_bytes([1; 16]), Epoch::new(1), &cards, false);
        let owner = TapOwner {
            firewall: &Firewall::default(),
            guest: GuestId::from_bytes([1; 16]),
            name: "web",
            epoch: None,
        };
        let error = make_taps(&specs, &cards, owner).unwrap_err();
        assert_eq!(error.code(), ErrorCode::Tap);
        let text = error.to_string();
        for part in ["NIC lan", "br-not-there", "ip link add"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
