//! The eBPF program on each tap of a NAT network. It limits broadcasts, which cost every other VM and node CPU time (NAT-03).

use std::io;
use std::os::fd::OwnedFd;

use godwit_system::ebpf::{Map, load_classifier};

use crate::assembler::Operand::{self, In, Pointer, Value};
use crate::assembler::Size::{U8, U32, U64};
use crate::assembler::Test::{Equal, Less};
use crate::assembler::helper::LOOKUP;
use crate::assembler::{Assembler, CONTINUE, DROP, MARK, R0, R1, Register, STACK};

/// The mark of the ARP and RARP frames that a VM on this host has sent. Only those may speak for a LAN address.
pub(crate) const FROM_TAP: i32 = 0x6778;
/// At most 2,000 frames per second.
const PERIOD_MS: i32 = 100;
const FRAMES_PER_PERIOD: i32 = 200;

const COUNTER: Register = Register(7);

pub(super) fn load() -> io::Result<OwnedFd> {
    // The number of the current period, and its frames so far.
    let counter = Map::<4, 16>::new(1)?;
    counter.insert(&[0; 4], [0; 16])?;
    let mut code = Assembler::classifier();
    let [pass, drop, is_rarp, mark, limit, count] = [(); 6].map(|()| code.label());
    let (header, kind, key) = ((STACK, -16), (STACK, -4), (STACK, -20));
    code.read(Value(0), header, 14, pass);
    code.require_bytes(kind, &[0x08, 0x06], is_rarp);
    code.jump(mark);
    code.bind(is_rarp);
    code.require_bytes(kind, &[0x80, 0x35], limit);
    code.bind(mark);
    code.set(R0, Value(FROM_TAP));
    code.store(U32, MARK, R0);

    code.bind(limit);
    code.load(U8, R0, header);
    code.and(R0, 1);
    code.jump_if(R0, Equal, 0, pass);
    code.put(key, &[0; 4]);
    code.call(LOOKUP, &[Operand::Map(counter.descriptor()), Pointer(key)]);
    code.jump_if(R0, Equal, 0, pass);
    code.set(COUNTER, In(R0));
    code.now_ms();
    code.divide(R0, PERIOD_MS);
    code.load(U64, R1, (COUNTER, 0));
    code.compare(R0, Equal, R1, count);
    code.store(U64, (COUNTER, 0), R0);
    code.put((COUNTER, 8), &[0; 8]);
    code.bind(count);
    code.load(U64, R0, (COUNTER, 8));
    code.add(R0, 1);
    code.store(U64, (COUNTER, 8), R0);
    code.jump_if(R0, Less, FRAMES_PER_PERIOD + 1, pass);
    code.exit_at(drop, DROP);
    code.exit_at(pass, CONTINUE);
    load_classifier(&code.finish())
}
