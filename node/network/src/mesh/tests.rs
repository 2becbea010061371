//! Hostile frames from VMs and from other nodes. In these tests VM 6 is the only VM on node 1, and VM 5 runs on node 2.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::forwarding::Outgoing;
use super::forwarding::tests::{OUTSIDE, both, card, host, id, ipv6, places};
use super::frame::tests::{about, ask, behind, icmpv6};
use super::frame::{Content, Frame, HEADER, Mac};
use super::{Mesh, lock};
use crate::addresses::{Range, prefix6};
use crate::mutation;
use crate::nat::host_mac;

const GROUP: Mac = [0x33, 0x33, 0xff, 0, 0, 5];
const LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 5);

/// Frames that VM 6 may send to VM 5.
fn frames_between_vms() -> Vec<Vec<u8>> {
    let ((five, at5), (six, at6)) = (card(5), card(6));
    let addresses = (ipv6(at6), ipv6(at5));
    let mut frames = Vec::from(both((five, six), (at6, 1000), (at5, 80)));
    frames.push(about((GROUP, six), addresses, true, LINK_LOCAL));
    let advertisement = about((five, six), addresses, false, ipv6(at6));
    frames.push(behind(&advertisement, 60));
    frames
}

/// Whether every address that the frame's sender uses or claims belongs to `vm`, or is shared by all VMs.
fn uses_only_addresses_of(frame: &Frame, vm: Ipv4Addr) -> bool {
    let is_allowed = |address: IpAddr| match address {
        IpAddr::V4(address) => address == vm,
        IpAddr::V6(address) => {
            address.segments()[..4] == prefix6(vm).segments()[..4]
                || Range::DEFAULT.is_shared(address)
        }
    };
    match frame.content {
        Content::Packet(packet) => {
            is_allowed(packet.source) && packet.claimed.is_none_or(is_allowed)
        }
        Content::Solicitation { sender, .. } => is_allowed(sender),
        Content::ArpReply(_) | Content::RouterSolicitation => false,
    }
}

#[test]
fn mutated_frames_leave_a_node_only_with_their_vm_s_addresses() {
    let here = places(1);
    let ((_, at5), (six, at6)) = (card(5), card(6));
    let gateway = host_mac(Range::DEFAULT.gateway());
    let (from, to) = (ipv6(at6), ipv6(at5));
    let mut samples = frames_between_vms();
    samples.push(ask(six, at6.into(), at5.into()));
    samples.push(about((GROUP, six), (from, to), true, to));
    // A router solicitation.
    samples.push(icmpv6((GROUP, six), from, to, &[133, 0, 0, 0, 0, 0, 0, 0]));
    mutation::run(&samples, 10_000, |bytes| {
        let mut forwarded = bytes.to_vec();
        let outgoing = here.outgoing(&mut forwarded);
        let Some(frame) = Frame::parse(bytes) else {
            assert_eq!(outgoing, Outgoing::Nothing);
            return false;
        };
        match outgoing {
            Outgoing::Nothing => return false,
            Outgoing::Advertise(mac) => assert_eq!(mac, six),
            Outgoing::Answer(reply) => {
                assert_eq!(reply[HEADER..HEADER + 6], frame.source);
                // An ARP reply, or a neighbor advertisement.
                let is_ndp = reply.len() == HEADER + 86 && Frame::parse(&reply).is_some();
                assert!(reply.len() == HEADER + 42 || is_ndp, "{reply:02x?}");
            }
            Outgoing::Send(nodes) | Outgoing::SendHome(_, nodes) => {
                assert!(!nodes.contains(&id(1)));
                let is_from_vm = frame.source == six && uses_only_addresses_of(&frame, at6);
                assert!(is_from_vm || frame.source == gateway, "{frame:?}");
                assert_eq!(Frame::parse(&forwarded).unwrap().content, frame.content);
            }
        }
        true
    });
}

#[test]
fn mutated_frames_from_a_node_never_impersonate_other_nodes_vms() {
    let there = places(2);
    let ((five, at5), (six, at6), (_, at7)) = (card(5), card(6), card(7));
    let (one, _) = host(1);
    let mut samples = frames_between_vms();
    samples.extend(both((five, one), OUTSIDE, (at5, 1000)));
    mutation::run(&samples, 10_000, |bytes| {
        let Some(incoming) = there.incoming(id(1), &mut bytes.to_vec()) else {
            return false;
        };
        let frame = Frame::parse(bytes).unwrap();
        assert!(incoming.guest.is_none_or(|mac| mac == six));
        match frame.content {
            Content::Packet(packet) if frame.source == one => {
                let owner = Range::DEFAULT.owner(packet.source);
                assert!(owner != Some(at5) && owner != Some(at7), "{frame:?}");
                assert_eq!(packet.claimed, None);
            }
            _ => {
                assert_eq!(frame.source, six);
                assert!(uses_only_addresses_of(&frame, at6), "{frame:?}");
            }
        }
        let from_node_3 = there.incoming(id(3), &mut bytes.to_vec());
        assert_eq!(from_node_3, None);
        true
    });
}

