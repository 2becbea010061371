//! The file of one series: a ring of samples for each resolution, in which a sample's time decides its place (HIS-01).
//!
//! So the file never grows, nothing expires by the clock, and damage costs only the samples that it touches. An empty slot has a
//! checksum too, so zeros are damage.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use godwit_proto::peer::{HistoryPoint, HistoryQuery};

const TIERS: [(u32, u32); 4] = HistoryQuery::TIERS;
const SLOT_BYTES: usize = 40;
const SLOTS: u32 = TIERS[0].1 + TIERS[1].1 + TIERS[2].1 + TIERS[3].1;
pub(super) const FILE_BYTES: usize = SLOTS as usize * SLOT_BYTES;

/// The averages of one step of a tier.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Slot {
    /// Its beginning, in steps since 1970.
    number: u32,
    covered_ms: u32,
    marks: u8,
    values: [f32; 7],
}

impl Slot {
    /// Returns by how much its covered time has grown.
    fn add(&mut self, length_ms: u32, step: u32, values: [u64; 7]) -> u32 {
        let before = self.covered_ms;
        let share = length_ms as f32 / (before + length_ms).max(1) as f32;
        for (mean, value) in self.values.iter_mut().zip(values) {
            *mean += (value as f32 - *mean) * share;
        }
        self.covered_ms = (before + length_ms).min(step * 1000);
        self.covered_ms.saturating_sub(before)
    }

    /// `None` for one that is damaged.
    fn decode(bytes: &[u8; SLOT_BYTES]) -> Option<Self> {
        let words = bytes.as_chunks::<4>().0;
        let word = |index: usize| u32::from_le_bytes(words[index]);
        (word(9) == crc32c::crc32c(&bytes[..36])).then(|| Self {
            number: word(0),
            covered_ms: word(1) & 0xff_ffff,
            marks: (word(1) >> 24) as u8,
            values: std::array::from_fn(|index| f32::from_bits(word(2 + index))),
        })
    }

    fn encode(&self) -> [u8; SLOT_BYTES] {
        let head = [self.number, self.covered_ms | u32::from(self.marks) << 24];
        let mut bytes = [0; SLOT_BYTES];
        let words = head.into_iter().chain(self.values.map(f32::to_bits));
        for (place, word) in bytes.as_chunks_mut::<4>().0.iter_mut().zip(words) {
            *place = word.to_le_bytes();
        }
        let checksum = crc32c::crc32c(&bytes[..36]);
        bytes[36..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }
}

pub(super) struct SeriesFile(File);

impl SeriesFile {
    pub(super) fn open(path: &Path, creates: bool) -> io::Result<Self> {
        let mut options = File::options();
        options
            .read(true)
            .write(creates)
            .create(creates)
            .mode(0o600);
        options.open(path).map(Self)
    }

    pub(super) fn has_full_length(&self) -> io::Result<bool> {
        Ok(self.0.metadata()?.len() >= FILE_BYTES as u64)
    }

    /// Durably replaces each damaged or missing slot with an empty one.
    pub(super) fn repair(&self) -> io::Result<()> {
        let (mut content, empty) = (self.content()?, Slot::default().encode());
        for slot in content.as_chunks_mut().0 {
            if *slot == [0; SLOT_BYTES] || Slot::decode(slot).is_none() {
                *slot = empty;
            }
        }
        self.0.write_all_at(&content, 0)?;
        self.0.sync_data()
    }

