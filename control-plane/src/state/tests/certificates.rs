//! The rotation of node certificates, and the replacement of the CA.

use godwit_proto::cluster::CertificateCommand::{
    self, AddCa, FinishCa, ReplaceCa, Report, Rotate, SwitchCa,
};
use godwit_proto::cluster::{
    CertificateReport, Command, FeatureLevel, NodeCertificate, OperationRecord,
};
use godwit_proto::codes::ErrorCode;

use super::replicated::node;
use super::teams::{Outcome, Teams};
use super::{rejected, restored};
use crate::feature_level::requirement;
use crate::state::State;

impl Teams {
    fn certify(&mut self, command: CertificateCommand) -> Outcome {
        self.apply(Command::Certificate(command))
    }

    fn certificate_of(&self, number: u8) -> NodeCertificate {
        let found = self.state().node(node(number)).unwrap();
        found.current_certificate()
    }

    /// Reports that a node has prepared for the CA with this number.
    fn prepare(&mut self, number: u8, ca: u32) {
        let reported = self.report_certificate(number, |report| report.prepared = ca);
        reported.unwrap();
    }

    fn report_certificate(
        &mut self,
        number: u8,
        change: impl FnOnce(&mut CertificateReport),
    ) -> Outcome {
        let mut report = self.certificate_of(number).report;
        change(&mut report);
        self.certify(Report(node(number), report))
    }
}

#[test]
fn a_generation_only_rises_and_has_one_certificate() {
    let mut cluster = Teams::new();
    let first = cluster.certificate_of(1);
    cluster.certify(Rotate(node(1))).unwrap();
    cluster.report_certificate(1, |_| {}).unwrap();
    assert!(cluster.certificate_of(1).is_requested);
    let renew =
        |report: &mut CertificateReport| (report.generation, report.digest) = (1, [0xf1; 32]);
    cluster.report_certificate(1, renew).unwrap();
    let second = cluster.certificate_of(1);
    assert!(!second.is_requested && second.renewed > first.renewed);
    cluster.certify(Report(node(1), first.report)).unwrap_err();
    cluster
        .report_certificate(1, |report| report.digest = [0xf2; 32])
        .unwrap_err();
    rejected(cluster.certify(Rotate(node(9))), ErrorCode::NotFound);
    let state = restored(cluster.state());
    assert_eq!(state.node(node(1)).unwrap().current_certificate(), second);
}

#[test]
fn each_stage_of_a_ca_replacement_waits_for_every_node() {
    let mut cluster = Teams::new();
    cluster.cluster.join(2, |_| {});
    let second = cluster.state().node(node(2)).unwrap().meta.name.clone();
    let names_second = |outcome: Outcome| {
        let text = outcome.unwrap_err().to_string();
        assert!(text.ends_with(&format!("yet: {second}")), "{text}");
    };
    cluster.certify(FinishCa).unwrap_err();
    cluster.certify(ReplaceCa).unwrap();
    cluster.certify(AddCa(1, vec![1])).unwrap();
    // Nothing of an abandoned attempt counts for the next one.
    cluster.prepare(2, 1);
    cluster.certify(ReplaceCa).unwrap();
    cluster.certify(AddCa(1, vec![1])).unwrap_err();
    cluster.certify(AddCa(2, Vec::new())).unwrap_err();
    cluster.certify(AddCa(2, vec![2])).unwrap();
    cluster.certify(AddCa(2, vec![3])).unwrap_err();
    cluster.prepare(1, 2);
    names_second(cluster.certify(SwitchCa(2)));
    cluster.prepare(2, 2);
    cluster.certify(FinishCa).unwrap_err();
    assert_eq!(cluster.state().settings().ca.issuer(), None);

    cluster.certify(SwitchCa(2)).unwrap();
    cluster.certify(ReplaceCa).unwrap_err();
    let ca = restored(cluster.state()).settings().ca.clone();
    assert_eq!(ca.issuer(), Some(&[2][..]));
    let renew = |report: &mut CertificateReport| (report.generation, report.issuer) = (1, Some(2));
    cluster.report_certificate(1, renew).unwrap();
    names_second(cluster.certify(FinishCa));
    let progress = |cluster: &Teams| {
        let record = cluster.named::<OperationRecord>("ca-replacement");
        assert_eq!(record.error, None);
        cluster.state().progress(record)
    };
    let waits_for = progress(&cluster).unwrap().waits_for;
    assert_eq!(
        waits_for,
        [format!("node {second} does not use the new CA yet")]
    );
    cluster.report_certificate(2, renew).unwrap();
    assert_eq!(progress(&cluster).unwrap().phase, "ready");
    cluster.certify(FinishCa).unwrap();
    assert_eq!(progress(&cluster), None);
    let ca = &cluster.state().settings().ca;
    assert_eq!((ca.number, ca.issuer()), (2, Some(&[2][..])));
    assert_eq!(ca.replacement, None);
}

#[test]
fn a_replacement_can_finish_after_the_new_key_is_lost() {
    let mut cluster = Teams::new();
    cluster.certify(ReplaceCa).unwrap();
    cluster.certify(AddCa(1, vec![1])).unwrap();
    cluster.prepare(1, 1);
    cluster.certify(SwitchCa(1)).unwrap();
    // What a node reports that has renewed, and that a recovery has made the only voter.
    let without_key = |report: &mut CertificateReport| {
        (report.generation, report.issuer, report.prepared) = (1, Some(1), 0);
    };
    cluster.report_certificate(1, without_key).unwrap();
    cluster.certify(FinishCa).unwrap();
    cluster.certify(ReplaceCa).unwrap();
}

#[test]
fn certificate_commands_need_feature_level_3() {
    for command in [Rotate(node(1)), ReplaceCa] {
        let needed = requirement(&State::new("new"), &Command::Certificate(command));
        assert_eq!(needed.unwrap().level, FeatureLevel::COMMITTED);
    }
}