#[test]
fn solicitations_to_multicast_groups_allocate_no_state() {
    let mesh = Mesh::new(Vec::new());
    mesh.learn(places(1));
    let ((five, _), (six, at6)) = (card(5), card(6));
    for destination in [GROUP, [0x33, 0x33, 1, 2, 3, 4], five] {
        let addresses = (ipv6(at6), LINK_LOCAL);
        mesh.route(&mut about((destination, six), addresses, true, LINK_LOCAL));
    }
    let taught: Vec<Mac> = lock(&mesh.taught).keys().copied().collect();
    assert_eq!(taught, [five]);
}

#[test]
fn only_the_owner_of_a_vm_with_a_standby_exchanges_its_frames() {
    let ((five, at5), (six, at6)) = (card(5), card(6));
    for (owner, other, next) in [(2, 3, Some(id(3))), (3, 2, None)] {
        let known = places(1);
        let mut vms = [five, six].map(|mac| known.guest(mac).unwrap().clone());
        (vms[0].at, vms[0].homes) = (vec![id(owner)], vec![id(2)]);
        (vms[0].next, vms[0].is_next_standby) = (next, next.is_some());
        let here = super::Places::new(Range::DEFAULT, [id(1)].into(), known.nodes, vms.into());
        for mut frame in both((five, six), (at6, 1), (at5, 2)) {
            assert_eq!(here.outgoing(&mut frame), Outgoing::Send(vec![id(owner)]));
        }
        for mut frame in both((six, five), (at5, 2), (at6, 1)) {
            assert!(here.incoming(id(other), &mut frame).is_none());
            assert!(here.incoming(id(owner), &mut frame).is_some());
        }
    }
}

#[test]
fn a_vm_without_anti_spoofing_has_other_addresses_and_multicast_across_nodes() {
    let ((five, at5), (six, at6), (_, at7)) = (card(5), card(6), card(7));
    let floating = Ipv4Addr::new(10, 86, 0, 200);
    let at = |here, is_unfiltered| {
        let known = places(here);
        let mut vms = Vec::from_iter(known.guests().cloned());
        for vm in &mut vms {
            vm.access.is_unfiltered = is_unfiltered && vm.mac == six;
        }
        super::Places::new(Range::DEFAULT, [id(here)].into(), known.nodes, vms)
    };
    let packet = |macs, from, to| both(macs, (from, 1000), (to, 80))[0].clone();
    for (mut frame, from, to) in [
        (ask(five, at5.into(), floating.into()), 2, vec![1]),
        (packet((six, five), at5, floating), 2, vec![1]),
        (packet((five, six), floating, at5), 1, vec![2]),
        (packet((five, six), OUTSIDE.0, at5), 1, vec![2]),
        (
            packet(([1, 0, 0x5e, 0, 0, 18], six), at6, [224, 0, 0, 18].into()),
            1,
            vec![2, 3],
        ),
    ] {
        let nodes = Vec::from_iter(to.iter().copied().map(id));
        assert_eq!(
            at(from, true).outgoing(&mut frame.clone()),
            Outgoing::Send(nodes),
            "{frame:02x?}"
        );
        assert!(
            at(to[0], true)
                .incoming(id(from), &mut frame.clone())
                .is_some(),
            "{frame:02x?}"
        );
        let leaves = at(from, false).outgoing(&mut frame) != Outgoing::Nothing;
        assert!(
            !leaves || at(to[0], false).incoming(id(from), &mut frame).is_none(),
            "{frame:02x?}"
        );
    }
    let (two, at2) = host(2);
    let mut from_host = packet((six, two), at2, floating);
    assert!(at(1, true).incoming(id(2), &mut from_host).is_some());
    // It cannot take the address of another VM.
    let mut claim = ask(six, at7.into(), floating.into());
    assert_eq!(at(1, true).outgoing(&mut claim), Outgoing::Nothing);
}

#[test]
fn a_vm_reaches_its_new_host_at_the_mac_address_that_it_has_learned_elsewhere() {
    let ((six, at6), (one, at1)) = (card(6), host(1));
    let [mut frame, _] = both((one, six), (at6, 22), (at1, 1000));
    let [expected, _] = both(
        (host_mac(Range::DEFAULT.gateway()), one),
        (at6, 22),
        (at1, 1000),
    );
    assert_eq!(places(1).outgoing(&mut frame), Outgoing::Answer(expected));
}
