//! The control registers and exceptions of x87 and SSE.
//!
//! The guest's x87 registers, status words and rounding modes are in the host's registers. Exceptions are always masked
//! there, because one would end this process. The guest's own masks are kept here, so that it reads back the values
//! that it wrote. Once it has unmasked an exception, instructions that could raise one are checked individually.

use iced_x86::Mnemonic;

use crate::cpu::{Cpu, Fault, Flow, RAX, RDI};
use crate::exec::tri;
use crate::mmu::Access;
use crate::native::{self, Buffer, READS, WRITES};
use crate::op::Op;

/// Mask bits of MXCSR and of the x87 control word.
const SSE_MASKS: u32 = 0x1f80;
const X87_MASKS: u16 = 0x3f;
/// The bits of MXCSR that exist.
const MXCSR: u32 = 0xffff;
/// The two bits of the status word that report a pending exception.
const PENDING: u16 = 0x8080;
const CR4_OSXMMEXCPT: u64 = 1 << 10;

/// The guest's mask bits, at their positions in the registers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Masks {
    pub(super) sse: u32,
    pub(super) x87: u16,
}

impl Masks {
    pub(super) const ALL: Self = Self {
        sse: SSE_MASKS,
        x87: X87_MASKS,
    };
}

/// Instructions that [`control`] handles, numbered from 1.
pub(super) const CONTROLS: [Mnemonic; 18] = [
    Mnemonic::Ldmxcsr,
    Mnemonic::Stmxcsr,
    Mnemonic::Fldcw,
    Mnemonic::Fnstcw,
    Mnemonic::Fstcw,
    Mnemonic::Fldenv,
    Mnemonic::Fnstenv,
    Mnemonic::Fstenv,
    Mnemonic::Frstor,
    Mnemonic::Fnsave,
    Mnemonic::Fsave,
    Mnemonic::Fninit,
    Mnemonic::Finit,
    Mnemonic::Fnstsw,
    Mnemonic::Fstsw,
    Mnemonic::Fnclex,
    Mnemonic::Fclex,
    Mnemonic::Fnop,
];

fn mxcsr() -> u32 {
    let mut value = 0u32;
    // SAFETY: the instruction writes four bytes to `value`.
    unsafe { std::arch::asm!("stmxcsr [{}]", in(reg) &raw mut value, options(nostack)) };
    value
}

fn set_mxcsr(value: u32) {
    let value = value & MXCSR | SSE_MASKS;
    // SAFETY: the value has only bits that exist, and masks all exceptions.
    unsafe {
        std::arch::asm!("ldmxcsr [{}]", in(reg) &raw const value, options(nostack, readonly));
    };
}

fn status() -> u16 {
    let value: u16;
    // SAFETY: the instruction only reads a register.
    unsafe { std::arch::asm!("fnstsw ax", out("ax") value, options(nostack, nomem)) };
    value
}

/// Saves x87, MMX and MXCSR of this thread.
fn save(image: &mut Buffer) {
    // SAFETY: the buffer has 512 bytes and is aligned.
    unsafe { std::arch::asm!("fxsave64 [{}]", in(reg) image.0.as_mut_ptr(), options(nostack)) };
}

fn restore(image: &mut Buffer) {
    let word = mxcsr_in(&image.0) & MXCSR | SSE_MASKS;
    image.0[MXCSR_AT..MXCSR_AT + 4].copy_from_slice(&word.to_le_bytes());
    image.0[0] |= X87_MASKS as u8;
    // SAFETY: the buffer has 512 bytes and is aligned; no reserved bit is set, all exceptions are masked, and every
    // register that is loaded is declared.
    unsafe {
        std::arch::asm!("fxrstor64 [{}]", in(reg) image.0.as_ptr(), options(nostack, readonly),
            out("xmm0") _, out("xmm1") _, out("xmm2") _, out("xmm3") _, out("xmm4") _, out("xmm5") _,
            out("xmm6") _, out("xmm7") _, out("xmm8") _, out("xmm9") _, out("xmm10") _, out("xmm11") _,
            out("xmm12") _, out("xmm13") _, out("xmm14") _, out("xmm15") _,
            out("st(0)") _, out("st(1)") _, out("st(2)") _, out("st(3)") _, out("st(4)") _, out("st(5)") _,
            out("st(6)") _, out("st(7)") _);
    }
}

