//! restic's encryption: AES-256 in counter mode with Poly1305-AES, and key files that scrypt protects.

use std::fmt;

use aes::cipher::{BlockCipherEncrypt, KeyInit, KeyIvInit, StreamCipher};
use aes::{Aes128, Aes256};
use data_encoding::BASE64;
use poly1305::Poly1305;
use poly1305::universal_hash::UniversalHash;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

const NONCE_BYTES: usize = 16;
const TAG_BYTES: usize = 16;
/// What encryption adds to a message.
pub const OVERHEAD: usize = NONCE_BYTES + TAG_BYTES;
/// The most memory, and the most passes over it, that a key file may demand.
const MAX_KDF_BYTES: u64 = 1 << 30;
const MAX_KDF_PASSES: u32 = 64;

/// The key that encrypts a repository. It stays the same when the password changes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "KeyDocument", into = "KeyDocument")]
pub struct MasterKey {
    encrypt: [u8; 32],
    k: [u8; 16],
    r: [u8; 16],
}

#[derive(Serialize, Deserialize)]
struct KeyDocument {
    mac: MacDocument,
    encrypt: String,
}

#[derive(Serialize, Deserialize)]
struct MacDocument {
    k: String,
    r: String,
}

/// A file in `keys`: the master key, encrypted with a password.
#[derive(Serialize, Deserialize)]
pub struct KeyFile {
    #[serde(default)]
    created: String,
    kdf: String,
    #[serde(rename = "N")]
    n: u64,
    r: u32,
    p: u32,
    salt: String,
    data: String,
}

/// Random bytes from the kernel.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .expect("the kernel has getrandom");
    bytes
}

impl MasterKey {
    /// A new random key.
    pub fn generate() -> Self {
        Self {
            encrypt: random(),
            k: random(),
            r: random(),
        }
    }

    /// Appends the nonce, the ciphertext and the tag to `out`.
    pub fn seal_into(&self, plain: &[u8], out: &mut Vec<u8>) {
        self.seal_with_nonce(random(), plain, out);
    }

    /// As [`Self::seal_into`]. No other plaintext may ever get the same `nonce`.
    pub fn seal_with_nonce(&self, nonce: [u8; NONCE_BYTES], plain: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(&nonce);
        let start = out.len();
        out.extend_from_slice(plain);
        self.apply_keystream(&nonce, &mut out[start..]);
        let tag = self.mac(&nonce).compute_unpadded(&out[start..]);
        out.extend_from_slice(&tag);
    }

    /// As [`Self::seal_into`], into a new buffer.
    pub fn seal(&self, plain: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(plain.len() + OVERHEAD);
        self.seal_into(plain, &mut out);
        out
    }

    /// `None` if the message is damaged or has another key.
    pub fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk::<NONCE_BYTES>()?;
        let (body, tag) = rest.split_last_chunk::<TAG_BYTES>()?;
        // Comparing MACs of both tags takes constant time, which comparing the tags would not.
        let blind: [u8; 32] = random();
        let mut actual = Poly1305::new(&blind.into());
        actual.update(&[self.mac(nonce).compute_unpadded(body)]);
        actual
            .verify(&Poly1305::new(&blind.into()).compute_unpadded(tag))
            .ok()?;
        let mut plain = body.to_vec();
        self.apply_keystream(nonce, &mut plain);
        Some(plain)
    }

    fn apply_keystream(&self, nonce: &[u8; NONCE_BYTES], bytes: &mut [u8]) {
        ctr::Ctr128BE::<Aes256>::new(&self.encrypt.into(), nonce.into()).apply_keystream(bytes);
    }

    fn mac(&self, nonce: &[u8; NONCE_BYTES]) -> Poly1305 {
        let mut pad = (*nonce).into();
        Aes128::new(&self.k.into()).encrypt_block(&mut pad);
        let mut key = [0; 32];
        key[..16].copy_from_slice(&self.r);
        key[16..].copy_from_slice(&pad);
        Poly1305::new(&key.into())
    }
}

impl fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MasterKey").finish_non_exhaustive()
    }
}

fn decode<const N: usize>(text: &str) -> Result<[u8; N], &'static str> {
    let bytes = BASE64.decode(text.as_bytes()).ok();
    bytes
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or("invalid key")
}

impl TryFrom<KeyDocument> for MasterKey {
    type Error = &'static str;

    fn try_from(key: KeyDocument) -> Result<Self, Self::Error> {
        Ok(Self {
            encrypt: decode(&key.encrypt)?,
            k: decode(&key.mac.k)?,
            r: decode(&key.mac.r)?,
        })
    }
}

impl From<MasterKey> for KeyDocument {
    fn from(key: MasterKey) -> Self {
        Self {
            mac: MacDocument {
                k: BASE64.encode(&key.k),
                r: BASE64.encode(&key.r),
            },
            encrypt: BASE64.encode(&key.encrypt),
        }
    }
}

impl KeyFile {
    /// Encrypts `key` with `password`, in 2^`log_cost` rounds of scrypt.
    pub fn new(key: &MasterKey, password: &str, log_cost: u8) -> Self {
        let mut file = Self {
            created: jiff::Timestamp::now().to_string(),
            kdf: "scrypt".into(),
            n: 1 << log_cost,
            r: 8,
            p: 2,
            salt: BASE64.encode(&random::<64>()),
            data: String::new(),
        };
        let user = file.derive(password).expect("these parameters are valid");
        let key = serde_json::to_vec(key).expect("a key has only string fields");
        file.data = BASE64.encode(&user.seal(&key));
        file
    }

    /// `None` if the password is wrong or the file is damaged.
    pub fn unlock(&self, password: &str) -> Option<MasterKey> {
        let sealed = BASE64.decode(self.data.as_bytes()).ok()?;
        serde_json::from_slice(&self.derive(password)?.open(&sealed)?).ok()
    }

    fn derive(&self, password: &str) -> Option<MasterKey> {
        let memory = self
            .n
            .max(self.p.into())
            .checked_mul(128 * u64::from(self.r))?;
        if self.kdf != "scrypt"
            || !self.n.is_power_of_two()
            || memory > MAX_KDF_BYTES
            || self.p > MAX_KDF_PASSES
        {
            return None;
        }
        let params = scrypt::Params::new(self.n.ilog2() as u8, self.r, self.p).ok()?;
        let mut bytes = [0; 64];
        scrypt::scrypt(
            password.as_bytes(),
            &BASE64.decode(self.salt.as_bytes()).ok()?,
            &params,
            &mut bytes,
        )
        .ok()?;
        Some(MasterKey {
            encrypt: bytes[..32].try_into().ok()?,
            k: bytes[32..48].try_into().ok()?,
            r: bytes[48..].try_into().ok()?,
        })
    }
}
