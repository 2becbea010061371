//! Samples of the messages between nodes.

use godwit_proto::api::Seed;
use godwit_proto::frame;
use godwit_proto::id::{Epoch, GuestId, ImageId, MigrationId, NodeId, PoolId, Revision, VolumeId};
use godwit_proto::peer::{
    CloneRequest, CloneStep, DataRequest, JoinRequest, Joined, LIMITS, NewVolume, Peer,
    PeerRequest, PeerResponse, StandbyFinding, StandbyQuery, VolumeSource,
};
use godwit_proto::process::ConsoleKind;

use super::{Sample, coded_error, counting, one_frame};

pub(super) fn samples() -> Vec<Sample> {
    let requests = requests().into_iter().map(request);
    requests
        .chain(responses().into_iter().map(response))
        .collect()
}

fn requests() -> Vec<PeerRequest> {
    let migration = MigrationId::from_bytes([2; 16]);
    vec![
        PeerRequest::Join(JoinRequest {
            secret: [3; 16],
            public_key: counting(65),
            program: "0.1.0".into(),
            name: "node-1".into(),
            level: None,
            witness: false,
        }),
        PeerRequest::Raft(counting(20)),
        PeerRequest::Propose(counting(20)),
        PeerRequest::ReadRevision,
        PeerRequest::Heartbeat(counting(20)),
        PeerRequest::Wake,
        PeerRequest::Progress { migration },
        PeerRequest::Cancel { migration },
        PeerRequest::Forecast {
            guest: GuestId::from_bytes([1; 16]),
            target: NodeId::from_bytes([2; 16]),
        },
        PeerRequest::AwaitForecast {
            guest: GuestId::from_bytes([1; 16]),
        },
        PeerRequest::GuestUsage {
            guest: GuestId::from_bytes([1; 16]),
        },
        PeerRequest::NodeUsage,
        PeerRequest::Console {
            guest: GuestId::from_bytes([1; 16]),
            which: ConsoleKind::Serial,
        },
        PeerRequest::KeepAuthorityKey(counting(20)),
        PeerRequest::EndGuest {
            guest: GuestId::from_bytes([1; 16]),
        },
        PeerRequest::ReadImage {
            image: ImageId::from_bytes([6; 16]),
        },
        PeerRequest::ConsoleSession(Box::new((
            GuestId::from_bytes([1; 16]),
            godwit_proto::process::ConsoleSession {
                id: 7,
                which: ConsoleKind::Screen,
                state: vec![1, 2],
            },
        ))),
        PeerRequest::Connect {
            guest: GuestId::from_bytes([1; 16]),
            port: 22,
        },
        PeerRequest::MakeVolume(Box::new(NewVolume {
            id: VolumeId::from_bytes([7; 16]),
            pool: PoolId::from_bytes([8; 16]),
            size_bytes: 10 << 30,
            source: VolumeSource::Seed(Seed {
                hostname: Some("web".into()),
                ssh_keys: vec!["ssh-ed25519 AAAA eve".into()],
                user_data: Some("#cloud-config".into()),
                ..Seed::default()
            }),
        })),
        PeerRequest::SettleVolume {
            volume: VolumeId::from_bytes([7; 16]),
            created: true,
        },
        PeerRequest::TakeFrames,
        PeerRequest::Standby(Box::new(StandbyQuery::Links {
            primary: NodeId::from_bytes([5; 16]),
            standby: NodeId::from_bytes([6; 16]),
        })),
        PeerRequest::OpenTunnel(Box::new(([7; 32], [40_001, 40_002, 40_003, 40_004]))),
        PeerRequest::ReadVolume {
            migration,
            volume: VolumeId::from_bytes([7; 16]),
        },
        PeerRequest::ReadCephKey {
            pool: PoolId::from_bytes([8; 16]),
        },
        PeerRequest::ReadDiskLease {
            guest: GuestId::from_bytes([1; 16]),
        },
        PeerRequest::History {
            guest: Some(GuestId::from_bytes([1; 16])),
        },
        PeerRequest::Restart,
        PeerRequest::Data(Box::new(DataRequest::Export(VolumeId::from_bytes([7; 16])))),
        PeerRequest::Data(Box::new(DataRequest::Audit(r#"{"limit":1}"#.into()))),
        PeerRequest::Data(Box::new(DataRequest::Clone(Box::new(CloneRequest {
            volume: VolumeId::from_bytes([7; 16]),
            step: CloneStep::Restore(vec![(4096, counting(8))]),
        })))),
        PeerRequest::Data(Box::new(DataRequest::Notify(Box::new(
            godwit_proto::peer::RelayedNotification {
                receiver: godwit_proto::id::ReceiverId::from_bytes([7; 16]),
                message: "{}".into(),
            },
        )))),
        PeerRequest::KernelTunnel,
        PeerRequest::WasRecovered,
        PeerRequest::HostReport,
        PeerRequest::MigrationToken(Box::new((migration, "godwit1_token".into()))),
        PeerRequest::RenewCertificate(counting(65)),
        PeerRequest::ResetGuest {
            guest: GuestId::from_bytes([1; 16]),
        },
        PeerRequest::SerialLog {
            guest: GuestId::from_bytes([1; 16]),
            after: Some(Box::new((Epoch::new(7), 4096))),
        },
        PeerRequest::WatchProgress { migration },
        PeerRequest::Relay(Box::new(godwit_proto::peer::Relayed {
            origin: NodeId::from_bytes([4; 16]),
            request: godwit_proto::peer::LeaderRequest::Heartbeat(counting(20)),
        })),
    ]
}

fn responses() -> Vec<PeerResponse> {
    let peer = Peer {
        id: NodeId::from_bytes([4; 16]),
        address: "192.0.2.7:7400".into(),
    };
    vec![
        PeerResponse::Done,
        PeerResponse::Joined(Joined {
            node: NodeId::from_bytes([5; 16]),
            authority: counting(30),
            certificate: counting(40),
            peers: vec![peer.clone()],
            witness: false,
            issuer: None,
        }),
        PeerResponse::Joined(Joined {
            node: NodeId::from_bytes([5; 16]),
            authority: counting(30),
            certificate: counting(40),
            peers: Vec::new(),
            witness: false,
            issuer: Some(counting(31)),
        }),
        PeerResponse::Raft(counting(20)),
        PeerResponse::Proposed(counting(20)),
        PeerResponse::Revision(Revision::new(7)),
        PeerResponse::Heartbeat(counting(20)),
        PeerResponse::Text(Some("{}".into())),
        PeerResponse::Awaiting {
            address: "192.0.2.7:40000".into(),
            token: "godwit1_A".into(),
        },
        PeerResponse::NotLeader(Some(peer)),
        PeerResponse::Error(coded_error()),
        PeerResponse::Standby(Some(StandbyFinding::PrimaryContinues)),
    ]
}

/// No wildcard: a new request must get a name here, and then a sample.
fn request_name(request: &PeerRequest) -> &'static str {
    match request {
        PeerRequest::Join(_) => "join",
        PeerRequest::Raft(_) => "raft",
        PeerRequest::Propose(_) => "propose",
        PeerRequest::ReadRevision => "read-revision",
        PeerRequest::Heartbeat(_) => "heartbeat",
        PeerRequest::Wake => "wake",
        PeerRequest::Progress { .. } => "progress",
        PeerRequest::Cancel { .. } => "cancel",
        PeerRequest::Forecast { .. } => "forecast",
        PeerRequest::AwaitForecast { .. } => "await-forecast",
        PeerRequest::GuestUsage { .. } => "guest-usage",
        PeerRequest::NodeUsage => "node-usage",
        PeerRequest::Console { .. } => "console",
        PeerRequest::KeepAuthorityKey(_) => "keep-authority-key",
        PeerRequest::EndGuest { .. } => "end-guest",
        PeerRequest::ReadImage { .. } => "read-image",
        PeerRequest::MakeVolume(_) => "make-volume",
        PeerRequest::SettleVolume { .. } => "settle-volume",
        PeerRequest::ConsoleSession(_) => "console-session",
        PeerRequest::Connect { .. } => "connect",
        PeerRequest::TakeFrames => "take-frames",
        PeerRequest::Standby(_) => "standby",
        PeerRequest::OpenTunnel(_) => "open-tunnel",
        PeerRequest::WatchProgress { .. } => "watch-progress",
        PeerRequest::Relay(_) => "relay",
        PeerRequest::ReadVolume { .. } => "read-volume",
        PeerRequest::ReadCephKey { .. } => "read-ceph-key",
        PeerRequest::ReadDiskLease { .. } => "read-disk-lease",
        PeerRequest::History { .. } => "history",
        PeerRequest::Restart => "restart",
        PeerRequest::HostReport => "host-report",
        PeerRequest::Data(data) if matches!(**data, DataRequest::Audit(_)) => "audit",
        PeerRequest::Data(data) if matches!(**data, DataRequest::Clone(_)) => "clone",
        PeerRequest::Data(data) if matches!(**data, DataRequest::Notify(_)) => "notify",
        PeerRequest::Data(_) => "data",
        PeerRequest::KernelTunnel => "kernel-tunnel",
        PeerRequest::WasRecovered => "was-recovered",
        PeerRequest::MigrationToken(_) => "migration-token",
        PeerRequest::ResetGuest { .. } => "reset-guest",
        PeerRequest::SerialLog { .. } => "serial-log",
        PeerRequest::RenewCertificate(_) => "renew-certificate",
    }
}

fn response_name(response: &PeerResponse) -> &'static str {
    match response {
        PeerResponse::Done => "done",
        PeerResponse::Joined(joined) if joined.issuer.is_some() => "joined-under-new-ca",
        PeerResponse::Joined(_) => "joined",
        PeerResponse::Raft(_) => "raft",
        PeerResponse::Proposed(_) => "proposed",
        PeerResponse::Revision(_) => "revision",
        PeerResponse::Heartbeat(_) => "heartbeat",
        PeerResponse::Text(_) => "text",
        PeerResponse::Awaiting { .. } => "awaiting",
        PeerResponse::NotLeader(_) => "not-leader",
        PeerResponse::Error(_) => "error",
        PeerResponse::Standby(_) => "standby",
    }
}

fn request(value: PeerRequest) -> Sample {
    Sample {
        name: format!("peer-request-{}.v1", request_name(&value)),
        bytes: value.to_frame(1).unwrap(),
        is_sample: Box::new(move |bytes| {
            let frame = one_frame(bytes, &LIMITS).map_err(|error| error.to_string())?;
            let found = PeerRequest::from_frame(&frame).map_err(|error| error.to_string())?;
            Ok(found == value)
        }),
        payload_at: Some(frame::HEADER_BYTES),
    }
}

fn response(value: PeerResponse) -> Sample {
    Sample {
        name: format!("peer-response-{}.v1", response_name(&value)),
        bytes: value.to_frame(1).unwrap(),
        is_sample: Box::new(move |bytes| {
            let frame = one_frame(bytes, &LIMITS).map_err(|error| error.to_string())?;
            let found = PeerResponse::from_frame(&frame).map_err(|error| error.to_string())?;
            Ok(found == value)
        }),
        payload_at: Some(frame::HEADER_BYTES),
    }
}
