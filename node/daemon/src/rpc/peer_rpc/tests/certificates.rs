//! Tests a replacement of the CA on a node that cannot write its certificates.

use std::fs;

use godwit_peers::identity::Certificates;
use godwit_proto::cluster::{CertificateCommand, RaiseLevel};

use super::*;

/// The node's certificates. It must use those with which it would start, and have the key of their CA.
fn stored(one: &TestNode) -> Certificates {
    let (found, ca) = Credentials::load(one.dir.path()).unwrap();
    assert!(found.certificates == *one.node.rotation.certificates.borrow());
    assert!(ca.is_some());
    found.certificates
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_write_of_the_certificates_loses_nothing_and_is_retried() {
    let authority = Authority::generate().unwrap();
    let one = TestNode::alone(&authority).await;
    let (dir, replica, rotation) = (one.dir.path(), &one.node.replica, &one.node.rotation);
    authority.keep(dir, authority.certificate()).unwrap();
    let first = stored(&one);
    let mut joining = join(1, &one.here.address);
    if let Command::Node(NodeCommand::Join { report, .. }) = &mut joining {
        report.certificate = first.digest();
    }
    one.commit(joining).await;
    let raise = RaiseLevel {
        level: FeatureLevel::COMMITTED,
        supporters: vec![id(1)],
    };
    one.commit(Command::RaiseLevel(raise)).await;
    // A host that has yet to join keeps the replacement in its first stage.
    one.commit(one.admission(id(6))).await;

    // A directory in place of the temporary file fails these writes as a full disk does, and spares the Raft log.
    let obstacle = dir.join(format!("{}.partial", Certificates::FILE));
    let awaited = || replica.with_state(|state| state.awaited_by_ca_replacement().len());
    let fail_and_repeat = async |command: Command| {
        let before = stored(&one);
        fs::create_dir(&obstacle).unwrap();
        one.commit(command).await;
        let error = rotation.advance().await.unwrap_err().to_string();
        assert!(error.contains(Certificates::FILE), "{error}");
        assert!(stored(&one) == before);
        let awaited_before = awaited();
        fs::remove_dir(&obstacle).unwrap();
        rotation.advance().await.unwrap();
        assert_eq!(awaited() + 1, awaited_before, "it reports only afterwards");
        stored(&one)
    };
    let prepared = fail_and_repeat(Command::Certificate(CertificateCommand::ReplaceCa)).await;
    assert_eq!(
        (prepared.trusted().len(), prepared.digest()),
        (2, first.digest())
    );
    let removal = replica.with_state(|state| state.removal(id(6), false));
    let switched = fail_and_repeat(removal).await;
    assert_eq!(switched.issuer(), prepared.trusted()[1].as_slice());

    // The daemon's task retries by itself. Each attempt at the last step deletes the old CA's key before it writes.
    fs::create_dir(&obstacle).unwrap();
    one.commit(Command::Certificate(CertificateCommand::FinishCa))
        .await;
    let task = tokio::spawn(rotation.clone().run());
    eventually(async || (!one.has_the_key()).then_some(())).await;
    fs::write(dir.join("authority.key"), b"").unwrap();
    eventually(async || (!one.has_the_key()).then_some(())).await;
    assert!(stored(&one) == switched);
    fs::remove_dir(&obstacle).unwrap();
    let trusted = || rotation.certificates.borrow().trusted().len();
    eventually(async || (trusted() == 1).then_some(())).await;
    assert_eq!(stored(&one).digest(), switched.digest());
    task.abort();
}
