//! Tests snapshots: a valid one restores the same state, anything else is refused.

use godwit_proto::cluster::{Settings, StateHeader};
use godwit_proto::id::{BaselineId, Revision, Timestamp};
use godwit_proto::record::{Kind, RecordReader, RecordWriter};

use super::{commands, restored};
use crate::invariants;
use crate::state::{Restore, RestoreError, State};
use crate::workload::{Random, Size, Workload};

fn workload() -> Workload {
    let size = Size {
        nodes: 30,
        guests: 900,
        services: 9,
    };
    Workload::full(size, 6)
}

fn restore(chunks: &[Vec<u8>]) -> Result<State, RestoreError> {
    let mut restore = Restore::new();
    for chunk in chunks {
        restore.push(chunk)?;
    }
    restore.finish()
}

#[test]
fn a_state_comes_back_from_its_snapshot_and_goes_on_alike() {
    let mut workload = workload();
    let mut twin = workload.clone();
    twin.state = restored(&workload.state);
    assert!(twin.state.snapshot().unwrap() == workload.state.snapshot().unwrap());
    assert_eq!(invariants::check(&twin.state), []);
    let node = workload.state.nodes().next().unwrap().id;
    let cordon = || commands::cordon(node, "x");
    assert_eq!(workload.apply(cordon()), twin.apply(cordon()));
    assert!(twin.state.snapshot().unwrap() == workload.state.snapshot().unwrap());
    assert!(
        workload.state.snapshot().unwrap().len() > 2,
        "more than one chunk"
    );
}

#[test]
fn a_snapshot_has_its_records_in_the_released_order() {
    let mut kinds = Vec::new();
    for chunk in workload().state.snapshot().unwrap() {
        let reader = RecordReader::new(&chunk).unwrap();
        kinds.extend(reader.remaining().iter().map(|record| record.kind));
    }
    kinds.dedup();
    let released = [
        Kind::ClusterState,
        Kind::Settings,
        Kind::CpuBaseline,
        Kind::Pool,
        Kind::Network,
        Kind::Node,
        Kind::Lease,
        Kind::Volume,
        Kind::Image,
        Kind::PlacementRule,
        Kind::Guest,
        Kind::Migration,
        Kind::Operation,
        Kind::Event,
        Kind::FormerNode,
        Kind::Change,
        Kind::DoneRequest,
    ];
    let position = |kind| released.iter().position(|known| known == kind);
    assert!(kinds.iter().filter_map(position).is_sorted(), "{kinds:?}");
    assert!(kinds.contains(&Kind::PlacementRule), "{kinds:?}");
}

#[test]
fn a_snapshot_that_lost_or_gained_a_chunk_is_refused() {
    let chunks = workload().state.snapshot().unwrap();
    for lost in 0..chunks.len() {
        let mut chunks = chunks.clone();
        chunks.remove(lost);
        assert!(restore(&chunks).is_err(), "without chunk {lost}");
    }
    for twice in 0..chunks.len() {
        let mut chunks = chunks.clone();
        chunks.push(chunks[twice].clone());
        assert!(restore(&chunks).is_err(), "with chunk {twice} twice");
    }
    assert!(matches!(restore(&[]), Err(RestoreError::NoHeader)));
}

#[test]
fn a_damaged_chunk_is_refused_wherever_it_is_damaged() {
    // A restore decodes everything before the damage, so most cases use a small state.
    let [small, large] =
        [Workload::of_guests(5, 40, 6), workload()].map(|one| one.state.snapshot().unwrap());
    let mut random = Random::new(1);
    for case in 0..200 {
        let mut chunks = if case < 20 { &large } else { &small }.clone();
        let chunk = random.below(chunks.len() as u64) as usize;
        let at = random.below(chunks[chunk].len() as u64) as usize;
        chunks[chunk][at] ^= 1 << random.below(8);
        assert!(restore(&chunks).is_err(), "chunk {chunk}, byte {at}");
    }
}

#[test]
fn a_snapshot_whose_numbers_or_references_cannot_be_is_refused() {
    let made = |revision: u64, objects: &[&dyn Fn(&mut RecordWriter)]| {
        let mut writer = RecordWriter::new();
        let header = StateHeader {
            revision: Revision::new(revision),
            now: Timestamp::from_millis(0),
            last_baseline: BaselineId::new(0),
            oldest_change: Revision::new(0),
            reign: None,
            objects: objects.len() as u64,
        };
        writer.push(&header).unwrap();
        for object in objects {
            object(&mut writer);
        }
        restore(&[writer.finish().unwrap()])
    };
    let settings = |writer: &mut RecordWriter| writer.push(&Settings::default()).unwrap();
    assert!(made(1, &[&settings]).is_ok());
    assert!(made(u64::MAX, &[&settings]).is_err());
    assert!(made(1, &[&settings, &settings]).is_err());
    assert!(made(1, &[]).is_err());
    let workload = workload();
    let running = workload.state.guests().next().unwrap();
    let running = |writer: &mut RecordWriter| writer.push(running).unwrap();
    let homeless = made(1, &[&settings, &running]);
    assert!(matches!(homeless, Err(RestoreError::Inconsistent { .. })));
    let node = workload.state.nodes().next().unwrap();
    let node = |writer: &mut RecordWriter| writer.push(node).unwrap();
    assert!(made(1, &[&settings, &node]).is_err(), "a node has a lease");
}
