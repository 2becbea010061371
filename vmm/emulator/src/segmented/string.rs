//! String instructions with segments, and with SI, DI and CX of the address size.

use crate::alu::{Binary, Cmp};
use crate::cpu::{Cpu, ES, Fault, Flow, RCX, RDI, RDX, RSI, SEG, flag};
use crate::exec::tri;
use crate::mmu::{Access, Int};
use crate::op::Op;
use crate::string::{ONCE, REPEAT, room, step};

/// The instructions, as stored in the immediate.
pub(super) const MOVE: u64 = 0;
pub(super) const STORE: u64 = 1;
pub(super) const LOAD: u64 = 2;
pub(super) const SCAN: u64 = 3;
pub(super) const COMPARE: u64 = 4;
pub(super) const INPUT: u64 = 5;
pub(super) const OUTPUT: u64 = 6;

/// After this many steps the instruction starts again, so that interrupts and requests to pause need not wait for its end.
const STEPS: u32 = 256;

pub(super) extern "sysv64" fn run<T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    let mask = op.address_mask();
    if matches!(op.imm, INPUT | OUTPUT) {
        tri!(cpu.may_use_ports());
    }
    if op.aux == ONCE {
        tri!(advance::<T>(cpu, op, 1));
        return Flow::Next;
    }
    for _ in 0..STEPS {
        let left = cpu.regs[RCX] & mask;
        if left == 0 {
            return Flow::Next;
        }
        let done = tri!(advance::<T>(cpu, op, left));
        cpu.set_part(RCX, mask, left - done);
        let is_equal = cpu.flags & flag::ZF != 0;
        if matches!(op.imm, SCAN | COMPARE) && is_equal != (op.aux == REPEAT) {
            return Flow::Next;
        }
    }
    cpu.rip = cpu.next(op).wrapping_sub(op.len.into());
    cpu.budget = -1;
    Flow::Jump
}

/// Processes between one and `left` elements, and returns their number.
fn advance<T: Int>(cpu: &mut Cpu, op: &Op, left: u64) -> Result<u64, Fault> {
    let (mask, step) = (op.address_mask(), step::<T>(cpu));
    let (source, target) = (cpu.regs[RSI] & mask, cpu.regs[RDI] & mask);
    let from = source.wrapping_add(cpu.regs[usize::from(op.segment)]);
    let to = target.wrapping_add(cpu.regs[SEG + ES]);
    let port = cpu.regs[RDX] & 0xffff;
    // The elements before the end of a page or the wrap of an offset.
    let reach = |address, offset: u64| match step == T::BYTES {
        true => left
            .min(room::<T>(address))
            .min((mask - offset + 1) / T::BYTES),
        false => 1,
    };
    let mut done = 1;
    match op.imm {
        MOVE => done = copy::<T>(cpu, from, to, reach(from, source).min(reach(to, target)))?,
        STORE => done = fill::<T>(cpu, to, reach(to, target))?,
        LOAD => {
            let value = cpu.load::<T>(from)?;
            cpu.set_reg(0, value);
        }
        SCAN | COMPARE => {
            let a = match op.imm {
                SCAN => cpu.reg::<T>(0),
                _ => cpu.load::<T>(from)?,
            };
            let b = cpu.load::<T>(to)?;
            Cmp::run(a, b, &mut cpu.flags);
        }
        INPUT => {
            // A value that was read from the port and cannot be stored would be lost.
            cpu.translate(to, Access::Write)?;
            let value = cpu.port_read::<T>(port);
            cpu.store(to, value)?;
        }
        _ => {
            let value = cpu.load::<T>(from)?.wide().to_le_bytes();
            cpu.port_write(port, &value[..T::BYTES as usize]);
        }
    }
    let distance = step.wrapping_mul(done);
    if matches!(op.imm, MOVE | LOAD | COMPARE | OUTPUT) {
        cpu.set_part(RSI, mask, source.wrapping_add(distance));
    }
    if !matches!(op.imm, LOAD | OUTPUT) {
        cpu.set_part(RDI, mask, target.wrapping_add(distance));
    }
    Ok(done)
}

/// Copies `count` elements, which lie in one page each, or only the first. Returns their number.
fn copy<T: Int>(cpu: &mut Cpu, from: u64, to: u64, count: u64) -> Result<u64, Fault> {
    if count > 1
        && let Some(source) = cpu.window(from, Access::Read)?
        && let Some(target) = cpu.window(to, Access::Write)?
        // A target inside the rest of the source repeats a pattern.
        && (target as u64).wrapping_sub(source as u64) >= count * T::BYTES
    {
        // SAFETY: each range lies in one page of RAM. `copy` is used because both may be the same page.
        unsafe { std::ptr::copy(source, target, (count * T::BYTES) as usize) };
        return Ok(count);
    }
    let value = cpu.load::<T>(from)?;
    cpu.store(to, value)?;
    Ok(1)
}

/// Stores the accumulator in `count` elements, which lie in one page, or only in the first. Returns their number.
fn fill<T: Int>(cpu: &mut Cpu, to: u64, count: u64) -> Result<u64, Fault> {
    let value = cpu.reg::<T>(0);
    if count > 1
        && let Some(target) = cpu.window(to, Access::Write)?
    {
        for at in 0..count as usize {
            // SAFETY: the elements lie in one page of RAM.
            unsafe { target.cast::<T>().add(at).write_unaligned(value) };
        }
        return Ok(count);
    }
    cpu.store(to, value)?;
    Ok(1)
}