    /// Adds the averages of an interval, in milliseconds since 1970. One that is mostly covered already is ignored, because it
    /// can arrive both from its node and in a merged file, or again after a failure.
    pub(super) fn add(&self, began_ms: u64, length_ms: u32, values: [u64; 7]) -> io::Result<()> {
        let (ended_ms, step_ms) = (
            began_ms + u64::from(length_ms),
            u64::from(TIERS[0].0) * 1000,
        );
        let (mut changes, mut new_ms) = (Vec::new(), 0);
        for number in began_ms / step_ms..ended_ms.div_ceil(step_ms) {
            let (from, to) = (number * step_ms, (number + 1) * step_ms);
            let part_ms = (ended_ms.min(to) - began_ms.max(from)) as u32;
            let (offset, mut slot) = self.slot_for(0, from / 1000)?;
            new_ms += slot.add(part_ms, TIERS[0].0, values);
            changes.push((offset, slot));
        }
        if new_ms * 2 < length_ms {
            return Ok(());
        }
        for (tier, (step, _)) in TIERS.into_iter().enumerate().skip(1) {
            let (offset, mut slot) = self.slot_for(tier, began_ms.midpoint(ended_ms) / 1000)?;
            slot.add(length_ms, step, values);
            changes.push((offset, slot));
        }
        (changes.iter()).try_for_each(|(offset, slot)| self.0.write_all_at(&slot.encode(), *offset))
    }

    /// Marks `at` in each tier that reaches back to it from `now`.
    pub(super) fn mark(&self, at: u64, now: u64, bits: u8) -> io::Result<()> {
        for (tier, (step, count)) in TIERS.into_iter().enumerate() {
            if now.saturating_sub(at) < u64::from(step * (count - 1)) {
                let (offset, mut slot) = self.slot_for(tier, at)?;
                slot.marks |= bits;
                self.0.write_all_at(&slot.encode(), offset)?;
            }
        }
        Ok(())
    }

    /// The offset and the content of the slot for `at`, in seconds. Damage fails here, with `InvalidData`.
    fn slot_for(&self, tier: usize, at: u64) -> io::Result<(u64, Slot)> {
        let (step, count) = TIERS[tier];
        let number = (at / u64::from(step)) as u32;
        let (offset, mut bytes) = (offset(tier, number % count), [0; SLOT_BYTES]);
        let read = self.0.read_exact_at(&mut bytes, offset).ok();
        let old = read.and_then(|()| Slot::decode(&bytes));
        let old = old.ok_or(io::ErrorKind::InvalidData)?;
        let empty = Slot {
            number,
            ..Slot::default()
        };
        Ok((offset, if old.number == number { old } else { empty }))
    }

    /// The points of a query that have samples or marks, and whether any of its slots is damaged.
    pub(super) fn read(&self, query: &HistoryQuery) -> io::Result<(Vec<HistoryPoint>, bool)> {
        let tier = usize::from(query.tier).min(TIERS.len() - 1);
        let (step, count) = (u64::from(TIERS[tier].0), TIERS[tier].1);
        let first = (query.from / step) as u32;
        let wanted = (query.to.saturating_sub(query.from) / step).min(count.into()) as u32;
        let before_wrap = wanted.min(count - first % count);
        let mut bytes = self.slots(offset(tier, first % count), before_wrap)?;
        bytes.extend(self.slots(offset(tier, 0), wanted - before_wrap)?);
        let is_damaged = has_damage(&bytes);
        let slots = (u64::from(first)..).zip(bytes.as_chunks().0);
        let slots = Vec::from_iter(slots.filter_map(|(number, bytes)| {
            Slot::decode(bytes).filter(|slot| number != 0 && u64::from(slot.number) == number)
        }));
        let length = u64::from(query.step).max(step);
        let point_of = |slot: &Slot| u64::from(slot.number - first) * step / length;
        let points = slots.chunk_by(|one, next| point_of(one) == point_of(next));
        let points = points.map(|slots| {
            let covered_ms: u64 = slots.iter().map(|slot| u64::from(slot.covered_ms)).sum();
            let mean = |index: usize| {
                let weighted =
                    |slot: &Slot| f64::from(slot.values[index]) * f64::from(slot.covered_ms);
                (slots.iter().map(weighted).sum::<f64>() / covered_ms.max(1) as f64).round() as u64
            };
            HistoryPoint {
                end: query.to.min(
                    query
                        .from
                        .saturating_add((point_of(&slots[0]) + 1) * length),
                ),
                covered_ms,
                marks: slots.iter().fold(0, |marks, slot| marks | slot.marks),
                values: std::array::from_fn(mean),
            }
        });
        Ok((points.collect(), is_damaged))
    }

