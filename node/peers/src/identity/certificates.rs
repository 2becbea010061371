//! The certificates that a node presents and trusts now. They change with rotations and replacements of the CA.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use godwit_proto::id::NodeId;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};

use super::verify::{self, VerifyError};
use super::{Authority, IdentityError, KeyPair, credentials, sha256};

/// A node's certificates and keys, and the CAs that it trusts. One file holds them all, so that they change atomically.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificates {
    /// The certificates of the CAs, DER, oldest first.
    trusted: Vec<Vec<u8>>,
    /// What other nodes are shown.
    peer: Pair,
    /// What API clients are shown: the first certificate from each CA, because clients pin it.
    api: Vec<Pair>,
    /// When the node last renewed its certificate, by its own clock, in milliseconds since 1970.
    renewed_ms: Option<u64>,
}

/// A certificate, its CA's certificate and its key, in DER.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Pair {
    certificate: Vec<u8>,
    issuer: Vec<u8>,
    key: Vec<u8>,
}

impl Pair {
    fn chain(&self) -> Vec<CertificateDer<'static>> {
        vec![self.certificate.clone().into(), self.issuer.clone().into()]
    }

    fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key.clone()).into()
    }

    /// Fails if the key is not the certificate's.
    fn certified(&self) -> Result<CertifiedKey, rustls::Error> {
        CertifiedKey::from_der(self.chain(), self.private_key(), &verify::provider())
    }
}

impl Certificates {
    /// The file in the identity directory. A node that has only its first certificate, from CA 0, has none.
    pub const FILE: &str = "certificates.json";

    pub(super) fn first(issuer: &[u8], certificate: &[u8], key: &KeyPair) -> Self {
        let pair = Pair {
            certificate: certificate.to_vec(),
            issuer: issuer.to_vec(),
            key: key.to_der(),
        };
        Self {
            trusted: vec![issuer.to_vec()],
            api: vec![pair.clone()],
            peer: pair,
            renewed_ms: None,
        }
    }

    pub(super) fn load(dir: &Path) -> Result<Option<Self>, IdentityError> {
        let path = dir.join(Self::FILE);
        if !path.exists() {
            return Ok(None);
        }
        let parsed = serde_json::from_slice(&credentials::read(dir, Self::FILE)?);
        parsed.map(Some).map_err(|error| IdentityError::Damaged {
            path,
            what: error.to_string(),
        })
    }

    /// Replaces the file in `dir`, completely or not at all, and returns when it is on disk.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        let text = serde_json::to_vec(self).expect("lists of numbers are JSON");
        credentials::replace(dir, Self::FILE, &text)
    }

    /// The certificates of the trusted CAs, oldest first.
    #[must_use]
    pub fn trusted(&self) -> &[Vec<u8>] {
        &self.trusted
    }

    /// The certificate of the CA that issued the node's certificate.
    #[must_use]
    pub fn issuer(&self) -> &[u8] {
        &self.peer.issuer
    }

    /// How often the node's certificate was renewed.
    #[must_use]
    pub fn generation(&self) -> u32 {
        verify::generation_in(&self.peer.certificate.as_slice().into())
    }

    /// When the node last renewed its certificate, by its own clock, in milliseconds since 1970.
    #[must_use]
    pub const fn renewed_ms(&self) -> Option<u64> {
        self.renewed_ms
    }

    /// The SHA-256 of the certificate that other nodes are shown.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        sha256(&self.peer.certificate)
    }

    /// The SHA-256 of the certificate that API clients of [`Certificates::issuer`] are shown.
    #[must_use]
    pub fn api_digest(&self) -> [u8; 32] {
        let pair = self.api.iter().find(|pair| pair.issuer == self.peer.issuer);
        sha256(&pair.unwrap_or(&self.peer).certificate)
    }

    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.peer.chain()
    }

    pub(crate) fn private_key(&self) -> PrivateKeyDer<'static> {
        self.peer.private_key()
    }

    /// The same certificates with other trusted CAs, oldest first. The node's own issuer always stays trusted.
    ///
    /// # Errors
    /// One of them is not a CA certificate.
    pub fn trusting(&self, mut trusted: Vec<Vec<u8>>) -> Result<Self, IdentityError> {
        if !trusted.contains(&self.peer.issuer) {
            trusted.push(self.peer.issuer.clone());
        }
        verify::roots_of(&trusted).map_err(|_| IdentityError::Issued)?;
        let mut api = self.api.clone();
        api.retain(|pair| trusted.contains(&pair.issuer));
        Ok(Self {
            trusted,
            api,
            ..self.clone()
        })
    }

    /// The same with a `certificate` that a peer sent.
    ///
    /// # Errors
    /// It is not the next certificate of `node` for `key`, or not from the trusted CA `issuer`.
    pub fn renewed(
        &self,
        node: NodeId,
        issuer: &[u8],
        certificate: &[u8],
        key: &KeyPair,
    ) -> Result<Self, IdentityError> {
        let peer = Self::first(issuer, certificate, key).peer;
        let sent = CertificateDer::from(certificate);
        let is_right = verify::issuer_of(&sent, &self.trusted) == Some(issuer)
            && verify::node_in(&sent) == Some(node)
            && Some(verify::generation_in(&sent)) == self.generation().checked_add(1)
            && peer.certified().is_ok();
        if !is_right {
            return Err(IdentityError::Issued);
        }
        let (trusted, mut api) = (self.trusted.clone(), self.api.clone());
        if api.iter().all(|pair| pair.issuer != issuer) {
            api.push(peer.clone());
        }
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let renewed_ms = u64::try_from(now.unwrap_or_default().as_millis()).ok();
        Ok(Self {
            trusted,
            peer,
            api,
            renewed_ms,
        })
    }

    /// The same with a new certificate of any `generation`. `ca` must be [`Certificates::issuer`].
    ///
    /// # Errors
    /// The kernel provides no random bytes.
    pub fn reissued(
        &self,
        node: NodeId,
        ca: &Authority,
        generation: u32,
    ) -> Result<Self, IdentityError> {
        let key = KeyPair::generate()?;
        let certificate = ca.renew(node, key.public(), generation)?;
        Ok(Self {
            peer: Self::first(ca.certificate(), &certificate, &key).peer,
            ..self.clone()
        })
    }

    /// Chooses the API's certificate: that of the CA which the client names, or else that of the oldest CA.
    ///
    /// # Errors
    /// A key does not belong to its certificate.
    pub fn api_resolver(&self) -> Result<Arc<dyn ResolvesServerCert>, VerifyError> {
        let mut by_protocol = Vec::new();
        for pair in &self.api {
            let protocol = verify::ca_protocol(&sha256(&pair.issuer));
            by_protocol.push((protocol, Arc::new(pair.certified()?)));
        }
        Ok(Arc::new(ApiResolver(by_protocol)))
    }
}

