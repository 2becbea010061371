//! An assembler for the few eBPF instructions (RFC 9669) that the tunnel needs, so that building needs no BPF compiler.

use std::os::fd::RawFd;

/// R0 has results, R1 to R5 have arguments and do not survive a call, and R10 points to the end of the stack.
#[derive(Clone, Copy)]
pub(super) struct Register(pub(super) u8);

/// A register plus an offset.
pub(super) type Address = (Register, i16);

#[derive(Clone, Copy)]
pub(super) enum Operand {
    Value(i32),
    In(Register),
    Pointer(Address),
    Map(RawFd),
}

#[derive(Clone, Copy)]
pub(super) enum Size {
    U8 = 0x10,
    U16 = 0x08,
    U32 = 0x00,
    U64 = 0x18,
}

/// An unsigned comparison.
#[derive(Clone, Copy)]
pub(super) enum Test {
    Equal = 0x15,
    Different = 0x55,
    Less = 0xa5,
}

#[derive(Clone, Copy)]
pub(super) struct Label(usize);

#[derive(Default)]
pub(super) struct Assembler {
    code: Vec<[u8; 8]>,
    labels: Vec<usize>,
    jumps: Vec<(usize, Label)>,
}

const NONE: Register = Register(0);
/// Selects a register instead of the immediate value as the second operand.
const FROM_REGISTER: u8 = 0x08;

impl Assembler {
    pub(super) fn label(&mut self) -> Label {
        self.labels.push(0);
        Label(self.labels.len() - 1)
    }

    /// Puts `label` before the next instruction.
    pub(super) fn bind(&mut self, label: Label) {
        self.labels[label.0] = self.code.len();
    }

    pub(super) fn set(&mut self, to: Register, operand: Operand) {
        match operand {
            Operand::Value(value) => self.emit(0xb7, to, NONE, 0, value),
            Operand::In(from) => self.emit(0xb7 | FROM_REGISTER, to, from, 0, 0),
            Operand::Pointer((base, offset)) => {
                self.set(to, Operand::In(base));
                self.add(to, offset.into());
            }
            Operand::Map(map) => {
                // A load of 64 bits takes two slots. Source 1 is `BPF_PSEUDO_MAP_FD`.
                self.emit(0x18, to, Register(1), 0, map);
                self.emit(0, NONE, NONE, 0, 0);
            }
        }
    }

    pub(super) fn add(&mut self, to: Register, value: i32) {
        self.emit(0x07, to, NONE, 0, value);
    }

    pub(super) fn and(&mut self, to: Register, value: i32) {
        self.emit(0x57, to, NONE, 0, value);
    }

    pub(super) fn divide(&mut self, to: Register, value: i32) {
        self.emit(0x37, to, NONE, 0, value);
    }

    /// Converts 16 bits from or to network byte order.
    pub(super) fn swap16(&mut self, register: Register) {
        self.emit(0xdc, register, NONE, 0, 16);
    }

    pub(super) fn load(&mut self, size: Size, to: Register, (base, offset): Address) {
        self.emit(0x61 | size as u8, to, base, offset, 0);
    }

    pub(super) fn store(&mut self, size: Size, (base, offset): Address, from: Register) {
        self.emit(0x63 | size as u8, base, from, offset, 0);
    }

    pub(super) fn jump(&mut self, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.emit(0x05, NONE, NONE, 0, 0);
    }

    pub(super) fn jump_if(&mut self, left: Register, test: Test, right: i32, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.emit(test as u8, left, NONE, 0, right);
    }

    /// As [`Self::jump_if`], for two registers.
    pub(super) fn compare(&mut self, left: Register, test: Test, right: Register, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.emit(test as u8 | FROM_REGISTER, left, right, 0, 0);
    }

    /// Calls a helper. The arguments are moved to R1 and the following registers, in that order.
    pub(super) fn call(&mut self, helper: i32, arguments: &[Operand]) {
        for (number, argument) in (1..).zip(arguments) {
            self.set(Register(number), *argument);
        }
        self.emit(0x85, NONE, NONE, 0, helper);
    }

    /// Ends the program with the verdict in R0.
    pub(super) fn exit(&mut self) {
        self.emit(0x95, NONE, NONE, 0, 0);
    }

    pub(super) fn finish(mut self) -> Vec<[u8; 8]> {
        for (at, label) in self.jumps {
            let distance = self.labels[label.0] as i16 - at as i16 - 1;
            self.code[at][2..4].copy_from_slice(&distance.to_le_bytes());
        }
        self.code
    }

    fn emit(&mut self, code: u8, to: Register, from: Register, offset: i16, value: i32) {
        let ([low, high], [a, b, c, d]) = (offset.to_le_bytes(), value.to_le_bytes());
        self.code
            .push([code, from.0 << 4 | to.0, low, high, a, b, c, d]);
    }
}
