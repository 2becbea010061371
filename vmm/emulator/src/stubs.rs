//! The code that all compiled blocks share: entry and exit, calls of the interpreter's handlers, and jumps to addresses
//! that are known only at run time.
//!
//! While compiled code runs, the stack is aligned to 16 bytes, and most guest registers are in host registers, see
//! [`HOMES`]. The others are in [`Cpu`], to which R15 points, as are the flags between blocks. RAX, R10 and R11 are
//! scratch registers.

use std::mem::offset_of;

use crate::arena::Arena;
use crate::asm::*;
use crate::cpu::{BLOCK, Cpu, Flow};
use crate::jumps::JumpCache;
use crate::native::Native;
use crate::op::Op;

/// The host register of each guest register; the five that are used least stay in memory.
pub(super) const HOMES: [Option<u8>; 16] = [
    Some(R9),
    Some(RCX),
    Some(RDX),
    Some(RBX),
    Some(R14),
    Some(RBP),
    Some(RSI),
    Some(RDI),
    Some(R8),
    None,
    None,
    None,
    Some(R12),
    Some(R13),
    None,
    None,
];

/// R15 points this far into [`Cpu`], so that more fields are in reach of a one-byte displacement.
const BIAS: i32 = 128;

/// A field of [`Cpu`], by its offset.
pub(super) fn field(offset: usize) -> At {
    at(R15, offset as i32 - BIAS)
}

/// An element of [`Cpu::regs`].
pub(super) fn element(index: usize) -> At {
    field(offset_of!(Cpu, regs) + index * 8)
}

/// The field [`Native::stamp`].
pub(super) fn stamp() -> At {
    state(offset_of!(Native, stamp))
}

/// A field of [`Native`].
fn state(offset: usize) -> At {
    field(offset_of!(Cpu, native) + offset)
}

/// The field [`Native::page`]: the linear address of the page in which the running block begins.
pub(super) fn page() -> At {
    state(offset_of!(Native, page))
}

/// A compiled block that was entered from the run loop, and that jumps by address can enter too.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub(super) struct Landing {
    rip: u64,
    /// The value of [`Native::stamp`] when the entry was made.
    stamp: u64,
    code: u64,
}

/// A kernel alone has some thousand targets of calls and returns.
pub(super) const LANDINGS: usize = 1 << LANDING_BITS;
const LANDING_BITS: u32 = 14;
pub(super) const NO_LANDING: Landing = Landing {
    rip: 0,
    stamp: 0,
    code: 0,
};
const _: () = assert!(size_of::<Landing>() == 24);

/// The last target of a direct jump to another page, in memory that compiled code writes.
#[repr(C)]
pub(super) struct Route {
    /// The value of [`Native::page`] at the jump.
    pub(super) page: u64,
    /// The value of [`Native::stamp`] at the jump.
    pub(super) stamp: u64,
    pub(super) code: u64,
    unused: u64,
}

/// Addresses of the shared code. The comments in [`Stubs::new`] say what each part expects.
#[derive(Clone, Copy, Default)]
pub(super) struct Stubs {
    pub(super) enter: u64,
    pub(super) handle: u64,
    pub(super) link: u64,
    pub(super) leave: u64,
    pub(super) dispatch: u64,
    pub(super) find: u64,
}

fn store_registers(a: &mut Asm) {
    for (guest, home) in HOMES.iter().enumerate() {
        if let Some(home) = *home {
            a.store(element(guest), home);
        }
    }
}

fn load_registers(a: &mut Asm) {
    for (guest, home) in HOMES.iter().enumerate() {
        if let Some(home) = *home {
            a.load(home, element(guest));
        }
    }
}

/// Loads the address of the [`Landing`] for the address in `rip` into RAX.
fn landing(a: &mut Asm, rip: u8) {
    a.copy_half(RAX, rip);
    a.bytes(&[0xc1, 0xe8, LANDING_BITS as u8]); // shr eax, ..
    a.registers(false, &[0x31], rip, RAX); // xor eax, rip
    a.bytes(&[0x25]); // and eax, ..
    a.bytes(&(LANDINGS as u32 - 1).to_le_bytes());
    a.lea(
        RAX,
        At {
            base: Some(RAX),
            index: Some((RAX, 1)),
            displacement: 0,
        },
    );
    a.bytes(&[0xc1, 0xe0, 3]); // shl eax, 3
    a.memory(true, &[0x03], RAX, state(offset_of!(Native, landings)));
}

