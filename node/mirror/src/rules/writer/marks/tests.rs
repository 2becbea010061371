use godwit_proto::replica_file::REGION_BYTES;

use super::*;
use crate::files::{Files, LockedFiles};
use crate::rules::Change;
use crate::rules::compare::digest;
use crate::rules::digests::Digests;
use crate::rules::sparse::SparseChunk;
use crate::tests::{empty_files, two_replicas};
use crate::wire::Frame;

/// 1 TiB, whose marks take two pages.
const REGIONS: u64 = 1 << 16;
const NOW: Duration = Duration::ZERO;

/// An empty replica without marks.
fn replica() -> Replica<LockedFiles> {
    let files = Files::new(empty_files(1, REGIONS * REGION_BYTES, 0));
    Replica::open(files.try_lock().unwrap().unwrap(), 1).unwrap()
}

fn writer() -> Writer<LockedFiles> {
    let mut writer = Writer::new(replica(), &two_replicas(), [0; 32], 0, 0, NOW).unwrap();
    writer.peers[0].stage = Stage::Synced;
    writer
}

const fn block(region: u64) -> Range<u64> {
    region * REGION_BYTES..region * REGION_BYTES + 4096
}

fn stored(replica: &Replica<LockedFiles>) -> Vec<u64> {
    let marks = replica.medium().load().unwrap().marks;
    marks.runs().flatten().collect()
}

/// Prepares writes to `count` scattered regions, 32 at a time. Returns the number of syncs.
fn scatter(writer: &mut Writer<LockedFiles>, count: u64, pause: Duration) -> u32 {
    let mut syncs = 0;
    for first in (0..count).step_by(32) {
        for index in first..first + 32 {
            writer.prepare_write(&block(index * 40_503 % REGIONS));
        }
        if let Some(batch) = writer.next_marks(pause * syncs) {
            writer.finish_marks(&batch, Ok(()), pause * syncs);
            syncs += 1;
        }
    }
    syncs
}

#[test]
fn a_burst_marks_a_sparse_terabyte_in_a_few_syncs_on_every_replica() {
    let (mut writer, mut other) = (writer(), replica());
    assert!(scatter(&mut writer, REGIONS, Duration::from_millis(10)) < 20);
    for request in writer.peers[0].outbox.drain(..) {
        let request = Frame::from(request).try_into().unwrap();
        other.handle(&request).unwrap();
    }
    for replica in [&writer.primary, &other] {
        assert_eq!(stored(replica).len() as u64, REGIONS);
    }
}

#[test]
fn occasional_misses_mark_only_their_regions() {
    let mut writer = writer();
    writer.peers[0].is_legacy = true;
    assert_eq!(scatter(&mut writer, 1024, Duration::from_secs(2)), 32);
    assert_eq!(stored(&writer.primary).len(), 1024);
    assert_eq!(writer.peers[0].outbox, []);
}

#[test]
fn a_batch_counts_only_after_its_sync_and_survives_a_clearing() {
    let mut writer = writer();
    writer.write(&Change::Zero(block(1)), NOW).unwrap();
    assert!(!writer.prepare_write(&block(40_000)));
    let batch = writer.next_marks(NOW).unwrap();
    assert!(writer.prepare_write(&block(1)) && !writer.prepare_write(&block(40_000)));
    let clear = Request::Clear(Regions::default());
    writer.primary.handle(&clear).unwrap();
    writer.finish_marks(&batch, batch.run(), NOW);
    assert!(writer.prepare_write(&block(40_000)) && writer.next_marks(NOW).is_none());
    assert_eq!(stored(&writer.primary), [40_000]);
}

#[test]
fn after_a_failed_batch_a_write_marks_its_own_region() {
    let mut writer = writer();
    writer.prepare_write(&block(7));
    let batch = writer.next_marks(NOW).unwrap();
    writer.finish_marks(&batch, Err(io::ErrorKind::StorageFull.into()), NOW);
    assert!(writer.prepare_write(&block(7)) && !writer.primary.marks().contains(7));
    writer.write(&Change::Zero(block(7)), NOW).unwrap();
    assert!(writer.primary.marks().contains(7) && !writer.prepare_write(&block(9)));
}

#[test]
fn a_region_that_is_written_again_stays_marked_until_it_cools_or_is_displaced() {
    let mut marking = Marking::default();
    let mut retained = |seconds, written| {
        let mut recent = Regions::default();
        recent.insert(written);
        let kept = marking.retained::<LockedFiles>(recent, Duration::from_secs(seconds));
        kept.count_below(REGIONS)
    };
    assert_eq!([retained(0, 0..2), retained(10, 0..0)], [2, 0]);
    assert_eq!([retained(30, 0..1), retained(80, 0..0)], [1, 1]);
    assert_eq!(retained(90, 0..0), 0);
    assert_eq!([retained(100, 0..500), retained(110, 0..500)], [500, 500]);
    assert_eq!(retained(120, 0..0), WARM_REGIONS as u64);
    assert_eq!(retained(130, 600..700), 100);
}

#[test]
fn marks_outside_the_volume_or_out_of_order_are_rejected() {
    let mut replica = replica();
    for runs in [[0..1, 5..REGIONS + 1], [0..9, 8..10], [0..1, 4..4]] {
        replica.handle(&Request::Mark(runs.into())).unwrap_err();
    }
    assert!(stored(&replica).is_empty());
}

#[test]
fn a_comparison_skips_holes_and_gets_the_same_digests() {
    let files = replica().medium().clone();
    for (offset, bytes) in [(12_288, 512), (200_000, 20_000)] {
        files
            .apply(&Change::Write(offset, vec![7; bytes].into()))
            .unwrap();
    }
    for range in [0..1 << 20, 512..500_000] {
        let chunk = SparseChunk::read(&files, &range).unwrap();
        let dense = files.read(range).unwrap();
        let expected = dense.chunks(4096).map(|block| digest(block, 5));
        assert!(chunk.digests(5).eq(expected));
        let has_small_holes = files.next_data(0) == 12_288;
        assert!(chunk.read_bytes() < 64 << 10 || !has_small_holes);
    }
}

/// The digests that a process would find after this one has crashed.
fn after_crash(writer: &Writer<LockedFiles>) -> Digests<LockedFiles> {
    Digests::load(writer.primary.medium().clone(), writer.primary.marks()).unwrap()
}

#[test]
fn a_crash_during_a_first_copy_and_a_burst_costs_only_nearby_digests() {
    let mut writer = writer();
    writer.primary.digests.record(0, &[7; 4096]).unwrap();
    for region in 0..40 {
        let offset = region * REGION_BYTES;
        writer.primary.mark(&(offset..offset + 512)).unwrap();
    }
    let found = after_crash(&writer);
    assert!(found.is_sealed());
    assert_eq!(found.all()[..41], [0; 41]);
    assert_eq!(found.all()[100..4096], [7; 3996]);
    for seconds in [5, 10] {
        writer.tick_digests(Duration::from_secs(seconds)).unwrap();
    }
    let found = after_crash(&writer);
    assert_eq!((found.of(39), found.of(40)), (0, 7));
}

#[test]
fn the_last_replica_keeps_its_digests_through_a_crash_without_another_write() {
    let mut writer = writer();
    writer.primary.digests.set_single(false).unwrap();
    writer.primary.digests.record(0, &[7]).unwrap();
    assert!(!after_crash(&writer).is_sealed());
    writer.tick_digests(NOW).unwrap();
    assert!(after_crash(&writer).is_sealed());
}