#[derive(Debug)]
struct ApiResolver(Vec<(Vec<u8>, Arc<CertifiedKey>)>);

impl ResolvesServerCert for ApiResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut offered = hello.alpn().into_iter().flatten();
        let named = offered.find_map(|name| self.0.iter().find(|(protocol, _)| protocol == name));
        named.or(self.0.first()).map(|(_, key)| key.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::identity::{Credentials, forget_authority_keys};

    const NODE: NodeId = NodeId::from_bytes([1; 16]);

    fn renew(own: &Certificates, ca: &Authority) -> Result<Certificates, IdentityError> {
        let key = KeyPair::generate().unwrap();
        let certificate = ca.renew(NODE, key.public(), own.generation() + 1).unwrap();
        own.renewed(NODE, ca.certificate(), &certificate, &key)
    }

    #[test]
    fn a_node_starts_after_each_step_of_a_replacement_with_its_cluster_id_and_the_right_ca_key() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let [old, new] = [(); 2].map(|()| Authority::generate().unwrap());
        let first = Credentials::first(NODE, &old).unwrap();
        first.save(dir, Some(&old)).unwrap();
        let file = dir.join(Certificates::FILE);
        assert!(!file.exists());
        let starts_with = |expected: &Certificates| {
            // What a power cut leaves of the next write.
            fs::write(file.with_added_extension("partial"), b"{\"tru").unwrap();
            let (found, ca) = Credentials::load(dir).unwrap();
            assert!(found.certificates == *expected);
            assert_eq!(found.cluster(), first.cluster());
            assert_eq!(found.fingerprint(), first.fingerprint());
            assert_eq!(ca.unwrap().certificate(), expected.issuer());
        };
        let rotated = renew(&first.certificates, &old).unwrap();
        rotated.save(dir).unwrap();
        assert_eq!(
            fs::metadata(&file).unwrap().permissions().mode() & 0o777,
            0o600
        );
        starts_with(&rotated);
        assert_eq!(
            (rotated.generation(), rotated.api_digest()),
            (1, first.fingerprint())
        );

        new.keep(dir, old.certificate()).unwrap();
        starts_with(&rotated);
        let cas = [&old, &new].map(|ca| ca.certificate().to_vec());
        let prepared = rotated.trusting(cas.to_vec()).unwrap();
        let switched = renew(&prepared, &new).unwrap();
        for step in [&prepared, &switched] {
            step.save(dir).unwrap();
            starts_with(step);
        }
        forget_authority_keys(dir, old.certificate(), &cas[1..]).unwrap();
        assert!(!dir.join("authority.key").exists());
        starts_with(&switched);
        let finished = switched.trusting(cas[1..].to_vec()).unwrap();
        finished.save(dir).unwrap();
        starts_with(&finished);
        assert!(finished.api == [finished.peer.clone()]);
    }

    #[test]
    fn a_node_stores_only_its_own_next_certificate_from_a_trusted_ca() {
        let [ca, other] = [(); 2].map(|()| Authority::generate().unwrap());
        let own = Credentials::first(NODE, &ca).unwrap().certificates;
        assert!(renew(&own, &other).is_err());
        let [key, other_key] = [(); 2].map(|()| KeyPair::generate().unwrap());
        for wrong in [
            ca.renew(NodeId::from_bytes([2; 16]), key.public(), 1),
            ca.renew(NODE, other_key.public(), 1),
            ca.renew(NODE, key.public(), 0),
            ca.renew(NODE, key.public(), 2),
            other.renew(NODE, key.public(), 1),
            Ok(b"certificate".to_vec()),
        ] {
            assert!(
                own.renewed(NODE, ca.certificate(), &wrong.unwrap(), &key)
                    .is_err()
            );
        }
        assert!(own.trusting(vec![b"certificate".to_vec()]).is_err());
        assert!(own.trusting(Vec::new()).unwrap() == own);
    }
}
