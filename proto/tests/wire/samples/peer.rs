//! Samples of the messages between nodes.

use godwit_proto::api::Seed;
use godwit_proto::id::{Epoch, GuestId, ImageId, MigrationId, NodeId, PoolId, Revision, VolumeId};
use godwit_proto::peer::{
    CloneRequest, CloneStep, DataRequest, JoinRequest, Joined, LIMITS, NewVolume, Peer,
    PeerRequest, PeerResponse, StandbyFinding, StandbyQuery, VolumeSource,
};
use godwit_proto::process::ConsoleKind;

use super::{Sample, coded_error, counting, message};

pub(super) fn samples() -> Vec<Sample> {
    let requests = requests().into_iter().map(request);
    requests
        .chain(responses().into_iter().map(response))
        .collect()
}

fn requests() -> Vec<PeerRequest> {
    let migration = MigrationId::from_bytes([2; 16]);
    let guest = GuestId::from_bytes([1; 16]);
    let volume = VolumeId::from_bytes([7; 16]);
    let pool = PoolId::from_bytes([8; 16]);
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
            guest,
            target: NodeId::from_bytes([2; 16]),
        },
        PeerRequest::AwaitForecast { guest },
        PeerRequest::GuestUsage { guest },
        PeerRequest::NodeUsage,
        PeerRequest::Console {
            guest,
            which: ConsoleKind::Serial,
        },
        PeerRequest::KeepAuthorityKey(counting(20)),
        PeerRequest::EndGuest { guest },
        PeerRequest::ReadImage {
            image: ImageId::from_bytes([6; 16]),
        },
        PeerRequest::ConsoleSession(Box::new((
            guest,
            godwit_proto::process::ConsoleSession {
                id: 7,
                which: ConsoleKind::Screen,
                state: vec![1, 2],
            },
        ))),
        PeerRequest::Connect { guest, port: 22 },
        PeerRequest::MakeVolume(Box::new(NewVolume {
            id: volume,
            pool,
            size_bytes: 10 << 30,
            source: VolumeSource::Seed(Seed {
                hostname: Some("web".into()),
                ssh_keys: vec!["ssh-ed25519 AAAA eve".into()],
                user_data: Some("#cloud-config".into()),
                ..Seed::default()
            }),
        })),
        PeerRequest::SettleVolume {
            volume,
            created: true,
        },
        PeerRequest::TakeFrames,
        PeerRequest::Standby(Box::new(StandbyQuery::Links {
            primary: NodeId::from_bytes([5; 16]),
            standby: NodeId::from_bytes([6; 16]),
        })),
        PeerRequest::OpenTunnel(Box::new(([7; 32], [40_001, 40_002, 40_003, 40_004]))),
        PeerRequest::ReadVolume { migration, volume },
        PeerRequest::ReadCephKey { pool },
        PeerRequest::ReadDiskLease { guest },
        PeerRequest::History { guest: Some(guest) },
        PeerRequest::Restart,
        PeerRequest::Data(Box::new(DataRequest::Export(volume))),
        PeerRequest::Data(Box::new(DataRequest::Audit(r#"{"limit":1}"#.into()))),
        PeerRequest::Data(Box::new(DataRequest::Clone(Box::new(CloneRequest {
            volume,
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
        PeerRequest::AgentCommand(Box::new((guest, "{}".into()))),
        PeerRequest::EndedSerialLog(guest),
        PeerRequest::StoredHistory(Box::new(godwit_proto::peer::HistoryRequest::Record(vec![
            godwit_proto::peer::Measurement {
                series: godwit_proto::peer::SeriesId::Guest(guest),
                age_ms: 1,
                length_ms: 2,
                values: [3, 4, 5, 6, 7, 8, 9],
            },
        ]))),
        PeerRequest::ImageBytes(vec![godwit_proto::id::VolumeId::from_bytes([6; 16])]),
        PeerRequest::AwaitMemory(Box::new(godwit_proto::cluster::MemoryCopy {
            guest: godwit_proto::id::GuestId::from_bytes([3; 16]),
            epoch: godwit_proto::id::Epoch::new(4),
            id: godwit_proto::id::MigrationId::from_bytes([5; 16]),
        })),
        PeerRequest::MigrationToken(Box::new((migration, "godwit1_token".into()))),
        PeerRequest::RenewCertificate(counting(65)),
        PeerRequest::ResetGuest { guest },
        PeerRequest::SerialLog {
            guest,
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
        PeerRequest::ImageBytes(_) => "image-bytes",
        PeerRequest::AgentCommand(_) => "agent-command",
        PeerRequest::EndedSerialLog(_) => "ended-serial-log",
        PeerRequest::StoredHistory(_) => "stored-history",
        PeerRequest::AwaitMemory(_) => "await-memory",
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
    let name = format!("peer-request-{}", request_name(&value));
    message(
        &name,
        value,
        LIMITS,
        PeerRequest::to_frame,
        PeerRequest::from_frame,
    )
}

fn response(value: PeerResponse) -> Sample {
    let name = format!("peer-response-{}", response_name(&value));
    message(
        &name,
        value,
        LIMITS,
        PeerResponse::to_frame,
        PeerResponse::from_frame,
    )
}
