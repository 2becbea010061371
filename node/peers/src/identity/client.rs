//! The identity of a client that uses the API over TLS: its certificate, its key and the
//! authority's certificate, in one PEM file.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use data_encoding::BASE64;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::version::TLS13;

use super::credentials::sha256;
use super::verify::{AnyNode, Clients, VerifyError, ca_protocol, provider};
use super::{Authority, CLIENT_DOMAIN, IDENTITY_NAME, IdentityError, KeyPair, KnownNodes};
use godwit_system::encoding;

/// The size limit of such a file, in bytes.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// The longest name of a client.
const MAX_NAME_BYTES: usize = 63;
/// The length of a line in PEM (RFC 7468, section 2).
const LINE: usize = 64;
/// Marks an identity whose client pins nodes. PEM readers skip text before the first block. Identities of older versions
/// lack it, because they may be in use behind a load balancer.
const PIN_NODES: &str = "# godwit: pin nodes";

/// A client's identity, and the authority that it trusts.
pub struct ClientIdentity {
    /// Its certificate, DER.
    certificate: Vec<u8>,
    /// The authority's, DER.
    authority: Vec<u8>,
    /// Its private key, PKCS #8.
    key: Vec<u8>,
    pins_nodes: bool,
}

impl ClientIdentity {
    /// Creates an identity that is valid for `lifetime`.
    ///
    /// # Errors
    /// The name is not valid, or the kernel provides no random bytes.
    pub fn issue(
        authority: &Authority,
        name: &str,
        lifetime: Duration,
    ) -> Result<Self, IdentityError> {
        if !is_name(name) {
            return Err(IdentityError::ClientName(name.into()));
        }
        Self::named(authority, format!("{name}{CLIENT_DOMAIN}"), lifetime)
    }

    /// Creates a certificate that has no rights until its [fingerprint](ClientIdentity::fingerprint) is registered.
    ///
    /// # Errors
    /// The kernel provides no random bytes.
    pub fn issue_for_identity(
        authority: &Authority,
        lifetime: Duration,
    ) -> Result<Self, IdentityError> {
        Self::named(authority, IDENTITY_NAME.into(), lifetime)
    }

    /// The SHA-256 of the certificate.
    #[must_use]
    pub fn fingerprint(&self) -> [u8; 32] {
        sha256(&self.certificate)
    }

    fn named(
        authority: &Authority,
        name: String,
        lifetime: Duration,
    ) -> Result<Self, IdentityError> {
        let key = KeyPair::generate()?;
        Ok(Self {
            certificate: authority.vouch(name, &key, lifetime)?,
            authority: authority.certificate().to_vec(),
            key: key.to_der(),
            pins_nodes: true,
        })
    }

    /// Sets whether the client [pins nodes](KnownNodes).
    #[must_use]
    pub fn with_pinning(self, pins_nodes: bool) -> Self {
        Self { pins_nodes, ..self }
    }

    /// Returns the identity as PEM: the client's certificate first, then the authority's, then the
    /// key.
    #[must_use]
    pub fn to_pem(&self) -> String {
        let blocks = [
            ("CERTIFICATE", &self.certificate),
            ("CERTIFICATE", &self.authority),
            ("PRIVATE KEY", &self.key),
        ];
        let mut text = match self.pins_nodes {
            true => format!("{PIN_NODES}\n"),
            false => String::new(),
        };
        for (label, bytes) in blocks {
            text.push_str(&format!("-----BEGIN {label}-----\n"));
            let base64 = BASE64.encode(bytes);
            let mut rest = base64.as_str();
            while !rest.is_empty() {
                let (line, after) = rest.split_at(rest.len().min(LINE));
                text.push_str(line);
                text.push('\n');
                rest = after;
            }
            text.push_str(&format!("-----END {label}-----\n"));
        }
        text
    }

