//! Pins the node that an API client found at an address, as OpenSSH does with `known_hosts`.
//!
//! The CA alone is not enough: a removed node keeps its certificate, and a former voter can issue new ones.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use godwit_system::encoding;

use super::credentials::sha256;

/// The pins for one address, in a file with lines of the form `ADDRESS CLUSTER CERTIFICATE-SHA256`.
#[derive(Debug)]
pub struct KnownNodes {
    path: PathBuf,
    address: String,
    /// Called if a new pin cannot be stored. The connection proceeds, because identities are often mounted read-only.
    warn: fn(&str),
}

/// Why a node with a valid certificate is not trusted.
#[derive(Debug, thiserror::Error)]
pub(super) enum PinError {
    #[error(
        "a different node responds at this address than before; to trust it, replace the address's line in {path:?} \
         with \"{line}\""
    )]
    Changed { path: PathBuf, line: String },
    #[error("cannot read {path:?}: {cause}")]
    Read { path: PathBuf, cause: io::Error },
}

impl KnownNodes {
    /// The pins for `address` (`HOST:PORT`), which are stored next to the file `identity`.
    #[must_use]
    pub fn beside(identity: &Path, address: &str, warn: fn(&str)) -> Self {
        Self {
            path: identity.with_added_extension("known-nodes"),
            address: address.to_ascii_lowercase(),
            warn,
        }
    }

    /// Accepts a pinned certificate, or pins the first one. The server must have proved that it has the private key.
    pub(super) fn check(&self, authority: &[u8; 32], certificate: &[u8]) -> Result<(), PinError> {
        let cluster = HEXLOWER.encode(&authority[..8]);
        let digest = HEXLOWER.encode(&sha256(certificate));
        let path = self.path.clone();
        let text = match self.read() {
            Ok(text) => text,
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => String::new(),
            Err(cause) => return Err(PinError::Read { path, cause }),
        };
        let pins = text.lines().filter_map(|line| {
            let mut words = line.split_whitespace();
            let is_ours = words.next()? == self.address && words.next()? == cluster;
            words.next().filter(|_| is_ours)
        });
        let pins: Vec<_> = pins.collect();
        let line = format!("{} {cluster} {digest}", self.address);
        if pins.is_empty() {
            let separator = if text.is_empty() || text.ends_with('\n') {
                ""
            } else {
                "\n"
            };
            if let Err(error) = self.append(&format!("{separator}{line}\n")) {
                (self.warn)(&format!(
                    "cannot pin this node: {error}; add the line \"{line}\" to {path:?}"
                ));
            }
        } else if !pins.contains(&digest.as_str()) {
            return Err(PinError::Changed { path, line });
        }
        Ok(())
    }

    fn read(&self) -> io::Result<String> {
        let bytes = fs::read(&self.path)?;
        // Lines are appended as UTF-8, so any other encoding would end up mixed.
        let text = str::from_utf8(&bytes)
            .ok()
            .and_then(|_| encoding::decode(&bytes).ok());
        text.map(String::from)
            .ok_or_else(|| io::Error::other("not a UTF-8 text file"))
    }

    /// One write, so that the lines of concurrent commands do not mix.
    fn append(&self, text: &str) -> io::Result<()> {
        let mut options = OpenOptions::new();
        let options = options.append(true).create(true).mode(0o644);
        options.open(&self.path)?.write_all(text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pin_applies_to_one_address_of_one_cluster_and_survives_an_editor() {
        let dir = tempfile::tempdir().unwrap();
        let at = |address| {
            KnownNodes::beside(&dir.path().join("eve.pem"), address, |text| {
                panic!("{text}")
            })
        };
        at("a:1").check(&[1; 32], b"first").unwrap();
        let path = at("a:1").path;
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("\u{feff}{}\r\n# no newline", text.trim())).unwrap();
        at("b:1").check(&[1; 32], b"second").unwrap();
        at("a:1").check(&[2; 32], b"second").unwrap();
        at("a:1").check(&[1; 32], b"first").unwrap();
        assert!(at("A:1").check(&[1; 32], b"second").is_err());
        assert!(at("b:1").check(&[1; 32], b"first").is_err());
        fs::write(&path, [0xff; 9]).unwrap();
        assert!(at("a:1").check(&[1; 32], b"first").is_err());
    }
}