    pub(super) fn content(&self) -> io::Result<Vec<u8>> {
        self.slots(0, SLOTS)
    }

    /// Takes each slot of `other` that is newer or has more samples, unless it is after `now`. The result is durable.
    pub(super) fn merge(&self, other: &[u8], now: u64) -> io::Result<()> {
        let own = self.content()?;
        let steps = TIERS
            .into_iter()
            .flat_map(|(step, count)| std::iter::repeat_n(step, count as usize));
        let pairs = own.as_chunks().0.iter().zip(other.as_chunks().0);
        for ((index, step), (own, other)) in (0..).zip(steps).zip(pairs) {
            let Some(mut new) = Slot::decode(other).filter(|slot| slot.number != 0) else {
                continue;
            };
            let old = Slot::decode(own).unwrap_or_default();
            let rank = |slot: Slot| {
                (
                    u64::from(slot.number) <= now / u64::from(step) + 1,
                    slot.number,
                    slot.covered_ms,
                )
            };
            let marks = (old.number == new.number).then_some(old.marks | new.marks);
            if old.number != 0 && rank(old) >= rank(new) {
                new = old;
            }
            new.marks = marks.unwrap_or(new.marks);
            if new != old {
                self.0
                    .write_all_at(&new.encode(), index * SLOT_BYTES as u64)?;
            }
        }
        self.0.sync_data()
    }

    /// What is beyond the end of the file reads as zeros.
    fn slots(&self, offset: u64, count: u32) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; count as usize * SLOT_BYTES];
        let mut filled = 0;
        while let read @ 1.. = self
            .0
            .read_at(&mut bytes[filled..], offset + filled as u64)?
        {
            filled += read;
        }
        Ok(bytes)
    }
}

pub(super) fn has_damage(slots: &[u8]) -> bool {
    let empty = Slot::default().encode();
    (slots.as_chunks().0.iter()).any(|slot| *slot != empty && Slot::decode(slot).is_none())
}

