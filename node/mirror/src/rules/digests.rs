//! The digests that a replica stores for the regions that have not changed since they were recorded (REP-23).
//!
//! A change erases its region's digest without a sync. On the disk, the region's mark covers the stale digest, whose erasure is
//! durable before the mark is cleared. So a digest costs a write no sync, and a mark without a write costs no digest.
//! A single replica has no marks, so it syncs the erasure before the first write to a region with a digest.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::Duration;

use godwit_digests::sector::{self, SLOTS, Validity};
pub(crate) use godwit_digests::{EMPTY, NONE};
use godwit_proto::replica_file::{DIGEST_STATE_OFFSET, DIGESTS_OFFSET, SECTOR_BYTES};

use super::{Medium, Regions};

/// The period in which the erasures of direct writes are counted.
const BURST_PERIOD: Duration = Duration::from_secs(5);
/// How far ahead direct writes are announced, in the unit of [`Medium::modified`].
const WRITE_HORIZON: u64 = 30 << 30;

/// See [`godwit_digests::contribution`].
pub(crate) fn contribution<M: Medium>(offset: u64, data: &[u8]) -> u64 {
    godwit_digests::contribution_in_blocks(M::BLOCK_BYTES, offset, data)
}

/// The digests of one open replica.
#[derive(Debug)]
pub(super) struct Digests<M> {
    medium: M,
    /// By region. Each is valid, or [`NONE`].
    table: Vec<u64>,
    /// The digests of regions that were marked in a crash, which a power cut may have left stale. They stay in the file until
    /// the region is written, scrubbed or unmarked.
    uncertain: BTreeMap<u64, u64>,
    /// What the scrub in progress has read, by region; [`NONE`] where the content has changed since it began.
    pub(super) readings: Vec<u64>,
    /// The regions whose complete readings have failed their digests. A write erases both, but may leave the damage.
    pub(super) mismatches: Regions,
    /// The regions that have changed since the writer last took this set.
    pub(super) changed: Regions,
    /// The disk never claims more than this.
    validity: Validity,
    /// The regions whose digests differ from the file's, and those that are in the file and not synced.
    dirty: Regions,
    staged: Regions,
    /// The digests that direct writes have erased in the period that ends at `period_end`.
    erasures: u64,
    period_end: Duration,
    /// The neighbors of a burst of such erasures. Their digests are only in memory until it has ended.
    withheld: Regions,
    /// How many neighbors on each side the last erasure has withheld.
    radius: u64,
    /// Whether the volume has no other complete replica. Its marks then say nothing about its digests.
    is_single: bool,
}

impl<M: Medium> Digests<M> {
    /// The caller syncs the metadata before it changes anything.
    pub(super) fn load(medium: M, marks: &Regions) -> io::Result<Self> {
        let validity = Validity::from_numbers(read(&medium, DIGEST_STATE_OFFSET));
        let mut digests = Self {
            medium,
            table: Vec::new(),
            uncertain: BTreeMap::new(),
            readings: Vec::new(),
            mismatches: Regions::default(),
            changed: Regions::default(),
            validity,
            dirty: Regions::default(),
            staged: Regions::default(),
            erasures: 0,
            period_end: Duration::ZERO,
            withheld: Regions::default(),
            radius: 0,
            is_single: false,
        };
        // After a failed read or sync, the disk may have another state.
        digests.write_validity(validity)?;
        if validity != Validity::Nothing {
            let regions = digests.regions();
            for first in (0..regions).step_by(SLOTS) {
                let found = read(&digests.medium, sector_offset(first / SLOTS as u64));
                if found.is_none() {
                    // It may be readable again when its digests are stale.
                    let end = regions.min(first + SLOTS as u64);
                    digests.dirty.insert(first..end);
                }
                digests.table.extend(found.unwrap_or([NONE; SLOTS]));
            }
            digests.table.truncate(regions as usize);
        }
        if let Validity::Direct(..) = validity {
            // After a failed sync, the disk may have digests that the cache lacks.
            digests.dirty.insert(0..digests.regions());
        }
        if validity == Validity::Unmarked {
            for region in (0..digests.regions()).filter(|region| marks.contains(*region)) {
                let digest = std::mem::replace(&mut digests.table[region as usize], NONE);
                digests
                    .uncertain
                    .extend((digest != NONE).then_some((region, digest)));
            }
        }
        Ok(digests)
    }

    pub(super) fn of(&self, region: u64) -> u64 {
        self.table.get(region as usize).copied().unwrap_or(NONE)
    }

    /// The digest of a region, even if it may be stale.
    pub(super) fn last_known(&self, region: u64) -> u64 {
        self.uncertain
            .get(&region)
            .copied()
            .unwrap_or_else(|| self.of(region))
    }

    pub(super) fn all(&self) -> &[u64] {
        &self.table
    }

