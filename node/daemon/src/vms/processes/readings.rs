//! How migrations away from this node went, from their beginning: also for watches that begin later.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use godwit_proto::id::MigrationId;
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::watch;

use crate::threads::locked;

/// The most migrations whose readings are kept. The oldest are forgotten.
const MAX_MIGRATIONS: usize = 64;
/// The most readings of a migration. Beyond that, every other one is forgotten, and later ones are kept half as often.
const MAX_READINGS: usize = 600;
/// Bytes that wait for a reader.
const WAITING_BYTES: usize = 64 << 10;

/// The readings of the latest migrations away from this node.
#[derive(Default)]
pub(super) struct Readings(Mutex<VecDeque<(MigrationId, Arc<watch::Sender<History>>)>>);

/// How one migration went.
#[derive(Default)]
struct History {
    readings: Vec<Reading>,
    /// The least time between two readings that are kept, in milliseconds.
    gap_ms: f64,
    is_over: bool,
}

struct Reading {
    /// Time since the migration began, in milliseconds.
    at_ms: f64,
    /// JSON without line breaks.
    text: String,
}

impl Readings {
    fn history(&self, migration: MigrationId) -> Arc<watch::Sender<History>> {
        let mut all = locked(&self.0);
        if let Some((_, history)) = all.iter().find(|(id, _)| *id == migration) {
            return history.clone();
        }
        if all.len() == MAX_MIGRATIONS {
            all.pop_front();
        }
        let history = Arc::new(watch::Sender::new(History::default()));
        all.push_back((migration, history.clone()));
        history
    }

    /// Takes what the guest's process tells of its migration, which may be the same as before.
    pub(super) fn add(&self, migration: MigrationId, text: &str) {
        let history = self.history(migration);
        history.send_if_modified(|history| history.add(text));
    }

    /// A migration has ended, or its process has.
    pub(super) fn end(&self, migration: MigrationId) {
        let history = self.history(migration);
        history.send_if_modified(|history| !std::mem::replace(&mut history.is_over, true));
    }

    /// Sends all readings of a migration from its beginning, a line for each, and then new ones until it ends.
    pub(super) fn send(&self, migration: MigrationId) -> DuplexStream {
        let (reader, mut stream) = duplex(WAITING_BYTES);
        let mut history = self.history(migration).subscribe();
        tokio::spawn(async move {
            let mut last_ms = None;
            loop {
                let (lines, is_over) = history.borrow_and_update().after(&mut last_ms);
                let written = stream.write_all(lines.as_bytes()).await;
                if written.is_err() || is_over {
                    return;
                }
                tokio::select! {
                    changed = history.changed() => if changed.is_err() { return },
                    // The reader says nothing: it has gone.
                    _ = stream.read_u8() => return,
                }
            }
        });
        reader
    }
}

impl History {
    /// Returns whether the reading is news.
    fn add(&mut self, text: &str) -> bool {
        #[derive(Deserialize)]
        struct Age {
            at_ms: f64,
        }
        let Ok(Age { at_ms }) = serde_json::from_str(text) else {
            return false;
        };
        let last = self.readings.last();
        if last.is_some_and(|last| last.at_ms >= at_ms) || text.contains('\n') {
            return false;
        }
        // The last reading stays only if it is far enough from the one before; until then it is the latest.
        if let [.., before, last] = &self.readings[..]
            && last.at_ms - before.at_ms < self.gap_ms
        {
            self.readings.pop();
        }
        let text = text.to_owned();
        self.readings.push(Reading { at_ms, text });
        if self.readings.len() > MAX_READINGS {
            let mut is_kept = false;
            self.readings.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
            let span = self.readings.last().map_or(0.0, |last| last.at_ms);
            self.gap_ms = 2.0 * span / MAX_READINGS as f64;
        }
        true
    }

    /// The readings after `last_ms` as lines, and whether they are the last. `last_ms` becomes the time of the last one.
    fn after(&self, last_ms: &mut Option<f64>) -> (String, bool) {
        let mut lines = String::new();
        let news = |reading: &&Reading| last_ms.is_none_or(|last| reading.at_ms > last);
        for reading in self.readings.iter().filter(news) {
            lines.push_str(&reading.text);
            lines.push('\n');
        }
        *last_ms = self.readings.last().map(|last| last.at_ms).or(*last_ms);
        (lines, self.is_over)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(at_ms: u64) -> String {
        format!(r#"{{"at_ms":{at_ms}.5,"round":{at_ms}}}"#)
    }

    async fn all_of(mut stream: DuplexStream) -> Vec<f64> {
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        let lines = text.lines().map(|line| {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            line["at_ms"].as_f64().unwrap()
        });
        lines.collect()
    }

    #[tokio::test]
    async fn a_late_watcher_gets_all_readings_from_the_beginning_and_then_new_ones() {
        let (readings, id) = (Readings::default(), MigrationId::from_bytes([1; 16]));
        let early = readings.send(id);
        for at in [0, 0, 200, 400] {
            readings.add(id, &reading(at));
        }
        let late = readings.send(id);
        readings.add(id, &reading(600));
        readings.end(id);
        for stream in [early, late, readings.send(id)] {
            assert_eq!(all_of(stream).await, [0.5, 200.5, 400.5, 600.5]);
        }
    }

    #[test]
    fn a_long_migration_keeps_a_bounded_number_of_readings_spread_over_all_of_it() {
        let mut history = History::default();
        for at in 0..100_000 {
            assert!(history.add(&reading(at * 200)));
            assert!(history.readings.len() <= MAX_READINGS);
            assert_eq!(history.readings.last().unwrap().text, reading(at * 200));
        }
        assert!(!history.add("<html>"));
        let times: Vec<_> = history.readings.iter().map(|one| one.at_ms).collect();
        assert!(times.len() > MAX_READINGS / 4, "{}", times.len());
        let longest = times.windows(2).map(|pair| pair[1] - pair[0]);
        let longest = longest.fold(0.0, f64::max);
        assert!(longest < times.last().unwrap() / 60.0, "{longest}");
    }
}
