//! Seeded mutation of valid samples, for the tests of parsers.
//!
//! The tests of `godwit-image` and `godwit-boot-files` include this file by path, so it uses only `std`.

use std::env;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Passes every sample to `check`, and then `default_rounds` mutated samples. `check` asserts the properties under test and
/// returns whether the input was accepted.
///
/// `GODWIT_FUZZ_ROUNDS` and `GODWIT_FUZZ_SEED` override the number of rounds and the seed.
pub(crate) fn run(samples: &[Vec<u8>], default_rounds: u64, check: impl Fn(&[u8]) -> bool) {
    for (index, sample) in samples.iter().enumerate() {
        assert!(check(sample), "valid sample {index} was rejected");
    }
    let rounds = variable("GODWIT_FUZZ_ROUNDS").unwrap_or(default_rounds);
    let seed = variable("GODWIT_FUZZ_SEED").unwrap_or(1);
    let samples: Vec<_> = samples.iter().map(|bytes| Sample::new(bytes)).collect();
    let mut random = Random(seed);
    let mut accepted = 0;
    for round in 1..=rounds {
        let sample = random.pick(&samples);
        let mut bytes = sample.bytes.to_vec();
        for _ in 0..=random.below(3) {
            let at = sample.offset(&mut random);
            let donor = random.pick(&samples);
            mutate(&mut bytes, at, donor, &mut random);
        }
        let Ok(is_accepted) = catch_unwind(AssertUnwindSafe(|| check(&bytes))) else {
            panic!(
                "round {round} failed; reproduce with GODWIT_FUZZ_SEED={seed} GODWIT_FUZZ_ROUNDS={round}"
            );
        };
        accepted += u64::from(is_accepted);
    }
    // Otherwise the mutations miss either the assertions or the parser's error paths.
    assert!(
        rounds < default_rounds || (1..rounds).contains(&accepted),
        "seed {seed}: {accepted} of {rounds} inputs were accepted"
    );
}

fn variable(name: &str) -> Option<u64> {
    let text = env::var(name).ok()?;
    Some(text.parse().expect("GODWIT_FUZZ_* must be a number"))
}

fn mutate(bytes: &mut Vec<u8>, at: usize, donor: &Sample<'_>, random: &mut Random) {
    if at >= bytes.len() {
        return;
    }
    match random.below(10) {
        0 => bytes.truncate(at),
        1 | 2 => bytes[at] ^= 1_u8 << random.below(8),
        3 => bytes[at] = random.below(256) as u8,
        4 => overwrite(bytes, at, donor.piece(random)),
        5 => drop(bytes.splice(at..at, donor.piece(random).iter().copied())),
        // A boundary value in an aligned field of either byte order.
        _ => {
            let width = 1_usize << random.below(4);
            let max = u64::MAX >> (64 - 8 * width);
            let value = *random.pick(&[0, 1, max / 2, max / 2 + 1, max - 1, max]);
            let mut field = value.to_le_bytes();
            if random.below(2) == 0 {
                field[..width].reverse();
            }
            overwrite(bytes, at - at % width, &field[..width]);
        }
    }
}

fn overwrite(bytes: &mut [u8], at: usize, new: &[u8]) {
    let length = new.len().min(bytes.len() - at);
    bytes[at..at + length].copy_from_slice(&new[..length]);
}

struct Sample<'a> {
    bytes: &'a [u8],
    nonzero_offsets: Vec<usize>,
}

impl<'a> Sample<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        Self {
            bytes,
            nonzero_offsets: (0..bytes.len()).filter(|at| bytes[*at] != 0).collect(),
        }
    }

    /// A random offset. Disks are mostly empty, so it is usually at or near a nonzero byte.
    fn offset(&self, random: &mut Random) -> usize {
        let nonzero = *random.pick(&self.nonzero_offsets);
        match random.below(4) {
            0 => random.below(self.bytes.len()),
            1 => (nonzero + random.below(64)).saturating_sub(32) % self.bytes.len(),
            _ => nonzero,
        }
    }

    fn piece(&self, random: &mut Random) -> &'a [u8] {
        let start = self.offset(random);
        let end = self.bytes.len().min(start + 1 + random.below(32));
        &self.bytes[start..end]
    }
}

/// A linear congruential generator with the constants of Knuth's MMIX.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        let product = self.0.wrapping_mul(6_364_136_223_846_793_005);
        self.0 = product.wrapping_add(1_442_695_040_888_963_407);
        (((self.0 >> 32) * bound as u64) >> 32) as usize
    }

    fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }
}