/// Jumps away if the budget is spent or another thread wants this processor's attention. Changes R10.
pub(super) fn check(a: &mut Asm) -> [Jump; 2] {
    a.memory(true, &[0xff], 1, field(offset_of!(Cpu, budget))); // dec
    let spent = a.jump_if(NEGATIVE);
    a.load(R10, state(offset_of!(Native, attention)));
    a.memory(false, &[0x80], 7, at(R10, 0)); // cmp byte ptr [r10], 0
    a.bytes(&[0]);
    [spent, a.jump_if(NOT_EQUAL)]
}

/// Looks up the compiled code for the address in R11, and loads the address of its [`Landing`] into RAX. The jumps are
/// taken if there is none, or if the run loop must be entered. Changes R10.
fn search(a: &mut Asm) -> [Jump; 4] {
    landing(a, R11);
    a.memory(true, &[0x3b], R11, at(RAX, offset_of!(Landing, rip) as i32));
    let other = a.jump_if(NOT_EQUAL);
    a.load(R10, state(offset_of!(Native, stamp)));
    a.memory(
        true,
        &[0x3b],
        R10,
        at(RAX, offset_of!(Landing, stamp) as i32),
    );
    let old = a.jump_if(NOT_EQUAL);
    let [spent, called] = check(a);
    [other, old, spent, called]
}