impl Cpu {
    /// Sets the guest's masks.
    fn set_masks(&mut self, masks: Masks) {
        self.native.masks = masks;
        if masks != Masks::ALL && !self.native.strict {
            // Code that was compiled earlier does not check for exceptions.
            self.native.strict = true;
            self.native.renew = true;
            self.budget = -1;
        }
    }

    /// x87 exceptions that the guest has unmasked and that have not been raised yet.
    fn pending(&self) -> u16 {
        status() & X87_MASKS & !self.native.masks.x87
    }

    /// The status word as the guest sees it.
    fn shown_status(&self, status: u16) -> u16 {
        if status & X87_MASKS & !self.native.masks.x87 != 0 {
            status | PENDING
        } else {
            status & !PENDING
        }
    }
}

/// FWAIT.
pub(super) extern "sysv64" fn wait(cpu: &mut Cpu, _: &Op) -> Flow {
    if cpu.native.strict && cpu.pending() != 0 {
        let _ = cpu.raise::<()>(16, None);
        return Flow::Fault;
    }
    Flow::Next
}

/// Runs an instruction that loads or stores control words, by its number in [`CONTROLS`].
pub(super) fn control(cpu: &mut Cpu, op: &Op, number: u16) -> Flow {
    use Mnemonic::*;
    let what = CONTROLS[usize::from(number) - 1];
    // The waiting forms raise a pending exception. The decoder reports WAIT itself as a separate instruction.
    if matches!(what, Fldcw | Fldenv | Frstor | Fnop) && cpu.native.strict {
        tri!(wait_for(cpu));
    }
    let mut buffer = Buffer([0; 512]);
    tri!(native::prepare(cpu, op, &mut buffer));
    let word = u16::from_le_bytes([buffer.0[0], buffer.0[1]]);
    let mut masks = cpu.native.masks;
    match what {
        Ldmxcsr => {
            let value = u32::from_le_bytes([buffer.0[0], buffer.0[1], buffer.0[2], buffer.0[3]]);
            if value & !MXCSR != 0 {
                let _ = cpu.raise::<()>(13, Some(0));
                return Flow::Fault;
            }
            set_mxcsr(value);
            masks.sse = value & SSE_MASKS;
        }
        Stmxcsr => {
            let value = mxcsr() & !SSE_MASKS | masks.sse;
            buffer.0[..4].copy_from_slice(&value.to_le_bytes());
        }
        _ => {
            buffer.0[0] |= X87_MASKS as u8;
            native::call(cpu, op, &mut buffer);
            match what {
                Fldcw | Fldenv | Frstor => masks.x87 = word & X87_MASKS,
                Fnstcw | Fstcw | Fnstenv | Fstenv | Fnsave | Fsave => {
                    buffer.0[0] = buffer.0[0] & !(X87_MASKS as u8) | masks.x87 as u8;
                }
                Fnstsw | Fstsw if op.aux & WRITES == 0 => {
                    let shown = cpu.shown_status(cpu.regs[RAX] as u16);
                    cpu.regs[RAX] = cpu.regs[RAX] & !0xffff | u64::from(shown);
                }
                Fnstsw | Fstsw => {
                    let shown = cpu.shown_status(u16::from_le_bytes([buffer.0[0], buffer.0[1]]));
                    buffer.0[..2].copy_from_slice(&shown.to_le_bytes());
                }
                _ => {}
            }
            if matches!(what, Fnstenv | Fstenv | Fnsave | Fsave) {
                hide_addresses(&mut buffer.0, op.src);
            }
            if matches!(what, Fnstenv | Fstenv | Fnsave | Fsave | Fninit | Finit) {
                masks.x87 = X87_MASKS;
            }
        }
    }
    native::finish(cpu, op, &buffer);
    cpu.set_masks(masks);
    Flow::Next
}

