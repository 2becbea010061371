//! An assembler for the few eBPF instructions (RFC 9669) that this crate needs, so that building needs no BPF compiler.

use std::os::fd::RawFd;

use rustix::time::{ClockId, clock_gettime};

/// `TC_ACT_UNSPEC` and `TC_ACT_SHOT`.
pub(crate) const CONTINUE: i32 = -1;
pub(crate) const DROP: i32 = 2;

pub(crate) const R0: Register = Register(0);
pub(crate) const R1: Register = Register(1);
/// Where programs keep their argument, a `struct __sk_buff`.
pub(crate) const SKB: Register = Register(6);
pub(crate) const STACK: Register = Register(10);
/// Fields of that struct (`linux/bpf.h`).
pub(crate) const MARK: Address = (SKB, 8);
pub(crate) const VLAN_PRESENT: Address = (SKB, 20);
pub(crate) const PRIORITY: Address = (SKB, 32);
pub(crate) const DATA: Address = (SKB, 76);
pub(crate) const DATA_END: Address = (SKB, 80);

/// The numbers of helpers (`linux/bpf.h`).
pub(crate) mod helper {
    pub(crate) const LOOKUP: i32 = 1;
    pub(crate) const UPDATE: i32 = 2;
    pub(crate) const DELETE: i32 = 3;
    pub(crate) const NOW_NS: i32 = 5;
    pub(crate) const STORE_BYTES: i32 = 9;
    pub(crate) const REPLACE_IP_CHECKSUM: i32 = 10;
    pub(crate) const REPLACE_CHECKSUM: i32 = 11;
    pub(crate) const SEND_COPY: i32 = 13;
    pub(crate) const READ_TUNNEL_KEY: i32 = 20;
    pub(crate) const SET_TUNNEL_KEY: i32 = 21;
    pub(crate) const REDIRECT: i32 = 23;
    pub(crate) const LOAD_BYTES: i32 = 26;
}

/// R0 has results, R1 to R5 have arguments and do not survive a call, and R10 points to the end of the stack.
#[derive(Clone, Copy)]
pub(crate) struct Register(pub(crate) u8);

/// A register plus an offset.
pub(crate) type Address = (Register, i16);

#[derive(Clone, Copy)]
pub(crate) enum Operand {
    Value(i32),
    In(Register),
    Pointer(Address),
    Map(RawFd),
}

#[derive(Clone, Copy)]
pub(crate) enum Size {
    U8 = 0x10,
    U16 = 0x08,
    U32 = 0x00,
    U64 = 0x18,
}

/// An unsigned comparison.
#[derive(Clone, Copy)]
pub(crate) enum Test {
    Equal = 0x15,
    Different = 0x55,
    Less = 0xa5,
}

#[derive(Clone, Copy)]
pub(crate) struct Label(usize);

#[derive(Default)]
pub(crate) struct Assembler {
    code: Vec<[u8; 8]>,
    labels: Vec<usize>,
    jumps: Vec<(usize, Label)>,
}

const NONE: Register = Register(0);
/// Selects a register instead of the immediate value as the second operand.
const FROM_REGISTER: u8 = 0x08;

impl Assembler {
    /// Begins a program, whose frame is in [`SKB`].
    pub(crate) fn classifier() -> Self {
        let mut code = Self::default();
        code.set(SKB, Operand::In(R1));
        code
    }

    /// Copies `length` bytes of the frame, or continues at `short`.
    pub(crate) fn read(&mut self, offset: Operand, to: Address, length: i32, short: Label) {
        let arguments = [
            Operand::In(SKB),
            offset,
            Operand::Pointer(to),
            Operand::Value(length),
        ];
        self.try_call(helper::LOAD_BYTES, &arguments, short);
    }

    /// Replaces `length` bytes of the frame, or continues at `failed`.
    pub(crate) fn write(&mut self, offset: Operand, from: Address, length: i32, failed: Label) {
        let arguments = [
            Operand::In(SKB),
            offset,
            Operand::Pointer(from),
            Operand::Value(length),
            Operand::Value(0),
        ];
        self.try_call(helper::STORE_BYTES, &arguments, failed);
    }

    pub(crate) fn label(&mut self) -> Label {
        self.labels.push(0);
        Label(self.labels.len() - 1)
    }

