//! eBPF programs that add and remove a VLAN tag. Classic BPF cannot change a frame, and the alternatives need the 8021q
//! module or a change to the administrator's bridge.

use super::bpf::{CONTINUE, DROP, Instruction};

// `linux/bpf.h`: operations, offsets in `struct __sk_buff`, and helpers. R1 points to the frame, and R0 is the result.
const LOAD_WORD: u8 = 0x61;
const AND: u8 = 0x57;
const MOVE: u8 = 0xb7;
const JUMP_IF_DIFFERENT: u8 = 0x55;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;
const VLAN_PRESENT: i16 = 20;
const VLAN_TCI: i16 = 24;
const VLAN_PROTO: i16 = 28;
const VLAN_PUSH: i32 = 18;
const VLAN_POP: i32 = 19;
const ETH_P_8021Q: u16 = 0x8100;

enum Step {
    Do(Instruction),
    /// Drops the frame unless R0 has this value.
    Require(i32),
}

/// For frames from the VM. The kernel has moved a tag of the guest's own to the metadata.
pub(super) fn tag(vlan: u16) -> Vec<Instruction> {
    assemble(&[
        load(VLAN_PRESENT),
        Step::Require(0),
        Step::Do(instruction(MOVE, 2, 0, ETH_P_8021Q.to_be().into())),
        Step::Do(instruction(MOVE, 3, 0, vlan.into())),
        Step::Do(instruction(CALL, 0, 0, VLAN_PUSH)),
        Step::Require(0),
    ])
}

/// For frames to the VM.
pub(super) fn untag(vlan: u16) -> Vec<Instruction> {
    assemble(&[
        load(VLAN_PRESENT),
        Step::Require(1),
        load(VLAN_PROTO),
        Step::Require(ETH_P_8021Q.to_be().into()),
        load(VLAN_TCI),
        Step::Do(instruction(AND, 0, 0, 0xfff)),
        Step::Require(vlan.into()),
        Step::Do(instruction(CALL, 0, 0, VLAN_POP)),
        Step::Require(0),
    ])
}

fn load(offset: i16) -> Step {
    Step::Do(instruction(LOAD_WORD, 1 << 4, offset, 0))
}

fn assemble(steps: &[Step]) -> Vec<Instruction> {
    let body = steps.iter().enumerate().map(|(index, step)| match step {
        Step::Do(instruction) => *instruction,
        Step::Require(value) => instruction(
            JUMP_IF_DIFFERENT,
            0,
            (steps.len() - index + 1) as i16,
            *value,
        ),
    });
    let ends = [CONTINUE, DROP].map(|verdict| {
        [
            instruction(MOVE, 0, 0, verdict as i32),
            instruction(EXIT, 0, 0, 0),
        ]
    });
    body.chain(ends.into_iter().flatten()).collect()
}

/// The source register is in the high half of `registers`, and the destination in the low one.
fn instruction(code: u8, registers: u8, offset: i16, value: i32) -> Instruction {
    let ([low, high], [a, b, c, d]) = (offset.to_le_bytes(), value.to_le_bytes());
    [code, registers, low, high, a, b, c, d]
}
