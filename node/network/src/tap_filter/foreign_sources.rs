//! The eBPF program on a tap without anti-spoofing. It tags the packets that do not have the NIC's own source address, because
//! the host's firewall sees only the bridge, and would give each such address a connection limit of its own (NAT-09).

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use godwit_system::ebpf::load_classifier;

use crate::assembler::Operand::Value;
use crate::assembler::Size::U32;
use crate::assembler::{Assembler, CONTINUE, PRIORITY, R0, STACK};
use crate::prefix6;
use crate::table::FOREIGN;

pub(super) fn load(own: Ipv4Addr) -> io::Result<OwnedFd> {
    let mut code = Assembler::classifier();
    let [ipv6, tag, done] = [(); 3].map(|()| code.label());
    let frame = |offset: i16| (STACK, offset - 32);
    code.read(Value(0), frame(0), 30, done);
    code.require_bytes(frame(12), &[0x08, 0x00], ipv6);
    code.require_bytes(frame(26), &own.octets(), tag);
    code.jump(done);
    code.bind(ipv6);
    code.require_bytes(frame(12), &[0x86, 0xdd], tag);
    code.require_bytes(frame(22), &prefix6(own).octets()[..8], tag);
    code.jump(done);
    code.bind(tag);
    code.set(R0, Value(FOREIGN));
    code.store(U32, PRIORITY, R0);
    code.exit_at(done, CONTINUE);
    load_classifier(&code.finish())
}