    /// Puts `label` before the next instruction.
    pub(crate) fn bind(&mut self, label: Label) {
        self.labels[label.0] = self.code.len();
    }

    pub(crate) fn set(&mut self, to: Register, operand: Operand) {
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

    pub(crate) fn add(&mut self, to: Register, value: i32) {
        self.emit(0x07, to, NONE, 0, value);
    }

    pub(crate) fn and(&mut self, to: Register, value: i32) {
        self.emit(0x57, to, NONE, 0, value);
    }

    pub(crate) fn divide(&mut self, to: Register, value: i32) {
        self.emit(0x37, to, NONE, 0, value);
    }

    pub(crate) fn multiply(&mut self, to: Register, value: i32) {
        self.emit(0x27, to, NONE, 0, value);
    }

    /// Stores constant bytes.
    pub(crate) fn put(&mut self, (base, offset): Address, bytes: &[u8]) {
        for (offset, byte) in (offset..).zip(bytes) {
            self.emit(0x62 | Size::U8 as u8, base, NONE, offset, (*byte).into());
        }
    }

    /// Copies bytes, which need not be aligned, through R1.
    pub(crate) fn copy_bytes(&mut self, to: Address, from: Address, length: i16) {
        for index in 0..length {
            self.load(Size::U8, R1, (from.0, from.1 + index));
            self.store(Size::U8, (to.0, to.1 + index), R1);
        }
    }

    /// Continues at `other` unless these bytes are at the address. Changes R1.
    pub(crate) fn require_bytes(&mut self, (base, offset): Address, bytes: &[u8], other: Label) {
        for (offset, byte) in (offset..).zip(bytes) {
            self.load(Size::U8, R1, (base, offset));
            self.jump_if(R1, Test::Different, (*byte).into(), other);
        }
    }

    /// Calls a helper that returns 0 for success, and otherwise continues at `failed`.
    pub(crate) fn try_call(&mut self, helper: i32, arguments: &[Operand], failed: Label) {
        self.call(helper, arguments);
        self.jump_if(R0, Test::Different, 0, failed);
    }

    /// Puts the milliseconds of the monotonic clock in R0.
    pub(crate) fn now_ms(&mut self) {
        self.call(helper::NOW_NS, &[]);
        self.divide(R0, 1_000_000);
    }

    /// Ends the program with this verdict at `label`.
    pub(crate) fn exit_at(&mut self, label: Label, verdict: i32) {
        self.bind(label);
        self.set(R0, Operand::Value(verdict));
        self.exit();
    }

    /// Converts 16 bits from or to network byte order.
    pub(crate) fn swap16(&mut self, register: Register) {
        self.emit(0xdc, register, NONE, 0, 16);
    }

    pub(crate) fn load(&mut self, size: Size, to: Register, (base, offset): Address) {
        self.emit(0x61 | size as u8, to, base, offset, 0);
    }

    pub(crate) fn store(&mut self, size: Size, (base, offset): Address, from: Register) {
        self.emit(0x63 | size as u8, base, from, offset, 0);
    }

    pub(crate) fn jump(&mut self, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.emit(0x05, NONE, NONE, 0, 0);
    }

    pub(crate) fn jump_if(&mut self, left: Register, test: Test, right: i32, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.emit(test as u8, left, NONE, 0, right);
    }

    /// As [`Self::jump_if`], for two registers.
    pub(crate) fn compare(&mut self, left: Register, test: Test, right: Register, to: Label) {
        self.jumps.push((self.code.len(), to));
        self.emit(test as u8 | FROM_REGISTER, left, right, 0, 0);
    }

    /// Calls a helper. The arguments are moved to R1 and the following registers, in that order.
    pub(crate) fn call(&mut self, helper: i32, arguments: &[Operand]) {
        for (number, argument) in (1..).zip(arguments) {
            self.set(Register(number), *argument);
        }
        self.emit(0x85, NONE, NONE, 0, helper);
    }

    /// Ends the program with the verdict in R0.
    pub(crate) fn exit(&mut self) {
        self.emit(0x95, NONE, NONE, 0, 0);
    }

    pub(crate) fn finish(mut self) -> Vec<[u8; 8]> {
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

/// The clock of [`Assembler::now_ms`].
pub(crate) fn now_ms() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
}
