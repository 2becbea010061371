//! The tc programs that translate between a LAN address and its VM's own, without tracking connections.

use std::net::Ipv4Addr;

use godwit_system::ebpf::Map;

use super::LanAddress;
use crate::assembler::Operand::{self, In, Pointer, Value};
use crate::assembler::Size::{U8, U16, U32, U64};
use crate::assembler::Test::{Different, Equal, Less};
use crate::assembler::helper::{
    DELETE, LOOKUP, REDIRECT, REPLACE_CHECKSUM, REPLACE_IP_CHECKSUM, SEND_COPY, UPDATE,
};
use crate::assembler::{
    Address, Assembler, CONTINUE, DROP, Label, MARK, R0, R1, Register, SKB, STACK, VLAN_PRESENT,
};
use crate::tap_filter::FROM_TAP;

/// By the address of a LAN client and that of a VM: the MAC address to which the VM's ARP reply goes. With the broadcast
/// address as the client: the earliest time of the VM's next announcement.
pub(super) type Pending = Map<8, 8>;

/// By the address of a recent client: the times of its first and its last packet.
pub(super) type Clients = Map<4, 16>;

/// The bytes of an ARP request for Ethernet and IPv4, from the EtherType to the operation (RFC 826).
pub(super) const ARP_REQUEST: [u8; 10] = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
const ARP_REPLY: [u8; 10] = [8, 6, 0, 1, 8, 0, 6, 4, 0, 2];
/// The offsets in a frame with ARP, and its length.
pub(super) const SENDER_MAC: i16 = 22;
pub(super) const SENDER_ADDRESS: i16 = 28;
const TARGET_MAC: i16 = 32;
const TARGET_ADDRESS: i16 = 38;
const ARP_BYTES: i32 = 42;
/// The offsets in a frame with IPv4 (RFC 791).
const L3: i16 = 14;
const SOURCE: i16 = L3 + 12;
const DESTINATION: i16 = L3 + 16;

/// The flags of the checksum helpers for 4 bytes, in the pseudo header, and for UDP (`linux/bpf.h`).
const WORD: i32 = 4;
const PSEUDO_HEADER: i32 = 0x10;
const ZERO_IS_NONE: i32 = 0x20;
/// Shorter than the gaps between the announcements of a migration.
const ANNOUNCEMENT_GAP_MS: i32 = 40;

const L4: Register = Register(7);
const OFFSET: Register = Register(8);
const MACVLAN: Register = Register(7);
const KEY: Address = (STACK, -8);
const KEY_GUEST: Address = (STACK, -4);
const VALUE: Address = (STACK, -16);

/// An address that has its macvlan.
pub(super) struct Attached {
    pub(super) lan: LanAddress,
    pub(super) mac: [u8; 6],
    pub(super) index: u32,
}

/// The copy of the frame's headers.
const fn frame(offset: i16) -> Address {
    (STACK, offset - 64)
}

/// Room for an ICMP error, or a frame that is being built.
const fn scratch(offset: i16) -> Address {
    (STACK, offset - 112)
}

