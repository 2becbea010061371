//! Join tokens. An operator takes a token to a machine, which can then join this cluster and no other.
//!
//! A token's text is `godwit-join1_` and the base64url of these bytes, with numbers in big-endian: 32 of the SHA-256 of
//! the authority's certificate, 16 of the secret, 8 of the expiry in seconds since 1970, then the addresses, each with
//! a length byte before its text, and at the end 4 of the CRC-32C of all bytes before.
//!
//! The last address has the form `node=ID`, and names the issuer. A released version accepts such a token, and would try
//! that entry only after the real addresses have failed.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use godwit_proto::id::NodeId;
use ring::rand::{SecureRandom, SystemRandom};

use super::IdentityError;
use super::credentials::sha256;

const PREFIX: &str = "godwit-join1_";
const ISSUER: &str = "node=";
/// Precedes the expiry in the file of a worker's token. To a version without workers, such a token has expired.
const WORKER: &str = "worker ";
/// Follows the expiry in the file of a bound token. To a version that cannot check the creator, such a token has expired.
const CREATOR: &str = " creator ";
const MAX_TEXT_BYTES: usize = 2048;
/// The most unused tokens.
const MAX_TOKENS: usize = 1024;
const UNKNOWN: IdentityError =
    IdentityError::Token("the join token is unknown to this node or has already been used");
/// Allows for a small correction of the clock, and for the clock of a file server.
const MAX_AHEAD: Duration = Duration::from_secs(300);
/// The bytes before the addresses.
const FIXED_BYTES: usize = 32 + 16 + 8;

/// Permission for one machine to become a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    /// SHA-256 of the certificate of the cluster's authority.
    pub authority: [u8; 32],
    /// The secret that the machine presents to join.
    pub secret: [u8; 16],
    /// When the token expires, in seconds since 1970.
    pub expires_unix_seconds: u64,
    /// The addresses of nodes that can admit the machine.
    pub addresses: Vec<String>,
    /// The only node to which the secret may be sent. Tokens of released versions do not name one.
    pub issuer: Option<NodeId>,
}

impl JoinToken {
    /// Returns the token as text.
    ///
    /// # Panics
    /// If an address has more than 255 bytes.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut bytes = Vec::with_capacity(128);
        bytes.extend(self.authority);
        bytes.extend(self.secret);
        bytes.extend(self.expires_unix_seconds.to_be_bytes());
        let issuer = self.issuer.map(|node| format!("{ISSUER}{node}"));
        for address in self.addresses.iter().chain(&issuer) {
            bytes.push(u8::try_from(address.len()).expect("an address is short"));
            bytes.extend(address.bytes());
        }
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        format!("{PREFIX}{}", BASE64URL_NOPAD.encode(&bytes))
    }
}

impl FromStr for JoinToken {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let wrong = IdentityError::Token;
        let text = text.trim();
        let rest = text.strip_prefix(PREFIX).ok_or(wrong(
            "invalid join token: it must start with \"godwit-join1_\"",
        ))?;
        let damaged = || wrong("invalid join token: a character is missing or incorrect");
        if text.len() > MAX_TEXT_BYTES {
            return Err(damaged());
        }
        let bytes = BASE64URL_NOPAD
            .decode(rest.as_bytes())
            .map_err(|_| damaged())?;
        let (bytes, checksum) = bytes.split_last_chunk::<4>().ok_or_else(damaged)?;
        if crc32c::crc32c(bytes).to_be_bytes() != *checksum || bytes.len() < FIXED_BYTES {
            return Err(damaged());
        }
        let (fixed, mut rest) = bytes.split_at(FIXED_BYTES);
        let mut addresses = Vec::new();
        while let Some((&length, after)) = rest.split_first() {
            let (address, after) = after.split_at_checked(length.into()).ok_or_else(damaged)?;
            addresses.push(String::from_utf8(address.to_vec()).map_err(|_| damaged())?);
            rest = after;
        }
        let issuer = addresses.pop_if(|last| last.starts_with(ISSUER));
        let issuer = issuer.map(|text| text[ISSUER.len()..].parse::<NodeId>());
        let array = "the lengths are those of the parts";
        Ok(Self {
            authority: fixed[..32].try_into().expect(array),
            secret: fixed[32..48].try_into().expect(array),
            expires_unix_seconds: u64::from_be_bytes(fixed[48..].try_into().expect(array)),
            addresses,
            issuer: issuer.transpose().map_err(|_| damaged())?,
        })
    }
}

/// The unused tokens that this node has issued, each in a file of its own. The file is removed before the machine is
/// admitted, so that no token is used twice, even if this node dies meanwhile.
pub struct IssuedTokens(PathBuf);

