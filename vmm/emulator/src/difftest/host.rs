//! Runs instructions on the host's processor, between a load and a store of all registers.

use std::mem::offset_of;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use iced_x86::{Code, Encoder, Instruction, MemoryOperand, Register};

use crate::cpu::RSP;

pub(super) const WORDS: usize = 64;

/// The initial and the final state of both sides.
#[repr(C, align(64))]
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct State {
    pub(super) memory: [u64; WORDS],
    pub(super) xmm: [u128; 16],
    pub(super) regs: [u64; 16],
    pub(super) flags: u64,
    pub(super) stack: u64,
    pub(super) reserved: [u64; 6],
    /// An FXSAVE image with x87, MMX and MXCSR.
    pub(super) fpu: [u8; 512],
}

impl State {
    pub(super) const ZERO: Self = Self {
        memory: [0; WORDS],
        xmm: [0; 16],
        regs: [0; 16],
        flags: 0,
        stack: 0,
        reserved: [0; 6],
        fpu: [0; 512],
    };
}

/// x87 and MXCSR in their power-on state.
pub(super) fn idle_fpu() -> [u8; 512] {
    let mut image = [0; 512];
    (image[0], image[1]) = (0x7f, 3);
    (image[24], image[25]) = (0x80, 0x1f);
    image
}

/// The address at which code continues after a division by zero, and whether there was one.
static RESCUE: AtomicU64 = AtomicU64::new(0);
static TRAPPED: AtomicBool = AtomicBool::new(false);

extern "C" fn rescue(_: libc::c_int, _: *mut libc::siginfo_t, context: *mut libc::c_void) {
    TRAPPED.store(true, Ordering::SeqCst);
    // SAFETY: `context` is the kernel's context of this signal.
    unsafe {
        (*context.cast::<libc::ucontext_t>()).uc_mcontext.gregs[libc::REG_RIP as usize] =
            RESCUE.load(Ordering::SeqCst) as i64;
    }
}

/// Code and state at addresses below 4 GiB, so that instructions can contain the addresses.
pub(super) struct Host {
    state: *mut State,
    code: *mut u8,
}

impl Host {
    pub(super) fn new() -> Self {
        // SAFETY: the mappings are new, and the handler only accesses its context. While the code runs, RSP is the
        // test's, so signals have a stack of their own.
        unsafe {
            let arena = libc::mmap(
                std::ptr::null_mut(),
                8192,
                libc::PROT_READ | libc::PROT_WRITE | libc::PROT_EXEC,
                libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_32BIT,
                -1,
                0,
            );
            assert_ne!(arena, libc::MAP_FAILED, "memory for the test");
            let stack = libc::stack_t {
                ss_sp: vec![0u8; 65536].leak().as_mut_ptr().cast(),
                ss_flags: 0,
                ss_size: 65536,
            };
            assert_eq!(
                libc::sigaltstack(&raw const stack, std::ptr::null_mut()),
                0,
                "a stack for signals"
            );
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = rescue as *const () as usize;
            action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
            assert_eq!(
                libc::sigaction(libc::SIGFPE, &raw const action, std::ptr::null_mut()),
                0,
                "a handler"
            );
            Self {
                state: arena.cast(),
                code: arena.cast::<u8>().add(4096),
            }
        }
    }

    /// The address of the memory that instructions may use.
    pub(super) fn address(&self) -> u64 {
        self.state as u64
    }

    /// Runs `list` with the state `start`; returns the final state, and whether there was a division error. `None`
    /// if the code cannot be encoded.
    pub(super) fn run(&self, start: &State, list: &[Instruction]) -> Option<(State, bool)> {
        let (code, after) = surround(list, self.state as u64, self.code as u64)?;
        RESCUE.store(self.code as u64 + after, Ordering::SeqCst);
        TRAPPED.store(false, Ordering::SeqCst);
        // SAFETY: the code was assembled for this state, and its instructions only access the state's memory.
        let end = unsafe {
            self.state.write(*start);
            self.code
                .copy_from_nonoverlapping(code.as_ptr(), code.len());
            std::mem::transmute::<*mut u8, extern "sysv64" fn()>(self.code)();
            self.state.read()
        };
        Some((end, TRAPPED.load(Ordering::SeqCst)))
    }
}

