//! The two tc programs: one takes frames from the forwarder's port into the tunnel, and one takes them back out.
//!
//! Their checks are a subset of what [`Places`](crate::mesh::Places) allows. The IP addresses identify both VMs, so in
//! the tunnel the MAC addresses make room for the cookie.

use std::os::fd::RawFd;

use super::entries::{guest, route};
use super::{INNER_PREFIX, LEASE, VNI};
use crate::Range;
use crate::assembler::Operand::{In, Map, Pointer, Value};
use crate::assembler::Size::{self, U8, U16, U32, U64};
use crate::assembler::Test::{Different, Equal, Less};
use crate::assembler::helper::{
    LOOKUP, READ_TUNNEL_KEY, REDIRECT, REPLACE_CHECKSUM, SET_TUNNEL_KEY,
};
use crate::assembler::{
    Address, Assembler, CONTINUE, DROP, Label, R0, R1, Register, SKB, STACK, VLAN_PRESENT,
};

// Flags of helpers (`linux/bpf.h`).
const TO_INGRESS: i32 = 1;
const KEY_IS_IPV6: i32 = 1;

const R3: Register = Register(3);
const R4: Register = Register(4);
/// The map entries of both VMs and of the other node.
const SOURCE: Register = Register(7);
const DESTINATION: Register = Register(8);
const ROUTE: Register = Register(9);

const L3: i16 = 14;
const TCP: i32 = 6;
const UDP: i32 = 17;
/// The offset of the cookie in a frame.
const COOKIE: i16 = 2;
/// The ethertype of probes, one for local experiments. The next byte has the number of hops that are left.
const PROBE: u16 = 0x88b6;

/// The offsets in a frame of an IP version (RFC 791, RFC 8200).
#[derive(Clone, Copy, PartialEq)]
struct Version {
    ethertype: u16,
    protocol: i16,
    /// Of the IPv4 addresses of the source and the destination, which are also a part of their IPv6 prefixes.
    addresses: [i16; 2],
    l4: i16,
}

const V4: Version = Version {
    ethertype: 0x0800,
    protocol: L3 + 9,
    addresses: [L3 + 12, L3 + 16],
    l4: L3 + 20,
};
const V6: Version = Version {
    ethertype: 0x86dd,
    protocol: L3 + 6,
    addresses: [L3 + 12, L3 + 28],
    l4: L3 + 40,
};

/// The maps and interfaces that the programs use.
#[derive(Clone, Copy)]
pub(super) struct Wiring {
    pub(super) guests: RawFd,
    pub(super) routes: RawFd,
    pub(super) port: u32,
    pub(super) vxlan: u32,
    pub(super) is_encrypted: bool,
}

/// For the egress of the port. What it does not take reaches the forwarder.
pub(super) fn to_tunnel(wiring: Wiring) -> Vec<[u8; 8]> {
    let mut p = Program::new(wiring);
    p.each_version(|p, version| {
        p.require(U16, (SOURCE, guest::IS_HERE), 1);
        for (in_frame, in_entry) in mac_parts() {
            p.require_same(U16, in_frame, in_entry);
        }
        p.look_up(ROUTE, wiring.routes, (DESTINATION, guest::ROUTE));
        p.code.now_ms();
        p.code.load(U64, R1, (ROUTE, route::EXPIRY_MS));
        p.code.compare(R1, Less, R0, p.reject);
        p.clamp_mss(version);
        p.send();
    });
    p.finish(CONTINUE)
}

/// For the ingress of the VXLAN interface. Nothing from there reaches this host's own stack.
pub(super) fn from_tunnel(wiring: Wiring) -> Vec<[u8; 8]> {
    let mut p = Program::new(wiring);
    p.each_version(|p, version| {
        if wiring.is_encrypted {
            // The VXLAN socket listens on all interfaces.
            p.call(
                READ_TUNNEL_KEY,
                &[
                    In(SKB),
                    Pointer(scratch(0)),
                    Value(route::KEY_BYTES),
                    Value(KEY_IS_IPV6),
                ],
            );
            p.require_prefix(scratch(4), &INNER_PREFIX);
        }
        p.require(U16, (DESTINATION, guest::IS_HERE), 1);
        let admitted = p.code.label();
        p.code.load(U64, R0, frame(COOKIE));
        p.code.jump_if(R0, Equal, 0, p.reject);
        for sender in guest::SENDERS {
            p.code.load(U64, R1, (SOURCE, sender));
            p.code.compare(R0, Equal, R1, admitted);
        }
        p.code.jump(p.reject);
        p.code.bind(admitted);
        for (in_frame, in_entry) in mac_parts() {
            p.copy(U16, in_frame, in_entry);
        }
        // The kernel may reuse the memory of a replaced entry while a program still reads it.
        for (entry, address) in [SOURCE, DESTINATION].into_iter().zip(version.addresses) {
            p.require_same(U32, frame(address), (entry, guest::ADDRESS));
        }
        p.redirect(wiring.port, TO_INGRESS);
    });
    p.pass_probe();
    p.finish(DROP)
}