impl Stubs {
    /// Writes the shared code to the start of `arena`.
    pub(super) fn new(arena: &mut Arena) -> Self {
        let mut a = Asm::new();

        // `enter`: called with the signature of `Compiled` by the first instructions of each block, with the address of
        // its code in R11.
        let enter = a.here();
        for register in [RBX, RBP] {
            a.bytes(&[0x50 | register]);
        }
        for register in [R12, R13, R14, R15] {
            a.bytes(&[0x41, 0x50 | register & 7]);
        }
        a.lea(RSP, at(RSP, -8));
        a.lea(R15, at(RDI, BIAS));
        a.load(RDX, element(BLOCK));
        // The stamp changes with the privilege, and whenever a translation through which code was found is flushed. It
        // belongs to the kernel in the upper half and to the user in the lower one; all other code is found only by the
        // run loop.
        a.bytes(&[0x31, 0xc9]); // xor ecx, ecx
        a.memory(false, &[0x80], 7, field(offset_of!(Cpu, cpl)));
        a.bytes(&[3, 0x0f, 0x95, 0xc1]); // cmp .., 3; setne cl
        a.load(RSI, field(offset_of!(Cpu, jumps)));
        a.load(
            RSI,
            At {
                base: Some(RSI),
                index: Some((RCX, 3)),
                displacement: offset_of!(JumpCache, epochs) as i32,
            },
        );
        a.lea(
            RSI,
            At {
                base: Some(RCX),
                index: Some((RSI, 1)),
                displacement: 0,
            },
        );
        a.store(state(offset_of!(Native, stamp)), RSI);
        a.copy(RAX, RDX);
        a.bytes(&[0x48, 0xc1, 0xe8, 63]); // shr rax, 63
        a.registers(false, &[0x39], RCX, RAX);
        let elsewhere = a.jump_if(NOT_EQUAL);
        landing(&mut a, RDX);
        a.store(at(RAX, offset_of!(Landing, rip) as i32), RDX);
        a.store(at(RAX, offset_of!(Landing, stamp) as i32), RSI);
        a.store(at(RAX, offset_of!(Landing, code) as i32), R11);
        a.land(elsewhere);
        a.bytes(&[0x48, 0x81, 0xe2, 0, 0xf0, 0xff, 0xff]); // and rdx, -4096
        a.store(page(), RDX);
        load_registers(&mut a);
        a.bytes(&[0x41, 0xff, 0xe3]); // jmp r11

        // `finish`: registers have been stored, EAX is the flow, and RDX is the operation or another value that belongs
        // to the flow.
        let finish = a.here();
        a.lea(RSP, at(RSP, 8));
        for register in [R15, R14, R13, R12] {
            a.bytes(&[0x41, 0x58 | register & 7]);
        }
        for register in [RBP, RBX] {
            a.bytes(&[0x58 | register]);
        }
        a.bytes(&[0xc3]);

        // `handle`: called to let the interpreter do the operation at R11, in a block that begins at offset EAX in its
        // page. Returns if the next operation follows.
        let handle = a.here();
        store_registers(&mut a);
        a.memory(true, &[0x03], RAX, page());
        a.store(element(BLOCK), RAX);
        a.bytes(&[0x41, 0x53]); // push r11
        a.lea(RDI, at(R15, -BIAS));
        a.copy(RSI, R11);
        a.memory(false, &[0xff], 2, at(R11, offset_of!(Op, run) as i32));
        a.bytes(&[0x84, 0xc0]); // test al, al
        let ends = a.jump_if(NOT_EQUAL);
        a.memory(true, &[0x83], 7, field(offset_of!(Cpu, budget)));
        a.bytes(&[0]);
        let changed = a.jump_if(LESS);
        load_registers(&mut a);
        a.lea(RSP, at(RSP, 8));
        a.bytes(&[0xc3]);
        // The operation has enabled a pending interrupt, or changed code, which may include this block.
        a.land(changed);
        a.load(RDX, at(RSP, 0));
        a.memory(
            false,
            &[0x0f, 0xb7],
            RAX,
            at(RDX, offset_of!(Op, end) as i32),
        );
        a.memory(true, &[0x03], RAX, element(BLOCK));
        a.store(field(offset_of!(Cpu, rip)), RAX);
        a.constant(RAX, Flow::Jump as u64);
        a.land(ends);
        a.bytes(&[0x0f, 0xb6, 0xc0]); // movzx eax, al
        a.load(RDX, at(RSP, 0));
        a.lea(RSP, at(RSP, 16));
        let back = a.jump();
        a.bind(back, finish);

        // `link`: the direct jump that ends at R11 wants to continue R10 bytes from the page's start; its block begins
        // at offset EAX.
        let link = a.here();
        store_registers(&mut a);
        a.memory(true, &[0x03], RAX, page());
        a.store(element(BLOCK), RAX);
        a.memory(true, &[0x03], R10, page());
        a.store(field(offset_of!(Cpu, rip)), R10);
        a.copy(RDX, R11);
        a.constant(RAX, Flow::Link as u64);
        let back = a.jump();
        a.bind(back, finish);

        // `leave`: continues in the run loop at the address R11.
        let leave = a.here();
        store_registers(&mut a);
        a.store(field(offset_of!(Cpu, rip)), R11);
        a.constant(RAX, Flow::Jump as u64);
        let back = a.jump();
        a.bind(back, finish);

        // `dispatch`: continues at the address R11, in compiled code if there is any.
        let dispatch = a.here();
        let leaves = search(&mut a);
        a.bytes(&[0x49, 0x81, 0xe3, 0, 0xf0, 0xff, 0xff]); // and r11, -4096
        a.store(page(), R11);
        a.memory(false, &[0xff], 4, at(RAX, offset_of!(Landing, code) as i32));
        for jump in leaves {
            a.bind(jump, leave);
        }

        // `find`: the same for a direct jump, which records the target in the `Route` at R10.
        let find = a.here();
        a.store(state(offset_of!(Native, route)), R10);
        let leaves = search(&mut a);
        a.load(R10, state(offset_of!(Native, route)));
        a.bytes(&[0x51]); // push rcx
        a.load(RCX, page());
        a.store(at(R10, offset_of!(Route, page) as i32), RCX);
        a.load(RCX, at(RAX, offset_of!(Landing, stamp) as i32));
        a.store(at(R10, offset_of!(Route, stamp) as i32), RCX);
        a.load(RCX, at(RAX, offset_of!(Landing, code) as i32));
        a.store(at(R10, offset_of!(Route, code) as i32), RCX);
        a.bytes(&[0x59]); // pop rcx
        a.bytes(&[0x49, 0x81, 0xe3, 0, 0xf0, 0xff, 0xff]); // and r11, -4096
        a.store(page(), R11);
        a.memory(false, &[0xff], 4, at(RAX, offset_of!(Landing, code) as i32));
        for jump in leaves {
            a.bind(jump, leave);
        }

        let base = arena.add(&a.code).expect("an empty arena has room");
        let address = |offset: usize| base + offset as u64;
        Self {
            enter: address(enter),
            handle: address(handle),
            link: address(link),
            leave: address(leave),
            dispatch: address(dispatch),
            find: address(find),
        }
    }
}