impl IssuedTokens {
    /// Opens the tokens in `dir`, which is created if it is missing.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(dir: &Path) -> Result<Self, IdentityError> {
        fs::create_dir_all(dir).map_err(|source| IdentityError::File {
            path: dir.into(),
            source,
        })?;
        Ok(Self(dir.into()))
    }

    /// Issues a token that is valid for `lifetime`.
    ///
    /// # Errors
    /// The token cannot be written, or there are too many unused ones.
    pub fn issue(
        &self,
        issuer: NodeId,
        authority: &[u8],
        lifetime: Duration,
        addresses: Vec<String>,
    ) -> Result<JoinToken, IdentityError> {
        if self.sweep()? >= MAX_TOKENS {
            return Err(IdentityError::Token("too many unused join tokens"));
        }
        let mut secret = [0; 16];
        let random = SystemRandom::new();
        random
            .fill(&mut secret)
            .map_err(|_| IdentityError::Random)?;
        let token = JoinToken {
            authority: sha256(authority),
            secret,
            expires_unix_seconds: now() + lifetime.as_secs(),
            addresses,
            issuer: Some(issuer),
        };
        let path = self.path(&secret);
        let text = token.expires_unix_seconds.to_string();
        fs::write(&path, text).map_err(|source| IdentityError::File { path, source })?;
        Ok(token)
    }

    /// Makes a token that was just issued admit only a worker.
    ///
    /// # Errors
    /// The token cannot be written.
    pub fn limit_to_worker(&self, token: &JoinToken) -> Result<(), IdentityError> {
        let path = self.path(&token.secret);
        let text = format!("{WORKER}{}", token.expires_unix_seconds);
        // After a power cut, the earlier content would admit a full member.
        let written = fs::write(&path, text).and_then(|()| fs::File::open(&path)?.sync_all());
        written.map_err(|source| IdentityError::File { path, source })
    }

    /// Stores who has created a token. This must be the last change before the token is handed out.
    ///
    /// # Errors
    /// The token cannot be written.
    pub fn bind(&self, token: &JoinToken, creator: &str) -> Result<(), IdentityError> {
        let path = self.path(&token.secret);
        let file = fs::OpenOptions::new().append(true).open(&path);
        let written = file.and_then(|mut file| {
            write!(file, "{CREATOR}{creator}")?;
            // After a power cut, the earlier content would be valid without a creator.
            file.sync_all()
        });
        written.map_err(|source| IdentityError::File { path, source })
    }

    /// Returns the creator to which the token with this secret is bound.
    ///
    /// # Errors
    /// As [`IssuedTokens::look_up`].
    pub fn creator(&self, secret: &[u8; 16]) -> Result<Option<String>, IdentityError> {
        let text = read(&self.path(secret)).map_err(|_| UNKNOWN)?;
        check_end(&text)?;
        Ok(text
            .split_once(CREATOR)
            .map(|(_, creator)| creator.to_owned()))
    }

    /// Returns the id for the machine that has the token with this secret. The id is derived from the secret, so a
    /// machine that asks again because an answer was lost gets the same id.
    ///
    /// # Errors
    /// As [`IssuedTokens::redeem`], but the token is not used up by this call.
    pub fn look_up(&self, secret: &[u8; 16]) -> Result<NodeId, IdentityError> {
        let text = read(&self.path(secret)).map_err(|_| UNKNOWN)?;
        check_end(&text)?;
        let digest = sha256(&[b"godwit node ", secret.as_slice()].concat());
        let id = digest.first_chunk().expect("a digest is longer than an id");
        let id = NodeId::from_bytes(*id);
        Ok(if text.starts_with(WORKER) {
            id.for_worker()
        } else {
            id
        })
    }

    /// Uses up the token with this secret.
    ///
    /// # Errors
    /// The token is unknown, was used before, or has expired.
    pub fn redeem(&self, secret: &[u8; 16]) -> Result<(), IdentityError> {
        let path = self.path(secret);
        let text = read(&path).map_err(|_| UNKNOWN)?;
        // If two machines use the token at once, only one of them removes the file.
        match fs::remove_file(&path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(UNKNOWN),
            Err(source) => return Err(IdentityError::File { path, source }),
        }
        check_end(&text)
    }

    /// Removes expired tokens, and returns how many are left.
    fn sweep(&self) -> Result<usize, IdentityError> {
        let entries = fs::read_dir(&self.0).map_err(|source| IdentityError::File {
            path: self.0.clone(),
            source,
        })?;
        let mut left = 0;
        for entry in entries.flatten() {
            let text = read(&entry.path()).unwrap_or_default();
            if check_end(&text).is_ok() {
                left += 1;
            } else {
                // Another call may have removed it.
                let _ = fs::remove_file(entry.path());
            }
        }
        Ok(left)
    }

    /// The file of a token. Its name does not reveal the secret.
    fn path(&self, secret: &[u8; 16]) -> PathBuf {
        self.0.join(HEXLOWER.encode(&sha256(secret)))
    }
}