/// A VXLAN packet for this host's own socket (RFC 7348). Its frame, with `mtu` bytes of payload, travels to the node to
/// which this one has given `cookie`, and back.
pub(super) fn probe(cookie: u64, mtu: u32) -> Vec<u8> {
    let mut frame = [
        &[0; COOKIE as usize][..],
        &cookie.to_le_bytes(),
        &[0; 2],
        &PROBE.to_be_bytes(),
        &[2],
    ]
    .concat();
    frame.resize(L3 as usize + mtu as usize, 0);
    [&[8, 0, 0, 0][..], &(VNI << 8).to_be_bytes(), &frame].concat()
}

/// The copy of the frame's headers, placed so that the cookie and the IP addresses are aligned.
const fn frame(offset: i16) -> Address {
    (STACK, offset - 56 - COOKIE)
}

/// Room for a TCP header or a tunnel key.
const fn scratch(offset: i16) -> Address {
    (STACK, offset - 96)
}

/// Both MAC addresses in parts of 16 bits: in the frame, and in the entries of the VMs.
fn mac_parts() -> impl Iterator<Item = (Address, Address)> {
    [(0, DESTINATION), (6, SOURCE)]
        .into_iter()
        .flat_map(|(start, entry)| {
            [0, 2, 4].map(|part| (frame(start + part), (entry, guest::MAC + part)))
        })
}

struct Program {
    code: Assembler,
    wiring: Wiring,
    /// Where a failed check continues.
    reject: Label,
}

impl Program {
    fn new(wiring: Wiring) -> Self {
        let mut code = Assembler::classifier();
        let reject = code.label();
        let mut program = Self {
            code,
            wiring,
            reject,
        };
        program.require(U32, VLAN_PRESENT, 0);
        program.read(0, frame(0), V4.l4);
        program
    }

    fn finish(mut self, rejected: i32) -> Vec<[u8; 8]> {
        self.code.exit_at(self.reject, rejected);
        self.code.finish()
    }

    /// Runs `body`, which must exit, for IP packets between two known VMs. Frames of other types continue.
    fn each_version(&mut self, body: impl Fn(&mut Self, Version)) {
        for version in [V4, V6] {
            let other = self.code.label();
            self.code.load(U16, R0, frame(12));
            self.code
                .jump_if(R0, Different, version.ethertype.to_be().into(), other);
            if version == V6 {
                self.check_ipv6();
            }
            for (entry, address) in [SOURCE, DESTINATION].into_iter().zip(version.addresses) {
                self.look_up(entry, self.wiring.guests, frame(address));
            }
            body(self, version);
            self.code.bind(other);
        }
    }

    /// Only TCP and UDP pass, because the forwarder inspects neighbor discovery, also behind extension headers.
    fn check_ipv6(&mut self) {
        self.read(0, frame(0), V6.l4);
        for address in V6.addresses {
            self.require_prefix(
                frame(address - 4),
                &Range::DEFAULT.gateway6().segments()[..2],
            );
        }
        let known = self.code.label();
        self.code.load(U8, R0, frame(V6.protocol));
        self.code.jump_if(R0, Equal, TCP, known);
        self.code.jump_if(R0, Different, UDP, self.reject);
        self.code.bind(known);
    }

