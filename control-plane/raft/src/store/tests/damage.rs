//! Tests files whose content differs from what was written.

use std::fs;
use std::path::Path;

use godwit_control_plane::workload::Random;
use godwit_proto::raft::{LogEntry, Marks, SnapshotHead, Vote};
use godwit_proto::record::{Kind, Record};

use super::disk::{Image, Name, SimDisk};
use super::{
    all, append, config, entries, entry, id, identity, is_damage, membership, open, purge, vote,
};
use crate::store::frame::{self, FrameBuilder, Head};
use crate::store::{Ends, Logged, Store, StoreError};

const FILE: &str = "store.redb";

/// The complete content of a store.
#[derive(Debug, PartialEq)]
struct Content {
    entries: Vec<Logged>,
    ends: Ends,
    vote: Option<Vote>,
    snapshot: Option<(SnapshotHead, Vec<Vec<u8>>)>,
}

impl Content {
    async fn of(store: &Store) -> Self {
        let snapshot = store.snapshot().await.unwrap();
        Self {
            entries: all(store).await,
            ends: store.ends(),
            vote: store.vote(),
            snapshot: snapshot.map(|found| (found.head, found.chunks)),
        }
    }
}

/// Writes every kind of data to a store.
async fn fill(store: &Store) {
    append(store, entries(0..60)).await.unwrap();
    let chunks = vec![vec![3; 5000], vec![4; 100]];
    let saved = store.save_snapshot(Some(id(1, 20)), membership(1), &chunks);
    saved.await.unwrap();
    purge(store, id(1, 10)).await;
    store.save_vote(vote(2)).await.unwrap();
    append(store, vec![entry(2, 60)]).await.unwrap();
}

/// Opens a copy of the store with `bytes` as its database, and returns the result.
async fn opened_with(directory: &Path, bytes: &[u8]) -> Result<Content, StoreError> {
    let other = tempfile::tempdir().unwrap();
    let other_log = other.path().join("log");
    fs::create_dir(&other_log).unwrap();
    fs::write(other.path().join(FILE), bytes).unwrap();
    let copy = |name: &str| fs::copy(directory.join(name), other.path().join(name)).unwrap();
    copy("store.owner");
    copy("log/00000000000000000000");
    let opened = Store::open(&config(other.path()));
    // A store that was refused once must be refused again.
    if let Err(error) = &opened {
        let again = Store::open(&config(other.path()));
        assert!(again.is_err(), "after {error} it was opened");
        let coded = error.to_coded_error();
        assert!(coded.fix.is_some(), "{coded}");
        assert!(
            is_damage(error) || matches!(error, StoreError::Database { .. }),
            "{error}"
        );
    }
    let store = opened?;
    let content = Content::of(&store).await;
    store.close().await;
    Ok(content)
}

/// Positions in a file that are worth damaging: those with data.
fn positions(bytes: &[u8], count: usize) -> Vec<usize> {
    let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    let mut random = Random::new(7);
    let any = (0..count).map(|_| used[usize::try_from(random.below(used.len() as u64)).unwrap()]);
    // The whole header, and random other positions.
    (0..320).step_by(2).chain(any).collect()
}

/// The results of damaging a store.
#[derive(Debug, Default)]
struct Seen {
    refused: u32,
    harmless: u32,
    /// The last commit before a crash was undone: see the specification.
    undone: u32,
}

impl Seen {
    /// `is_closed` says that the store was closed, and its process not killed.
    fn take(
        &mut self,
        what: &str,
        opened: Result<Content, StoreError>,
        whole: &Content,
        is_closed: bool,
    ) {
        match opened {
            Err(_) => self.refused += 1,
            Ok(content) if content == *whole => self.harmless += 1,
            Ok(content) if !is_closed => {
                let kept = content.entries.len();
                assert_eq!(content.entries, whole.entries[..kept], "{what}");
                assert!(kept + 1 >= whole.entries.len(), "{what}: {kept} entries");
                assert_eq!(content.vote, whole.vote);
                self.undone += 1;
            }
            Ok(_) => panic!("{what} of a closed store: something else is read"),
        }
    }
}

#[tokio::test]
async fn every_cut_and_many_flipped_bits_are_errors_or_harmless() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    fill(&store).await;
    let whole = Content::of(&store).await;
    // The file after a kill, and after an orderly end.
    let killed = fs::read(directory.path().join(FILE)).unwrap();
    store.close().await;
    let closed = fs::read(directory.path().join(FILE)).unwrap();
    assert_eq!(opened_with(directory.path(), &killed).await.unwrap(), whole);
    assert_eq!(opened_with(directory.path(), &closed).await.unwrap(), whole);

    let mut seen = Seen::default();
    for (bytes, is_closed) in [(&closed, true), (&killed, false)] {
        for at in positions(bytes, 200) {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1 << (at % 8);
            let opened = opened_with(directory.path(), &damaged).await;
            seen.take(&format!("byte {at}"), opened, &whole, is_closed);
        }
        for cut in (0..bytes.len()).step_by(bytes.len() / 25) {
            let opened = opened_with(directory.path(), &bytes[..cut]).await;
            assert!(
                opened.is_err() || opened.unwrap() == whole,
                "cut to {cut} bytes"
            );
        }
    }
    println!("{seen:?}");
    assert!(seen.refused > 50, "hardly any damage was noticed: {seen:?}");
}