/// For the ingress of a macvlan. Nothing from there reaches the host's own stack.
pub(super) fn to_vm(
    lan: LanAddress,
    gateway: [u8; 6],
    bridge: u32,
    pending: &Pending,
    clients: &Clients,
) -> Vec<[u8; 8]> {
    let mut code = Assembler::classifier();
    let [drop, arp, deliver] = [(); 3].map(|()| code.label());
    let (outer, inner) = (lan.address.octets(), lan.guest.octets());
    code.load(U32, R0, VLAN_PRESENT);
    code.jump_if(R0, Different, 0, drop);
    code.read(Value(0), frame(0), (DESTINATION + 4).into(), drop);
    code.require_bytes(frame(12), &[8, 0], arp);
    code.require_bytes(frame(DESTINATION), &outer, drop);
    // With the gateway's MAC address, it would pass for a VM or a node.
    reject_subnet(&mut code, frame(SOURCE), lan, drop);
    // As the program's first map, the daemon can open it again.
    record_client(&mut code, clients);
    code.put(frame(DESTINATION), &inner);
    code.write(Value(DESTINATION.into()), frame(DESTINATION), 4, drop);
    code.try_call(
        REPLACE_IP_CHECKSUM,
        &replacement(lan, Value((L3 + 10).into()), WORD),
        drop,
    );
    translate_payload(&mut code, lan, deliver, drop);

    code.bind(arp);
    code.read(Value(0), frame(0), ARP_BYTES, drop);
    code.require_bytes(frame(12), &ARP_REQUEST, drop);
    code.require_bytes(frame(TARGET_ADDRESS), &outer, drop);
    reject_subnet(&mut code, frame(SENDER_ADDRESS), lan, drop);
    code.load(U8, R0, frame(SENDER_ADDRESS));
    code.jump_if(R0, Equal, 0xff, drop);
    // The VM's own announcement, from the node where it runs.
    let is_client = code.label();
    code.require_bytes(frame(SENDER_ADDRESS), &outer, is_client);
    code.jump(drop);
    code.bind(is_client);
    code.copy_bytes(KEY, frame(SENDER_ADDRESS), 4);
    code.put(KEY_GUEST, &inner);
    code.copy_bytes(VALUE, frame(SENDER_MAC), 8);
    code.try_call(
        UPDATE,
        &[
            Operand::Map(pending.descriptor()),
            Pointer(KEY),
            Pointer(VALUE),
            Value(0),
        ],
        drop,
    );
    code.put(frame(SENDER_MAC), &gateway);
    code.put(frame(TARGET_ADDRESS), &inner);
    code.write(Value(0), frame(0), ARP_BYTES, drop);

    code.bind(deliver);
    code.put(frame(0), &[lan.mac, gateway].concat());
    code.write(Value(0), frame(0), 12, drop);
    code.call(REDIRECT, &[Value(bridge as i32), Value(0)]);
    code.exit();
    code.exit_at(drop, DROP);
    code.finish()
}

fn record_client(code: &mut Assembler, clients: &Clients) {
    let (map, key) = (Operand::Map(clients.descriptor()), Pointer(frame(SOURCE)));
    let [is_new, done] = [(); 2].map(|()| code.label());
    code.now_ms();
    code.store(U64, scratch(0), R0);
    code.store(U64, scratch(8), R0);
    code.call(LOOKUP, &[map, key]);
    code.jump_if(R0, Equal, 0, is_new);
    code.load(U64, R1, scratch(8));
    code.store(U64, (R0, 8), R1);
    code.jump(done);
    code.bind(is_new);
    code.call(UPDATE, &[map, key, Pointer(scratch(0)), Value(0)]);
    code.bind(done);
}

/// Corrects what TCP, UDP and ICMP errors have of the address, and continues at `done`.
fn translate_payload(code: &mut Assembler, lan: LanAddress, done: Label, drop: Label) {
    code.load(U16, R0, frame(L3 + 6));
    code.and(R0, 0x1fff_u16.to_be().into());
    code.jump_if(R0, Different, 0, done);
    code.load(U8, L4, frame(L3));
    code.and(L4, 0xf);
    code.multiply(L4, 4);
    code.add(L4, L3.into());
    for (protocol, checksum, flags) in [(6, 16, 0), (17, 6, ZERO_IS_NONE)] {
        let other = code.label();
        code.require_bytes(frame(L3 + 9), &[protocol], other);
        code.set(OFFSET, Pointer((L4, checksum)));
        code.try_call(
            REPLACE_CHECKSUM,
            &replacement(lan, In(OFFSET), WORD | PSEUDO_HEADER | flags),
            drop,
        );
        code.jump(done);
        code.bind(other);
    }
    // An error quotes the VM's packet after 8 bytes. Without its own address there, the VM would miss the path's MTU. The
    // quoted checksum makes up for the change, so that of ICMP stays.
    code.require_bytes(frame(L3 + 9), &[1], done);
    code.read(In(L4), scratch(0), 28, done);
    let is_error = code.label();
    code.load(U8, R0, scratch(0));
    for kind in [3, 11, 12] {
        code.jump_if(R0, Equal, kind, is_error);
    }
    code.jump(done);
    code.bind(is_error);
    code.require_bytes(scratch(20), &lan.address.octets(), done);
    code.set(OFFSET, Pointer((L4, 20)));
    code.write(In(OFFSET), frame(DESTINATION), 4, drop);
    code.add(OFFSET, -2);
    code.try_call(
        REPLACE_IP_CHECKSUM,
        &replacement(lan, In(OFFSET), WORD),
        drop,
    );
    code.jump(done);
}

