//! Damage that a scrub or a copy has found stays visible (REP-28, DIG-04).

use godwit_proto::cluster::{
    CopyDamage, DigestCheck, ObservedState, ReplicaChange, VmSnapshot, WriterReport,
};

use super::redundancy::rollback;
use super::replicated::Cluster;

impl Cluster {
    /// Finishes the requested scrub of a volume.
    pub(crate) fn end_scrub(&mut self, number: u8, first_damage: Option<u64>) {
        let report = WriterReport::Scrubbed {
            count: self.of(number).scrub.count,
            repaired_bytes: 0,
            conflict_bytes: 0,
            digests: Some(DigestCheck {
                changed_bytes: first_damage.map_or(0, |_| 512),
                first_damage,
                ..DigestCheck::default()
            }),
        };
        self.report(number, report).unwrap();
    }

    fn scrub_finding(&mut self, first_damage: Option<u64>) {
        self.change(1, ReplicaChange::Scrub).unwrap();
        self.end_scrub(1, first_damage);
    }

    fn disk_damage(&self) -> Option<u64> {
        let disk = self.state().volume(self.vm().template.volumes[0].volume);
        disk.unwrap().damage().map(|damage| damage.offset)
    }
}

#[test]
fn damage_stays_until_it_is_cleared() {
    let mut cluster = Cluster::running(3);
    for finding in [Some(512), None, Some(1024), None] {
        cluster.scrub_finding(finding);
        assert_eq!(cluster.disk_damage(), Some(512));
    }
    cluster.change(1, ReplicaChange::ClearDamage).unwrap();
    cluster.change(1, ReplicaChange::ClearDamage).unwrap_err();
    for finding in [None, Some(1024)] {
        cluster.scrub_finding(finding);
        assert_eq!(cluster.disk_damage(), finding);
    }
}

#[test]
fn a_rollback_has_the_damage_of_its_snapshot_and_of_the_old_disk() {
    for is_in_snapshot in [false, true] {
        let mut cluster = Cluster::running(3);
        cluster.scrub_finding(is_in_snapshot.then_some(512));
        let snapshot = cluster.snapshot();
        cluster.settle();
        let notes = &cluster
            .state()
            .object::<VmSnapshot>(snapshot)
            .unwrap()
            .result
            .notes;
        assert_eq!(notes.concat().contains("damaged"), is_in_snapshot);
        match is_in_snapshot {
            true => cluster.change(1, ReplicaChange::ClearDamage).unwrap(),
            false => cluster.scrub_finding(Some(512)),
        }
        let job = cluster.begin(rollback(snapshot)).unwrap();
        cluster.observe(ObservedState::Stopped).unwrap();
        cluster.finish(job).unwrap();
        assert_eq!(cluster.disk_damage(), Some(512));
    }
}

#[test]
fn a_mismatch_starts_a_scrub_or_marks_the_volume() {
    let mismatch = |replica, lost_bytes| ReplicaChange::Mismatch {
        replica,
        offset: 512,
        lost_bytes,
    };
    let mut cluster = Cluster::running(3);
    cluster.change(1, mismatch(9, 0)).unwrap_err();
    cluster.change(1, mismatch(2, 0)).unwrap();
    assert!(cluster.of(1).scrub.is_requested);
    assert_eq!(cluster.disk_damage(), None);
    cluster.change(1, mismatch(1, 4096)).unwrap();
    assert_eq!(cluster.disk_damage(), Some(512));
}

#[test]
fn damage_that_a_first_copy_finds_fails_only_the_first_migration() {
    let mut cluster = Cluster::unreplicated();
    for is_first in [true, false] {
        cluster.migrate(2).unwrap();
        let admit = WriterReport::Admit {
            replica: cluster.id(1, 2),
            version: cluster.of(1).version,
            bytes: 0,
            damage: Some(CopyDamage {
                offset: 512,
                bytes: 4096,
            }),
        };
        cluster.report(1, admit).unwrap();
        assert_eq!(cluster.disk_damage(), Some(512));
        assert_eq!(cluster.is_migrating(), !is_first);
        cluster.settle();
    }
}

#[test]
fn a_damaged_volume_is_scrubbed_when_its_other_replica_returns() {
    // A job may have got the data from the stale replica, so that nothing is lost.
    for lost_bytes in [4096, 0] {
        let mut cluster = Cluster::running(3);
        cluster.drop_replica(1, 2).unwrap();
        let found = ReplicaChange::Mismatch {
            replica: 1,
            offset: 512,
            lost_bytes,
        };
        cluster.change(1, found).unwrap();
        assert!(!cluster.of(1).scrub.is_requested);
        cluster.admit(1, 2).unwrap();
        assert!(cluster.of(1).scrub.is_requested, "{lost_bytes}");
    }
}
