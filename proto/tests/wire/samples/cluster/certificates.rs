//! Samples of the records about node certificates and the CA.

use godwit_proto::cluster::{
    CaReplacement, CertificateCommand, CertificateReport, ClusterCa, NodeCertificate,
};

use super::*;

const REPORT: CertificateReport = CertificateReport {
    generation: 7,
    digest: [1; 32],
    api_digest: [2; 32],
    issuer: Some(1),
    prepared: 2,
};

pub(super) fn records() -> Vec<Sample> {
    let rotated = Node {
        rotation: Some(Box::new(NodeCertificate {
            report: REPORT,
            renewed: NOW,
            is_requested: true,
        })),
        ..node(NodeState::Ready, Scheduling::Enabled)
    };
    let replacing = Settings {
        ca: ClusterCa {
            number: 1,
            certificate: Some(vec![3; 20]),
            replacement: Some(CaReplacement {
                number: 2,
                certificate: Some(vec![4; 20]),
                is_issuing: true,
            }),
        },
        ..settings(Strategy::Spread)
    };
    let mut samples = vec![
        record("node-with-rotated-certificate", rotated),
        record("settings-with-ca-replacement", replacing),
    ];
    for (name, command) in [
        ("rotate", CertificateCommand::Rotate(NODE)),
        ("report", CertificateCommand::Report(NODE, REPORT)),
        ("replace-ca", CertificateCommand::ReplaceCa),
        ("add-ca", CertificateCommand::AddCa(2, vec![4; 20])),
        ("switch-ca", CertificateCommand::SwitchCa(2)),
        ("finish-ca", CertificateCommand::FinishCa),
    ] {
        samples.push(record(&format!("certificate-command-{name}"), command));
    }
    samples
}
