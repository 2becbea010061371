//! Decoded code: blocks of operations, kept by physical page until the page is written.

use std::cell::Cell;
use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use godwit_memory::layout::PAGE_SIZE as PAGE;
use iced_x86::{Decoder, DecoderError, DecoderOptions, Instruction};

use super::cpu::{Cpu, Fault};
use super::decode::{self, Ending};
use super::exec;
use super::jit::Compiled;
use super::machine::Machine;
use super::mmu::Access;
use super::op::Op;

/// The block's last instruction ends in the same page.
const NONE: u64 = u64::MAX;
const MAX_BLOCK: usize = 64;
/// Most decoded instructions that are kept, at some 100 bytes each. Only a guest that tries to exhaust memory has
/// more.
const MOST_HELD: u64 = 4 << 20;
const GENERAL_PROTECTION: u8 = 13;

/// A sequence of instructions without a jump in between.
#[repr(C, align(64))]
pub(super) struct Block {
    /// The first operation; `ops` owns them.
    pub(super) first: *const Op,
    /// Number of guest instructions.
    pub(super) count: u64,
    /// The blocks that followed this one before: after falling through, and after a jump.
    pub(super) links: [Cell<Link>; 2],
    pub(super) runs: Cell<u64>,
    /// Length of its code, bytes.
    pub(super) end: u64,
    pub(super) ops: Vec<Op>,
    pub(super) instructions: Vec<Instruction>,
    /// Machine code for the block, once it has run often.
    pub(super) compiled: Cell<Option<Compiled>>,
    /// Address at which other compiled blocks enter that code, or 0.
    pub(super) entry: Cell<u64>,
    /// Offset of the block in its page.
    pub(super) inside: u64,
    /// Whether its only instruction ends in the next page.
    pub(super) crosses: bool,
}

impl Block {
    pub(super) fn new() -> Self {
        Self {
            first: std::ptr::null(),
            count: 0,
            links: [const { Cell::new(NO_LINK) }; 2],
            runs: Cell::new(0),
            end: 0,
            ops: Vec::new(),
            instructions: Vec::new(),
            compiled: Cell::new(None),
            entry: Cell::new(0),
            inside: 0,
            crosses: false,
        }
    }

    /// Whether the address `distance` bytes from the block's start is in the same page.
    pub(super) fn holds(&self, distance: u64) -> bool {
        !self.crosses && self.inside.wrapping_add(distance) < PAGE
    }

    /// Moves the operations to allocations of the exact size; returns the old ones, emptied.
    fn fit(&mut self) -> (Vec<Op>, Vec<Instruction>) {
        let (ops, instructions) = (self.ops.to_vec(), self.instructions.to_vec());
        self.first = ops.as_ptr();
        let mut spare = (
            std::mem::replace(&mut self.ops, ops),
            std::mem::replace(&mut self.instructions, instructions),
        );
        spare.0.clear();
        spare.1.clear();
        spare
    }

    /// Completes a block. If it `falls_through`, it continues with the instruction after it.
    pub(super) fn finish(&mut self, falls_through: bool) {
        let end = self.ops.last().map_or(0, |op| op.end);
        if falls_through {
            self.ops.push(Op {
                run: exec::fall_through,
                end,
                ..Op::default()
            });
        }
        self.count = self.instructions.len() as u64;
        self.first = self.ops.as_ptr();
        self.end = end.into();
    }
}

/// The block that followed another one, valid until the next flush.
#[derive(Clone, Copy)]
pub(super) struct Link {
    pub(super) rip: u64,
    pub(super) generation: u64,
    pub(super) block: *const Block,
}

const NO_LINK: Link = Link {
    rip: 0,
    generation: 0,
    block: std::ptr::null(),
};

/// Blocks by their offset in the page, the mode, and the page in which the last instruction ends if it is another
/// one. Linear addresses do not matter, so processes share the blocks of a library wherever they map it.
type Blocks = HashMap<(u64, u8, u64), Box<Block>, Quick>;

type Quick = BuildHasherDefault<Multiply>;

/// A simple hash; the keys need no protection against deliberate collisions.
#[derive(Default)]
struct Multiply(u64);

