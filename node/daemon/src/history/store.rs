//! This node's history files, and an index that notices when one has lost samples (HIS-06).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use godwit_proto::id::NodeId;
use godwit_proto::peer::{HistoryPoint, HistoryQuery, Measurement, SeriesId};
use godwit_system::atomic_file;
use serde::{Deserialize, Serialize};

use super::coverage::Coverage;
use super::file::{FILE_BYTES, SeriesFile, has_damage};
use super::gaps::{TOLERANCE_SECONDS, has_gap};
use super::keepers::Keepers;

/// Beside the directory and not named like it, so that the deletion of all history is noticed too.
const INDEX: &str = "series-index.json";
/// Samples of consecutive requests are at most this many seconds apart.
const MAX_GAP: u64 = 20;
const MAX_LENGTH_MS: u32 = 600_000;

/// One node's response to a read, by the names of the series.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Found {
    pub(super) points: BTreeMap<String, Vec<HistoryPoint>>,
    #[serde(default)]
    pub(super) coverage: BTreeMap<String, Coverage>,
}

/// By the names of the series.
#[derive(Default, Serialize, Deserialize)]
struct Index {
    files: BTreeMap<String, Coverage>,
    /// The beginnings of the first and the last sample that could not be written, until they are sent again.
    unwritten: BTreeMap<String, [u64; 2]>,
    /// The nodes that stored history at the last use.
    #[serde(default)]
    keepers: Vec<NodeId>,
}

pub(super) struct Store {
    dir: PathBuf,
    index: Index,
    is_index_saved: bool,
    /// The series whose copy differs from that of the other keeper.
    outdated: BTreeSet<SeriesId>,
    /// The end of each series' last sample since the start.
    sampled_until: BTreeMap<SeriesId, u64>,
}

