//! Generates random instructions that can run at any address.
//!
//! RBX and RSP point into the test's memory and stay near their initial values. RSI, RDI and RBP point there initially,
//! for the instructions that need them.

use iced_x86::{
    Code, CpuidFeature, Decoder, DecoderOptions, FlowControl, Instruction, InstructionInfoFactory,
    Mnemonic, OpAccess, OpKind, Register,
};

pub(super) struct Random(pub u64);

impl Random {
    pub(super) fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// A number less than `end`.
    pub(super) fn below(&mut self, end: u64) -> u64 {
        (self.next() >> 32) % end
    }

    /// Mostly numbers at the limits of carries and signs.
    pub(super) fn word(&mut self) -> u64 {
        let value = self.next();
        match self.next() >> 60 {
            0..=4 => value,
            5 => 0,
            6 => u64::MAX,
            7 => 1 << (value & 63),
            8 => (1u64 << (value & 63)).wrapping_sub(1),
            9 => 0x8000_0000_8000_8080,
            10 => 0x7fff_ffff_7fff_7f7f,
            11 => 0x3ff0_0000_0000_0000,
            _ => value & 0xff,
        }
    }

    /// An image for FXRSTOR with all exceptions masked.
    pub(super) fn fpu(&mut self) -> [u8; 512] {
        let mut image = [0; 512];
        let control =
            0x7f | [0u16, 2, 3][self.below(3) as usize] << 8 | (self.below(4) as u16) << 10;
        image[..2].copy_from_slice(&control.to_le_bytes());
        let status = self.next() as u16 & 0x7f00;
        image[2..4].copy_from_slice(&status.to_le_bytes());
        image[4] = self.next() as u8 | self.next() as u8;
        let mxcsr = 0x1f80u32
            | (self.below(4) as u32) << 13
            | [0, 0, 0, 0x8000, 0x40, 0x8040][self.below(6) as usize];
        image[24..28].copy_from_slice(&mxcsr.to_le_bytes());
        for n in 0..8 {
            let (mantissa, exponent) = match self.below(8) {
                0 => (0, 0),
                1 => (1 << 63, 0x7fff),
                2 => (3 << 62, 0x7fff),
                3 => (self.next() >> 1, 0),
                4 => (1 << 63, 0x3fff),
                5 => (self.next(), self.next() as u16 & 0x7fff),
                _ => (self.next() | 1 << 63, 0x3fff - 40 + self.below(80) as u16),
            };
            let register = &mut image[32 + n * 16..][..10];
            register[..8].copy_from_slice(&mantissa.to_le_bytes());
            register[8..].copy_from_slice(&(exponent | (self.next() as u16) << 15).to_le_bytes());
        }
        image
    }
}

pub(super) struct Generator {
    pub(super) random: Random,
    info: InstructionInfoFactory,
    /// Address of the test's memory.
    address: u64,
}

impl Generator {
    pub(super) fn new(seed: u64, address: u64) -> Self {
        Self {
            random: Random(seed),
            info: InstructionInfoFactory::new(),
            address,
        }
    }

    /// The next instruction of a sequence; `written` has the registers that earlier ones may have changed.
    pub(super) fn next(&mut self, written: u32) -> Instruction {
        loop {
            let made = match self.random.below(32) {
                0..4 => self.stack(written),
                4 if written >> 1 & 1 == 0 && written >> 6 & 3 == 0 => self.string(),
                5 | 6 => self.pointer(),
                7..10 => self.decode(&[0xd8 + self.random.0 as u8 % 8]),
                10 => self.decode(&[
                    0xf6 | self.random.0 as u8 & 1,
                    0x30 | self.random.0 as u8 & 0xcf,
                ]),
                11 => self.decode(&[0x48, 0xf7, 0x30 | self.random.0 as u8 & 0xcf]),
                12..16 => self.decode(&[0x0f]),
                16..19 => self.decode(&[0x66, 0x0f]),
                19 => self.decode(&[0xf2, 0x0f]),
                20 => self.decode(&[0xf3, 0x0f]),
                21..24 => self.decode(&[0x48, 0x0f]),
                24..27 => self.decode(&[0x48]),
                27 => self.decode(&[0x41]),
                _ => self.decode(&[]),
            };
            if let Some(made) = made {
                return made;
            }
        }
    }

