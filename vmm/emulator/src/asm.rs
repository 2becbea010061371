//! Writes machine code. The few forms that compiled blocks need around the guest's own instructions are encoded by
//! hand, and the guest's instructions by the general encoder.

use iced_x86::{Encoder, Instruction};

/// Numbers of host registers.
pub(super) const RAX: u8 = 0;
pub(super) const RCX: u8 = 1;
pub(super) const RDX: u8 = 2;
pub(super) const RBX: u8 = 3;
pub(super) const RSP: u8 = 4;
pub(super) const RBP: u8 = 5;
pub(super) const RSI: u8 = 6;
pub(super) const RDI: u8 = 7;
pub(super) const R8: u8 = 8;
pub(super) const R9: u8 = 9;
pub(super) const R10: u8 = 10;
pub(super) const R11: u8 = 11;
pub(super) const R12: u8 = 12;
pub(super) const R13: u8 = 13;
pub(super) const R14: u8 = 14;
pub(super) const R15: u8 = 15;

/// Condition codes, as in opcodes.
pub(super) const ABOVE_OR_EQUAL: u8 = 3;
pub(super) const NOT_EQUAL: u8 = 5;
pub(super) const NEGATIVE: u8 = 8;
pub(super) const LESS: u8 = 12;
pub(super) const LESS_OR_EQUAL: u8 = 14;

/// A memory operand: `base + index * 2^scale + displacement`.
#[derive(Clone, Copy)]
pub(super) struct At {
    pub(super) base: Option<u8>,
    pub(super) index: Option<(u8, u8)>,
    pub(super) displacement: i32,
}

pub(super) fn at(base: u8, displacement: i32) -> At {
    At {
        base: Some(base),
        index: None,
        displacement,
    }
}

/// A jump whose target is not known yet, identified by the offset of its end.
#[derive(Clone, Copy)]
#[must_use]
pub(super) struct Jump(usize);

impl Jump {
    /// The offset after the jump.
    pub(super) fn behind(self) -> usize {
        self.0
    }
}

pub(super) struct Asm {
    pub(super) code: Vec<u8>,
    encoder: Encoder,
}

impl Asm {
    pub(super) fn new() -> Self {
        Self {
            code: Vec::with_capacity(4096),
            encoder: Encoder::new(64),
        }
    }

    pub(super) fn here(&self) -> usize {
        self.code.len()
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        self.code.extend_from_slice(bytes);
    }

    /// Any instruction that does not depend on its own address. Returns whether it could be encoded.
    pub(super) fn instruction(&mut self, instruction: &Instruction) -> bool {
        self.encoder.set_buffer(std::mem::take(&mut self.code));
        let done = self.encoder.encode(instruction, 0).is_ok();
        self.code = self.encoder.take_buffer();
        done
    }

    /// `opcode` with two registers, of which `rm` is in the place of the memory operand; `wide` for 64 bits.
    pub(super) fn registers(&mut self, wide: bool, opcode: &[u8], reg: u8, rm: u8) {
        let rex = u8::from(wide) << 3 | reg >> 3 << 2 | rm >> 3;
        if rex != 0 {
            self.code.push(0x40 | rex);
        }
        self.bytes(opcode);
        self.code.push(0xc0 | (reg & 7) << 3 | rm & 7);
    }