/// Clears the addresses of the last instruction and its operand in an environment, because they are addresses of this
/// process.
fn hide_addresses(image: &mut [u8; 512], size: u8) {
    let addresses = if matches!(size, 14 | 94) {
        6..14
    } else {
        12..28
    };
    image[addresses].fill(0);
}

fn wait_for(cpu: &mut Cpu) -> Result<(), Fault> {
    if cpu.pending() != 0 {
        cpu.raise(16, None)
    } else {
        Ok(())
    }
}

/// Runs an instruction on x87 or MMX registers while some exceptions are unmasked.
pub(super) fn careful_x87(cpu: &mut Cpu, op: &Op) -> Flow {
    const EARLY: u16 = 7;
    tri!(wait_for(cpu));
    let (mut before, mut buffer) = (Buffer([0; 512]), Buffer([0; 512]));
    tri!(native::prepare(cpu, op, &mut buffer));
    save(&mut before);
    let flags = cpu.flags;
    native::call(cpu, op, &mut buffer);
    let raised = cpu.pending();
    // Invalid operations, denormals and divisions by zero change only the status, and so does a store that fails.
    if raised & EARLY != 0 || (raised != 0 && op.aux & WRITES != 0) {
        before.0[2] |= raised as u8;
        restore(&mut before);
        cpu.flags = flags;
    } else {
        native::finish(cpu, op, &buffer);
    }
    Flow::Next
}

/// Runs an instruction on SSE registers that may raise an exception, while some are unmasked.
pub(super) fn careful_sse(cpu: &mut Cpu, op: &Op) -> Flow {
    const FLAGS: u32 = 0x3f;
    let mut buffer = Buffer([0; 512]);
    tri!(native::prepare(cpu, op, &mut buffer));
    let (xmm, regs, flags, old) = (cpu.xmm, cpu.regs, cpu.flags, mxcsr());
    set_mxcsr(old & !FLAGS);
    native::call(cpu, op, &mut buffer);
    let raised = mxcsr() & FLAGS;
    set_mxcsr(old | raised);
    if raised & !(cpu.native.masks.sse >> 7) == 0 {
        native::finish(cpu, op, &buffer);
        return Flow::Next;
    }
    (cpu.xmm, cpu.regs, cpu.flags) = (xmm, regs, flags);
    let vector = if cpu.cr4 & CR4_OSXMMEXCPT != 0 { 19 } else { 6 };
    let _ = cpu.raise::<()>(vector, None);
    Flow::Fault
}

/// x87, MMX and MXCSR as the guest sees them, in FXSAVE format. The SSE registers in it are meaningless.
#[derive(Clone)]
pub(super) struct FloatImage(pub(super) [u8; 512]);

/// Offsets in the image.
pub(super) const MXCSR_AT: usize = 24;
pub(super) const XMM_AT: usize = 160;
/// All exceptions masked: the power-on value, which other code on this thread also needs.
const IDLE_X87: u16 = 0x37f;

impl Default for FloatImage {
    fn default() -> Self {
        let mut image = [0; 512];
        image[..2].copy_from_slice(&IDLE_X87.to_le_bytes());
        image[MXCSR_AT..MXCSR_AT + 4].copy_from_slice(&SSE_MASKS.to_le_bytes());
        Self(image)
    }
}

fn mxcsr_in(image: &[u8; 512]) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|at| image[MXCSR_AT + at]))
}

impl Cpu {
    /// Loads the guest's state into the host's registers.
    pub(super) fn enter_float(&mut self) {
        let mut buffer = Buffer(self.float.0);
        self.take_image(&mut buffer);
    }

