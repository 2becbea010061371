//! The instructions for decimal arithmetic (Intel SDM vol. 2), which boot sectors use to print numbers.

use crate::alu::{Binary, Test};
use crate::cpu::{Cpu, Flow, flag};
use crate::exec::tri;
use crate::op::Op;

const DIVIDE_ERROR: u8 = 0;
/// The auxiliary carry, in the format of [`flag`].
const AF: u64 = 1 << 12;

/// Sets AL, the flags that describe it, and the `carries`.
fn set_result(cpu: &mut Cpu, al: u8, carries: u64) {
    cpu.set_reg(0, al);
    Test::run(al, al, &mut cpu.flags);
    cpu.flags = cpu.flags & !(AF | flag::CF) | carries;
}

/// DAA, or DAS if `SUBTRACT`.
pub(super) extern "sysv64" fn adjust_packed<const SUBTRACT: bool>(cpu: &mut Cpu, _: &Op) -> Flow {
    let al = cpu.reg::<u8>(0);
    let (mut correction, mut carries) = (0, 0);
    if al & 0xf > 9 || cpu.flags & AF != 0 {
        correction = 6;
        carries = AF | if SUBTRACT && al < 6 { flag::CF } else { 0 };
    }
    if al > 0x99 || cpu.flags & flag::CF != 0 {
        correction += 0x60;
        carries |= flag::CF;
    }
    let al = match SUBTRACT {
        true => al.wrapping_sub(correction),
        false => al.wrapping_add(correction),
    };
    set_result(cpu, al, carries);
    Flow::Next
}

/// AAA, or AAS if `SUBTRACT`.
pub(super) extern "sysv64" fn adjust_unpacked<const SUBTRACT: bool>(cpu: &mut Cpu, _: &Op) -> Flow {
    let ax = cpu.reg::<u16>(0);
    let (ax, carries) = match ax & 0xf > 9 || cpu.flags & AF != 0 {
        true if SUBTRACT => (ax.wrapping_sub(0x106), AF | flag::CF),
        true => (ax.wrapping_add(0x106), AF | flag::CF),
        false => (ax, 0),
    };
    cpu.set_reg(0, ax);
    set_result(cpu, ax as u8 & 0xf, carries);
    Flow::Next
}

/// AAM; the immediate is the base.
pub(super) extern "sysv64" fn split(cpu: &mut Cpu, op: &Op) -> Flow {
    let (al, base) = (cpu.reg::<u8>(0), op.imm as u8);
    if base == 0 {
        tri!(cpu.raise::<()>(DIVIDE_ERROR, None));
    }
    cpu.set_reg(1, al / base);
    set_result(cpu, al % base, 0);
    Flow::Next
}

/// AAD; the immediate is the base.
pub(super) extern "sysv64" fn join(cpu: &mut Cpu, op: &Op) -> Flow {
    let [al, ah] = cpu.reg::<u16>(0).to_le_bytes();
    cpu.set_reg(1, 0_u8);
    set_result(cpu, ah.wrapping_mul(op.imm as u8).wrapping_add(al), 0);
    Flow::Next
}

/// SALC.
pub(super) extern "sysv64" fn carry_to_al(cpu: &mut Cpu, _: &Op) -> Flow {
    let al: u8 = if cpu.flags & flag::CF != 0 { 0xff } else { 0 };
    cpu.set_reg(0, al);
    Flow::Next
}