impl Hasher for Multiply {
    fn finish(&self) -> u64 {
        self.0 ^ self.0 >> 32
    }
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|&byte| self.write_u64(byte.into()));
    }
    fn write_u8(&mut self, value: u8) {
        self.write_u64(value.into());
    }
    fn write_u64(&mut self, value: u64) {
        self.0 = (self.0.rotate_left(5) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

/// Length of the longest instruction, bytes.
const LONGEST: u64 = 15;

#[derive(Default)]
struct CodePage {
    blocks: Blocks,
    /// Pages whose last instruction ends in this page.
    reaching_in: Vec<u64>,
}

const NEAR: usize = 1 << 16;

/// A cached block, by physical address and mode. It does not extend into the next page.
#[derive(Clone, Copy)]
struct Near {
    key: u64,
    block: *const Block,
}

const NOT_NEAR: Near = Near {
    key: u64::MAX,
    block: std::ptr::null(),
};

fn near(physical: u64, mode: u8) -> (usize, u64) {
    let key = physical << 8 | u64::from(mode);
    ((key ^ key >> 16) as usize & (NEAR - 1), key)
}

/// All blocks of a processor.
pub(super) struct CodeCache {
    pages: HashMap<u64, CodePage, Quick>,
    /// Cache of blocks by physical address, to find them again quickly after the guest has switched its page tables.
    near: Box<[Near]>,
    /// The machine, which knows the other owners of each page's code.
    machine: Arc<Machine>,
    processor: usize,
    /// Dropped blocks, which may still be running.
    #[allow(clippy::vec_box)] // other code keeps pointers to the blocks
    bin: Vec<Box<Block>>,
    /// Number of instructions in all blocks.
    held: u64,
    /// Buffers in which blocks are decoded before their length is known.
    spare: (Vec<Op>, Vec<Instruction>),
}

impl CodeCache {
    pub(super) fn new(machine: Arc<Machine>, processor: usize) -> Self {
        Self {
            pages: HashMap::default(),
            near: vec![NOT_NEAR; NEAR].into_boxed_slice(),
            machine,
            processor,
            bin: Vec::new(),
            held: 0,
            spare: Default::default(),
        }
    }

    fn get(&self, physical: u64, mode: u8, next: u64) -> Option<*const Block> {
        let page = self.pages.get(&(physical / PAGE))?;
        let block = page.blocks.get(&(physical % PAGE, mode, next));
        block.map(|block| &raw const **block)
    }

    /// Drops the blocks of the page at `frame`, and those that extend into it; returns whether there were any.
    pub(super) fn forget(&mut self, frame: u64) -> bool {
        let mut frames = vec![frame & !(PAGE - 1)];
        let mut found = false;
        while let Some(frame) = frames.pop() {
            self.machine.code.set(frame, self.processor, false);
            let Some(page) = self.pages.remove(&(frame / PAGE)) else {
                continue;
            };
            found = true;
            for ((inside, mode, _), block) in &page.blocks {
                self.near[near(frame | inside, *mode).0] = NOT_NEAR;
                self.held -= block.count;
            }
            self.bin.extend(page.blocks.into_values());
            frames.extend(page.reaching_in);
        }
        found
    }

    /// Drops all blocks.
    pub(super) fn forget_all(&mut self) {
        let pages: Vec<_> = self.pages.keys().map(|page| page * PAGE).collect();
        for frame in pages {
            self.forget(frame);
        }
    }

    /// Frees dropped blocks. No block may be running.
    pub(super) fn empty_bin(&mut self) {
        self.bin.clear();
    }

    fn insert(&mut self, physical: u64, mode: u8, next: Option<u64>, block: Block) -> *const Block {
        self.held += block.count;
        let block = Box::new(block);
        let pointer = &raw const *block;
        let frame = physical & !(PAGE - 1);
        let key = (physical % PAGE, mode, next.unwrap_or(NONE));
        let page = self.pages.entry(frame / PAGE).or_default();
        page.blocks.insert(key, block);
        if let Some(next) = next {
            let page = self.pages.entry(next / PAGE).or_default();
            if !page.reaching_in.contains(&frame) {
                page.reaching_in.push(frame);
            }
        }
        pointer
    }
}

impl Cpu {
    /// The decoding mode, which decides how the same bytes are decoded: code size, segmentation and privilege.
    fn mode(&self) -> u8 {
        self.bits | u8::from(self.is_segmented()) << 1 | u8::from(self.cpl == 3)
    }

    /// The block at `rip`, whose physical address is `physical`, if it has been decoded.
    pub(super) fn known_block(&mut self, rip: u64, physical: u64) -> Option<*const Block> {
        let mode = self.mode();
        let (slot, key) = near(physical, mode);
        if self.code.near[slot].key == key {
            return Some(self.code.near[slot].block);
        }
        if let Some(block) = self.code.get(physical, mode, NONE) {
            self.code.near[slot] = Near { key, block };
            return Some(block);
        }
        // It may be a single instruction that crosses the end of the page. A failed fetch of the next page must have
        // no effect here.
        if physical % PAGE <= PAGE - LONGEST {
            return None;
        }
        let cr2 = self.cr2;
        let next = self.translate((rip | (PAGE - 1)).wrapping_add(1), Access::Execute);
        self.cr2 = cr2;
        self.code.get(physical, mode, next.ok()?)
    }

    /// Decodes the block at `rip`, whose physical address is `physical`.
    pub(super) fn decode_block(&mut self, rip: u64, physical: u64) -> Result<*const Block, Fault> {
        if self.code.held > MOST_HELD {
            self.code.forget_all();
            self.jumps.flush(true);
        }
        loop {
            if let Some(block) = self.try_decode_block(rip, physical)? {
                return Ok(block);
            }
        }
    }

    /// Returns `None` when another processor wrote to the page meanwhile.
    fn try_decode_block(&mut self, rip: u64, physical: u64) -> Result<Option<*const Block>, Fault> {
        let code = self.find_code(physical)?;
        // From here on no other processor can write to the page without notice.
        self.claim_code(physical & !(PAGE - 1));
        let start = self.code_offset(rip);
        // Room for the longest possible block; the code ends with the page.
        let mut bytes = [0; MAX_BLOCK * LONGEST as usize + 64];
        let here = bytes.len().min((PAGE - physical % PAGE) as usize);
        // SAFETY: the rest of a page of RAM.
        unsafe { code.copy_to_nonoverlapping(bytes.as_mut_ptr(), here) };
        let mut decoder = Decoder::with_ip(
            self.bits.into(),
            &bytes[..here],
            start,
            DecoderOptions::NONE,
        );
        let mut block = Block::new();
        (block.ops, block.instructions) = std::mem::take(&mut self.code.spare);
        let mut instruction = Instruction::default();
        let (mut next, mut jumps) = (None, false);
        while decoder.can_decode() && block.instructions.len() < MAX_BLOCK {
            let at = decoder.ip();
            decoder.decode_out(&mut instruction);
            if decoder.last_error() == DecoderError::NoMoreBytes {
                if !block.ops.is_empty() {
                    break;
                }
                // A single instruction that crosses the end of the page.
                let after = (rip | (PAGE - 1)).wrapping_add(1);
                let behind = self.translate(after, Access::Execute)?;
                let code = self.find_code(behind)?;
                self.claim_code(behind & !(PAGE - 1));
                // While waiting for the second page, this processor may have lost the first.
                if !self.owns_code(physical) {
                    return Ok(None);
                }
                let mut both = [0; 2 * LONGEST as usize];
                both[..here].copy_from_slice(&bytes[..here]);
                // SAFETY: the start of a page of RAM; there is room for two instructions.
                unsafe {
                    code.copy_to_nonoverlapping(both[here..].as_mut_ptr(), LONGEST as usize);
                }
                Decoder::with_ip(self.bits.into(), &both, start, DecoderOptions::NONE)
                    .decode_out(&mut instruction);
                next = Some(behind & !(PAGE - 1));
            }
            block.instructions.push(instruction);
            let end = at.wrapping_sub(start) as u16 + instruction.len() as u16;
            let (op, ending) = decode::translate(&instruction, start, end, self);
            block.ops.push(op);
            jumps = ending == Ending::Jump;
            if ending != Ending::None || next.is_some() {
                break;
            }
        }
        block.finish(!jumps);
        self.code.spare = block.fit();
        (block.inside, block.crosses) = (physical % PAGE, next.is_some());
        let mode = self.mode();
        Ok(Some(self.code.insert(physical, mode, next, block)))
    }

    /// The host address of code at `physical`. Without memory there the guest cannot continue and ends, as on KVM.
    fn find_code(&mut self, physical: u64) -> Result<*const u8, Fault> {
        if let Some(at) = self.machine.memory.host(physical) {
            return Ok(at);
        }
        let rip = self.rip;
        self.not_runnable = Some(format!(
            "code at {rip:#x}: no memory at physical address {physical:#x}"
        ));
        self.raise(GENERAL_PROTECTION, Some(0))
    }
}
