//! MOVS, STOS, LODS, SCAS, CMPS. Repeated moves and fills process up to a page at a time.

use iced_x86::Instruction;

use super::alu::{Binary, Cmp};
use super::cpu::{Cpu, DF, Flow, RCX, RDI, RSI, flag};
use super::exec::tri;
use super::mmu::{Access, Int};
use super::op::Op;

/// Repeat prefixes, as stored in `aux`.
pub(super) const ONCE: u16 = 0;
pub(super) const REPEAT: u16 = 1;
pub(super) const REPEAT_NOT_EQUAL: u16 = 2;

const PAGE: u64 = 4096;

pub(super) fn repeat(i: &Instruction) -> u16 {
    match (i.has_repne_prefix(), i.has_rep_prefix()) {
        (true, _) => REPEAT_NOT_EQUAL,
        (_, true) => REPEAT,
        _ => ONCE,
    }
}

pub(super) fn step<T: Int>(cpu: &Cpu) -> u64 {
    if cpu.system_flags & DF != 0 {
        0u64.wrapping_sub(T::BYTES)
    } else {
        T::BYTES
    }
}

/// The number of whole elements from `address` to the end of its page.
pub(super) fn room<T: Int>(address: u64) -> u64 {
    (PAGE - address % PAGE) / T::BYTES
}

pub(super) extern "sysv64" fn movs<T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    let segment = cpu.regs[usize::from(op.segment)];
    let step = step::<T>(cpu);
    if op.aux == ONCE {
        let value = tri!(cpu.load::<T>(cpu.regs[RSI].wrapping_add(segment)));
        tri!(cpu.store(cpu.regs[RDI], value));
        cpu.regs[RSI] = cpu.regs[RSI].wrapping_add(step);
        cpu.regs[RDI] = cpu.regs[RDI].wrapping_add(step);
        return Flow::Next;
    }
    while cpu.regs[RCX] != 0 {
        let (from, to) = (cpu.regs[RSI].wrapping_add(segment), cpu.regs[RDI]);
        let count = cpu.regs[RCX].min(room::<T>(from)).min(room::<T>(to));
        let mut done = 1;
        // Only for forward moves whose target does not overlap the rest of the source.
        let apart = to.wrapping_sub(from) >= count * T::BYTES;
        if count > 1 && step == T::BYTES && apart {
            let source = tri!(cpu.window(from, Access::Read));
            let target = tri!(cpu.window(to, Access::Write));
            if let (Some(source), Some(target)) = (source, target) {
                // SAFETY: each range lies in one page of RAM. `copy` is used because both may be
                // the same page.
                unsafe { std::ptr::copy(source, target, (count * T::BYTES) as usize) };
                done = count;
            } else {
                let value = tri!(cpu.load::<T>(from));
                tri!(cpu.store(to, value));
            }
        } else {
            let value = tri!(cpu.load::<T>(from));
            tri!(cpu.store(to, value));
        }
        cpu.regs[RSI] = cpu.regs[RSI].wrapping_add(step.wrapping_mul(done));
        cpu.regs[RDI] = cpu.regs[RDI].wrapping_add(step.wrapping_mul(done));
        cpu.regs[RCX] -= done;
    }
    Flow::Next
}

pub(super) extern "sysv64" fn stos<T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    let (value, step) = (cpu.reg::<T>(0), step::<T>(cpu));
    if op.aux == ONCE {
        tri!(cpu.store(cpu.regs[RDI], value));
        cpu.regs[RDI] = cpu.regs[RDI].wrapping_add(step);
        return Flow::Next;
    }
    while cpu.regs[RCX] != 0 {
        let to = cpu.regs[RDI];
        let count = cpu.regs[RCX].min(room::<T>(to));
        let mut done = 1;
        let target = match count > 1 && step == T::BYTES {
            true => tri!(cpu.window(to, Access::Write)),
            false => None,
        };
        if let Some(target) = target {
            for at in 0..count {
                // SAFETY: the elements lie in one page of RAM.
                unsafe { target.cast::<T>().add(at as usize).write_unaligned(value) };
            }
            done = count;
        } else {
            tri!(cpu.store(to, value));
        }
        cpu.regs[RDI] = cpu.regs[RDI].wrapping_add(step.wrapping_mul(done));
        cpu.regs[RCX] -= done;
    }
    Flow::Next
}

pub(super) extern "sysv64" fn lods<T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    let segment = cpu.regs[usize::from(op.segment)];
    loop {
        if op.aux != ONCE && cpu.regs[RCX] == 0 {
            return Flow::Next;
        }
        let value = tri!(cpu.load::<T>(cpu.regs[RSI].wrapping_add(segment)));
        cpu.set_reg(0, value);
        cpu.regs[RSI] = cpu.regs[RSI].wrapping_add(step::<T>(cpu));
        if op.aux == ONCE {
            return Flow::Next;
        }
        cpu.regs[RCX] -= 1;
    }
}

/// SCAS, or CMPS if `TWO`.
pub(super) extern "sysv64" fn scan<const TWO: bool, T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    let segment = cpu.regs[usize::from(op.segment)];
    let step = step::<T>(cpu);
    loop {
        if op.aux != ONCE && cpu.regs[RCX] == 0 {
            return Flow::Next;
        }
        let a = match TWO {
            true => tri!(cpu.load::<T>(cpu.regs[RSI].wrapping_add(segment))),
            false => cpu.reg(0),
        };
        let b = tri!(cpu.load::<T>(cpu.regs[RDI]));
        Cmp::run(a, b, &mut cpu.flags);
        if TWO {
            cpu.regs[RSI] = cpu.regs[RSI].wrapping_add(step);
        }
        cpu.regs[RDI] = cpu.regs[RDI].wrapping_add(step);
        if op.aux == ONCE {
            return Flow::Next;
        }
        cpu.regs[RCX] -= 1;
        if (cpu.flags & flag::ZF != 0) != (op.aux == REPEAT) {
            return Flow::Next;
        }
    }
}
