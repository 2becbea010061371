//! Parts of requests to a guest process.

use godwit_proto::cluster::{DiskOwner, LeaseProfile};
use godwit_proto::guest::SerialSpec;
use godwit_proto::id::{Epoch, GuestId, MigrationId, NodeId};
use godwit_proto::migrate::{Compression, Mode, Terms, TimeoutAction};
use godwit_proto::process::{
    DiskOverride, DiskTerms, Mandate, MigrateRequest, NetOverride, Origin, Overrides,
};

pub(super) fn migrate_request() -> MigrateRequest {
    MigrateRequest {
        to: "192.0.2.7:7401".into(),
        token: "a token".into(),
        local: Some("/run/godwit/web-1.sock".into()),
        terms: terms(),
        asked_by: "alice".into(),
        why: "maintenance".into(),
        replicated_disks: Vec::new(),
    }
}

pub(super) fn terms() -> Terms {
    Terms {
        mode: Some(Mode::Hybrid),
        downtime_limit_ms: Some(100),
        timeout_ms: None,
        timeout_action: Some(TimeoutAction::PostCopy),
        bandwidth_cap: Some(125_000_000),
        streams: Some(4),
        throttle_start: Some(20),
        throttle_step: Some(10),
        throttle_max: Some(90),
        compression: Some(Compression::Level(-3)),
        verify: true,
        recovery_window_ms: Some(60_000),
        retain_ms: Some(120_000),
        urgent: false,
        transport: None,
    }
}

pub(super) fn overrides() -> Overrides {
    Overrides {
        disks: vec![DiskOverride {
            id: "root".into(),
            path: "/dev/vg0/web-1".into(),
        }],
        nets: vec![NetOverride {
            id: "lan".into(),
            tap: "tap9".into(),
        }],
        serial: Some(SerialSpec::Null),
        console: None,
    }
}

pub(super) fn mandate() -> Mandate {
    Mandate {
        guest: GuestId::from_bytes([1; 16]),
        epoch: Epoch::new(7),
        leased: true,
        origin: Origin::Moved(MigrationId::from_bytes([2; 16])),
        disk: Some(DiskTerms {
            file: "/pools/fast/leases/01".into(),
            node: NodeId::from_bytes([3; 16]),
            predecessor: Some(DiskOwner {
                node: NodeId::from_bytes([4; 16]),
                epoch: Epoch::new(6),
            }),
            lease: LeaseProfile::FAST,
        }),
    }
}
