//! Tracks the UDP flows of one NIC and direction in an eBPF map (FWL-14). A VM that overflows it loses only its own replies.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use godwit_system::ebpf::{Map, load_classifier};

use super::netlink::{Link, Stage};
use crate::assembler::Operand::{self, In, Pointer, Value};
use crate::assembler::Size::{U8, U16, U32, U64};
use crate::assembler::Test::{Different, Equal, Less};
use crate::assembler::helper::{LOOKUP, UPDATE};
use crate::assembler::{
    Address, Assembler, CONTINUE, DATA, DATA_END, DROP, Label, R0, R1, Register, STACK, now_ms,
};

/// The flows of a map, which then takes about 1.8 MB.
const CAPACITY: u32 = 16_384;
const TIMEOUT_MS: i32 = 120_000;

const TCP: u8 = 6;
const UDP: u8 = 17;
const FRAGMENT: u8 = 44;
const ENTRY: Register = Register(7);
/// The end of a flow, by the monotonic clock.
const EXPIRY: Address = (STACK, -48);

/// The opener's address and the other's in 16 bytes each, their ports, and the EtherType.
const fn key(offset: i16) -> Address {
    (STACK, offset - 40)
}

/// The copy of the IP header, and what follows it.
const fn packet(offset: i16) -> Address {
    (STACK, offset - 104)
}

/// A direction, a key, and the milliseconds until the flow ends.
const RECORD_BYTES: usize = 1 + 40 + 4;

/// The flows of a tap in each restricted direction. They outlive the tap.
#[derive(Debug)]
pub struct Flows([Option<Map<40, 8>>; 2]);

impl Flows {
    /// How long a flow may be idle.
    pub const TIMEOUT: Duration = Duration::from_millis(TIMEOUT_MS as u64);

    /// # Errors
    /// The tap is missing, or this process lacks `CAP_SYS_ADMIN`.
    pub fn of_tap(tap: &str) -> io::Result<Self> {
        let link = Link::open(tap)?;
        let open = |gate| link.loaded(gate)?.map(Map::of_program).transpose();
        Ok(Self([
            open(Stage::INBOUND.gate)?,
            open(Stage::OUTBOUND.gate)?,
        ]))
    }

    /// The flows that had a packet within this time, for [`Self::import`] on another host.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn export(&self, active_within: Duration) -> io::Result<Vec<u8>> {
        let least_left = Self::TIMEOUT.saturating_sub(active_within).as_millis() as u64;
        let mut records = Vec::new();
        for (direction, map) in (0..).zip(&self.0) {
            let entries = map.as_ref().map(|map| map.entries(CAPACITY)).transpose()?;
            let now = now_ms();
            for (key, end) in entries.into_iter().flatten() {
                let left = u64::from_ne_bytes(end).saturating_sub(now);
                if left > least_left {
                    records.push(direction);
                    records.extend(key.into_iter().chain((left as u32).to_le_bytes()));
                }
            }
        }
        Ok(records)
    }

    /// Adds flows, and shortens none. The rules of this tap still decide whether their replies pass.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn import(&self, records: &[u8]) -> io::Result<()> {
        let (records, now) = (records.as_chunks::<RECORD_BYTES>().0, now_ms());
        for &[direction, key @ .., a, b, c, d] in records.iter().take(2 * CAPACITY as usize) {
            let end = now + u64::from(u32::from_le_bytes([a, b, c, d]).min(TIMEOUT_MS as u32));
            if let Some(Some(map)) = self.0.get(usize::from(direction))
                && map.read(&key).map_or(0, u64::from_ne_bytes) < end
            {
                map.insert(&key, end.to_ne_bytes())?;
            }
        }
        Ok(())
    }
}

/// The program that records flows, and the one that drops all but their replies. The map lives as long as they do.
pub(super) fn load() -> io::Result<[OwnedFd; 2]> {
    let flows = Map::<40, 8>::lru(CAPACITY)?;
    let map = Operand::Map(flows.descriptor());
    Ok([load_classifier(&record(map))?, load_classifier(&gate(map))?])
}

