//! Which regions of its disks a VM process has written. It leaves this in a file when it gives its disks up (BAK-07).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use data_encoding::BASE64;
use godwit_vmm::guest::DiskHistory;
use serde::{Deserialize, Serialize};

/// The name of the file in the directory of the process.
pub const FILE: &str = "changes.json";
/// The size limit of that file, which is enough for 16 disks in the worst case.
pub const MAX_FILE_BYTES: u64 = 96 << 20;
const MAX_REGIONS: u64 = 1 << 18;

/// The writes of one process, by disk ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRecord(pub BTreeMap<String, DiskRecord>);

/// The writes to one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRecord {
    size_bytes: u64,
    region_bytes: u64,
    /// [`DiskHistory::generations`], as runs: a value and how often it occurs.
    generations: Vec<(u32, u32)>,
    /// [`DiskHistory::file_stamp`] after the last write.
    pub file: Option<(u64, i128)>,
}

/// The regions of a disk that may have changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    size_bytes: u64,
    region_bytes: u64,
    /// One bit for each region, in Base64.
    bits: String,
}

impl DiskRecord {
    pub(super) fn of(history: &DiskHistory) -> Self {
        let generations = history.generations();
        Self {
            size_bytes: history.size_bytes(),
            region_bytes: history.region_bytes(),
            generations: generations
                .chunk_by(PartialEq::eq)
                .map(|run| (run[0], run.len() as u32))
                .collect(),
            file: history.file_stamp(),
        }
    }

    /// The changes after the capture with this number, or all for 0. `None` if the record is not valid.
    #[must_use]
    pub fn since(&self, capture: u32) -> Option<Changes> {
        let regions: u64 = self
            .generations
            .iter()
            .map(|(_, count)| u64::from(*count))
            .sum();
        if self.region_bytes == 0
            || regions > MAX_REGIONS
            || regions != self.size_bytes.div_ceil(self.region_bytes)
        {
            return None;
        }
        let mut bits = vec![0_u8; regions.div_ceil(8) as usize];
        let each = self
            .generations
            .iter()
            .flat_map(|(generation, count)| std::iter::repeat_n(*generation, *count as usize));
        for (region, generation) in each.enumerate() {
            bits[region / 8] |= u8::from(generation > capture) << (region % 8);
        }
        Some(Changes {
            size_bytes: self.size_bytes,
            region_bytes: self.region_bytes,
            bits: BASE64.encode(&bits),
        })
    }
}

impl ChangeRecord {
    pub(super) fn of(histories: &[(String, Arc<DiskHistory>)]) -> Self {
        Self(
            histories
                .iter()
                .map(|(id, history)| (id.clone(), DiskRecord::of(history)))
                .collect(),
        )
    }

    /// [`DiskRecord::since`] for each disk.
    #[must_use]
    pub fn since(&self, capture: u32) -> BTreeMap<String, Changes> {
        self.0
            .iter()
            .filter_map(|(id, disk)| Some((id.clone(), disk.since(capture)?)))
            .collect()
    }
}

impl Changes {
    /// A function that tells whether a range may have changed. For a disk of another size, everything has.
    pub fn lookup(&self, size_bytes: u64) -> impl Fn(&Range<u64>) -> bool + use<> {
        let is_valid = self.size_bytes == size_bytes && self.region_bytes >= 1 << 20;
        let bits = BASE64
            .decode(self.bits.as_bytes())
            .ok()
            .filter(|_| is_valid)
            .unwrap_or_default();
        let step = self.region_bytes.max(1);
        move |range| {
            let mut regions = range.start / step..range.end.div_ceil(step);
            regions.any(|region| {
                bits.get((region / 8) as usize)
                    .is_none_or(|byte| byte >> (region % 8) & 1 == 1)
            })
        }
    }
}
