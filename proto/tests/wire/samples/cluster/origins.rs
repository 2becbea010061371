//! Samples of volumes that were copied from an image or another volume.

use godwit_proto::cluster::{Replication, ResourceCommand, VolumeOrigin};

use super::*;

pub(super) fn records() -> Vec<Sample> {
    let volume = |origin| Volume {
        node: Some(NODE),
        replication: Some(Box::new(Replication {
            origin: Some(origin),
            ..Replication::new(NODE, POOL, 2, NOW)
        })),
        ..added::volume()
    };
    let create = ResourceCommand::CreateVolume {
        id: VOLUME,
        name: "root".into(),
        pool: POOL,
        node: Some(NODE),
        size_bytes: 1 << 30,
        content: None,
        replicas: 2,
        image: Some(IMAGE),
    };
    vec![
        record("volume-from-image", volume(VolumeOrigin::Image(IMAGE))),
        record("volume-of-clone", volume(VolumeOrigin::Volume(VOLUME))),
        record("resource-command-create-volume-from-image", create),
    ]
}
