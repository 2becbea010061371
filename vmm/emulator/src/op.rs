//! A decoded instruction, and the operand types that instructions share.

use super::cpu::{Cpu, Fault, Flow, ZERO};
use super::mmu::Int;
use super::{alu, exec};

/// Has a fixed calling convention, because compiled blocks call handlers too.
pub(super) type Handler = extern "sysv64" fn(&mut Cpu, &Op) -> Flow;

/// One instruction, ready to run.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct Op {
    pub(super) run: Handler,
    /// Immediate, or the target of a direct jump relative to the start of the block.
    pub(super) imm: u64,
    pub(super) displacement: i32,
    /// Elements of [`Cpu::regs`] that are added to form the address.
    pub(super) base: u8,
    pub(super) index: u8,
    /// With [`LOCK`] if the memory operand must be changed atomically.
    pub(super) scale: u8,
    pub(super) segment: u8,
    /// Register operands as byte offsets into [`Cpu::regs`], so that AH is a byte like AL.
    pub(super) dst: u8,
    pub(super) src: u8,
    /// The number of upper bits that are cleared in an offset: 0, [`ADDRESS_32`] or [`ADDRESS_16`].
    pub(super) unused_bits: u8,
    pub(super) len: u8,
    /// The offset of the next instruction from the start of the block.
    pub(super) end: u16,
    /// For the handler, for instance repeat prefix, condition, operand size.
    pub(super) aux: u16,
}

pub(super) const LOCK: u8 = 0x80;
/// [`Op::unused_bits`] for an address size of 32 bits, and of 16.
pub(super) const ADDRESS_32: u8 = 32;
pub(super) const ADDRESS_16: u8 = 48;

impl Op {
    /// The bits of an offset that the address size keeps.
    #[inline(always)]
    pub(super) fn address_mask(&self) -> u64 {
        u64::MAX.wrapping_shr(self.unused_bits.into())
    }
}

impl Default for Op {
    fn default() -> Self {
        let zero = ZERO as u8;
        Self {
            run: exec::undefined,
            imm: 0,
            displacement: 0,
            base: zero,
            index: zero,
            scale: 0,
            segment: zero,
            dst: 0,
            src: 0,
            unused_bits: 0,
            len: 0,
            end: 0,
            aux: 0,
        }
    }
}

impl Cpu {
    /// The linear address of the memory operand.
    #[inline(always)]
    pub(super) fn address(&self, op: &Op) -> u64 {
        let offset = self.offset(op);
        // SAFETY: the decoder only uses indices inside the array.
        let segment = unsafe { *self.regs.get_unchecked(usize::from(op.segment)) };
        offset.wrapping_add(segment)
    }

    /// The address of the operand without the segment base, as LEA computes it.
    #[inline(always)]
    pub(super) fn offset(&self, op: &Op) -> u64 {
        // SAFETY: as above.
        let (base, index) = unsafe {
            (
                *self.regs.get_unchecked(usize::from(op.base)),
                *self.regs.get_unchecked(usize::from(op.index)),
            )
        };
        let sum = base
            .wrapping_add(index << (op.scale & 3))
            .wrapping_add(i64::from(op.displacement) as u64);
        sum & op.address_mask()
    }

    #[inline(always)]
    pub(super) fn reg<T: Int>(&self, offset: u8) -> T {
        // SAFETY: the decoder only uses offsets of registers, and the array continues after them.
        unsafe {
            self.regs
                .as_ptr()
                .cast::<u8>()
                .add(offset.into())
                .cast::<T>()
                .read_unaligned()
        }
    }

    /// Writes a register; a write of 32 bits clears the upper half.
    #[inline(always)]
    pub(super) fn set_reg<T: Int>(&mut self, offset: u8, value: T) {
        // SAFETY: as above.
        unsafe {
            let at = self.regs.as_mut_ptr().cast::<u8>().add(offset.into());
            match T::BYTES {
                4 => at.cast::<u64>().write_unaligned(value.wide()),
                _ => at.cast::<T>().write_unaligned(value),
            }
        }
    }
}

/// An operand that is read.
pub(super) trait Source {
    fn get<T: Int>(cpu: &mut Cpu, op: &Op) -> Result<T, Fault>;
}

/// The register `src`.
pub(super) struct Reg;
/// The register `dst`, as a source.
pub(super) struct Dst;
/// Memory.
pub(super) struct Mem;
/// The immediate.
pub(super) struct Imm;

impl Source for Reg {
    #[inline(always)]
    fn get<T: Int>(cpu: &mut Cpu, op: &Op) -> Result<T, Fault> {
        Ok(cpu.reg(op.src))
    }
}
impl Source for Dst {
    #[inline(always)]
    fn get<T: Int>(cpu: &mut Cpu, op: &Op) -> Result<T, Fault> {
        Ok(cpu.reg(op.dst))
    }
}
impl Source for Mem {
    #[inline(always)]
    fn get<T: Int>(cpu: &mut Cpu, op: &Op) -> Result<T, Fault> {
        cpu.load(cpu.address(op))
    }
}
impl Source for Imm {
    #[inline(always)]
    fn get<T: Int>(_: &mut Cpu, op: &Op) -> Result<T, Fault> {
        Ok(T::cut(op.imm))
    }
}

/// An operand that is changed.
pub(super) trait Target {
    /// Replaces the operand by the result of `change`.
    fn change<T: Int>(
        cpu: &mut Cpu,
        op: &Op,
        change: impl Fn(&mut Cpu, T) -> T,
    ) -> Result<(), Fault>;
}

impl Target for Dst {
    #[inline(always)]
    fn change<T: Int>(
        cpu: &mut Cpu,
        op: &Op,
        change: impl Fn(&mut Cpu, T) -> T,
    ) -> Result<(), Fault> {
        let value = cpu.reg(op.dst);
        let value = change(cpu, value);
        cpu.set_reg(op.dst, value);
        Ok(())
    }
}
impl Target for Mem {
    #[inline(always)]
    fn change<T: Int>(
        cpu: &mut Cpu,
        op: &Op,
        change: impl Fn(&mut Cpu, T) -> T,
    ) -> Result<(), Fault> {
        let (address, mut spare) = (cpu.address(op), 0);
        let place = cpu.place::<T>(address, &mut spare)?;
        if op.scale & LOCK != 0 && !place.copy {
            // `change` may have changed registers, so restore them before the next attempt.
            let source = usize::from(op.src / 8);
            let saved = (cpu.flags, cpu.regs[0], cpu.regs[source]);
            loop {
                // SAFETY: as below.
                let old = unsafe { place.at.read_unaligned() };
                let new = change(cpu, old);
                // SAFETY: as below.
                if unsafe { alu::swap_if(place.at, old, new) } {
                    return Ok(());
                }
                cpu.flags = saved.0;
                cpu.regs[source] = saved.2;
                cpu.regs[0] = saved.1;
            }
        }
        // SAFETY: `place` is valid for reads and writes of a `T`.
        unsafe {
            let value = place.at.read_unaligned();
            let value = change(cpu, value);
            place.at.write_unaligned(value);
        }
        cpu.finish(address, &place);
        Ok(())
    }
}
