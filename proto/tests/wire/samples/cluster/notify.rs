//! Samples of receivers and their commands.

use godwit_proto::api::{ProblemKind, ReceiverType};
use godwit_proto::cluster::{
    Alert, HostFinding, Node, NodeState, NotifyCommand, ObjectRef, ProblemKey, Receiver,
    Scheduling, SealedEndpoint,
};
use godwit_proto::id::{ReceiverId, Timestamp};

use super::{NODE, POOL, Sample, meta, node, record};

pub(super) fn records() -> Vec<Sample> {
    let id = ReceiverId::from_bytes([0x3f; 16]);
    let endpoint = SealedEndpoint {
        kind: ReceiverType::Smtp,
        key_digest: [1; 32],
        ciphertext: vec![2; 20],
    };
    let key = ProblemKey {
        kind: ProblemKind::ReceiverFailing,
        object: ObjectRef::Receiver(id),
        part: "a".into(),
    };
    let alerts = vec![Alert {
        key: key.clone(),
        name: "mail".into(),
    }];
    let findings = vec![
        HostFinding::PoolFilling(POOL),
        HostFinding::DashboardCertificate(Timestamp::from_millis(3)),
        HostFinding::ClientCertificate("laptop".into(), Timestamp::from_millis(4)),
    ];
    let delivered = NotifyCommand::Delivered {
        receiver: id,
        after: 5,
        raised: alerts.clone(),
        resolved: vec![key],
    };
    let receiver = Receiver {
        id,
        meta: meta("mail"),
        endpoint: endpoint.clone(),
        alerts: alerts.clone(),
        owed: alerts.clone(),
        messages: 5,
        error: Some("timeout".into()),
    };
    vec![
        record("receiver", receiver),
        record(
            "notify-create",
            NotifyCommand::Create(id, "mail".into(), endpoint),
        ),
        record("notify-delete", NotifyCommand::Delete(id)),
        record("notify-delivered", delivered),
        record("notify-owe", NotifyCommand::Owe(id, 5, alerts)),
        record("notify-failed", NotifyCommand::Failed(id, "timeout".into())),
        record(
            "notify-report",
            NotifyCommand::Report(NODE, findings.clone()),
        ),
        record(
            "notify-report-trusted-certificates",
            NotifyCommand::Report(
                NODE,
                vec![
                    HostFinding::ReceiverCertificate("mail".into(), Timestamp::from_millis(5)),
                    HostFinding::ProviderCertificate(Timestamp::from_millis(6)),
                ],
            ),
        ),
        record(
            "notify-report-pool-full-at",
            NotifyCommand::Report(
                NODE,
                vec![HostFinding::PoolFullAt(Box::new((
                    POOL,
                    Timestamp::from_millis(7),
                )))],
            ),
        ),
        record(
            "notify-change",
            NotifyCommand::Change(
                id,
                Box::new((
                    [1; 32],
                    SealedEndpoint {
                        kind: godwit_proto::api::ReceiverType::Ntfy,
                        key_digest: [2; 32],
                        ciphertext: vec![3, 4],
                    },
                )),
            ),
        ),
        record(
            "node-with-findings",
            Node {
                findings,
                ..node(NodeState::Ready, Scheduling::Enabled)
            },
        ),
    ]
}
