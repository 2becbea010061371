//! Tells the user of a restore what it has lost (BAK-42).

use std::io::{self, Read};
use std::ops::Range;

use godwit_backup::{Id, Reader};
use godwit_proto::api::{BackupFileQuery, FileRecord, FileSearch, VmDefinition};
use godwit_proto::cluster::{CopyDamage, JobResult, limits};

use super::repository::DEFINITION;
use super::{Daemon, files};
use crate::jobs::printable;

/// A job has only a few notes.
const RANGE_NOTES: usize = 4;
const FILE_NOTES: usize = 10;
/// Bounds what a file system reader can make this process hold.
const MAX_LIST_BYTES: u64 = 16 << 20;

/// Adds the `lost` ranges of the disks, which are these files of the backup, and the guest's files in them to `result`.
pub(super) fn describe(
    daemon: &Daemon,
    reader: &Reader,
    backup: Id,
    disks: &[&str],
    lost: Vec<Vec<Range<u64>>>,
    result: &mut JobResult,
) {
    let mut ranges = Vec::new();
    for ((index, disk), lost) in (0..).zip(disks).zip(&lost) {
        if let Some(first) = lost.first() {
            let bytes = lost.iter().map(|range| range.end - range.start).sum();
            result.lost.push((
                index,
                CopyDamage {
                    offset: first.start,
                    bytes,
                },
            ));
        }
        ranges.extend(lost.iter().map(|range| files::lost_range(disk, range)));
    }
    result
        .notes
        .extend(pack("lost, and now zeros", &ranges, RANGE_NOTES));
    daemon.begin_step("listing the lost files", 0);
    match list_files(daemon, reader, backup, disks, lost) {
        Some(found) if found.is_empty() => result
            .notes
            .push("no file of the guest had data in those ranges; check its file systems, whose own data may have been there".into()),
        Some(found) => result.notes.extend(pack("affected", &found, FILE_NOTES)),
        None => result.notes.push(
            "warning: the affected files cannot be listed; check the guest's file systems".into(),
        ),
    }
}

fn list_files(
    daemon: &Daemon,
    reader: &Reader,
    backup: Id,
    names: &[&str],
    lost: Vec<Vec<Range<u64>>>,
) -> Option<Vec<String>> {
    let definition: VmDefinition =
        serde_json::from_slice(&reader.read_file(DEFINITION).ok()?).ok()?;
    let disks = names.iter().map(|name| {
        definition
            .disks
            .iter()
            .find(|disk| disk.file == *name)
            .cloned()
    });
    let query = BackupFileQuery {
        backup: backup.to_string(),
        path: String::new(),
        disk: None,
        partition: None,
        content: false,
        lost: true,
    };
    let search = FileSearch {
        query,
        disks: disks.collect::<Option<_>>()?,
        lost,
    };
    let (mut parts, output) = io::pipe().ok()?;
    std::thread::scope(|scope| {
        let collect = scope.spawn(move || {
            let mut bytes = Vec::new();
            (&mut parts)
                .take(MAX_LIST_BYTES)
                .read_to_end(&mut bytes)
                .map(|_| bytes)
        });
        let is_complete = matches!(
            files::search_in(daemon, reader, search, output.into()),
            Ok(None)
        );
        let (bytes, mut found) = (collect.join().ok()?.ok()?, Vec::new());
        let mut rest = &bytes[..];
        while let Some((head, tail)) = rest.split_first_chunk::<12>()
            && let Some((record, next)) =
                tail.split_at_checked(u32::from_le_bytes(*head.last_chunk()?) as usize)
        {
            if let Ok(FileRecord::Lost(text)) = serde_json::from_slice(record) {
                found.push(printable(&text, 200));
            }
            rest = next;
        }
        if !is_complete && !found.is_empty() {
            found.insert(0, "(the list is incomplete)".into());
        }
        (is_complete || !found.is_empty()).then_some(found)
    })
}

/// Joins `items` into at most `count` warnings. The last one says how to see those that do not fit.
fn pack(title: &str, items: &[String], count: usize) -> Vec<String> {
    let mut notes = Vec::<String>::new();
    for (index, item) in items.iter().enumerate() {
        let is_full = notes.len() + 1 == count;
        match notes.last_mut() {
            Some(last) if last.len() + item.len() + 2 <= limits::MAX_TEXT_BYTES => {
                last.push_str("; ");
                last.push_str(item);
            }
            _ if is_full => {
                let more = items.len() - index;
                notes.push(format!(
                    "warning: {title}: {more} more, which `godwit backup ls BACKUP --lost` lists"
                ));
                break;
            }
            _ => notes.push(format!("warning: {title}: {item}")),
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_fits_the_notes_of_a_job_and_counts_what_it_leaves_out() {
        let items = vec!["x".repeat(400); 20];
        let notes = pack("lost", &items, 4);
        assert!(
            notes.len() == 4
                && notes
                    .iter()
                    .all(|note| note.len() <= limits::MAX_TEXT_BYTES)
        );
        assert!(notes[3].contains("14 more"), "{}", notes[3]);
    }
}
