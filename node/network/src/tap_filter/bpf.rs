//! Compiles a condition on a frame's bytes to classic BPF (`linux/filter.h`) for a direct-action tc filter.

use std::collections::HashMap;

use super::numbers::Numbers;

const LOAD_CONSTANT: u16 = 0x00;
const LOAD_SCRATCH: u16 = 0x60;
const STORE_SCRATCH: u16 = 0x02;
const A_TO_X: u16 = 0x07;
const X_TO_A: u16 = 0x87;
const SHIFT_LEFT_BY_X: u16 = 0x6c;
const LOAD_LENGTH: u16 = 0x80;
const LOAD_WORD: u16 = 0x20;
const LOAD_HALF: u16 = 0x28;
const LOAD_BYTE: u16 = 0x30;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_AT_LEAST: u16 = 0x35;
const JUMP_IF_ANY_BIT: u16 = 0x45;
const RETURN: u16 = 0x06;
/// `TC_ACT_UNSPEC`, which continues with the next filter, `TC_ACT_OK`, which skips the others, and `TC_ACT_SHOT`.
pub(super) const CONTINUE: u32 = u32::MAX;
pub(super) const ACCEPT: u32 = 0;
pub(super) const DROP: u32 = 2;
/// `BPF_MAXINSNS`.
pub(super) const MAX_INSTRUCTIONS: usize = 4096;
/// The scratch words for [`Field::Selected`] and for the search of a bitmap.
const SELECTED: u32 = 0;
const SEARCHED: u32 = 1;
/// A set with more ranges is searched as a bitmap, whose size is bounded.
const MAX_RANGES: usize = 256;

/// `struct sock_filter`.
pub(super) type Instruction = [u8; 8];

/// A condition, evaluated from left to right. A frame that is too short for an evaluated field is dropped.
#[derive(Clone, Debug)]
pub(super) enum Condition {
    /// The frame has these bytes at this offset.
    Bytes(u32, Vec<u8>),
    /// These bits of the 16 at this offset are zero.
    Clear(u32, u16),
    Not(Box<Self>),
    All(Vec<Self>),
    Any(Vec<Self>),
    Among(Field, Numbers),
    /// One of the cases holds, and so does the last condition with the field of the first such case selected.
    Select(Vec<(Self, Field)>, Box<Self>),
    /// The 32 bits at this offset, with this mask, equal one of the ascending keys, and the condition of that key holds.
    Lookup(u32, u32, Vec<(u32, Self)>),
}

/// A number of 16 bits.
#[derive(Clone, Copy, Debug)]
pub(super) enum Field {
    /// At this offset, with this mask.
    At(u32, u16),
    /// That of the enclosing [`Condition::Select`].
    Selected,
}

/// A program that passes the frames that meet `condition`, and drops all others.
pub(super) fn compile(condition: &Condition) -> Vec<Instruction> {
    compile_with(condition, CONTINUE, DROP)
}

/// A program with the verdict `yes` for the frames that meet `condition`, and `no` for the others.
pub(super) fn compile_with(condition: &Condition, yes: u32, no: u32) -> Vec<Instruction> {
    let mut program = Program::default();
    program.drop = program.emit(RETURN, [0; 2], DROP);
    let [yes, no] = [yes, no].map(|verdict| program.emit(RETURN, [0; 2], verdict));
    let start = program.condition(condition, yes, no);
    program.jump(start);
    program.reversed.into_iter().rev().collect()
}

/// Programs with the same effect as these in a row, of up to `limit` instructions. Each program costs a frame an indirect call.
pub(super) fn join<'a>(
    programs: impl IntoIterator<Item = &'a Vec<Instruction>>,
    limit: usize,
) -> Vec<Vec<Instruction>> {
    let mut joined: Vec<Vec<Instruction>> = Vec::new();
    for next in programs {
        match joined.last_mut() {
            Some(last) if last.len() + next.len() <= limit => {
                for (to_end, one) in (0..).zip(last.iter_mut().rev()) {
                    if *one == instruction(RETURN, [0; 2], CONTINUE) {
                        *one = instruction(JUMP, [0; 2], to_end);
                    }
                }
                last.extend(next);
            }
            _ => joined.push(next.clone()),
        }
    }
    joined
}

fn instruction(code: u16, [yes, no]: [u8; 2], value: u32) -> Instruction {
    let ([low, high], [a, b, c, d]) = (code.to_ne_bytes(), value.to_ne_bytes());
    [low, high, yes, no, a, b, c, d]
}

/// An index into [`Program::reversed`].
type Label = usize;

