//! The certificate that browsers see: the operator's own, or a self-signed one.

use std::fs::{DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use data_encoding::BASE64;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::encoding;
use godwit_tls::crypto_provider;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair};
use ring::digest::{SHA256, digest};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;

use super::invalid;
use super::session::lock;

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
const MAX_FILE_BYTES: u64 = 1 << 20;
const SELF_SIGNED: &str = "self-signed.pem";

#[derive(Debug)]
pub(super) struct Certificate {
    chain: PathBuf,
    key: PathBuf,
    current: Mutex<Arc<CertifiedKey>>,
    /// The SHA-256 of the files when they were last parsed, or the reason why they could not be read.
    seen: Mutex<Result<Vec<u8>, String>>,
}

impl Certificate {
    pub(super) fn load(chain: &Path, key: &Path) -> Result<Self, CodedError> {
        let texts = [read_text(chain)?, read_text(key)?];
        Ok(Self {
            chain: chain.into(),
            key: key.into(),
            current: Mutex::new(Arc::new(parse(chain, key, &texts)?)),
            seen: Mutex::new(Ok(sha256(&texts))),
        })
    }

    /// The certificate in `directory`. It is created once, so that a browser's exception for it stays valid.
    pub(super) fn self_signed(directory: &Path, names: Vec<String>) -> Result<Self, CodedError> {
        let path = directory.join(SELF_SIGNED);
        if !path.exists() {
            let stored = generate(names).map_err(io::Error::other).and_then(|text| {
                DirBuilder::new()
                    .recursive(true)
                    .mode(0o700)
                    .create(directory)?;
                let mut file = tempfile::NamedTempFile::new_in(directory)?;
                file.write_all(text.as_bytes())?;
                file.as_file().sync_all()?;
                file.persist(&path)?;
                Ok(())
            });
            stored.map_err(|error| {
                let text = format!("cannot create {}: {error}", path.display());
                CodedError::new(ErrorCode::Other, text).with_fix("check the data directory")
            })?;
        }
        Self::load(&path, &path)
            .map_err(|error| error.with_fix("delete the file, and the node creates a new one"))
    }

    pub(super) fn into_tls(self: Arc<Self>) -> ServerConfig {
        let mut config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
            // By default, nginx before 1.23.4 does not offer TLS 1.3 to an upstream server.
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
            .expect("ring supports both versions")
            .with_no_client_auth()
            .with_cert_resolver(self);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        config
    }

    pub(super) fn der(&self) -> Vec<u8> {
        lock(&self.current).cert[0].to_vec()
    }

    /// The SHA-256, as browsers show it.
    pub(super) fn fingerprint(&self) -> String {
        let sum = digest(&SHA256, &lock(&self.current).cert[0]);
        Vec::from_iter(sum.as_ref().iter().map(|byte| format!("{byte:02X}"))).join(":")
    }

    pub(super) async fn reload_until(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        while tokio::time::timeout(RELOAD_INTERVAL, stop.changed())
            .await
            .is_err()
        {
            let certificate = self.clone();
            // A panic there has been printed, and leaves the certificate as it is.
            let _ = tokio::task::spawn_blocking(move || certificate.reload()).await;
        }
    }

    /// Uses the files if they have changed and are valid. A renewal replaces one after the other.
    pub(super) fn reload(&self) {
        let texts = read_text(&self.chain).and_then(|chain| Ok([chain, read_text(&self.key)?]));
        let now = texts.as_ref().map(sha256).map_err(ToString::to_string);
        let before = std::mem::replace(&mut *lock(&self.seen), now.clone());
        if before == now {
            return;
        }
        match texts.and_then(|texts| parse(&self.chain, &self.key, &texts)) {
            Ok(renewed) => {
                *lock(&self.current) = Arc::new(renewed);
                tracing::info!(sha256 = %self.fingerprint(), "reloaded the dashboard's certificate");
            }
            Err(error) => tracing::warn!(%error, "the dashboard keeps its previous certificate"),
        }
    }
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(lock(&self.current).clone())
    }
}

pub(super) fn read_text(path: &Path) -> Result<String, CodedError> {
    let unreadable = |error: &dyn std::fmt::Display, fix: &str| {
        invalid(format!("cannot read {}: {error}", path.display()), fix)
    };
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes));
    read.map_err(|error| unreadable(&error, "check the path and its permissions"))?;
    let fix = "use a text file; `openssl` converts DER and PKCS#12 to PEM";
    let text = encoding::decode(&bytes).map_err(|error| unreadable(&error, fix))?;
    Ok(text.into_owned())
}

/// At least one certificate.
pub(super) fn parse_chain(
    path: &Path,
    text: &str,
) -> Result<Vec<CertificateDer<'static>>, CodedError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    chain.ok().filter(|chain| !chain.is_empty()).ok_or_else(|| {
        let text = format!("{} has no valid certificate", path.display());
        invalid(text, "use a PEM file with `BEGIN CERTIFICATE`")
    })
}

fn parse(
    chain: &Path,
    key: &Path,
    [chain_text, key_text]: &[String; 2],
) -> Result<CertifiedKey, CodedError> {
    let certificates = parse_chain(chain, chain_text)?;
    let (chain, key) = (chain.display(), key.display());
    if key_text.contains("BEGIN ENCRYPTED") || key_text.contains("4,ENCRYPTED") {
        return Err(invalid(
            format!("the key in {key} has a passphrase"),
            "remove it with `openssl pkey -in FILE -out NEW`",
        ));
    }
    let private = PrivateKeyDer::from_pem_slice(key_text.as_bytes()).map_err(|_| {
        invalid(
            format!("{key} has no valid private key"),
            "use a PEM file with a PKCS#8, PKCS#1 or SEC1 key",
        )
    })?;
    CertifiedKey::from_der(certificates, private, &crypto_provider()).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => invalid(
            format!("the key in {key} does not belong to the first certificate in {chain}"),
            "put the server's certificate first, followed by its issuers",
        ),
        error => invalid(
            format!("cannot use {chain} with {key}: {error}"),
            "use an X.509 v3 certificate with an RSA (2048 to 4096 bits), P-256 or P-384 key",
        ),
    })
}

/// A certificate and its key. The first name is the node's.
pub(super) fn generate(names: Vec<String>) -> Result<String, rcgen::Error> {
    let title = format!("Godwit node {}", names.first().map_or("", String::as_str));
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, title);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?;
    Ok(pem("CERTIFICATE", certificate.der()) + &pem("PRIVATE KEY", &key.serialize_der()))
}

fn pem(label: &str, der: &[u8]) -> String {
    let lines: Vec<_> = der.chunks(48).map(|line| BASE64.encode(line)).collect();
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        lines.join("\n")
    )
}

fn sha256(texts: &[String; 2]) -> Vec<u8> {
    digest(&SHA256, texts.concat().as_bytes()).as_ref().to_vec()
}
