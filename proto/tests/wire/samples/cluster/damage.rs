//! Samples of the damage that stays recorded for a volume.

use godwit_proto::cluster::{ReplicaChange, ReplicaCommand, Replication, VolumeDamage};

use super::*;

pub(super) fn records() -> Vec<Sample> {
    let mut replication = Replication::new(NODE, POOL, 1, NOW);
    replication.add_damage(VolumeDamage {
        bytes: 1,
        offset: 2,
        found: NOW,
    });
    let volume = Volume {
        node: Some(NODE),
        replication: Some(Box::new(replication)),
        ..added::volume()
    };
    let clear = ReplicaCommand {
        volume: VOLUME,
        change: ReplicaChange::ClearDamage,
    };
    vec![
        record("volume-marked-as-damaged", volume),
        record("replica-command-clear-damage", clear),
    ]
}