    /// Decodes `start` followed by random bytes; returns `None` if the instruction cannot be tested.
    fn decode(&mut self, start: &[u8]) -> Option<Instruction> {
        let random = [
            self.random.next().to_le_bytes(),
            self.random.next().to_le_bytes(),
        ]
        .concat();
        let bytes: Vec<u8> = start.iter().copied().chain(random).take(16).collect();
        let mut i = Decoder::with_ip(64, &bytes, 0x1000, DecoderOptions::NONE).decode();
        if (0..i.op_count()).any(|at| i.op_kind(at) == OpKind::Memory) {
            let stack = self.random.below(3) == 0;
            i.set_memory_base(if stack { Register::RSP } else { Register::RBX });
            i.set_memory_index(Register::None);
            i.set_memory_index_scale(1);
            i.set_memory_displ_size(1);
            i.set_memory_displacement64(self.random.below(49));
            i.set_segment_prefix(Register::None);
            // The host requires alignment, which the pointers do not have.
            if i.memory_size().size() >= 16 {
                i.set_memory_base(Register::None);
                i.set_memory_displ_size(8);
                i.set_memory_displacement64(self.address + 64 + self.random.below(8) * 16);
            }
        }
        self.fits(&i).then_some(i)
    }

    fn stack(&mut self, written: u32) -> Option<Instruction> {
        let register = Register::RAX + self.random.below(16) as u32;
        let free = !matches!(register, Register::RSP | Register::RBX);
        match self.random.below(8) {
            0..3 => Instruction::with1(Code::Push_r64, register).ok(),
            3..6 if free => Instruction::with1(Code::Pop_r64, register).ok(),
            6 => Instruction::with1(Code::Pushq_imm32, self.random.next() as i32).ok(),
            7 if written >> 5 & 1 == 0 => Some(Instruction::with(Code::Leaveq)),
            _ => None,
        }
    }

    /// MOVS, STOS, LODS, SCAS, CMPS.
    fn string(&mut self) -> Option<Instruction> {
        let opcode = [0xa4, 0xaa, 0xac, 0xae, 0xa6][self.random.below(5) as usize]
            | self.random.below(2) as u8;
        let bytes = match self.random.below(9) {
            0 => vec![opcode],
            1 => vec![0xf3, opcode],
            2 => vec![0xf2, opcode],
            3 => vec![0x48, opcode],
            4 => vec![0xf3, 0x48, opcode],
            5 => vec![0xf2, 0x48, opcode],
            6 => vec![0x66, opcode],
            7 => vec![0xf3, 0x66, opcode],
            _ => vec![0xf2, 0x66, opcode],
        };
        Some(Decoder::with_ip(64, &bytes, 0x1000, DecoderOptions::NONE).decode())
    }

    /// Moves RBX or RSP by a small distance.
    fn pointer(&mut self) -> Option<Instruction> {
        let register = if self.random.below(3) == 0 {
            Register::RSP
        } else {
            Register::RBX
        };
        let distance = if self.random.below(2) == 0 { 8 } else { -8 };
        match self.random.below(3) {
            0 => Instruction::with2(Code::Add_rm64_imm8, register, distance).ok(),
            1 => Instruction::with2(Code::Sub_rm64_imm8, register, distance).ok(),
            _ => {
                let sum = iced_x86::MemoryOperand::with_base_displ(register, distance.into());
                Instruction::with2(Code::Lea_r64_m, register, sum).ok()
            }
        }
    }

