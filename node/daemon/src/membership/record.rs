//! Whether this machine is a member of its cluster, as recorded on its disk.
//!
//! ```text
//! Invited ── the leader counts it ──> Member ── `cluster leave` ──> Leaving ── removed ──> Left
//!                                        ^────────── uncordoned ───────┘
//! ```
//!
//! The leader's answers decide on membership. The file only keeps a removed node from asking to
//! join again, and lets a node that was killed while it left continue.

use std::fs;
use std::io;
use std::path::Path;

use godwit_proto::codes::{CodedError, ErrorCode};

use crate::vms::ledger::replace;

/// The membership of this machine in its cluster. The file is named `standing`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MembershipRecord {
    /// The machine has a certificate, and was never told that it is a member.
    #[default]
    Invited,
    /// A leader has told the machine that it is a member.
    Member,
    /// The machine is a member that is leaving.
    Leaving,
    /// The machine has left.
    Left,
}

impl MembershipRecord {
    const ALL: [(Self, &str); 4] = [
        (Self::Invited, "invited"),
        (Self::Member, "member"),
        (Self::Leaving, "leaving"),
        (Self::Left, "left"),
    ];

    /// Reads the file at `path`. Returns [`MembershipRecord::Invited`] if there is none.
    ///
    /// # Errors
    /// The file cannot be read, or has any other content.
    pub(crate) fn load(path: &Path) -> Result<Self, CodedError> {
        let refuse = |what: String| {
            let text = format!(
                "cannot use the cluster membership file {}: {what}",
                path.display()
            );
            CodedError::new(ErrorCode::Other, text).with_fix(
                "write \"member\" to the file if the cluster lists this node, otherwise \"left\"",
            )
        };
        let text = match fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::Invited),
            Err(error) => return Err(refuse(error.to_string())),
        };
        let found = Self::ALL.iter().find(|(_, name)| *name == text.trim());
        let found = found.map(|(record, _)| *record);
        found.ok_or_else(|| {
            refuse(format!(
                "it contains {:?}",
                text.chars().take(20).collect::<String>()
            ))
        })
    }

    /// Writes the record to `path`, and returns when it is on disk.
    ///
    /// # Errors
    /// The file cannot be written. The old one stays in force.
    pub(crate) fn store(self, path: &Path) -> Result<(), CodedError> {
        let named = Self::ALL.iter().find(|(record, _)| *record == self);
        let (_, name) = named.expect("every record has a name");
        replace(path, format!("{name}\n").as_bytes()).map_err(|error| {
            let text = format!(
                "cannot write the cluster membership file {}: {error}",
                path.display()
            );
            CodedError::new(ErrorCode::Other, text)
                .with_fix("free up space on the disk that holds the data directory")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standing_is_read_as_it_was_written_and_anything_else_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("standing");
        assert_eq!(
            MembershipRecord::load(&path).unwrap(),
            MembershipRecord::Invited
        );
        for (record, _) in MembershipRecord::ALL {
            record.store(&path).unwrap();
            assert_eq!(MembershipRecord::load(&path).unwrap(), record);
        }
        for wrong in ["", "membe", "members", "\u{0}"] {
            fs::write(&path, wrong).unwrap();
            assert!(MembershipRecord::load(&path).is_err(), "{wrong:?}");
        }
    }
}