    /// `opcode` with a memory operand and a register, or the number that extends the opcode.
    pub(super) fn memory(&mut self, wide: bool, opcode: &[u8], reg: u8, at: At) {
        let (base, index) = (at.base.unwrap_or(0), at.index.map_or(0, |index| index.0));
        let rex = u8::from(wide) << 3 | reg >> 3 << 2 | index >> 3 << 1 | base >> 3;
        if rex != 0 {
            self.code.push(0x40 | rex);
        }
        self.bytes(opcode);
        let reg = (reg & 7) << 3;
        let Some(base) = at.base else {
            // Without a base the displacement always has 32 bits.
            let index = at.index.map_or(RSP, |(index, _)| index & 7);
            let scale = at.index.map_or(0, |(_, scale)| scale);
            self.bytes(&[4 | reg, scale << 6 | index << 3 | 5]);
            self.bytes(&at.displacement.to_le_bytes());
            return;
        };
        let short = i8::try_from(at.displacement);
        // RBP and R13 always need a displacement.
        let size = match short {
            Ok(0) if base & 7 != RBP => 0,
            Ok(_) => 0x40,
            Err(_) => 0x80,
        };
        match at.index {
            Some((index, scale)) => {
                self.bytes(&[size | reg | 4, scale << 6 | (index & 7) << 3 | base & 7]);
            }
            // RSP and R12 need an additional byte.
            None if base & 7 == RSP => self.bytes(&[size | reg | 4, 0x24]),
            None => self.code.push(size | reg | base & 7),
        }
        match (size, short) {
            (0, _) => {}
            (_, Ok(short)) => self.code.push(short as u8),
            (_, Err(_)) => self.bytes(&at.displacement.to_le_bytes()),
        }
    }

    /// `opcode` with a register and the memory at `target`, in code that will be placed at `base`. No immediate may
    /// follow.
    pub(super) fn near(&mut self, wide: bool, opcode: u8, reg: u8, base: u64, target: u64) {
        let rex = u8::from(wide) << 3 | reg >> 3 << 2;
        if rex != 0 {
            self.code.push(0x40 | rex);
        }
        self.bytes(&[opcode, (reg & 7) << 3 | 5]);
        let behind = base + self.here() as u64 + 4;
        self.bytes(&(target.wrapping_sub(behind) as i32).to_le_bytes());
    }

    pub(super) fn load(&mut self, register: u8, from: At) {
        self.memory(true, &[0x8b], register, from);
    }

    pub(super) fn store(&mut self, to: At, register: u8) {
        self.memory(true, &[0x89], register, to);
    }

    pub(super) fn lea(&mut self, register: u8, of: At) {
        self.memory(true, &[0x8d], register, of);
    }

    pub(super) fn copy(&mut self, to: u8, from: u8) {
        if to != from {
            self.registers(true, &[0x89], from, to);
        }
    }

    /// Copies the lower half of `from`, and zeroes the upper half.
    pub(super) fn copy_half(&mut self, to: u8, from: u8) {
        self.registers(false, &[0x89], from, to);
    }

    pub(super) fn constant(&mut self, register: u8, value: u64) {
        match u32::try_from(value) {
            Ok(value) => {
                if register >= 8 {
                    self.code.push(0x41);
                }
                self.code.push(0xb8 | register & 7);
                self.bytes(&value.to_le_bytes());
            }
            Err(_) => {
                self.bytes(&[0x48 | register >> 3, 0xb8 | register & 7]);
                self.bytes(&value.to_le_bytes());
            }
        }
    }

    pub(super) fn jump(&mut self) -> Jump {
        self.bytes(&[0xe9, 0, 0, 0, 0]);
        Jump(self.here())
    }

    pub(super) fn jump_if(&mut self, condition: u8) -> Jump {
        self.bytes(&[0x0f, 0x80 | condition, 0, 0, 0, 0]);
        Jump(self.here())
    }

    /// Makes `jump` go to the offset `target`.
    pub(super) fn bind(&mut self, jump: Jump, target: usize) {
        let distance = target as i64 - jump.0 as i64;
        self.code[jump.0 - 4..jump.0].copy_from_slice(&(distance as i32).to_le_bytes());
    }

    /// Makes `jump` go to the current position.
    pub(super) fn land(&mut self, jump: Jump) {
        self.bind(jump, self.here());
    }

    /// A jump, or a call, to the address `target` in code that will be placed at `base`.
    pub(super) fn far(&mut self, call: bool, base: u64, target: u64) {
        self.code.push(if call { 0xe8 } else { 0xe9 });
        let behind = base + self.here() as u64 + 4;
        self.bytes(&(target.wrapping_sub(behind) as i32).to_le_bytes());
    }
}
