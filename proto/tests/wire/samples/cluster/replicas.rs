//! Samples of replicated volumes.

use godwit_proto::cluster::{
    DesiredVolume, DigestCheck, ReplicaChange, ReplicaCommand, ReplicaProblem, ReplicaServer,
    Replication, SyncState, VolumeReplica, VolumeWriter, WriterReport,
};
use godwit_proto::replica_file::DataGeneration;

use super::*;

pub(super) fn records() -> Vec<Sample> {
    let server = ReplicaServer {
        address: "192.0.2.1:40000".into(),
        certificate: [3; 32],
    };
    let problem = ReplicaProblem {
        reason: "it is missing".into(),
        is_lost: true,
    };
    let mut replication = Replication::new(NODE, POOL, 2, NOW);
    replication
        .removed
        .push(VolumeReplica::new(2, OTHER, POOL, NOW));
    replication.replicas.push(VolumeReplica {
        sync: SyncState::Stale,
        is_created: true,
        term: 4,
        replaces: Some(1),
        server: Some(server.clone()),
        problem: Some(problem.clone()),
        error: Some("it is slow".into()),
        resync_percent: Some(5),
        resync_bytes: 6,
        ..VolumeReplica::new(3, OTHER, POOL, NOW)
    });
    replication.successor = Some(VolumeWriter {
        term: 7,
        replica: 3,
        epoch: Some(Epoch::new(8)),
        certificate: Some([9; 32]),
    });
    let volume = Volume {
        node: Some(NODE),
        replication: Some(Box::new(replication)),
        ..added::volume()
    };
    let mut answer = added::heartbeat_answer();
    let desired = DesiredVolume {
        volume: volume.clone(),
        pools: Vec::new(),
        resync_rate: Some(10),
        may_erase: true,
    };
    answer.desired.as_mut().unwrap().volumes.push(desired);
    let mut settings = settings(Strategy::Pack);
    settings.replication.resync_rate = 11;
    let (replica, version, bytes) = (1, 2, 3);
    let report = |report| ReplicaChange::Report(4, report);
    let generation = DataGeneration {
        lineage: 12,
        in_sync: 13,
        all: 14,
    };
    let mut canceled = volume.clone();
    canceled.replication.as_mut().unwrap().scrub.canceled = Some(volume.meta.created);
    let mut disputed = volume.clone();
    let found = disputed.replication.as_mut().unwrap();
    (
        found.generation,
        found.unconfirmed,
        found.scrub.conflict_bytes,
    ) = (generation, vec![1], 15);
    found.scrub.barred_term = 16;
    let copy = &mut found.replicas[1];
    (copy.is_discarded, copy.is_disputed, copy.source) = (true, true, Some(1));
    let digests = Some(DigestCheck {
        verified_bytes: 17,
        changed_bytes: 18,
        unreadable_bytes: 19,
        first_damage: Some(20),
        is_unsaved: false,
    });
    let mut damaged = volume.clone();
    let scrub = &mut damaged.replication.as_mut().unwrap().scrub;
    (scrub.uses_digests, scrub.digests) = (true, digests);
    let scrubbed = |repaired_bytes, conflict_bytes, digests| {
        report(WriterReport::Scrubbed {
            count: 8,
            repaired_bytes,
            conflict_bytes,
            digests,
        })
    };
    let changes = [
        ("damage", scrubbed(0, 0, digests)),
        ("cancel-scrub", ReplicaChange::CancelScrub),
        ("set-wanted", ReplicaChange::SetWanted(2)),
        ("move-pool", ReplicaChange::MovePool(POOL)),
        ("recover", ReplicaChange::Recover(replica)),
        ("scrub", ReplicaChange::Scrub),
        ("add", ReplicaChange::Add(NODE)),
        ("retire", ReplicaChange::Retire(replica)),
        ("discard", ReplicaChange::Discard(replica)),
        ("promote", ReplicaChange::Promote(replica)),
        ("adopt", ReplicaChange::Adopt(NODE, Some(Epoch::new(5)))),
        ("available", ReplicaChange::Available(replica, Some(server))),
        ("unavailable", ReplicaChange::Unavailable(replica, problem)),
        ("erased", ReplicaChange::Erased(replica)),
        ("announce", report(WriterReport::Announce([6; 32]))),
        ("opened", report(WriterReport::Opened(replica))),
        (
            "admit",
            report(WriterReport::Admit {
                replica,
                version,
                bytes,
                damage: None,
            }),
        ),
        (
            "drop",
            report(WriterReport::Drop {
                replica,
                version,
                reason: "it is slow".into(),
            }),
        ),
        (
            "progress",
            report(WriterReport::Progress {
                replica,
                percent: 7,
                bytes,
            }),
        ),
        ("scrubbed", scrubbed(bytes, 0, None)),
        ("confirm", ReplicaChange::Confirm(replica, version)),
        (
            "generation",
            report(WriterReport::Generation(version, generation)),
        ),
        (
            "early-conflict",
            report(WriterReport::Conflict { count: 8, bytes }),
        ),
        ("cannot-scrub", report(WriterReport::CannotScrub)),
        (
            "early-damage",
            report(WriterReport::Damage {
                count: 1,
                offset: 2,
                bytes: 3,
            }),
        ),
        (
            "unconfirmed-flush",
            report(WriterReport::UnconfirmedFlush(replica)),
        ),
        ("diverged", report(WriterReport::Diverged(replica))),
        ("conflict", scrubbed(0, bytes, None)),
    ];
    let commands = changes.map(|(name, change)| {
        record(
            &format!("replica-command-{name}"),
            ReplicaCommand {
                volume: VOLUME,
                change,
            },
        )
    });
    let mut scrubbing = volume.clone();
    scrubbing.replication.as_mut().unwrap().scrub.found_bytes = Some(bytes);
    let mut rewinding = volume.clone();
    rewinding.replication.as_mut().unwrap().rewind = Some(godwit_proto::cluster::Rewind {
        term: 1,
        checkpoint: 21,
    });
    let objects = [
        record("volume-with-rewind", rewinding),
        record("volume-with-damage", damaged),
        record("volume-with-early-conflict", scrubbing),
        record("volume-with-canceled-scrub", canceled),
        record("volume-with-replicas", volume),
        record("heartbeat-answer-with-replicas", answer),
        record("settings-with-repair", settings),
        record("volume-with-dispute", disputed),
        record(
            "guest-command-release",
            godwit_proto::cluster::GuestCommand::Release { guest: GUEST },
        ),
    ];
    objects.into_iter().chain(commands).collect()
}
