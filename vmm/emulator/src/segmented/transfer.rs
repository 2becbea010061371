//! Jumps, calls and returns. `T` is the operand size, to which the new offset is truncated.

use super::REAL_CODE;
use super::stack::Stack;
use crate::cpu::{BLOCK, CS, Cpu, Fault, Flow, RCX, SS, flag};
use crate::exec::{condition, tri};
use crate::mmu::Int;
use crate::op::{Op, Source};

/// The bit of a descriptor that marks code or data, as opposed to a gate or a task.
const CODE_OR_DATA: u64 = 1 << 44;
const GENERAL_PROTECTION: u8 = 13;

impl Cpu {
    /// Takes the direct jump `op` if `taken`.
    fn branch<T: Int>(&mut self, op: &Op, taken: bool) -> Flow {
        if taken {
            let offset = self.code_offset(self.regs[BLOCK].wrapping_add(op.imm));
            self.set_code_offset(T::cut(offset).wide());
        } else {
            self.rip = self.next(op);
        }
        Flow::Jump
    }

    fn return_offset(&self, op: &Op) -> u64 {
        self.code_offset(self.next(op))
    }

    /// The descriptor that CS gets with `selector`.
    pub(super) fn code_descriptor(&mut self, selector: u16) -> Result<u64, Fault> {
        if self.cr0 & 1 == 0 {
            return Ok(REAL_CODE | u64::from(selector) << 20);
        }
        match self.descriptor(selector)? {
            descriptor if descriptor & CODE_OR_DATA != 0 => Ok(descriptor),
            descriptor if descriptor & super::PRESENT != 0 => {
                self.unsupported("a call gate or task switch")
            }
            _ => self.raise(GENERAL_PROTECTION, Some(u32::from(selector & !3))),
        }
    }

    /// Loads CS with a descriptor from [`Cpu::code_descriptor`], at the current privilege.
    pub(super) fn enter_segment(&mut self, selector: u16, descriptor: u64, offset: u64) {
        self.selectors[CS] = match self.cr0 & 1 {
            0 => selector,
            _ => selector & !3 | u16::from(self.cpl),
        };
        self.go_on(descriptor, offset);
    }

    /// Completes RETF or IRET, which has popped its target from `stack`. A return to a lower privilege finds that
    /// level's stack next. Both stacks have `parameters` bytes to drop.
    pub(super) fn return_to<T: Int>(
        &mut self,
        mut stack: Stack,
        (selector, offset): (u16, u64),
        parameters: u64,
        flags: Option<u64>,
    ) -> Result<(), Fault> {
        let descriptor = self.code_descriptor(selector)?;
        let cpl = match self.cr0 & 1 {
            0 => self.cpl,
            _ => (selector & 3) as u8,
        };
        if cpl < self.cpl {
            return self.raise(GENERAL_PROTECTION, Some(u32::from(selector & !3)));
        }
        stack.skip(parameters);
        if cpl > self.cpl {
            let (pointer, segment) = (stack.pop::<T>(self)?, stack.pop::<T>(self)?);
            self.load_segment(SS, segment as u16)?;
            stack = Stack::of(self);
            stack.pointer = pointer.wrapping_add(parameters);
        }
        stack.commit(self);
        if let Some(flags) = flags {
            self.load_flags::<T>(flags);
        }
        self.set_cpl(cpl);
        self.enter_segment(selector, descriptor, offset);
        Ok(())
    }

    /// A far jump, or a far call if `aux` is 1.
    fn far_transfer<T: Int>(&mut self, op: &Op, selector: u16, offset: u64) -> Result<(), Fault> {
        let descriptor = self.code_descriptor(selector)?;
        if op.aux == 1 {
            let mut stack = Stack::of(self);
            stack.push::<T>(self, self.selectors[CS].into())?;
            stack.push::<T>(self, self.return_offset(op))?;
            stack.commit(self);
        }
        self.enter_segment(selector, descriptor, offset);
        Ok(())
    }
}

pub(super) extern "sysv64" fn jump<T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    cpu.branch::<T>(op, true)
}

pub(super) extern "sysv64" fn jump_if<const C: u8, T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    cpu.branch::<T>(op, condition::<C>(cpu.flags))
}

/// JCXZ and the LOOPs: `aux` is 0, 1 for LOOP, 2 for LOOPE, 3 for LOOPNE.
pub(super) extern "sysv64" fn jump_by_count<T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    let mask = op.address_mask();
    if op.aux > 0 {
        cpu.set_part(RCX, mask, cpu.regs[RCX].wrapping_sub(1));
    }
    let (left, zero) = (cpu.regs[RCX] & mask != 0, cpu.flags & flag::ZF != 0);
    let taken = match op.aux {
        0 => !left,
        1 => left,
        2 => left && zero,
        _ => left && !zero,
    };
    cpu.branch::<T>(op, taken)
}

pub(super) extern "sysv64" fn jump_to<T: Int, S: Source>(cpu: &mut Cpu, op: &Op) -> Flow {
    let offset = tri!(S::get::<T>(cpu, op));
    cpu.set_code_offset(offset.wide());
    Flow::Jump
}

pub(super) extern "sysv64" fn call<T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    tri!(cpu.push_one::<T>(cpu.return_offset(op)));
    cpu.branch::<T>(op, true)
}

pub(super) extern "sysv64" fn call_to<T: Int, S: Source>(cpu: &mut Cpu, op: &Op) -> Flow {
    let offset = tri!(S::get::<T>(cpu, op));
    tri!(cpu.push_one::<T>(cpu.return_offset(op)));
    cpu.set_code_offset(offset.wide());
    Flow::Jump
}

pub(super) extern "sysv64" fn ret<T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    let mut stack = Stack::of(cpu);
    let offset = tri!(stack.pop::<T>(cpu));
    stack.skip(op.imm);
    stack.commit(cpu);
    cpu.set_code_offset(offset);
    Flow::Jump
}

/// The immediate has the offset, and the selector in its upper half.
pub(super) extern "sysv64" fn far<T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    tri!(cpu.far_transfer::<T>(op, (op.imm >> 32) as u16, T::cut(op.imm).wide()));
    Flow::Far
}

/// The target is in memory: an offset, followed by the selector.
pub(super) extern "sysv64" fn far_memory<T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    let address = cpu.address(op);
    let offset = tri!(cpu.load::<T>(address));
    let selector = tri!(cpu.load::<u16>(address.wrapping_add(T::BYTES)));
    tri!(cpu.far_transfer::<T>(op, selector, offset.wide()));
    Flow::Far
}

pub(super) extern "sysv64" fn far_return<T: Int>(cpu: &mut Cpu, op: &Op) -> Flow {
    let mut stack = Stack::of(cpu);
    let (offset, selector) = (tri!(stack.pop::<T>(cpu)), tri!(stack.pop::<T>(cpu)));
    tri!(cpu.return_to::<T>(stack, (selector as u16, offset), op.imm, None));
    Flow::Far
}
