//! Samples of the resize of a volume.

use godwit_proto::cluster::{Growth, GrowthPhase, GrowthReport, ResourceCommand, Volume};

use super::{NODE, REVISION, VOLUME};
use crate::samples::{Sample, coded_error, record};

pub(super) fn records() -> Vec<Sample> {
    let (id, size_bytes, began) = (VOLUME, 20 << 30, REVISION);
    let volume = |phase| Volume {
        growth: Some(Box::new(Growth {
            size_bytes,
            began,
            phase,
            error: Some(coded_error()),
        })),
        ..super::added::volume()
    };
    let report = GrowthReport {
        volume: id,
        began,
        node: NODE,
        error: Some(coded_error()),
        may_have_grown: true,
    };
    vec![
        record("volume-growth-extending", volume(GrowthPhase::Extending)),
        record("volume-growth-canceling", volume(GrowthPhase::Canceling)),
        record(
            "volume-growth-abandoned",
            volume(GrowthPhase::Abandoned(Some(NODE))),
        ),
        record("volume-growth-done", volume(GrowthPhase::Done(REVISION))),
        record(
            "volume-growth-failed",
            volume(GrowthPhase::Failed(coded_error())),
        ),
        record(
            "resource-command-begin-growth",
            ResourceCommand::BeginGrowth { id, size_bytes },
        ),
        record(
            "resource-command-cancel-growth",
            ResourceCommand::CancelGrowth { id, began },
        ),
        record(
            "resource-command-end-growth",
            ResourceCommand::EndGrowth(Box::new(report)),
        ),
    ]
}
