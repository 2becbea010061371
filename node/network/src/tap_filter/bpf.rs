//! Compiles a condition on a frame's bytes to classic BPF (`linux/filter.h`) for a direct-action tc filter.

const LOAD_LENGTH: u16 = 0x80;
const LOAD_WORD: u16 = 0x20;
const LOAD_HALF: u16 = 0x28;
const LOAD_BYTE: u16 = 0x30;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_AT_LEAST: u16 = 0x35;
const RETURN: u16 = 0x06;
/// `TC_ACT_UNSPEC`, which continues with any filter that the administrator adds, and `TC_ACT_SHOT`.
const PASS: u32 = u32::MAX;
const DROP: u32 = 2;

/// `struct sock_filter`.
pub(super) type Instruction = [u8; 8];

/// A condition, evaluated from left to right. A frame that is too short for an evaluated field is dropped.
#[derive(Debug)]
pub(super) enum Condition {
    /// The frame has these bytes at this offset.
    Bytes(u32, Vec<u8>),
    /// These bits of the 16 at this offset are zero.
    Clear(u32, u16),
    Not(Box<Self>),
    All(Vec<Self>),
    Any(Vec<Self>),
}

/// A program that passes the frames that meet `condition`, and drops all others.
pub(super) fn compile(condition: &Condition) -> Vec<Instruction> {
    let mut program = Program::default();
    program.drop = program.emit(RETURN, [0; 2], DROP);
    let pass = program.emit(RETURN, [0; 2], PASS);
    let start = program.condition(condition, pass, program.drop);
    program.jump(start);
    program.reversed.into_iter().rev().collect()
}

/// An index into [`Program::reversed`].
type Label = usize;

/// BPF jumps only forward, so in a program that is built from its end, every target is already known.
#[derive(Default)]
struct Program {
    reversed: Vec<Instruction>,
    drop: Label,
}

impl Program {
    fn condition(&mut self, condition: &Condition, yes: Label, no: Label) -> Label {
        match condition {
            Condition::Not(inner) => self.condition(inner, no, yes),
            Condition::All(parts) => parts
                .iter()
                .rfold(yes, |next, part| self.condition(part, next, no)),
            Condition::Any(parts) => parts
                .iter()
                .rfold(no, |next, part| self.condition(part, yes, next)),
            Condition::Clear(offset, mask) => {
                self.branch(JUMP_IF_EQUAL, 0, yes, no);
                self.emit(AND, [0; 2], u32::from(*mask));
                let load = self.emit(LOAD_HALF, [0; 2], *offset);
                self.require_length(offset + 2, load)
            }
            Condition::Bytes(offset, bytes) => {
                let (mut rest, mut next) = (bytes.as_slice(), yes);
                while !rest.is_empty() {
                    let (load, width) = match rest.len() {
                        1 => (LOAD_BYTE, 1),
                        2 | 3 => (LOAD_HALF, 2),
                        _ => (LOAD_WORD, 4),
                    };
                    let (before, last) = rest.split_at(rest.len() - width);
                    let value = last.iter().fold(0, |sum, byte| sum << 8 | u32::from(*byte));
                    self.branch(JUMP_IF_EQUAL, value, next, no);
                    next = self.emit(load, [0; 2], offset + before.len() as u32);
                    rest = before;
                }
                self.require_length(offset + bytes.len() as u32, next)
            }
        }
    }

    /// A load beyond the frame would end the program with 0, which tc takes as "accept".
    fn require_length(&mut self, length: u32, next: Label) -> Label {
        self.branch(JUMP_IF_AT_LEAST, length, next, self.drop);
        self.emit(LOAD_LENGTH, [0; 2], 0)
    }

    fn branch(&mut self, code: u16, value: u32, yes: Label, no: Label) {
        // A conditional jump has 8 bits for its distance, and the other target's detour can add one.
        let near = [yes, no].map(|target| match self.distance(target) < u8::MAX.into() {
            true => target,
            false => self.jump(target),
        });
        self.emit(code, near.map(|target| self.distance(target) as u8), value);
    }

    fn jump(&mut self, target: Label) -> Label {
        self.emit(JUMP, [0; 2], self.distance(target))
    }

    /// How many instructions the next emitted one skips to reach `target`.
    fn distance(&self, target: Label) -> u32 {
        (self.reversed.len() - 1 - target) as u32
    }

    fn emit(&mut self, code: u16, [yes, no]: [u8; 2], value: u32) -> Label {
        let ([low, high], [a, b, c, d]) = (code.to_ne_bytes(), value.to_ne_bytes());
        self.reversed.push([low, high, yes, no, a, b, c, d]);
        self.reversed.len() - 1
    }
}
