//! Parses `ceph.conf` and keyrings. Both come from API clients, and Ceph has options that load code or write files, so
//! Ceph never reads them itself. Errors do not quote the text, which may contain a key.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use godwit_proto::codes::{CodedError, ErrorCode};
use serde::{Deserialize, Serialize};

/// The options that are taken from `ceph.conf`.
pub(crate) const ALLOWED: [&str; 5] = [
    "fsid",
    "mon_host",
    "ms_client_mode",
    "ms_mon_client_mode",
    "rbd_default_data_pool",
];

/// A cephx key in Base64.
#[derive(Clone, Serialize, Deserialize)]
pub struct Key(pub String);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

/// The selected entry of a keyring.
#[derive(Debug)]
pub struct Keyring {
    /// The Ceph user, without `client.`.
    pub user: String,
    /// Its key.
    pub key: Key,
}

impl Keyring {
    /// Selects the entry of `user`, or the only client.
    ///
    /// # Errors
    /// There is no such entry, or its key is malformed.
    pub fn parse(text: &str, user: Option<&str>) -> Result<Self, CodedError> {
        const FIX: &str = "export the keyring with `ceph auth get client.NAME`";
        let wanted = user.map(|user| user.strip_prefix("client.").unwrap_or(user));
        let mut keys = entries(text).filter_map(|(section, name, value)| {
            let user = section.strip_prefix("client.")?;
            (name == "key" && wanted.is_none_or(|wanted| wanted == user)).then_some((user, value))
        });
        let Some((user, key)) = keys.next() else {
            return Err(invalid(
                &format!(
                    "the keyring has no key for client.{}",
                    wanted.unwrap_or("*")
                ),
                FIX,
            ));
        };
        if keys.next().is_some() {
            return Err(invalid(
                "the keyring has several keys",
                "select one with --user",
            ));
        }
        // A header of 12 bytes precedes a secret of at least 16.
        let decoded = data_encoding::BASE64.decode(key.as_bytes());
        if !decoded.is_ok_and(|bytes| (28..=256).contains(&bytes.len())) {
            return Err(invalid("the key in the keyring is malformed", FIX));
        }
        Ok(Self {
            user: user.into(),
            key: Key(key.into()),
        })
    }
}

/// The client options in a `ceph.conf`.
#[derive(Debug, Default)]
pub struct Conf {
    /// The options that are used.
    pub options: BTreeMap<String, String>,
    /// The names of the others.
    pub ignored: BTreeSet<String>,
}

impl Conf {
    /// Reads the sections that apply to `user`.
    ///
    /// # Errors
    /// The monitors are not named.
    pub fn parse(text: &str, user: &str) -> Result<Self, CodedError> {
        let text = text.replace("\\\n", "");
        let mut conf = Self::default();
        for wanted in ["global", "client", &format!("client.{user}")] {
            for (_, name, value) in entries(&text).filter(|(section, ..)| *section == wanted) {
                if !ALLOWED.contains(&&*name) {
                    conf.ignored.insert(name);
                } else if !value.is_empty() {
                    conf.options.insert(name, value.into());
                }
            }
        }
        if !conf.options.contains_key("mon_host") {
            return Err(invalid(
                "the Ceph configuration has no mon_host",
                "generate the file with `ceph config generate-minimal-conf`",
            ));
        }
        Ok(conf)
    }
}

/// The section, normalized name and value of each option. Ceph treats spaces, dashes and underscores in names alike.
fn entries(text: &str) -> impl Iterator<Item = (&str, String, &str)> {
    let mut section = "";
    text.lines().filter_map(move |line| {
        let line = line.split(['#', ';']).next()?.trim();
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']').trim();
            return None;
        }
        let (name, value) = line.split_once('=')?;
        let name = name.split_whitespace().collect::<Vec<_>>().join("_");
        Some((
            section,
            name.replace('-', "_"),
            value.trim().trim_matches(['"', '\'']),
        ))
    })
}

fn invalid(text: &str, fix: &str) -> CodedError {
    CodedError::new(ErrorCode::RequestInvalid, text).with_fix(fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allowed_options_of_the_users_sections_are_used() {
        let text = "[client.a]\nmon-host = \"near\" # comment\n[global]\nmon  host = far\nplugin dir = /x\nkey = k\n\
                    [client.b]\nfsid = 1\n";
        let conf = Conf::parse(text, "a").unwrap();
        assert_eq!(conf.options, [("mon_host".into(), "near".into())].into());
        assert_eq!(Vec::from_iter(conf.ignored), ["key", "plugin_dir"]);
        assert!(Conf::parse("[global]\nmon host =\n", "a").is_err());
    }

    #[test]
    fn a_keyring_yields_one_key_and_never_shows_it() {
        let key = data_encoding::BASE64.encode(&[7; 28]);
        let two = format!("[client.a]\n\tkey = {key}\n[client.b]\n\tkey = !{key}\n");
        let found = Keyring::parse(&two, Some("client.a")).unwrap();
        assert_eq!((&*found.user, &found.key.0), ("a", &key));
        assert!(!format!("{found:?}").contains(&key));
        for user in [None, Some("b"), Some("c")] {
            let error = Keyring::parse(&two, user).unwrap_err();
            assert!(!error.to_string().contains(&key));
        }
    }
}