/// BPF jumps only forward, so in a program that is built from its end, every target is already known.
#[derive(Default)]
struct Program {
    reversed: Vec<Instruction>,
    drop: Label,
    /// The nearest unconditional jump to each distant target.
    detours: HashMap<Label, Label>,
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
                self.load(Field::At(*offset, *mask))
            }
            Condition::Among(field, numbers) => {
                let is_bitmap = numbers.ranges().len() > MAX_RANGES;
                let steps = if is_bitmap {
                    numbers.words()
                } else {
                    numbers.steps()
                };
                let root = self.search(&steps, yes, no);
                self.continue_at(root);
                if is_bitmap {
                    // X = 1 << (A % 32), and A stays.
                    let code = [
                        (STORE_SCRATCH, SEARCHED),
                        (AND, 31),
                        (A_TO_X, 0),
                        (LOAD_CONSTANT, 1),
                        (SHIFT_LEFT_BY_X, 0),
                        (A_TO_X, 0),
                        (LOAD_SCRATCH, SEARCHED),
                    ];
                    for (code, value) in code.into_iter().rev() {
                        self.emit(code, [0; 2], value);
                    }
                }
                self.load(*field)
            }
            Condition::Select(cases, inner) => {
                let inner = self.condition(inner, yes, no);
                cases.iter().rfold(no, |next, (case, field)| {
                    self.continue_at(inner);
                    self.emit(STORE_SCRATCH, [0; 2], SELECTED);
                    let load = self.load(*field);
                    self.condition(case, load, next)
                })
            }
            Condition::Lookup(offset, mask, cases) => {
                let root = self.lookup(cases, yes, no);
                self.continue_at(root);
                if *mask != u32::MAX {
                    self.emit(AND, [0; 2], *mask);
                }
                let load = self.emit(LOAD_WORD, [0; 2], *offset);
                self.require_length(offset + 4, load)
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

    /// A binary search for the step that contains A. Its word has a bit for each member.
    fn search(&mut self, steps: &[(u32, u32)], yes: Label, no: Label) -> Label {
        match steps {
            [] | [(_, 0)] => no,
            [(_, u32::MAX)] => yes,
            [(_, word)] => {
                self.branch(JUMP_IF_ANY_BIT, *word, yes, no);
                self.emit(X_TO_A, [0; 2], 0)
            }
            _ => {
                let (low, high) = steps.split_at(steps.len() / 2);
                let [above, below] = [high, low].map(|half| self.search(half, yes, no));
                self.branch(JUMP_IF_AT_LEAST, high[0].0, above, below);
                self.reversed.len() - 1
            }
        }
    }

    /// A binary search for the case whose key is A, followed by its condition.
    fn lookup(&mut self, cases: &[(u32, Condition)], yes: Label, no: Label) -> Label {
        match cases {
            [] => return no,
            [(key, inner)] => {
                let inner = self.condition(inner, yes, no);
                self.branch(JUMP_IF_EQUAL, *key, inner, no);
            }
            _ => {
                let (low, high) = cases.split_at(cases.len() / 2);
                let [above, below] = [high, low].map(|half| self.lookup(half, yes, no));
                self.branch(JUMP_IF_AT_LEAST, high[0].0, above, below);
            }
        }
        self.reversed.len() - 1
    }

    /// Loads `field` into A, and continues with the instruction that was emitted last.
    fn load(&mut self, field: Field) -> Label {
        let Field::At(offset, mask) = field else {
            return self.emit(LOAD_SCRATCH, [0; 2], SELECTED);
        };
        if mask != u16::MAX {
            self.emit(AND, [0; 2], mask.into());
        }
        let load = self.emit(LOAD_HALF, [0; 2], offset);
        self.require_length(offset + 2, load)
    }

    fn continue_at(&mut self, target: Label) {
        if self.distance(target) > 0 {
            self.jump(target);
        }
    }

    /// A load beyond the frame would end the program with 0, which tc takes as "accept".
    fn require_length(&mut self, length: u32, next: Label) -> Label {
        self.branch(JUMP_IF_AT_LEAST, length, next, self.drop);
        self.emit(LOAD_LENGTH, [0; 2], 0)
    }

    fn branch(&mut self, code: u16, value: u32, yes: Label, no: Label) {
        // A conditional jump has 8 bits for its distance, and the other target's detour can add one.
        let near = [yes, no].map(|target| {
            let nearest = self.detours.get(&target).copied().unwrap_or(target);
            if self.distance(nearest) < u8::MAX.into() {
                return nearest;
            }
            let detour = self.jump(target);
            self.detours.insert(target, detour);
            detour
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

    fn emit(&mut self, code: u16, jumps: [u8; 2], value: u32) -> Label {
        self.reversed.push(instruction(code, jumps, value));
        self.reversed.len() - 1
    }
}

/// Runs a program as the kernel would, and returns its verdict and the number of instructions executed.
#[cfg(test)]
pub(super) fn run(program: &[Instruction], frame: &[u8]) -> (u32, usize) {
    let mut executed = 0;
    let (mut a, mut x, mut scratch, mut next) = (0_u32, 0, [None; 2], 0);
    loop {
        let [low, high, yes, no, value @ ..] = program[next];
        let k = u32::from_ne_bytes(value);
        let load = |width| {
            frame[k as usize..][..width]
                .iter()
                .fold(0, |sum, byte| sum << 8 | u32::from(*byte))
        };
        let skip = |holds| usize::from(if holds { yes } else { no });
        next += 1;
        executed += 1;
        match u16::from_ne_bytes([low, high]) {
            LOAD_CONSTANT => a = k,
            LOAD_SCRATCH => a = scratch[k as usize].unwrap(),
            STORE_SCRATCH => scratch[k as usize] = Some(a),
            A_TO_X => x = a,
            X_TO_A => a = x,
            SHIFT_LEFT_BY_X => a <<= x,
            LOAD_LENGTH => a = frame.len() as u32,
            LOAD_WORD => a = load(4),
            LOAD_HALF => a = load(2),
            LOAD_BYTE => a = load(1),
            AND => a &= k,
            JUMP => next += k as usize,
            JUMP_IF_EQUAL => next += skip(a == k),
            JUMP_IF_AT_LEAST => next += skip(a >= k),
            JUMP_IF_ANY_BIT => next += skip(a & k != 0),
            RETURN => return (k, executed),
            code => panic!("unknown instruction {code:#x}"),
        }
    }
}