fn record(map: Operand) -> Vec<[u8; 8]> {
    let mut code = Assembler::classifier();
    let [done, is_new] = [(); 2].map(|()| code.label());
    skip_tcp(&mut code, done);
    read_key(&mut code, false, done);
    code.now_ms();
    code.add(R0, TIMEOUT_MS);
    code.store(U64, EXPIRY, R0);
    code.call(LOOKUP, &[map, Pointer(key(0))]);
    code.jump_if(R0, Equal, 0, is_new);
    code.load(U64, R1, EXPIRY);
    code.store(U64, (R0, 0), R1);
    code.jump(done);
    code.bind(is_new);
    code.call(UPDATE, &[map, Pointer(key(0)), Pointer(EXPIRY), Value(0)]);
    code.exit_at(done, CONTINUE);
    code.finish()
}

fn gate(map: Operand) -> Vec<[u8; 8]> {
    let mut code = Assembler::classifier();
    let [pass, drop] = [(); 2].map(|()| code.label());
    read_key(&mut code, true, drop);
    code.call(LOOKUP, &[map, Pointer(key(0))]);
    code.jump_if(R0, Equal, 0, drop);
    code.set(ENTRY, In(R0));
    code.now_ms();
    code.load(U64, R1, (ENTRY, 0));
    code.compare(R1, Less, R0, drop);
    // A stream of replies keeps its flow.
    code.add(R0, TIMEOUT_MS);
    code.store(U64, (ENTRY, 0), R0);
    code.exit_at(pass, CONTINUE);
    code.exit_at(drop, DROP);
    code.finish()
}

/// Continues at `tcp` for most frames with TCP over IPv4, without the cost of a copy.
fn skip_tcp(code: &mut Assembler, tcp: Label) {
    let (other, start) = (code.label(), Register(2));
    code.load(U32, start, DATA);
    code.load(U32, R0, DATA_END);
    code.set(R1, Pointer((start, 24)));
    code.compare(R0, Less, R1, other);
    code.require_bytes((start, 12), &[0x08, 0x00], other);
    code.load(U8, R0, (start, 23));
    code.jump_if(R0, Equal, TCP.into(), tcp);
    code.bind(other);
}

/// Fills in the key, or continues at `other` if the frame has no UDP header in a layout that the rules know (FWL-06).
fn read_key(code: &mut Assembler, is_reply: bool, other: Label) {
    let [ipv6, fragment, done] = [(); 3].map(|()| code.label());
    let copy = |code: &mut Assembler, addresses: i16, length: i16, ports: i16| {
        for (end, place) in [(0, i16::from(is_reply)), (1, i16::from(!is_reply))] {
            for word in (0..length).step_by(4) {
                code.load(U32, R0, packet(addresses + end * length + word));
                code.store(U32, key(place * 16 + word), R0);
            }
            code.load(U16, R0, packet(ports + end * 2));
            code.store(U16, key(32 + place * 2), R0);
        }
        code.jump(done);
    };
    code.set(R0, Value(0));
    for offset in (0..32).step_by(8) {
        code.store(U64, key(offset), R0);
    }
    code.read(Value(12), packet(-2), 26, other);
    code.load(U16, R0, packet(-2));
    code.store(U32, key(36), R0);
    code.jump_if(R0, Different, 0x0800_u16.to_be().into(), ipv6);
    code.require_bytes(packet(9), &[UDP], other);
    code.require_bytes(packet(0), &[0x45], other);
    require_clear(code, packet(6), 0x1fff, other);
    copy(code, 12, 4, 20);

    code.bind(ipv6);
    code.jump_if(R0, Different, 0x86dd_u16.to_be().into(), other);
    code.read(Value(14), packet(0), 44, other);
    code.require_bytes(packet(6), &[UDP], fragment);
    copy(code, 8, 16, 40);

    code.bind(fragment);
    code.require_bytes(packet(6), &[FRAGMENT], other);
    code.require_bytes(packet(40), &[UDP], other);
    require_clear(code, packet(42), 0xfff8, other);
    code.read(Value(14 + 48), packet(48), 4, other);
    copy(code, 8, 16, 48);
    code.bind(done);
}

fn require_clear(code: &mut Assembler, at: Address, mask: u16, other: Label) {
    code.load(U16, R0, at);
    code.and(R0, mask.to_be().into());
    code.jump_if(R0, Different, 0, other);
}
