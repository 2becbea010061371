//! The authority of a cluster, which signs the certificates of nodes and clients.

use std::path::Path;
use std::time::{Duration, SystemTime};

use godwit_proto::id::NodeId;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyUsagePurpose, PublicKeyData, SignatureAlgorithm,
};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;

use super::verify::Clients;
use super::{GENERATION_DOMAIN, IdentityError, KeyPair, credentials, name_of};

/// The name of every authority. Clusters differ by the key, not by this name.
const NAME: &str = "godwit cluster authority";
/// How far in the past a client's certificate begins.
const CLOCK_MARGIN: Duration = Duration::from_secs(3600);
/// The size of an uncompressed point of P-256, in bytes.
const POINT_BYTES: usize = 65;

/// The authority of a cluster, with its key.
pub struct Authority {
    certificate: Vec<u8>,
    key: KeyPair,
}

impl Authority {
    /// Creates the authority of a new cluster.
    ///
    /// # Errors
    /// The kernel provides no random bytes.
    pub fn generate() -> Result<Self, IdentityError> {
        let key = KeyPair::generate()?;
        let certificate = params()?.self_signed(key.signing())?.der().to_vec();
        Ok(Self { certificate, key })
    }

    /// Creates the authority from its certificate and its key.
    #[must_use]
    pub fn from_parts(certificate: Vec<u8>, key: KeyPair) -> Self {
        Self { certificate, key }
    }

    /// Creates the authority from its certificate and a PKCS #8 key that a peer sent.
    ///
    /// # Errors
    /// The bytes are not a key, or the key of another authority.
    pub fn from_sent(certificate: &[u8], key: &[u8]) -> Result<Self, IdentityError> {
        let sent = Self::from_parts(certificate.to_vec(), KeyPair::from_der(key)?);
        // A certificate signed with the key must pass verification with the authority's certificate.
        let probe = KeyPair::generate()?;
        let signed = sent.admit(NodeId::from_bytes([0; 16]), probe.public())?;
        let believed = Clients::nodes_or_nobody(certificate)
            .ok()
            .and_then(|clients| {
                let signed = CertificateDer::from(signed);
                clients
                    .verify_client_cert(&signed, &[], UnixTime::now())
                    .ok()
            });
        match believed {
            Some(_) => Ok(sent),
            None => Err(IdentityError::OtherAuthority),
        }
    }

    /// Reads the key of the CA with this `certificate` from `dir`, if it is there. `first` is the certificate of CA 0.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn load(
        dir: &Path,
        first: &[u8],
        certificate: &[u8],
    ) -> Result<Option<Self>, IdentityError> {
        let name = credentials::authority_key_file(first, certificate);
        let key = dir
            .join(&name)
            .exists()
            .then(|| credentials::key(dir, &name));
        Ok(key
            .transpose()?
            .map(|key| Self::from_parts(certificate.to_vec(), key)))
    }

    /// Writes the key next to the identity in `dir`, readable by this user only, and returns when it is
    /// on disk. `first` is the certificate of CA 0.
    ///
    /// # Errors
    /// The key cannot be written.
    pub fn keep(&self, dir: &Path, first: &[u8]) -> Result<(), IdentityError> {
        let name = credentials::authority_key_file(first, &self.certificate);
        credentials::replace(dir, &name, &self.key.to_der())
    }

    /// Its certificate, DER.
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Its key.
    #[must_use]
    pub fn key(&self) -> &KeyPair {
        &self.key
    }

    /// Issues the certificate of `node`, for the key pair of `public_key`. Returns it in DER.
    ///
    /// # Errors
    /// The key is not a point of P-256.
    pub fn admit(&self, node: NodeId, public_key: &[u8]) -> Result<Vec<u8>, IdentityError> {
        self.renew(node, public_key, 0)
    }

    /// As [`Authority::admit`], for a certificate of this `generation`.
    ///
    /// # Errors
    /// The key is not a point of P-256.
    pub fn renew(
        &self,
        node: NodeId,
        public_key: &[u8],
        generation: u32,
    ) -> Result<Vec<u8>, IdentityError> {
        if public_key.len() != POINT_BYTES || public_key[0] != 4 {
            return Err(IdentityError::Token("the public key is malformed"));
        }
        let mut names = vec![name_of(node)];
        names.extend((generation > 0).then(|| format!("g{generation}{GENERATION_DOMAIN}")));
        let mut params = CertificateParams::new(names)?;
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        self.sign(params, &Point(public_key))
    }

    /// Issues a certificate that lets the owner of `key` use the API under `name`, from an hour ago
    /// (clocks differ) until `lifetime` from now. Returns it in DER.
    ///
    /// # Errors
    /// The name is not valid.
    pub(super) fn vouch(
        &self,
        name: String,
        key: &KeyPair,
        lifetime: Duration,
    ) -> Result<Vec<u8>, IdentityError> {
        let mut params = CertificateParams::new([name])?;
        // The certificate is not valid for servers, so that a client cannot pose as a node.
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let now = now.unwrap_or_default();
        params.not_before = epoch + now.saturating_sub(CLOCK_MARGIN);
        params.not_after = epoch + now + lifetime;
        self.sign(params, key.signing())
    }

    fn sign(
        &self,
        mut params: CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<Vec<u8>, IdentityError> {
        params.distinguished_name = DistinguishedName::new();
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let issuer = Issuer::new(self::params()?, self.key.signing());
        let certificate = params.signed_by(key, &issuer)?;
        Ok(certificate.der().to_vec())
    }
}

fn params() -> Result<CertificateParams, IdentityError> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// A public key whose private key is on another machine.
struct Point<'key>(&'key [u8]);

impl PublicKeyData for Point<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_of_the_authority_that_is_known_is_kept() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let (one, other) = (
            Authority::generate().unwrap(),
            Authority::generate().unwrap(),
        );
        let sent = Authority::from_sent(one.certificate(), &one.key().to_der()).unwrap();
        sent.keep(dir.path(), one.certificate()).unwrap();
        let file = dir.path().join("authority.key");
        let mode = std::fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(std::fs::read(&file).unwrap(), one.key().to_der());
        let wrong = Authority::from_sent(one.certificate(), &other.key().to_der());
        assert!(matches!(wrong, Err(IdentityError::OtherAuthority)));
        for garbage in [&b""[..], b"key", &one.key().to_der()[1..]] {
            assert!(Authority::from_sent(one.certificate(), garbage).is_err());
        }
    }
}