impl Store {
    pub(super) fn load(dir: PathBuf, now: u64) -> io::Result<Self> {
        let path = dir.with_file_name(INDEX);
        let parsed = fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?));
        let is_index_saved = parsed.is_ok();
        let index = parsed.or_else(|error: io::Error| {
            // Earlier losses are unknown now.
            let files = BTreeMap::from_iter(file_names(&dir)?.map(|name| (name, Coverage::lost(0, now))));
            if !files.is_empty() {
                tracing::warn!(%error, file = %path.display(), "cannot read the index of the history; rebuilding it");
            }
            io::Result::Ok(Index { files, ..Index::default() })
        })?;
        let outdated = BTreeSet::new();
        let mut store = Self {
            dir,
            index,
            is_index_saved,
            outdated,
            sampled_until: BTreeMap::new(),
        };
        store.note_absence();
        // Before the first file, which would otherwise look like one that has lost its index. Writes try again.
        let _ = store.save_index();
        Ok(store)
    }

    /// This node may have missed samples.
    pub(super) fn note_absence(&mut self) {
        let all = self.index.files.keys().filter_map(|name| name.parse().ok());
        self.note_partial(all.collect());
    }

    /// This node may have only some samples of these series.
    pub(super) fn note_partial(&mut self, all: BTreeSet<SeriesId>) {
        for series in all {
            if let Some(coverage) = self.index.files.get_mut(&series.to_string()) {
                coverage.may_have_gaps = true;
                self.outdated.insert(series);
            }
        }
    }

    /// Records a loss where a copy has gaps that only a node which `is_gone` could have filled. The exchange with the next keeper
    /// would otherwise make it look complete.
    pub(super) fn set_keepers(
        &mut self,
        keepers: &Keepers,
        is_gone: impl Fn(NodeId) -> bool,
        now: u64,
    ) {
        if self.index.keepers == keepers.0 {
            return;
        }
        let before = Keepers(std::mem::replace(
            &mut self.index.keepers,
            keepers.0.clone(),
        ));
        for (name, coverage) in &mut self.index.files {
            let has_lost_keeper = |series| {
                let old = before.of(series);
                old != keepers.of(series) && old.into_iter().any(&is_gone)
            };
            if coverage.may_have_gaps && name.parse().is_ok_and(has_lost_keeper) {
                let query = HistoryQuery::new(Vec::new(), (coverage.first, now), now, 1);
                let read = SeriesFile::open(&self.dir.join(name), false)
                    .and_then(|file| file.read(&query));
                if has_gap(
                    read.unwrap_or_default().0.iter(),
                    &query,
                    coverage.first,
                    now,
                ) {
                    *coverage = coverage.without(now, now);
                }
            }
        }
        self.is_index_saved = false;
        // Writes try again.
        let _ = self.save_index();
    }

    /// The series to merge into their other keeper, which then merges back.
    pub(super) fn take_outdated(&mut self) -> BTreeSet<SeriesId> {
        std::mem::take(&mut self.outdated)
    }

    /// Includes the series whose files are missing.
    pub(super) fn list(&self) -> io::Result<Vec<SeriesId>> {
        let known = self.index.files.keys().chain(self.index.unwritten.keys());
        let names = BTreeSet::from_iter(file_names(&self.dir)?.chain(known.cloned()));
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// One file that cannot be written does not keep the others from it. Fails if none can, or if space is lacking, so that the
    /// measurements are sent again.
    pub(super) fn record(&mut self, measurements: &[Measurement], now_ms: u64) -> io::Result<()> {
        let errors = Vec::from_iter(measurements.iter().filter_map(|one| {
            let length_ms = one.length_ms.min(MAX_LENGTH_MS);
            let began_ms = now_ms.saturating_sub(u64::from(one.age_ms + length_ms));
            let add = |file: &SeriesFile| file.add(began_ms, length_ms, one.values);
            let written = self.write(one.series, began_ms / 1000, now_ms / 1000, add);
            self.note_sample(one.series, began_ms / 1000, written.is_ok());
            let ended = (began_ms + u64::from(length_ms)) / 1000;
            let previous = self.sampled_until.insert(one.series, ended);
            // The VM was stopped, or this node was cut off without noticing.
            if previous.is_some_and(|at| at + TOLERANCE_SECONDS < began_ms / 1000) {
                self.note_partial([one.series].into());
            }
            written.err()
        }));
        let have_all_failed = errors.len() == measurements.len();
        let is_full = |error: &io::Error| {
            matches!(
                error.kind(),
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded
            )
        };
        let mut errors = errors.into_iter();
        let error = errors.find(|error| have_all_failed || is_full(error));
        error.map_or(Ok(()), Err).and(self.save_index())
    }

    fn note_sample(&mut self, series: SeriesId, at: u64, is_written: bool) {
        let name = series.to_string();
        if !is_written {
            let [first, last] = self.index.unwritten.entry(name).or_insert([at; 2]);
            self.is_index_saved &= (*first..=*last).contains(&at) && first != last;
            (*first, *last) = (at.min(*first), at.max(*last));
        } else if let Some([first, last]) = self.index.unwritten.remove(&name) {
            self.is_index_saved = false;
            // The sender no longer has the earlier ones.
            if at > first + MAX_GAP {
                let coverage = self.index.files.entry(name).or_default();
                *coverage = coverage.without(first, at.min(last + MAX_GAP));
                self.outdated.insert(series);
            }
        }
    }

    pub(super) fn mark(&mut self, marks: &[(SeriesId, u64, u8)], now: u64) -> io::Result<()> {
        for &(series, at, bit) in marks {
            self.write(series, now, now, |file| file.mark(at, now, bit))?;
        }
        self.save_index()
    }

    pub(super) fn read(&mut self, query: &HistoryQuery, now: u64) -> io::Result<Found> {
        let mut series = query.series.clone();
        if series.is_empty() {
            series = self.list()?;
            series.retain(|one| !matches!(one, SeriesId::Pool(..)));
        }
        let mut found = Found::default();
        for name in series.iter().map(ToString::to_string) {
            let path = self.dir.join(&name);
            if self.index.files.contains_key(&name) || path.exists() && self.add(&name, now).is_ok()
            {
                let read = SeriesFile::open(&path, false).and_then(|file| file.read(query));
                let (points, is_damaged) = read.unwrap_or((Vec::new(), true));
                if is_damaged {
                    // The loss is reported even if the disk does not allow a repair.
                    let _ = self.repair(&name, now);
                }
                if !points.is_empty() {
                    found.points.insert(name.clone(), points);
                }
            }
            let stored = self.index.files.get(&name).copied();
            let coverage = self.index.unwritten.get(&name).map(|&[first, last]| {
                stored
                    .unwrap_or(Coverage::since(first))
                    .without(first, last + MAX_GAP)
            });
            found
                .coverage
                .extend(coverage.or(stored).map(|coverage| (name, coverage)));
        }
        Ok(found)
    }

    /// The file's content and its coverage, for [`Self::merge`] on another node.
    pub(super) fn export(&mut self, series: SeriesId, now: u64) -> io::Result<Vec<u8>> {
        let mut content = self.write(series, now, now, intact_content)?;
        serde_json::to_writer(&mut content, &self.index.files[&series.to_string()])?;
        Ok(content)
    }

    /// The result is durable.
    pub(super) fn merge(&mut self, series: SeriesId, export: &[u8], now: u64) -> io::Result<()> {
        let (content, coverage) = export
            .split_at_checked(FILE_BYTES)
            .ok_or(ErrorKind::InvalidInput)?;
        let coverage: Coverage = serde_json::from_slice(coverage).unwrap_or_default();
        self.write(series, now, now, |file| {
            intact_content(file)?;
            file.merge(content, now)
        })?;
        let own = self.index.files.entry(series.to_string()).or_default();
        let merged = own.merge(coverage);
        self.is_index_saved &= merged == std::mem::replace(own, merged);
        if merged != coverage {
            self.outdated.insert(series);
        }
        self.save_index()
    }

    pub(super) fn remove(&mut self, series: &[SeriesId]) -> io::Result<()> {
        for one in series {
            self.sampled_until.remove(one);
        }
        let names = Vec::from_iter(series.iter().map(ToString::to_string));
        for name in &names {
            self.is_index_saved &= self.index.files.remove(name).is_none();
            self.index.unwritten.remove(name);
        }
        // First, or a crash would leave what looks like a loss. On a full disk, the files must make room for it.
        let saved = self.save_index();
        for name in names {
            match fs::remove_file(self.dir.join(name)) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        saved.or_else(|_| self.save_index())
    }

    /// Runs `work` on a file, and again after a repair if it finds damage. A new series begins at `first`.
    fn write<T>(
        &mut self,
        series: SeriesId,
        first: u64,
        now: u64,
        work: impl Fn(&SeriesFile) -> io::Result<T>,
    ) -> io::Result<T> {
        let name = series.to_string();
        if !self.index.files.contains_key(&name) {
            self.add(&name, first)?;
        }
        let file = self.open(&name)?;
        if file.has_full_length()? {
            match work(&file) {
                Err(error) if error.kind() == ErrorKind::InvalidData => {}
                result => return result,
            }
        }
        self.repair(&name, now)?;
        work(&file)
    }

    /// Creates the file of a series that is not in the index, or adopts the one that is there.
    fn add(&mut self, name: &str, first: u64) -> io::Result<()> {
        let is_new = !self.dir.join(name).exists();
        let created = self.open(name).and_then(|file| file.repair());
        if created.is_err() && is_new {
            let _ = fs::remove_file(self.dir.join(name));
        }
        created?;
        let first = if is_new { first } else { 0 };
        self.index.files.insert(name.into(), Coverage::since(first));
        self.is_index_saved = false;
        Ok(())
    }

    /// Records the loss before it removes the evidence.
    fn repair(&mut self, name: &str, now: u64) -> io::Result<()> {
        let coverage = self.index.files.entry(name.into()).or_default();
        // A file that cannot be repaired comes here with each sample.
        if coverage
            .lost_until()
            .is_none_or(|at| now.abs_diff(at) > 3600)
        {
            tracing::warn!(file = %self.dir.join(name).display(), "a history file is damaged or missing; check the disk");
        }
        *coverage = coverage.without(now, now);
        self.outdated.extend(name.parse::<SeriesId>());
        self.is_index_saved = false;
        self.save_index()?;
        self.open(name)?.repair()
    }

    fn open(&self, name: &str) -> io::Result<SeriesFile> {
        let open = || SeriesFile::open(&self.dir.join(name), true);
        open().or_else(|_| fs::create_dir_all(&self.dir).and_then(|()| open()))
    }

    fn save_index(&mut self) -> io::Result<()> {
        if let (false, Some(parent)) = (self.is_index_saved, self.dir.parent()) {
            // The index must not name a file that a power cut could still take away.
            if let Ok(dir) = File::open(&self.dir) {
                dir.sync_all()?;
            }
            let text = serde_json::to_vec(&self.index)?;
            atomic_file::replace_in(&File::open(parent)?, INDEX.as_ref(), &text)?;
            self.is_index_saved = true;
        }
        Ok(())
    }
}

fn intact_content(file: &SeriesFile) -> io::Result<Vec<u8>> {
    let content = Some(file.content()?).filter(|content| !has_damage(content));
    Ok(content.ok_or(ErrorKind::InvalidData)?)
}

fn file_names(dir: &Path) -> io::Result<impl Iterator<Item = String>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        entries => Some(entries?),
    };
    let entries = entries.into_iter().flatten().flatten();
    Ok(entries.filter_map(|entry| entry.file_name().into_string().ok()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use godwit_proto::id::GuestId;

    use super::*;

    const NOW: u64 = 1_800_000_000;
    const SERIES: SeriesId = SeriesId::Guest(GuestId::from_bytes([1; 16]));

    fn load(dir: &tempfile::TempDir) -> Store {
        Store::load(dir.path().join("history"), NOW).unwrap()
    }

    fn sample(series: SeriesId) -> Measurement {
        Measurement {
            series,
            age_ms: 0,
            length_ms: 10_000,
            values: [1; 7],
        }
    }

    fn last_hour(now: u64) -> HistoryQuery {
        HistoryQuery::new(Vec::new(), (now - 3600, now), now, 360)
    }

    fn coverage(store: &mut Store, now: u64) -> Coverage {
        store.read(&last_hour(now), now).unwrap().coverage[&SERIES.to_string()]
    }

    fn has_loss(store: &mut Store, now: u64) -> bool {
        coverage(store, now).has_loss(&last_hour(now))
    }

    #[test]
    fn every_loss_is_reported_for_its_time_also_after_new_samples_and_a_restart() {
        fn open(path: &Path) -> io::Result<File> {
            File::options().write(true).open(path)
        }
        let losses: [fn(&Path) -> io::Result<()>; 9] = [
            |path| fs::write(path, vec![0; FILE_BYTES]),
            |path| fs::write(path, vec![0x55; FILE_BYTES]),
            |path| open(path)?.write_all_at(&[0; 4096], 24_576),
            |path| open(path)?.set_len(100),
            |path| fs::remove_file(path),
            |path| fs::remove_dir_all(path.parent().unwrap()),
            |path| fs::remove_file(path).and_then(|()| fs::create_dir(path)),
            |path| fs::remove_file(path.parent().unwrap().with_file_name(INDEX)),
            |path| fs::write(path.parent().unwrap().with_file_name(INDEX), "junk"),
        ];
        for (number, lose) in losses.into_iter().enumerate() {
            for is_running in [false, true] {
                let dir = tempfile::tempdir().unwrap();
                let mut store = load(&dir);
                store.record(&[sample(SERIES)], (NOW - 600) * 1000).unwrap();
                assert!(!has_loss(&mut store, NOW));
                lose(&store.dir.join(SERIES.to_string())).unwrap();
                if is_running {
                    let _ = store.record(&[sample(SERIES)], NOW * 1000);
                }
                assert!(has_loss(&mut load(&dir), NOW + 10), "{number}");
                assert!(has_loss(&mut load(&dir), NOW + 20), "{number}");
                assert_eq!(has_loss(&mut load(&dir), NOW + 4000), number == 6);
            }
        }
    }

    #[test]
    fn a_loss_follows_a_file_to_a_new_keeper_and_ends_with_an_intact_copy() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [mut damaged, mut intact, mut new] = dirs.each_ref().map(load);
        for store in [&mut damaged, &mut intact] {
            store.record(&[sample(SERIES)], (NOW - 600) * 1000).unwrap();
        }
        fs::remove_dir_all(&damaged.dir).unwrap();
        new.record(&[sample(SERIES)], (NOW - 60) * 1000).unwrap();
        new.merge(SERIES, &damaged.export(SERIES, NOW).unwrap(), NOW)
            .unwrap();
        assert!(has_loss(&mut new, NOW));
        let both = coverage(&mut new, NOW).union(coverage(&mut intact, NOW));
        assert!(!both.has_loss(&last_hour(NOW)));
        intact
            .merge(SERIES, &new.export(SERIES, NOW).unwrap(), NOW)
            .unwrap();
        damaged
            .merge(SERIES, &intact.export(SERIES, NOW).unwrap(), NOW)
            .unwrap();
        assert!(!has_loss(&mut intact, NOW) && !has_loss(&mut damaged, NOW));
        damaged.remove(&[SERIES]).unwrap();
        assert_eq!(load(&dirs[0]).list().unwrap(), []);
    }

    #[test]
    fn a_keeper_that_was_away_makes_up_for_a_loss_only_after_it_has_caught_up() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut stores = dirs.each_ref().map(load);
        let exchange = |stores: &mut [Store; 2]| {
            for from in [0, 1, 0, 1] {
                for series in stores[from].take_outdated() {
                    let export = stores[from].export(series, NOW).unwrap();
                    stores[1 - from].merge(series, &export, NOW).unwrap();
                }
            }
            assert!(stores.iter().all(|store| store.outdated.is_empty()));
        };
        stores[0]
            .record(&[sample(SERIES)], (NOW - 600) * 1000)
            .unwrap();
        for age in [600, 300] {
            stores[1]
                .record(&[sample(SERIES)], (NOW - age) * 1000)
                .unwrap();
        }
        for has_caught_up in [true, false] {
            stores[0] = load(&dirs[0]);
            if has_caught_up {
                exchange(&mut stores);
            }
            fs::remove_dir_all(&stores[1].dir).unwrap();
            let both = coverage(&mut stores[0], NOW).union(coverage(&mut stores[1], NOW));
            assert_eq!(both.has_loss(&last_hour(NOW)), !has_caught_up);
            exchange(&mut stores);
            assert_eq!(has_loss(&mut stores[1], NOW), !has_caught_up);
            assert_eq!(
                stores[1].read(&last_hour(NOW), NOW).unwrap().points[&SERIES.to_string()].len(),
                2
            );
        }
    }

    #[test]
    fn a_gap_becomes_a_loss_when_the_keeper_that_could_fill_it_is_gone() {
        let nodes = [1, 2].map(|byte| NodeId::from_bytes([byte; 16]));
        // Whether samples are missing, the other keeper has handed over, it is gone, and this one has restarted.
        for case in 0..16 {
            let [has_gap, has_merged, is_gone, has_restarted] =
                [1, 2, 4, 8].map(|bit| case & bit != 0);
            let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let [mut store, mut other] = dirs.each_ref().map(load);
            store.set_keepers(&Keepers(nodes.into()), |_| false, NOW - 300);
            for age in (0..30)
                .rev()
                .filter(|age| !has_gap || !(10..20).contains(age))
            {
                store
                    .record(&[sample(SERIES)], (NOW - age * 10) * 1000)
                    .unwrap();
            }
            if has_restarted {
                store = load(&dirs[0]);
            }
            if has_merged {
                store
                    .merge(SERIES, &other.export(SERIES, NOW).unwrap(), NOW)
                    .unwrap();
            }
            store.set_keepers(
                &Keepers(nodes[..1].into()),
                |node| is_gone && node == nodes[1],
                NOW,
            );
            let expected = has_gap && !has_merged && is_gone;
            assert_eq!(has_loss(&mut load(&dirs[0]), NOW), expected, "{case}");
        }
    }

    #[test]
    fn samples_that_found_no_space_are_reported_until_they_are_sent_again() {
        for is_sent_again in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let mut store = load(&dir);
            fs::create_dir(&store.dir).unwrap();
            let path = store.dir.join(SERIES.to_string());
            std::os::unix::fs::symlink("/dev/full", &path).unwrap();
            store
                .record(&[sample(SERIES)], (NOW - 600) * 1000)
                .unwrap_err();
            fs::remove_file(path).unwrap();
            let mut store = load(&dir);
            assert!(has_loss(&mut store, NOW));
            let age = if is_sent_again { 600 } else { 60 };
            store.record(&[sample(SERIES)], (NOW - age) * 1000).unwrap();
            assert_eq!(has_loss(&mut store, NOW), !is_sent_again);
        }
    }

    #[test]
    fn a_batch_is_not_confirmed_if_one_of_its_files_lacks_space() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = load(&dir);
        let batch = [SERIES, SeriesId::Guest(GuestId::from_bytes([2; 16]))].map(sample);
        let second = store.dir.join(batch[1].series.to_string());
        fs::create_dir(&store.dir).unwrap();
        std::os::unix::fs::symlink("/dev/full", &second).unwrap();
        store.record(&batch, NOW * 1000).unwrap_err();
        fs::remove_file(&second).unwrap();
        fs::create_dir(&second).unwrap();
        store.record(&batch, NOW * 1000).unwrap();
    }
}
