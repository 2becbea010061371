//! Decides what a node does next about its certificates (`docs/spec/certificates.md`). Each step follows from the log and
//! the node's files alone, so a node continues after a crash at any point.

use godwit_control_plane::state::State;
use godwit_peers::identity::Certificates;
use godwit_proto::cluster::{CertificateReport, FeatureLevel};
use godwit_proto::id::{NodeId, Timestamp};

/// The age at which a certificate is renewed: 30 days.
const MAX_AGE_MS: u64 = 30 * 86_400_000;

/// What a node knows besides the cluster state.
pub(super) struct Facts<'a> {
    pub(super) me: NodeId,
    /// The certificate of CA 0.
    pub(super) first_ca: &'a [u8],
    pub(super) own: &'a Certificates,
    /// Whether it is a voter and lacks the key of the newest CA that it trusts.
    pub(super) awaits_key: bool,
    pub(super) is_leader: bool,
    pub(super) now: Timestamp,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Trust these CAs, oldest first.
    Trust(Vec<Vec<u8>>),
    Report(CertificateReport),
    /// Create the CA with this number.
    CreateCa(u32),
    /// Let the CA with this number issue certificates.
    SwitchCa(u32),
    /// Get a new certificate from this CA.
    Renew(Vec<u8>),
}

pub(super) fn next(state: &State, facts: &Facts<'_>) -> Option<Step> {
    if state.feature_level() < FeatureLevel::COMMITTED {
        return None;
    }
    let record = state.node(facts.me)?.current_certificate();
    let (ca, own) = (&state.settings().ca, facts.own);
    let mut known = vec![(
        ca.number,
        ca.certificate.as_deref().unwrap_or(facts.first_ca),
    )];
    let replacement = ca.replacement.as_ref();
    known.extend(replacement.and_then(|new| Some((new.number, new.certificate.as_deref()?))));
    let issuer = known.iter().find(|(_, known)| *known == own.issuer());

    let mut trusted: Vec<_> = known.iter().map(|(_, known)| known.to_vec()).collect();
    trusted.extend(issuer.is_none().then(|| own.issuer().to_vec()));
    if trusted != own.trusted() {
        return Some(Step::Trust(trusted));
    }

    let newest = known.last().filter(|_| !facts.awaits_key);
    let report = CertificateReport {
        generation: own.generation(),
        digest: own.digest(),
        api_digest: own.api_digest(),
        issuer: issuer.map(|(number, _)| *number),
        prepared: newest.map_or(ca.number, |(number, _)| *number),
    };
    // Before any renewal, because a voter issues only the generation after the recorded one.
    if report != record.report {
        return Some(Step::Report(report));
    }

    if let Some(new) = replacement.filter(|new| facts.is_leader && !new.is_issuing) {
        if new.certificate.is_none() {
            return Some(Step::CreateCa(new.number));
        }
        if state.awaited_by_ca_replacement().is_empty() {
            return Some(Step::SwitchCa(new.number));
        }
    }

    let wanted = ca.issuer().unwrap_or(facts.first_ca);
    // The log has the leader's time, by which a node whose clock is far ahead would renew without end.
    let now_ms = facts.now.as_millis();
    let renewed_ms = own.renewed_ms().filter(|at| *at <= now_ms);
    let age_ms = now_ms.saturating_sub(renewed_ms.unwrap_or(record.renewed.as_millis()));
    let is_due = record.is_requested || age_ms >= MAX_AGE_MS || own.issuer() != wanted;
    is_due.then(|| Step::Renew(wanted.to_vec()))
}

#[cfg(test)]
mod tests {
    use godwit_peers::identity::{Authority, Credentials, KeyPair};
    use godwit_proto::cluster::{CertificateCommand, Command, RaiseLevel};

    use super::*;
    use crate::fixtures::{apply, empty_cluster, join};

    #[test]
    fn a_node_renews_after_30_days_at_level_3_and_reports_only_what_it_has_stored() {
        let mut report = empty_cluster().node(1);
        let [ca, new_ca] = [(); 2].map(|()| Authority::generate().unwrap());
        let me = report.id;
        let first = Credentials::first(me, &ca).unwrap();
        (report.certificate, report.pools, report.networks) = (first.fingerprint(), vec![], vec![]);
        let mut state = State::new("test");
        apply(&mut state, join(report, false));
        let step = |state: &State, own: &Certificates, now_ms: u64, awaits_key: bool| {
            let facts = Facts {
                me,
                first_ca: ca.certificate(),
                own,
                awaits_key,
                is_leader: true,
                now: Timestamp::from_millis(now_ms),
            };
            next(state, &facts)
        };
        let own = &first.certificates;
        assert_eq!(step(&state, own, MAX_AGE_MS, false), None);
        let raise = RaiseLevel {
            level: FeatureLevel::COMMITTED,
            supporters: vec![me],
        };
        apply(&mut state, Command::RaiseLevel(raise));
        assert_eq!(step(&state, own, MAX_AGE_MS - 1, false), None);
        let renew = Step::Renew(ca.certificate().to_vec());
        assert_eq!(step(&state, own, MAX_AGE_MS, false), Some(renew));

        let key = KeyPair::generate().unwrap();
        let certificate = ca.renew(me, key.public(), 1).unwrap();
        let own = &own
            .renewed(me, ca.certificate(), &certificate, &key)
            .unwrap();
        let Some(Step::Report(report)) = step(&state, own, MAX_AGE_MS, false) else {
            panic!("a stored certificate is reported first");
        };
        let reported = CertificateCommand::Report(me, report);
        apply(&mut state, Command::Certificate(reported));
        // The leader's clock is decades behind this node's.
        let now_ms = crate::host::clock::now_millis().as_millis();
        assert_eq!(step(&state, own, now_ms, false), None);
        assert!(matches!(
            step(&state, own, now_ms + MAX_AGE_MS, false),
            Some(Step::Renew(_))
        ));
        for command in [
            CertificateCommand::ReplaceCa,
            CertificateCommand::AddCa(1, new_ca.certificate().to_vec()),
        ] {
            apply(&mut state, Command::Certificate(command));
        }
        let Some(Step::Trust(both)) = step(&state, own, 0, false) else {
            panic!("the new CA is stored first");
        };
        let own = &own.trusting(both).unwrap();
        assert_eq!(step(&state, own, 0, true), None);
        let prepared = CertificateReport {
            prepared: 1,
            ..report
        };
        assert_eq!(step(&state, own, 0, false), Some(Step::Report(prepared)));
    }
}