/// Creates code that runs `list` on the state at `at`; also returns the offset of the part that saves the state.
fn surround(list: &[Instruction], at: u64, code_at: u64) -> Option<(Vec<u8>, u64)> {
    let field =
        |offset: usize| MemoryOperand::with_base_displ(Register::RIP, (at + offset as u64) as i64);
    let flags = field(offset_of!(State, flags));
    let stack = field(offset_of!(State, stack));
    let fpu = field(offset_of!(State, fpu));
    let kept = [
        Register::RBX,
        Register::RBP,
        Register::R12,
        Register::R13,
        Register::R14,
        Register::R15,
    ];
    let xmm = |n: u32| field(offset_of!(State, xmm) + n as usize * 16);
    let regs = |n: u32| field(offset_of!(State, regs) + n as usize * 8);
    let mut before = Vec::new();
    for register in kept {
        before.push(Instruction::with1(Code::Push_r64, register).ok()?);
    }
    before.push(Instruction::with1(Code::Fxrstor64_m512byte, fpu).ok()?);
    for n in 0..16 {
        before.push(Instruction::with2(Code::Movaps_xmm_xmmm128, Register::XMM0 + n, xmm(n)).ok()?);
    }
    before.push(Instruction::with1(Code::Push_rm64, flags).ok()?);
    before.push(Instruction::with(Code::Popfq));
    before.push(Instruction::with2(Code::Mov_rm64_r64, stack, Register::RSP).ok()?);
    for n in 0..16 {
        before.push(Instruction::with2(Code::Mov_r64_rm64, Register::RAX + n, regs(n)).ok()?);
    }
    let mut after = Vec::new();
    for n in 0..16 {
        after.push(Instruction::with2(Code::Mov_rm64_r64, regs(n), Register::RAX + n).ok()?);
    }
    after.push(Instruction::with2(Code::Mov_r64_rm64, Register::RSP, stack).ok()?);
    after.push(Instruction::with(Code::Pushfq));
    after.push(Instruction::with1(Code::Pop_rm64, flags).ok()?);
    for n in 0..16 {
        after.push(Instruction::with2(Code::Movaps_xmmm128_xmm, xmm(n), Register::XMM0 + n).ok()?);
    }
    after.push(Instruction::with1(Code::Fxsave64_m512byte, fpu).ok()?);
    after.push(Instruction::with(Code::Cld));
    for register in kept.into_iter().rev() {
        after.push(Instruction::with1(Code::Pop_r64, register).ok()?);
    }
    after.push(Instruction::with(Code::Retnq));
    let mut encoder = Encoder::new(64);
    let mut ip = code_at;
    for instruction in before.iter().chain(list) {
        ip += encoder.encode(instruction, ip).ok()? as u64;
    }
    let second = ip - code_at;
    for instruction in &after {
        ip += encoder.encode(instruction, ip).ok()? as u64;
    }
    Some((encoder.take_buffer(), second))
}

const _: () = assert!(RSP == 4 && offset_of!(State, fpu) % 16 == 0 && size_of::<State>() <= 4096);

/// Loads x87 and MXCSR of this thread, which the guest shares with the host.
pub(super) fn load_fpu(image: &[u8; 512]) {
    #[repr(align(16))]
    struct Aligned([u8; 512]);
    let image = Aligned(*image);
    // SAFETY: the image has 512 bytes, is aligned and masks all exceptions; every register that is loaded is
    // declared.
    unsafe {
        std::arch::asm!("fxrstor64 [{}]", in(reg) image.0.as_ptr(), options(nostack, readonly),
            out("xmm0") _, out("xmm1") _, out("xmm2") _, out("xmm3") _, out("xmm4") _, out("xmm5") _,
            out("xmm6") _, out("xmm7") _, out("xmm8") _, out("xmm9") _, out("xmm10") _, out("xmm11") _,
            out("xmm12") _, out("xmm13") _, out("xmm14") _, out("xmm15") _);
    }
}

pub(super) fn store_fpu() -> [u8; 512] {
    #[repr(align(16))]
    struct Aligned([u8; 512]);
    let mut image = Aligned([0; 512]);
    // SAFETY: the buffer has 512 bytes and is aligned.
    unsafe { std::arch::asm!("fxsave64 [{}]", in(reg) image.0.as_mut_ptr(), options(nostack)) };
    image.0
}

/// The meaningful parts of an image: without the last instruction's address and the SSE registers.
pub(super) fn essence(image: &[u8; 512]) -> Vec<u8> {
    let registers = (0..8).flat_map(|n| image[32 + n * 16..][..10].iter());
    image[..5]
        .iter()
        .chain(&image[24..28])
        .chain(registers)
        .copied()
        .collect()
}