    /// Saves the guest's state from the host's registers, and resets these to the state that other code expects.
    pub(super) fn leave_float(&mut self) {
        self.float = FloatImage(self.image().0);
        // SAFETY: the instruction empties the x87 registers, as the calling convention requires.
        unsafe { std::arch::asm!("fninit", options(nostack, nomem)) };
        set_mxcsr(SSE_MASKS);
    }

    /// The state in the host's registers, with the guest's masks.
    fn image(&self) -> Buffer {
        let mut buffer = Buffer([0; 512]);
        save(&mut buffer);
        let image = &mut buffer.0;
        image[0] = image[0] & !(X87_MASKS as u8) | self.native.masks.x87 as u8;
        let shown = self.shown_status(u16::from_le_bytes([image[2], image[3]]));
        image[2..4].copy_from_slice(&shown.to_le_bytes());
        // The last instruction and its operand are addresses of this process.
        image[6..MXCSR_AT].fill(0);
        let word = mxcsr() & !SSE_MASKS | self.native.masks.sse;
        image[MXCSR_AT..MXCSR_AT + 4].copy_from_slice(&word.to_le_bytes());
        image[28..32].copy_from_slice(&MXCSR.to_le_bytes());
        buffer
    }

    fn take_image(&mut self, buffer: &mut Buffer) {
        let masks = Masks {
            sse: mxcsr_in(&buffer.0) & SSE_MASKS,
            x87: u16::from(buffer.0[0]) & X87_MASKS,
        };
        restore(buffer);
        self.set_masks(masks);
    }
}

pub(super) extern "sysv64" fn fxsave(cpu: &mut Cpu, op: &Op) -> Flow {
    let mut buffer = cpu.image();
    for (xmm, place) in cpu
        .xmm
        .iter()
        .zip(buffer.0[XMM_AT..].as_chunks_mut::<16>().0)
    {
        place.copy_from_slice(&xmm.to_le_bytes());
    }
    tri!(cpu.store_bytes(cpu.address(op), &buffer.0[..]));
    Flow::Next
}

pub(super) extern "sysv64" fn fxrstor(cpu: &mut Cpu, op: &Op) -> Flow {
    let mut buffer = Buffer([0; 512]);
    tri!(cpu.load_bytes(cpu.address(op), &mut buffer.0));
    if mxcsr_in(&buffer.0) & !MXCSR != 0 {
        let _ = cpu.raise::<()>(13, Some(0));
        return Flow::Fault;
    }
    for (xmm, place) in cpu
        .xmm
        .iter_mut()
        .zip(buffer.0[XMM_AT..].as_chunks::<16>().0)
    {
        *xmm = u128::from_le_bytes(*place);
    }
    cpu.take_image(&mut buffer);
    Flow::Next
}

/// MASKMOVDQU, and MASKMOVQ if bit 8 of the immediate is set: stores those bytes of one register at RDI whose sign is
/// set in another.
pub(super) fn masked_store(cpu: &mut Cpu, op: &Op) -> Flow {
    let (value, mask) = (op.imm as usize & 15, op.imm as usize >> 4 & 15);
    let (values, masks, len) = if op.imm >> 8 & 1 == 1 {
        let mut image = Buffer([0; 512]);
        save(&mut image);
        let register = |number: usize| -> [u8; 16] {
            std::array::from_fn(|at| image.0[32 + (number & 7) * 16 + at])
        };
        (register(value), register(mask), 8)
    } else {
        (
            cpu.xmm[value].to_le_bytes(),
            cpu.xmm[mask].to_le_bytes(),
            16,
        )
    };
    let address = cpu.regs[RDI].wrapping_add(cpu.regs[usize::from(op.segment)]);
    let chosen = || (0..len).filter(|&at| masks[at] >> 7 == 1);
    for at in chosen() {
        tri!(cpu.translate(address.wrapping_add(at as u64), Access::Write));
    }
    for at in chosen() {
        tri!(cpu.store(address.wrapping_add(at as u64), values[at]));
    }
    Flow::Next
}

const _: () = assert!(READS == 1 && WRITES == 2);