/// Reads the file of a token. One that was written while the clock was ahead would be valid that much longer, so it is
/// removed, and reads as expired.
fn read(path: &Path) -> io::Result<String> {
    if fs::metadata(path)?.modified()? > SystemTime::now() + MAX_AHEAD {
        return fs::remove_file(path).map(|()| String::new());
    }
    fs::read_to_string(path)
}

/// Checks that a token is still valid, by the content of its file.
fn check_end(text: &str) -> Result<(), IdentityError> {
    let text = text.split_once(CREATOR).map_or(text, |(before, _)| before);
    match text.strip_prefix(WORKER).unwrap_or(text).parse::<u64>() {
        Ok(expires) if expires > now() => Ok(()),
        _ => Err(IdentityError::Token("the join token has expired")),
    }
}

fn now() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_bytes([1; 16]);

    fn tokens() -> (tempfile::TempDir, IssuedTokens) {
        let dir = tempfile::tempdir().unwrap();
        let tokens = IssuedTokens::open(dir.path()).unwrap();
        (dir, tokens)
    }

    fn issue(tokens: &IssuedTokens, lifetime: Duration) -> JoinToken {
        tokens.issue(NODE, b"a", lifetime, Vec::new()).unwrap()
    }

    #[test]
    fn a_token_is_read_as_it_was_written_and_damage_is_seen() {
        let (_dir, tokens) = tokens();
        let addresses = vec!["192.0.2.7:7400".into(), "[2001:db8::1]:7400".into()];
        let token = tokens
            .issue(NODE, b"authority", Duration::from_secs(60), addresses)
            .unwrap();
        let text = token.to_text();
        assert_eq!(text.parse::<JoinToken>().unwrap(), token);
        let released = JoinToken {
            issuer: None,
            ..token
        };
        assert_eq!(released.to_text().parse::<JoinToken>().unwrap(), released);
        for index in PREFIX.len()..text.len() {
            let mut damaged = text.clone().into_bytes();
            damaged[index] = if damaged[index] == b'A' { b'B' } else { b'A' };
            let damaged = String::from_utf8(damaged).unwrap();
            assert!(damaged.parse::<JoinToken>().is_err(), "{damaged}");
            assert!(text[..index].parse::<JoinToken>().is_err());
        }
        for text in ["", "godwit1_x", &format!("{PREFIX}{}", "A".repeat(5000))] {
            assert!(text.parse::<JoinToken>().is_err());
        }
    }

    #[test]
    fn a_token_from_a_clock_that_was_ahead_has_expired() {
        let (_dir, tokens) = tokens();
        let token = issue(&tokens, 3 * MAX_AHEAD);
        let file = fs::File::open(tokens.path(&token.secret)).unwrap();
        file.set_modified(SystemTime::now() + 2 * MAX_AHEAD)
            .unwrap();
        assert!(tokens.look_up(&token.secret).is_err());
        assert!(tokens.redeem(&token.secret).is_err());
    }

    #[test]
    fn a_token_is_used_once() {
        let (dir, tokens) = tokens();
        let lifetime = Duration::from_secs(60);
        let token = issue(&tokens, lifetime);
        // A restarted node also knows the token.
        let tokens = IssuedTokens::open(dir.path()).unwrap();
        let node = tokens.look_up(&token.secret).unwrap();
        assert_eq!(tokens.look_up(&token.secret).unwrap(), node);
        tokens.redeem(&token.secret).unwrap();
        assert!(tokens.look_up(&token.secret).is_err());
        assert!(tokens.redeem(&token.secret).is_err());
        assert!(tokens.redeem(&[0; 16]).is_err());
    }

    #[test]
    fn the_issuer_of_a_token_decides_whether_it_admits_a_worker() {
        let (_dir, tokens) = tokens();
        let worker = issue(&tokens, Duration::from_secs(60));
        tokens.limit_to_worker(&worker).unwrap();
        tokens.bind(&worker, "a creator b").unwrap();
        let member = issue(&tokens, Duration::from_secs(60));
        assert_eq!(
            tokens.creator(&worker.secret).unwrap().unwrap(),
            "a creator b"
        );
        assert_eq!(tokens.creator(&member.secret).unwrap(), None);
        assert!(tokens.look_up(&worker.secret).unwrap().is_worker());
        assert!(!tokens.look_up(&member.secret).unwrap().is_worker());
        tokens.redeem(&worker.secret).unwrap();
        assert!(tokens.look_up(&worker.secret).is_err());
    }

    #[test]
    fn a_token_that_has_expired_is_worth_nothing() {
        let (dir, tokens) = tokens();
        let token = issue(&tokens, Duration::ZERO);
        for refused in [
            tokens.look_up(&token.secret).map(drop),
            tokens.redeem(&token.secret),
        ] {
            let error = refused.unwrap_err();
            assert!(error.to_string().contains("expired"), "{error}");
        }
        issue(&tokens, Duration::ZERO);
        issue(&tokens, Duration::from_secs(9));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