fn offset(tier: usize, index: u32) -> u64 {
    let before: u32 = TIERS[..tier].iter().map(|(_, count)| count).sum();
    u64::from(before + index) * SLOT_BYTES as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;
    const DAY: u64 = 86_400;

    fn file(dir: &tempfile::TempDir, name: &str) -> SeriesFile {
        let file = SeriesFile::open(&dir.path().join(name), true).unwrap();
        file.repair().unwrap();
        file
    }

    /// The first value of each point.
    fn read(file: &SeriesFile, from: u64, to: u64, points: u32) -> Vec<u64> {
        let query = HistoryQuery::new(Vec::new(), (from, to), NOW, points);
        Vec::from_iter(
            file.read(&query)
                .unwrap()
                .0
                .iter()
                .map(|point| point.values[0]),
        )
    }

    #[test]
    fn two_years_leave_the_last_one_at_falling_resolution_in_a_bounded_file() {
        let dir = tempfile::tempdir().unwrap();
        let series = file(&dir, "a");
        for at in (NOW - 730 * DAY..NOW - 3600).step_by(14_400) {
            series
                .add(at * 1000, 10_000, [(NOW - at) / DAY; 7])
                .unwrap();
        }
        for at in (NOW - 3600..NOW).step_by(10) {
            series
                .add(at * 1000, 10_000, [if at % 20 == 0 { 1000 } else { 0 }; 7])
                .unwrap();
        }
        assert_eq!(read(&series, NOW - 40, NOW, 360), [1000, 0, 1000, 0]);
        assert_eq!(read(&series, NOW - 3600, NOW, 2), [500, 500]);
        assert_eq!(
            read(&series, NOW - 360 * DAY, NOW - 360 * DAY + 1, 9),
            [360]
        );
        assert!(read(&series, 0, NOW, 3000).len() <= 2200);
        assert_eq!(series.0.metadata().unwrap().len(), 351_040);
    }

    #[test]
    fn a_clock_that_jumps_or_damage_costs_only_single_samples() {
        let dir = tempfile::tempdir().unwrap();
        let series = file(&dir, "a");
        for at in (NOW - 600..NOW).step_by(10) {
            series.add(at * 1000, 10_000, [7; 7]).unwrap();
        }
        for wrong in [0, 80, NOW + 7200 * 5000 - 10] {
            series.add(wrong * 1000, 10_000, [999; 7]).unwrap();
        }
        let damaged = offset(0, ((NOW - 300) / 10 % 720) as u32);
        series.0.write_all_at(&[0x55], damaged + 9).unwrap();
        assert_eq!(read(&series, NOW - 600, NOW, 360), [7; 58]);
        series.repair().unwrap();
        series.add((NOW - 300) * 1000, 10_000, [7; 7]).unwrap();
        series.0.set_len(offset(1, 0) + 3).unwrap();
        assert_eq!(read(&series, NOW - 600, NOW, 360), [7; 59]);
    }

    #[test]
    fn a_merge_fills_gaps_and_keeps_marks() {
        let dir = tempfile::tempdir().unwrap();
        let [one, other] = ["a", "b"].map(|name| file(&dir, name));
        one.add((NOW - 30) * 1000, 10_000, [1; 7]).unwrap();
        one.mark(NOW - 20, NOW, 4).unwrap();
        other.add((NOW - 20) * 1000, 10_000, [2; 7]).unwrap();
        other.add((NOW - 30 + 7200) * 1000, 10_000, [9; 7]).unwrap();
        one.merge(&other.content().unwrap(), NOW).unwrap();
        let query = HistoryQuery::new(Vec::new(), (NOW - 60, NOW), NOW, 360);
        let points = one.read(&query).unwrap().0.into_iter();
        assert_eq!(
            Vec::from_iter(points.map(|it| (it.values[0], it.marks))),
            [(1, 0), (2, 4)]
        );
    }

    #[test]
    fn samples_that_arrive_in_a_file_and_again_from_their_node_count_once() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["a", "b"].map(|name| file(&dir, name));
        let send = |to: &SeriesFile, delay_ms: u64| {
            for at in (NOW - 600..NOW - 100).step_by(10) {
                to.add(at * 1000 + 4900 + delay_ms, 10_000, [7; 7]).unwrap();
            }
        };
        send(&old, 0);
        new.merge(&old.content().unwrap(), NOW).unwrap();
        send(&new, 300);
        for age in [3600, DAY, 7 * DAY, 300 * DAY] {
            let (points, _) = new
                .read(&HistoryQuery::new(Vec::new(), (NOW - age, NOW), NOW, 4))
                .unwrap();
            let covered_ms: u64 = points.iter().map(|point| point.covered_ms).sum();
            // The last one may count again, because its slot is half empty.
            assert!(
                (500_000..=510_000).contains(&covered_ms),
                "{age}: {covered_ms}"
            );
        }
    }

    #[test]
    fn a_query_uses_the_finest_resolution_that_still_has_its_beginning() {
        let now = 1_800_000_007;
        for (age, length, tier, step) in [
            (3600, 3600, 0, 20),
            (40_000, 600, 1, 60),
            (7 * 86_400, 86_400, 2, 900),
            (365 * 86_400, 365 * 86_400, 3, 100_800),
            (now, 60, 3, 14_400),
        ] {
            let query = HistoryQuery::new(Vec::new(), (now - age, now - age + length), now, 360);
            assert_eq!((query.tier, query.step), (tier, step), "{age}");
            assert!(query.from < query.to && (query.to - query.from).div_ceil(step.into()) <= 360);
        }
    }
}