    /// An instruction that ends a block.
    pub(super) fn branch(&mut self) -> Instruction {
        let target = 0x1000 + self.random.below(0x2000);
        let sum =
            iced_x86::MemoryOperand::with_base_displ(Register::RBX, self.random.below(49) as i64);
        let register = Register::RAX + self.random.below(16) as u32;
        let made = match self.random.below(12) {
            0 => Instruction::with_branch(Code::Jmp_rel32_64, target),
            1 => Instruction::with_branch(Code::Call_rel32_64, target),
            2 => Instruction::with1(Code::Call_rm64, register),
            3 => Instruction::with1(Code::Call_rm64, sum),
            4 => Instruction::with1(Code::Jmp_rm64, register),
            5 => Instruction::with1(Code::Jmp_rm64, sum),
            6 => Ok(Instruction::with(Code::Retnq)),
            7 => Instruction::with1(Code::Retnq_imm16, 16),
            _ => {
                let mut jump =
                    Instruction::with_branch(Code::Je_rel32_64, target).expect("a branch");
                for _ in 0..self.random.below(16) {
                    jump.negate_condition_code();
                    let code =
                        Code::try_from(Code::Jo_rel32_64 as usize + self.random.below(48) as usize);
                    if let Ok(code) = code
                        && code.is_jcc_near()
                        && format!("{code:?}").ends_with("_64")
                    {
                        jump.set_code(code);
                    }
                }
                Ok(jump)
            }
        };
        made.expect("operands that fit")
    }

    /// Whether `i` can run at any address and without others.
    fn fits(&mut self, i: &Instruction) -> bool {
        use CpuidFeature::*;
        let known = i.cpuid_features().iter().all(|f| {
            matches!(
                f,
                INTEL8086
                    | INTEL186
                    | INTEL286
                    | INTEL386
                    | INTEL486
                    | X64
                    | CMOV
                    | POPCNT
                    | SSE
                    | SSE2
                    | SSE3
                    | SSSE3
                    | SSE4_1
                    | SSE4_2
                    | CX8
                    | FPU
                    | FPU287
                    | FPU387
                    | MMX
            )
        });
        use Mnemonic::*;
        let odd = matches!(
            i.mnemonic(),
            Popf | Popfq
                | Pushf
                | Pushfq
                | Int
                | Lar
                | Lsl
                | Verr
                | Verw
                | Str
                | Sldt
                | Smsw
                | Sgdt
                | Sidt
                | Std
                | Cld
                | Ldmxcsr
                | Stmxcsr
                | Maskmovdqu
                | Maskmovq
                | Monitor
                | Xlatb
                | Clflush
                | Enter
                | Leave
                | Lfs
                | Lgs
                | Lss
                | Rsm
                | Fldcw
                | Fldenv
                | Frstor
                | Fnstenv
                | Fnsave
                | Fstenv
                | Fsave
                | Fstcw
                | Fstsw
                | Fclex
                | Finit
                | Movntdqa
        );
        if !known
            || odd
            || i.is_invalid()
            || i.is_privileged()
            || i.is_stack_instruction()
            || i.is_string_instruction()
            || i.flow_control() != FlowControl::Next
            || i.has_lock_prefix()
            || i.code() == Code::Bswap_r16
        {
            return false;
        }
        // A bit far from the operand's address would be outside the test's memory.
        let bits = matches!(i.mnemonic(), Bt | Bts | Btr | Btc);
        if bits && i.op0_kind() == OpKind::Memory && i.op1_kind() == OpKind::Register {
            return false;
        }
        let system = (0..i.op_count()).any(|at| {
            let register = i.op_register(at);
            i.op_kind(at) == OpKind::Register
                && (register.is_segment_register() || register.is_cr() || register.is_dr())
        });
        let keeps = |register: Register, access: OpAccess| {
            !matches!(register, Register::RSP | Register::RBX)
                || matches!(access, OpAccess::Read | OpAccess::CondRead)
        };
        !system
            && self
                .info
                .info(i)
                .used_registers()
                .iter()
                .all(|used| keeps(used.register().full_register(), used.access()))
    }

    /// The general registers that `i` may write.
    pub(super) fn writes(&mut self, i: &Instruction) -> u32 {
        let info = self.info.info(i);
        let written = info
            .used_registers()
            .iter()
            .filter(|used| !matches!(used.access(), OpAccess::Read | OpAccess::CondRead));
        written
            .map(|used| used.register().full_register())
            .filter(|r| r.is_gpr())
            .fold(0, |all, r| all | 1 << r.number())
    }
}