/// The arguments of a checksum helper.
fn replacement(lan: LanAddress, offset: Operand, flags: i32) -> [Operand; 5] {
    let word = |address: Ipv4Addr| Value(i32::from_ne_bytes(address.octets()));
    [
        In(SKB),
        offset,
        word(lan.address),
        word(lan.guest),
        Value(flags),
    ]
}

fn reject_subnet(code: &mut Assembler, (base, offset): Address, lan: LanAddress, drop: Label) {
    let outside = code.label();
    for ((offset, byte), mask) in (offset..)
        .zip(lan.guest.octets())
        .zip(lan.range.mask().octets())
    {
        code.load(U8, R0, (base, offset));
        code.and(R0, mask.into());
        code.jump_if(R0, Different, (byte & mask).into(), outside);
    }
    code.jump(drop);
    code.bind(outside);
}

/// For the ingress of the bridge. An ARP reply to a LAN client goes there, and any other ARP or RARP frame of a VM announces
/// its address. Frames from other nodes, and the forwarder's replies for their VMs, lack the mark.
pub(super) fn from_vm(addresses: &[Attached], pending: &Pending) -> Vec<[u8; 8]> {
    let mut code = Assembler::classifier();
    let [pass, found, announce, is_due] = [(); 4].map(|()| code.label());
    let map = Operand::Map(pending.descriptor());
    code.load(U32, R0, MARK);
    code.jump_if(R0, Different, FROM_TAP, pass);
    code.read(Value(0), frame(0), ARP_BYTES, pass);
    for one in addresses {
        let other = code.label();
        code.require_bytes(frame(6), &one.lan.mac, other);
        code.put(KEY_GUEST, &one.lan.guest.octets());
        code.put(
            scratch(SENDER_MAC),
            &[&one.mac[..], &one.lan.address.octets()].concat(),
        );
        code.set(MACVLAN, Value(one.index as i32));
        code.jump(found);
        code.bind(other);
    }
    code.jump(pass);

    code.bind(found);
    code.copy_bytes(scratch(6), scratch(SENDER_MAC), 6);
    code.require_bytes(frame(12), &ARP_REPLY, announce);
    code.load(U8, R0, frame(TARGET_ADDRESS));
    code.jump_if(R0, Equal, 0xff, announce);
    code.copy_bytes(KEY, frame(TARGET_ADDRESS), 4);
    code.call(LOOKUP, &[map, Pointer(KEY)]);
    code.jump_if(R0, Equal, 0, announce);
    code.copy_bytes(scratch(0), (R0, 0), 6);
    code.copy_bytes(scratch(TARGET_MAC), (R0, 0), 6);
    code.copy_bytes(scratch(TARGET_ADDRESS), KEY, 4);
    code.put(scratch(12), &ARP_REPLY);
    // One reply for each request.
    code.call(DELETE, &[map, Pointer(KEY)]);
    code.write(Value(0), scratch(0), ARP_BYTES, pass);
    code.call(REDIRECT, &[In(MACVLAN), Value(0)]);
    code.exit();

    code.bind(announce);
    code.put(KEY, &Ipv4Addr::BROADCAST.octets());
    code.now_ms();
    code.set(OFFSET, In(R0));
    code.call(LOOKUP, &[map, Pointer(KEY)]);
    code.jump_if(R0, Equal, 0, is_due);
    code.load(U64, R1, (R0, 0));
    code.compare(OFFSET, Less, R1, pass);
    code.bind(is_due);
    code.add(OFFSET, ANNOUNCEMENT_GAP_MS);
    code.store(U64, VALUE, OFFSET);
    code.call(UPDATE, &[map, Pointer(KEY), Pointer(VALUE), Value(0)]);
    code.put(scratch(0), &[0xff; 6]);
    code.put(scratch(12), &ARP_REQUEST);
    code.put(scratch(TARGET_MAC), &[0; 6]);
    code.copy_bytes(scratch(TARGET_ADDRESS), scratch(SENDER_ADDRESS), 4);
    code.write(Value(0), scratch(0), ARP_BYTES, pass);
    code.call(SEND_COPY, &[In(SKB), In(MACVLAN), Value(0)]);
    code.write(Value(0), frame(0), ARP_BYTES, pass);
    code.exit_at(pass, CONTINUE);
    code.finish()
}
