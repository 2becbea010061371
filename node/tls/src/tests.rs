//! Which certificates are accepted.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;

type Change = fn(&mut CertificateParams);

/// As from `openssl req -x509 -subj /CN=a.test -addext subjectAltName=IP:127.0.0.1`.
fn params(change: Change) -> CertificateParams {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "a.test");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    params
}

fn self_signed(change: Change) -> (CertificateDer<'static>, KeyPair) {
    let key = KeyPair::generate().unwrap();
    (params(change).self_signed(&key).unwrap().into(), key)
}

fn verify(trusted: &CertificateDer<'static>, host: &str, own: &CertificateDer<'static>) -> String {
    let verifier = Verifier::new(Some(vec![trusted.clone()]));
    format!(
        "{:?}",
        verifier.verify_chain(host, std::slice::from_ref(own))
    )
}

#[test]
fn a_trusted_self_signed_certificate_needs_only_its_dates_purpose_and_name() {
    let table: [(Change, &str, &str); _] = [
        (|_| {}, "127.0.0.1", "Ok"),
        (|p| p.is_ca = IsCa::ExplicitNoCa, "127.0.0.1", "Ok"),
        (|p| p.subject_alt_names.clear(), "A.test", "Ok"),
        (|p| p.subject_alt_names.clear(), "b.test", "NotValidForName"),
        (|_| {}, "a.test", "NotValidForName"),
        (|_| {}, "127.0.0.2", "NotValidForName"),
        (
            |p| p.not_after = date_time_ymd(2001, 1, 1),
            "127.0.0.1",
            "Expired",
        ),
        (
            |p| p.not_before = date_time_ymd(3001, 1, 1),
            "127.0.0.1",
            "NotValidYet",
        ),
        (
            |p| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
            "127.0.0.1",
            "Ok",
        ),
        (
            |p| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
            "127.0.0.1",
            "InvalidPurpose",
        ),
    ];
    for (row, (change, host, expected)) in table.into_iter().enumerate() {
        let (certificate, _) = self_signed(change);
        let result = verify(&certificate, host, &certificate);
        assert!(result.contains(expected), "row {row}: {result}");
    }
}

#[test]
fn any_other_certificate_follows_the_web_pki_rules() {
    let (ca, key) = self_signed(|_| {});
    let issuer = Issuer::new(params(|_| {}), key);
    let issued = |change: Change| {
        let own = params(change).signed_by(&KeyPair::generate().unwrap(), &issuer);
        CertificateDer::from(own.unwrap())
    };
    let leaf = issued(|p| p.is_ca = IsCa::NoCa);
    assert_eq!(verify(&ca, "127.0.0.1", &leaf), "Ok(())");
    let without_names = issued(|p| (p.is_ca, p.subject_alt_names) = (IsCa::NoCa, Vec::new()));
    for (own, host) in [
        (leaf, "127.0.0.2"),
        (without_names, "a.test"),
        (issued(|_| {}), "127.0.0.1"),
        (self_signed(|_| {}).0, "127.0.0.1"),
        (self_signed(|p| p.is_ca = IsCa::NoCa).0, "127.0.0.1"),
    ] {
        assert!(verify(&ca, host, &own).starts_with("Err"), "{host}");
    }
}

#[test]
fn an_https_server_must_have_the_key_of_the_trusted_certificate() {
    let (certificate, key) = self_signed(|_| {});
    for (key, expected) in [(key, Some(204)), (KeyPair::generate().unwrap(), None)] {
        let provider = Arc::new(crate::crypto_provider());
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let key = provider.key_provider.load_private_key(key).unwrap();
        let pair = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.clone()], key));
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(pair));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://{}/", listener.local_addr().unwrap());
        let server = std::thread::spawn(move || {
            let connection = ServerConnection::new(Arc::new(config)).unwrap();
            let mut stream = BufReader::new(StreamOwned::new(connection, listener.accept()?.0));
            while stream.read_line(&mut String::new())? > 2 {}
            stream.get_mut().write_all(b"HTTP/1.1 204 X\r\n\r\n")
        });
        let config = ureq::Agent::config_builder().proxy(None).build();
        let agent = http_agent(config, Verifier::new(Some(vec![certificate.clone()])));
        let response = agent.get(url).call().ok();
        assert_eq!(response.map(|found| found.status().as_u16()), expected);
        assert_eq!(server.join().unwrap().is_ok(), expected.is_some());
    }
}

#[test]
fn the_expiry_of_a_certificate_is_read() {
    let (certificate, _) = self_signed(|p| p.not_after = date_time_ymd(2030, 1, 1));
    assert_eq!(expiry(&certificate).unwrap().as_secs(), 1_893_456_000);
}
