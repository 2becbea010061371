//! The files that make this machine a node.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use godwit_proto::id::{ClusterId, NodeId};
use godwit_proto::peer::Peer;
use ring::hmac;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::{Authority, Certificates, IdentityError};

const AUTHORITY: &str = "authority.der";
const AUTHORITY_KEY: &str = "authority.key";
const CERTIFICATE: &str = "node.der";
const KEY: &str = "node.key";
/// The node's id, and the nodes that it knew when it joined.
const NODE: &str = "node.json";

/// A private key: ECDSA on P-256.
pub struct KeyPair(rcgen::KeyPair);

impl KeyPair {
    /// Creates a key pair.
    ///
    /// # Errors
    /// The kernel provides no random bytes.
    pub fn generate() -> Result<Self, IdentityError> {
        let algorithm = &rcgen::PKCS_ECDSA_P256_SHA256;
        Ok(Self(rcgen::KeyPair::generate_for(algorithm)?))
    }

    /// The public key, as an uncompressed point.
    #[must_use]
    pub fn public(&self) -> &[u8] {
        self.0.public_key_raw()
    }

    pub(super) fn signing(&self) -> &rcgen::KeyPair {
        &self.0
    }

    /// Returns the private key as PKCS #8.
    #[must_use]
    pub fn to_der(&self) -> Vec<u8> {
        self.0.serialize_der()
    }

    pub(super) fn from_der(der: &[u8]) -> Result<Self, rcgen::Error> {
        let key = PrivatePkcs8KeyDer::from(der);
        let algorithm = &rcgen::PKCS_ECDSA_P256_SHA256;
        rcgen::KeyPair::from_pkcs8_der_and_sign_algo(&key, algorithm).map(Self)
    }
}

/// The identity of a node.
pub struct Credentials {
    /// The node's id.
    pub node: NodeId,
    /// The certificate of CA 0, DER. It identifies the cluster, also after that CA was replaced.
    pub authority: Vec<u8>,
    /// The certificate with which the node joined, DER.
    pub certificate: Vec<u8>,
    /// What the node presents and trusts.
    pub certificates: Certificates,
    /// The nodes that it knew when it joined; empty on the first.
    pub peers: Vec<Peer>,
    key: KeyPair,
}

#[derive(serde::Serialize, serde::Deserialize)]
struct NodeFile {
    id: String,
    peers: Vec<(String, String)>,
}

impl Credentials {
    /// Creates the credentials of the first node of a new cluster, with its `authority`.
    ///
    /// # Errors
    /// The kernel provides no random bytes.
    pub fn first(node: NodeId, authority: &Authority) -> Result<Self, IdentityError> {
        let key = KeyPair::generate()?;
        let certificate = authority.admit(node, key.public())?;
        Ok(Self {
            node,
            authority: authority.certificate().to_vec(),
            certificates: Certificates::first(authority.certificate(), &certificate, &key),
            certificate,
            peers: Vec::new(),
            key,
        })
    }

    /// Creates the credentials of a node that was admitted with `key`.
    #[must_use]
    pub fn joined(joined: godwit_proto::peer::Joined, key: KeyPair) -> Self {
        let issuer = joined.issuer.as_ref().unwrap_or(&joined.authority);
        Self {
            certificates: Certificates::first(issuer, &joined.certificate, &key),
            node: joined.node,
            authority: joined.authority,
            certificate: joined.certificate,
            peers: joined.peers,
            key,
        }
    }