    /// Lowers the MSS of a SYN so that segments need no fragmentation. Common stacks send it as the first option.
    fn clamp_mss(&mut self, version: Version) {
        let done = self.code.label();
        let reject = std::mem::replace(&mut self.reject, done);
        self.require(U8, frame(version.protocol), TCP);
        if version == V4 {
            // No options, and no fragment offset.
            self.require(U8, frame(L3), 0x45);
            self.code.load(U16, R0, frame(L3 + 6));
            self.code.and(R0, 0x1fff_u16.to_be().into());
            self.code.jump_if(R0, Different, 0, done);
        }
        // RFC 9293, section 3.1: the SYN flag, a header of at least 6 words, and option 2 with 4 bytes.
        self.read(version.l4, scratch(0), 24);
        self.code.load(U8, R0, scratch(13));
        self.code.and(R0, 2);
        self.code.jump_if(R0, Equal, 0, done);
        self.code.load(U8, R0, scratch(12));
        self.code.jump_if(R0, Less, 6 << 4, done);
        self.require_prefix(scratch(20), &[0x0204]);

        self.code.load(U16, R3, scratch(22));
        self.code.swap16(R3);
        self.code.load(U32, R4, (ROUTE, route::MTU));
        self.code.add(R4, (L3 - version.l4 - 20).into());
        self.code.compare(R3, Less, R4, done);
        self.code.swap16(R3);
        self.code.swap16(R4);
        self.code.store(U16, scratch(22), R4);
        self.call(
            REPLACE_CHECKSUM,
            &[
                In(SKB),
                Value((version.l4 + 16).into()),
                In(R3),
                In(R4),
                Value(2),
            ],
        );
        self.write(version.l4 + 22, scratch(22), 2);
        self.code.bind(done);
        self.reject = reject;
    }

    /// Sends a probe on to the node of its cookie, or renews that node's lease if the probe has returned.
    fn pass_probe(&mut self) {
        let returned = self.code.label();
        self.require_prefix(frame(12), &[PROBE]);
        self.look_up(ROUTE, self.wiring.routes, frame(COOKIE));
        self.code.load(U8, R0, frame(L3));
        self.code.jump_if(R0, Equal, 0, returned);
        self.code.add(R0, -1);
        self.code.and(R0, 1);
        self.code.store(U8, frame(L3), R0);
        self.write(L3, frame(L3), 1);
        self.send();
        self.code.bind(returned);
        self.code.now_ms();
        self.code.add(R0, LEASE.as_millis() as i32);
        self.code.store(U64, (ROUTE, route::EXPIRY_MS), R0);
    }

    fn send(&mut self) {
        self.code.load(U32, R4, (ROUTE, route::KEY_FLAGS));
        self.call(
            SET_TUNNEL_KEY,
            &[
                In(SKB),
                Pointer((ROUTE, route::KEY)),
                Value(route::KEY_BYTES),
                In(R4),
            ],
        );
        self.copy(U64, frame(COOKIE), (ROUTE, route::COOKIE));
        self.redirect(self.wiring.vxlan, 0);
    }

    /// Writes the MAC addresses back, and exits.
    fn redirect(&mut self, interface: u32, flags: i32) {
        self.write(0, frame(0), 12);
        self.code
            .call(REDIRECT, &[Value(interface as i32), Value(flags)]);
        self.code.exit();
    }

    fn look_up(&mut self, to: Register, map: RawFd, key: Address) {
        self.code.call(LOOKUP, &[Map(map), Pointer(key)]);
        self.code.jump_if(R0, Equal, 0, self.reject);
        self.code.set(to, In(R0));
    }

    fn read(&mut self, offset: i16, to: Address, length: i16) {
        self.code
            .read(Value(offset.into()), to, length.into(), self.reject);
    }

    fn write(&mut self, offset: i16, from: Address, length: i32) {
        self.code
            .write(Value(offset.into()), from, length, self.reject);
    }

    fn call(&mut self, helper: i32, arguments: &[crate::assembler::Operand]) {
        self.code.try_call(helper, arguments, self.reject);
    }

    fn copy(&mut self, size: Size, to: Address, from: Address) {
        self.code.load(size, R0, from);
        self.code.store(size, to, R0);
    }

    fn require(&mut self, size: Size, at: Address, value: i32) {
        self.code.load(size, R0, at);
        self.code.jump_if(R0, Different, value, self.reject);
    }

    /// Requires these words in network byte order.
    fn require_prefix(&mut self, (base, start): Address, words: &[u16]) {
        for (offset, word) in (start..).step_by(2).zip(words) {
            self.require(U16, (base, offset), word.to_be().into());
        }
    }

    fn require_same(&mut self, size: Size, one: Address, other: Address) {
        self.code.load(size, R0, one);
        self.code.load(size, R1, other);
        self.code.compare(R0, Different, R1, self.reject);
    }
}
