//! Rebuilds a region that every copy has damaged, but in different blocks.

use crate::{EMPTY, contribution_in_blocks};

/// Each candidate matches a digest by chance with a probability of 2^-64.
const MAX_CANDIDATES: usize = 1 << 12;

/// The content that has each block from one of the `versions` of the region at `offset`, and matches `digest`.
#[must_use]
pub fn combine(
    block_bytes: u64,
    offset: u64,
    digest: u64,
    versions: &[Vec<u8>],
) -> Option<Vec<u8>> {
    let (first, others) = versions.split_first()?;
    let hash = |start: usize, data: &[u8]| {
        contribution_in_blocks(block_bytes, offset + start as u64, data)
    };
    // Each has its digest, and the blocks that it replaces in the first version.
    let mut candidates = vec![(EMPTY ^ hash(0, first), Vec::new())];
    for (start, own) in (0..)
        .step_by(block_bytes as usize)
        .zip(first.chunks(block_bytes as usize))
    {
        let blocks = others
            .iter()
            .filter_map(|other| other.get(start..start + own.len()));
        let mut blocks = Vec::from_iter(blocks.filter(|block| *block != own));
        blocks.sort_unstable();
        blocks.dedup();
        let known = candidates.len();
        if known * (blocks.len() + 1) > MAX_CANDIDATES {
            return None;
        }
        for block in blocks {
            let change = hash(start, own) ^ hash(start, block);
            for index in 0..known {
                let (sum, mut replaced) = candidates[index].clone();
                replaced.push((start, block));
                candidates.push((sum ^ change, replaced));
            }
        }
    }
    let (_, replaced) = candidates.into_iter().find(|(sum, _)| *sum == digest)?;
    let mut data = first.clone();
    for (start, block) in replaced {
        data[start..start + block.len()].copy_from_slice(block);
    }
    Some(data)
}