    /// Writes the credentials to `dir`, which is created if it is missing and must not contain an
    /// identity yet. The file that makes the machine a node is written last, and all files are on
    /// disk when this returns.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn save(&self, dir: &Path, authority: Option<&Authority>) -> Result<(), IdentityError> {
        let failed = |source| IdentityError::File {
            path: dir.into(),
            source,
        };
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(dir).map_err(failed)?;
        write(dir, AUTHORITY, &self.authority)?;
        if let Some(authority) = authority {
            write(dir, AUTHORITY_KEY, &authority.key().to_der())?;
        }
        write(dir, CERTIFICATE, &self.certificate)?;
        write(dir, KEY, &self.key.to_der())?;
        if self.certificates.issuer() != self.authority {
            self.certificates.save(dir)?;
        }
        let node = NodeFile {
            id: self.node.to_string(),
            peers: self
                .peers
                .iter()
                .map(|peer| (peer.id.to_string(), peer.address.clone()))
                .collect(),
        };
        let node = serde_json::to_vec_pretty(&node).expect("a struct of strings is JSON");
        write(dir, NODE, &node)?;
        // The parent too, because the directory may be new.
        let sync = |dir: &Path| File::open(dir)?.sync_all();
        (sync(dir).and_then(|()| sync(&dir.join("..")))).map_err(failed)
    }

    /// Whether `dir` contains an identity.
    #[must_use]
    pub fn exist(dir: &Path) -> bool {
        dir.join(NODE).exists()
    }

    /// Reads the credentials from `dir`, and the key of the CA that issued the node's certificate if it is there.
    ///
    /// # Errors
    /// A file is missing or damaged.
    pub fn load(dir: &Path) -> Result<(Self, Option<Authority>), IdentityError> {
        let authority = read(dir, AUTHORITY)?;
        let path = dir.join(NODE);
        let damaged = |what: String| IdentityError::Damaged {
            path: path.clone(),
            what,
        };
        let node: NodeFile = serde_json::from_slice(&read(dir, NODE)?)
            .map_err(|error| damaged(error.to_string()))?;
        let id = |text: &str| text.parse().map_err(|error| damaged(format!("{error}")));
        let peers = node.peers.iter().map(|(peer, address)| {
            Ok(Peer {
                id: id(peer)?,
                address: address.clone(),
            })
        });
        let (certificate, key) = (read(dir, CERTIFICATE)?, key(dir, KEY)?);
        let certificates = Certificates::load(dir)?;
        let certificates =
            certificates.unwrap_or_else(|| Certificates::first(&authority, &certificate, &key));
        let issuer = Authority::load(dir, &authority, certificates.issuer())?;
        let credentials = Self {
            node: id(&node.id)?,
            authority,
            certificate,
            certificates,
            peers: peers.collect::<Result<_, IdentityError>>()?,
            key,
        };
        Ok((credentials, issuer))
    }

    /// The certificates that peers are shown.
    #[must_use]
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.certificates.chain()
    }

    /// The private key of [`Credentials::chain`].
    #[must_use]
    pub fn private_key(&self) -> PrivateKeyDer<'static> {
        self.certificates.private_key()
    }

    /// Derives a secret for `purpose` from the first private key. It is the same after each start of the
    /// node, and does not reveal the key.
    #[must_use]
    pub fn lasting_secret(&self, purpose: &str) -> [u8; 32] {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.key.to_der());
        let secret = hmac::sign(&key, purpose.as_bytes());
        secret.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// The cluster's id, which is derived from its authority.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        let hash = sha256(&self.authority);
        ClusterId::from_bytes(*hash.first_chunk().expect("SHA-256 has 32 bytes"))
    }

    /// SHA-256 of the certificate with which the node joined.
    #[must_use]
    pub fn fingerprint(&self) -> [u8; 32] {
        sha256(&self.certificate)
    }
}

/// SHA-256 of `bytes`.
#[must_use]
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let hash = ring::digest::digest(&ring::digest::SHA256, bytes);
    hash.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Writes a file, completely or not at all.
pub(super) fn replace(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), IdentityError> {
    let partial = format!("{name}.partial");
    // A leftover would keep its mode.
    let _ = fs::remove_file(dir.join(&partial));
    write(dir, &partial, bytes)?;
    let path = dir.join(name);
    let renamed = fs::rename(dir.join(partial), &path);
    renamed
        .and_then(|()| File::open(dir)?.sync_all())
        .map_err(|source| IdentityError::File { path, source })
}

/// The name of the file with the key of a CA. `first` is the certificate of CA 0.
pub(super) fn authority_key_file(first: &[u8], certificate: &[u8]) -> String {
    match certificate == first {
        true => AUTHORITY_KEY.into(),
        false => format!(
            "authority-{}.key",
            HEXLOWER.encode(&sha256(certificate)[..8])
        ),
    }
}

/// Removes the keys of all CAs from `dir`, except those with the certificates `kept`. `first` is the certificate of CA 0.
///
/// # Errors
/// A file cannot be removed.
pub fn forget_authority_keys(
    dir: &Path,
    first: &[u8],
    kept: &[Vec<u8>],
) -> Result<(), IdentityError> {
    let kept: Vec<_> = kept
        .iter()
        .map(|ca| authority_key_file(first, ca))
        .collect();
    let forget = || -> io::Result<()> {
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.starts_with("authority") && name.contains(".key") && !kept.contains(&name) {
                fs::remove_file(dir.join(name))?;
            }
        }
        File::open(dir)?.sync_all()
    };
    forget().map_err(|source| IdentityError::File {
        path: dir.into(),
        source,
    })
}

pub(super) fn key(dir: &Path, name: &str) -> Result<KeyPair, IdentityError> {
    KeyPair::from_der(&read(dir, name)?).map_err(|error| IdentityError::Damaged {
        path: dir.join(name),
        what: error.to_string(),
    })
}

pub(super) fn read(dir: &Path, name: &str) -> Result<Vec<u8>, IdentityError> {
    let path = dir.join(name);
    fs::read(&path).map_err(|source| IdentityError::File { path, source })
}

fn write(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), IdentityError> {
    let path: PathBuf = dir.join(name);
    let written = || -> io::Result<()> {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&path)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    written().map_err(|source| IdentityError::File { path, source })
}