/// Opens the store on this disk and returns its content.
async fn opened(image: Image) -> Result<Content, StoreError> {
    let store = SimDisk::new(image).open()?;
    let content = Content::of(&store).await;
    store.close().await;
    Ok(content)
}

#[tokio::test]
async fn every_file_of_the_log_that_is_damaged_cut_or_gone_is_noticed() {
    let disk = SimDisk::new(Image::new());
    let store = disk.open().unwrap();
    fill(&store).await;
    let whole = Content::of(&store).await;
    let killed = disk.image();
    store.close().await;
    let closed = disk.image();
    let mut seen = Seen::default();
    for (image, is_closed) in [(&closed, true), (&killed, false)] {
        assert_eq!(opened(image.clone()).await.unwrap(), whole);
        let files: Vec<_> = image.keys().filter(|n| matches!(n, Name::Log(_))).collect();
        assert!(files.len() > 1, "{} files", files.len());
        for name in files {
            let length = image[name].len();
            for at in (0..length).step_by(11) {
                let mut damaged = image.clone();
                damaged.get_mut(name).unwrap()[at] ^= 1 << (at % 8);
                let what = format!("byte {at} of {name:?}");
                seen.take(&what, opened(damaged).await, &whole, is_closed);
            }
            for cut in (0..length).step_by(length / 8) {
                let mut damaged = image.clone();
                damaged.get_mut(name).unwrap().truncate(cut);
                let error = opened(damaged).await.unwrap_err();
                assert!(is_damage(&error), "{name:?} cut to {cut}: {error}");
            }
            let mut damaged = image.clone();
            damaged.remove(name);
            let error = opened(damaged).await.unwrap_err();
            assert!(is_damage(&error), "{name:?} gone: {error}");
        }
    }
    println!("{seen:?}");
    assert!(seen.refused > 500 && seen.undone > 0, "{seen:?}");
}

#[tokio::test]
async fn a_store_that_was_found_damaged_stays_closed() {
    let directory = tempfile::tempdir().unwrap();
    open(directory.path()).close().await;
    fs::write(directory.path().join("store.damaged"), "").unwrap();
    let error = Store::open(&config(directory.path())).unwrap_err();
    assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
}

/// Opens a store that has entries 0 and 1, followed by a commit of these records that begins at
/// entry `from`, and returns the result.
async fn opened_after(from: u64, records: &[&[u8]]) -> Result<Content, StoreError> {
    let disk = SimDisk::new(Image::new());
    let store = disk.open().unwrap();
    append(&store, entries(0..2)).await.unwrap();
    let mut image = disk.image();
    store.close().await;
    let mut frame = FrameBuilder::new();
    frame.push(&Marks::default().encode().unwrap());
    for record in records {
        frame.push(record);
    }
    let file = image.get_mut(&Name::Log(0)).unwrap();
    let end = frame::used(file).next_multiple_of(8);
    let head = Head {
        commit: 2,
        from,
        written: 0,
    };
    let frame = frame.finish(frame::seed(&identity()), head);
    file[end..end + frame.len()].copy_from_slice(&frame);
    opened(image).await
}

#[tokio::test]
async fn a_log_with_a_gap_or_a_wrong_entry_is_damaged() {
    let right = entry(2, 2).to_record().encode().unwrap();
    let mut flipped = right.clone();
    *flipped.last_mut().unwrap() ^= 1;
    for (from, record) in [(2, &flipped), (1, &right), (3, &right), (70, &right)] {
        let error = opened_after(from, &[record]).await.unwrap_err();
        assert!(is_damage(&error), "{from}: {error}");
    }
    let found = opened_after(2, &[&right]).await.unwrap();
    assert_eq!(found.entries, [entry(1, 0), entry(1, 1), entry(2, 2)]);
}

#[tokio::test]
async fn a_store_of_a_newer_build_says_so() {
    let mut record = entry(2, 2).to_record().encode().unwrap();
    record[2] = u8::try_from(LogEntry::VERSION + 1).unwrap();
    let crc = crc32c::crc32c_append(crc32c::crc32c(&record[..12]), &record[16..]);
    record[12..16].copy_from_slice(&crc.to_le_bytes());
    assert_eq!(record[0], Kind::RaftLogEntry.number().to_le_bytes()[0]);
    let error = opened_after(2, &[&record]).await.unwrap_err();
    assert!(
        error
            .to_coded_error()
            .fix
            .unwrap()
            .contains("newer version"),
        "{error}"
    );
}