    /// Changes a digest in memory.
    pub(super) fn set(&mut self, region: u64, digest: u64) {
        if self.uncertain.remove(&region).is_some() || self.of(region) != digest {
            let index = region as usize;
            self.table.resize(self.table.len().max(index + 1), NONE);
            self.table[index] = digest;
            self.dirty.insert(region..region + 1);
        }
    }

    /// Takes the writer's digests from region `first` on.
    pub(super) fn record(&mut self, first: u64, digests: &[u64]) -> io::Result<()> {
        for (region, digest) in (first..self.regions()).zip(digests) {
            self.set(region, *digest);
        }
        self.save()
    }

    pub(super) fn forget_reading(&mut self, region: u64) {
        self.changed.insert(region..region + 1);
        if let Some(reading) = self.readings.get_mut(region as usize) {
            *reading = NONE;
        }
    }

    /// Prepares a change of regions that are durably marked before it.
    pub(super) fn before_change(&mut self, regions: Range<u64>) -> io::Result<()> {
        if self.is_single {
            return self.before_direct_change(regions);
        }
        self.changed.insert(regions.clone());
        if let Validity::All(_) | Validity::Direct(..) = self.validity {
            self.restrict(Validity::Unmarked)?;
        }
        let known = self.table.len().max(self.readings.len()) as u64;
        for region in regions.start..regions.end.min(known) {
            let is_stored = self.last_known(region) != NONE && self.validity != Validity::Nothing;
            self.set(region, NONE);
            self.forget_reading(region);
            if is_stored {
                // Otherwise the change would look like damage after a crash of this process. A failure leaves it dirty.
                drop(self.write_sector(region / SLOTS as u64));
            }
        }
        Ok(())
    }

    /// Prepares a change without a mark.
    pub(super) fn before_direct_change(&mut self, regions: Range<u64>) -> io::Result<()> {
        let known = self.table.len().max(self.readings.len()) as u64;
        let mut may_be_stored = false;
        self.changed.insert(regions.clone());
        for region in regions.start..regions.end.min(known) {
            self.erasures += u64::from(self.last_known(region) != NONE);
            self.set(region, NONE);
            self.forget_reading(region);
            may_be_stored |= !self.withheld.contains(region)
                && (self.dirty.contains(region) || self.staged.contains(region));
        }
        if self.validity == Validity::Nothing {
            return Ok(());
        }
        if may_be_stored && self.erasures > M::BURST_ERASURES {
            self.radius = (2 * self.radius + 2).min(known);
            let neighbors =
                regions.start.saturating_sub(self.radius)..known.min(regions.end + self.radius);
            self.dirty.insert(neighbors.clone());
            self.withheld.insert(neighbors);
        }
        let validity = self.direct_validity();
        if !may_be_stored && validity == self.validity {
            return Ok(());
        }
        let erased = self.sync_table().and_then(|()| self.restrict(validity));
        erased.or_else(|error| self.give_up(&error))
    }

    fn direct_validity(&self) -> Validity {
        let now = self.medium.clock();
        match self.validity {
            _ if !self.uncertain.is_empty() => Validity::Unmarked,
            Validity::Direct(_, until) if now + WRITE_HORIZON / 2 < until => self.validity,
            Validity::Direct(since, _) | Validity::All(since) => {
                Validity::Direct(since, now + WRITE_HORIZON)
            }
            _ => Validity::Direct(self.medium.modified().unwrap_or(0), now + WRITE_HORIZON),
        }
    }

    pub(super) fn set_single(&mut self, is_single: bool) -> io::Result<()> {
        let was_single = std::mem::replace(&mut self.is_single, is_single);
        if was_single || !is_single || self.validity != Validity::Unmarked {
            return Ok(());
        }
        // They only protect other replicas.
        while let Some((&region, _)) = self.uncertain.first_key_value() {
            self.set(region, NONE);
        }
        self.save_as(self.direct_validity())
    }

    /// Whether [`Self::tick`] has digests to store.
    pub(super) const fn has_withheld(&self) -> bool {
        self.radius > 0
    }

    fn end_burst(&mut self) {
        self.dirty.union(&std::mem::take(&mut self.withheld));
        self.radius = 0;
    }

    /// Stores the digests again after a burst of direct writes.
    pub(super) fn tick(&mut self, now: Duration) -> io::Result<()> {
        if now < self.period_end {
            return Ok(());
        }
        self.period_end = now + BURST_PERIOD;
        match std::mem::take(&mut self.erasures) <= M::BURST_ERASURES / 2 && self.has_withheld() {
            true => self.save(),
            false => Ok(()),
        }
    }

    /// Prepares the clearing of all marks except `keep`. Usually the generations since the last write have done the work.
    pub(super) fn before_clear(&mut self, keep: &Regions) -> io::Result<()> {
        for (region, _) in self
            .uncertain
            .extract_if(.., |region, _| !keep.contains(*region))
        {
            self.dirty.insert(region..region + 1);
        }
        let is_covered = self.dirty.is_subset(keep) && self.staged.is_subset(keep);
        match is_covered || self.validity == Validity::Nothing {
            true => Ok(()),
            false => self.save(),
        }
    }