    /// Writes the identity to a new file that only this user can read.
    ///
    /// # Errors
    /// The file exists already, or cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), IdentityError> {
        let mut options = OpenOptions::new();
        let file = options.write(true).create_new(true).mode(0o600).open(path);
        let written = file.and_then(|mut file| {
            file.write_all(self.to_pem().as_bytes())?;
            file.sync_all()
        });
        written.map_err(|source| IdentityError::File {
            path: path.into(),
            source,
        })
    }

    /// Reads an identity from a file.
    ///
    /// # Errors
    /// The file cannot be read, or is not a client's identity.
    pub fn load(path: &Path) -> Result<Self, IdentityError> {
        let failed = |source| IdentityError::File {
            path: path.into(),
            source,
        };
        if fs::metadata(path).map_err(failed)?.len() > MAX_FILE_BYTES {
            return Err(IdentityError::Client(
                "invalid client identity file: too large",
            ));
        }
        Self::from_pem(&fs::read(path).map_err(failed)?)
    }

    /// Reads an identity from PEM.
    ///
    /// # Errors
    /// The text is not a client's identity.
    pub fn from_pem(pem: &[u8]) -> Result<Self, IdentityError> {
        let wrong = IdentityError::Client;
        let text = encoding::decode(pem)
            .map_err(|_| wrong("invalid client identity file: not a text file"))?;
        // As it is in a file of which it was a part, such as one in YAML.
        let lines: Vec<_> = text.lines().map(str::trim).collect();
        let pem = lines.join("\n").into_bytes();
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
        let certificates =
            certificates.map_err(|_| wrong("the client identity file is corrupt"))?;
        let key = PrivatePkcs8KeyDer::from_pem_slice(&pem)
            .map_err(|_| wrong("the client identity file contains no private key"))?;
        let [certificate, authority] = certificates.as_slice() else {
            return Err(wrong(
                "the client identity file must contain two certificates: the client certificate and the CA certificate",
            ));
        };
        Ok(Self {
            certificate: certificate.to_vec(),
            authority: authority.to_vec(),
            key: key.secret_pkcs8_der().to_vec(),
            pins_nodes: lines.contains(&PIN_NODES),
        })
    }

    /// Checks that a node would accept the identity now, by the clock of this machine.
    ///
    /// # Errors
    /// The identity has expired, is not valid yet, is not signed by its authority, or is a node's.
    pub fn check(&self) -> Result<(), VerifyError> {
        self.check_after(Duration::ZERO)
    }

    /// The same for a time that is so much later.
    ///
    /// # Errors
    /// As [`ClientIdentity::check`].
    pub fn check_after(&self, later: Duration) -> Result<(), VerifyError> {
        let clients = Clients::of_the_api(&self.authority)?;
        let certificate = CertificateDer::from(self.certificate.clone());
        let then = Duration::from_secs(UnixTime::now().as_secs()) + later;
        clients.verify_client_cert(&certificate, &[], UnixTime::since_unix_epoch(then))?;
        Ok(())
    }

    /// Returns the TLS configuration for calls to any node of the cluster.
    ///
    /// # Errors
    /// The certificate and the key do not belong together.
    pub fn to_tls(&self) -> Result<rustls::ClientConfig, VerifyError> {
        self.tls(None)
    }

    /// Returns the TLS configuration for one address. It checks `known` if this identity pins nodes.
    ///
    /// # Errors
    /// As [`ClientIdentity::to_tls`].
    pub fn to_pinned_tls(&self, known: KnownNodes) -> Result<rustls::ClientConfig, VerifyError> {
        self.tls(self.pins_nodes.then_some(known))
    }

    fn tls(&self, known: Option<KnownNodes>) -> Result<rustls::ClientConfig, VerifyError> {
        let verifier = AnyNode::pinned(sha256(&self.authority), known);
        let chain = vec![CertificateDer::from(self.certificate.clone())];
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.key.clone()));
        let mut tls = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(std::sync::Arc::new(verifier))
            .with_client_auth_cert(chain, key)?;
        tls.alpn_protocols = vec![b"http/1.1".to_vec(), ca_protocol(&sha256(&self.authority))];
        // A resumed session would not check the certificates.
        tls.resumption = rustls::client::Resumption::disabled();
        Ok(tls)
    }
}

impl ClientIdentity {
    /// Credentials of a node with this client's certificate: tests see with them that nodes reject it.
    ///
    /// # Panics
    /// The client's key is damaged.
    #[must_use]
    pub fn pose_as(&self, node: godwit_proto::id::NodeId) -> super::Credentials {
        let joined = godwit_proto::peer::Joined {
            node,
            authority: self.authority.clone(),
            certificate: self.certificate.clone(),
            peers: Vec::new(),
            witness: false,
            issuer: None,
        };
        let key = KeyPair::from_der(&self.key).expect("it was a key");
        super::Credentials::joined(joined, key)
    }
}

/// Whether a client can have this name. It must be a DNS label, so that it cannot contain a second
/// name in the certificate.
fn is_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = name.as_bytes();
    let ends = [bytes.first(), bytes.last()];
    name.len() <= MAX_NAME_BYTES
        && ends.iter().all(|end| end.is_some_and(|byte| plain(*byte)))
        && bytes.iter().all(|byte| plain(*byte) || *byte == b'-')
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn an_identity_is_read_as_it_was_written_and_is_for_its_user_alone() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("eve.pem");
        let authority = Authority::generate().unwrap();
        let identity = ClientIdentity::issue(&authority, "eve", DAY).unwrap();
        identity.save(&path).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let read = ClientIdentity::load(&path).unwrap();
        assert_eq!(read.to_pem(), identity.to_pem());
        read.check().unwrap();
        read.to_tls().unwrap();
        // An existing file is not overwritten.
        assert!(identity.save(&path).is_err());
        let pem = identity.to_pem();
        for cut in [0, 10, pem.len() / 2, pem.len() - 30] {
            assert!(ClientIdentity::from_pem(&pem.as_bytes()[..cut]).is_err());
        }
    }

    #[test]
    fn an_identity_is_read_as_editors_and_shells_save_it() {
        let authority = Authority::generate().unwrap();
        let pem = ClientIdentity::issue(&authority, "eve", DAY)
            .unwrap()
            .to_pem();
        let windows = format!("\u{feff}{}", pem.replace('\n', "\r\n"));
        let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let indented = format!("\n{}\n", pem.replace('\n', " \n  "));
        for saved in [windows.into_bytes(), utf16, indented.into_bytes()] {
            assert_eq!(ClientIdentity::from_pem(&saved).unwrap().to_pem(), pem);
        }
    }

    #[test]
    fn what_has_expired_is_told_before_anybody_is_asked() {
        let authority = Authority::generate().unwrap();
        let expired = ClientIdentity::issue(&authority, "eve", Duration::ZERO).unwrap();
        let error = expired.check_after(Duration::from_secs(2)).unwrap_err();
        let error = std::error::Error::source(&error).unwrap().to_string();
        assert!(error.contains("expired"), "{error}");
    }

    #[test]
    fn a_name_cannot_be_that_of_a_node() {
        let authority = Authority::generate().unwrap();
        let long = "x".repeat(64);
        for name in ["", "-a", "a-", "A", "a.b", "a.node.godwit", "é", "*", &long] {
            let refused = ClientIdentity::issue(&authority, name, DAY);
            assert!(
                matches!(refused, Err(IdentityError::ClientName(_))),
                "{name}"
            );
        }
    }
}