    /// Writes the changed digests, ahead of a sync of the metadata that is due anyway. [`Self::confirm`] follows that.
    pub(super) fn stage(&mut self) {
        if self.validity != Validity::Nothing {
            // They stay dirty then, and `save` handles the error.
            drop(self.write_table());
        }
    }

    pub(super) fn confirm(&mut self) {
        self.staged = Regions::default();
    }

    /// Stores the digests.
    pub(super) fn save(&mut self) -> io::Result<()> {
        self.save_as(match self.validity {
            Validity::Nothing => Validity::Unmarked,
            known => known,
        })
    }

    /// Stores the digests while a guest may be writing directly. The data that they describe is durable.
    pub(super) fn save_in_use(&mut self) -> io::Result<()> {
        match self.validity {
            Validity::Nothing | Validity::Unmarked if self.is_single => {
                self.save_as(self.direct_validity())
            }
            _ => self.save(),
        }
    }

    /// Stores the digests, so that those of marked regions stay valid too. The data that they describe is durable.
    pub(super) fn seal(&mut self) -> io::Result<()> {
        match self.uncertain.is_empty() {
            true => self.save_as(Validity::All(self.medium.modified()?)),
            false => self.save_as(Validity::Unmarked),
        }
    }

    /// Whether no other program has written to the data.
    pub(super) fn is_sealed(&self) -> bool {
        let modified = self.medium.modified();
        modified.is_ok_and(|time| self.validity.explains(time))
    }

    /// Whether there are digests, but none on the disk.
    pub(super) fn is_unsaved(&self) -> bool {
        self.validity == Validity::Nothing && !self.table.is_empty()
    }

    /// Drops all digests, because they may describe other content.
    pub(super) fn discard(&mut self) -> io::Result<()> {
        self.dirty.insert(0..self.table.len() as u64);
        self.table.clear();
        self.uncertain.clear();
        self.restrict(Validity::Nothing)
    }

    fn save_as(&mut self, validity: Validity) -> io::Result<()> {
        self.end_burst();
        if self.table.is_empty() {
            return self.restrict(Validity::Nothing);
        }
        if self.validity == Validity::Nothing {
            self.dirty.insert(0..self.regions());
        }
        let saved = self.sync_table().and_then(|()| {
            let before = std::mem::replace(&mut self.validity, validity);
            self.write_validity(validity)?;
            match before {
                Validity::Nothing => self.medium.sync_metadata(),
                _ => Ok(()),
            }
        });
        saved.or_else(|error| self.give_up(&error))
    }

    /// In a full pool, for example. A replica works without digests.
    fn give_up(&mut self, error: &io::Error) -> io::Result<()> {
        tracing::warn!(%error, "cannot store the digests of a replica; retrying later");
        self.end_burst();
        self.restrict(Validity::Nothing)
    }

    fn sync_table(&mut self) -> io::Result<()> {
        self.write_table()?;
        if self.staged != Regions::default() {
            self.medium.sync_metadata()?;
            self.confirm();
        }
        Ok(())
    }

    fn write_table(&mut self) -> io::Result<()> {
        // A sync that was not confirmed may have failed.
        self.dirty.union(&self.staged);
        let slots = SLOTS as u64;
        for sector in 0..(self.dirty.0.len() as u64 * 8).div_ceil(slots) {
            if (sector * slots..(sector + 1) * slots).any(|region| self.dirty.contains(region)) {
                self.write_sector(sector)?;
            }
        }
        self.staged = std::mem::take(&mut self.dirty);
        Ok(())
    }

    fn write_sector(&self, sector: u64) -> io::Result<()> {
        let digests =
            (sector * SLOTS as u64..).map(|region| match self.withheld.contains(region) {
                true => NONE,
                false => self.last_known(region),
            });
        write(&self.medium, sector_offset(sector), digests)
    }

    fn restrict(&mut self, validity: Validity) -> io::Result<()> {
        if self.validity != validity {
            self.write_validity(validity)?;
            self.medium.sync_metadata()?;
            self.validity = validity;
        }
        Ok(())
    }

    fn write_validity(&self, validity: Validity) -> io::Result<()> {
        write(
            &self.medium,
            DIGEST_STATE_OFFSET,
            validity.numbers().into_iter(),
        )
    }

    fn regions(&self) -> u64 {
        self.medium.size().div_ceil(M::REGION_BYTES)
    }
}

const fn sector_offset(sector: u64) -> u64 {
    DIGESTS_OFFSET + sector * SECTOR_BYTES as u64
}

fn read(medium: &impl Medium, offset: u64) -> Option<[u64; SLOTS]> {
    sector::decode(&medium.read_sector(offset).ok()?, offset)
}

fn write(
    medium: &impl Medium,
    offset: u64,
    mut numbers: impl Iterator<Item = u64>,
) -> io::Result<()> {
    medium.write_sector(offset, &sector::encode(offset, &mut numbers))
}
