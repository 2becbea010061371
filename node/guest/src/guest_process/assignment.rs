//! The assignment of a guest process: the guest that it may run, the guest's files, and the jail.
//!
//! The daemon writes the assignment to a file in the process's directory. The process reads it before anything else. So no
//! later message, from a source or from a guest that broke out, can make the process open another file.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::GuestSpec;
use godwit_proto::id::{GuestId, MigrationId};
use godwit_proto::record::Record;
use godwit_vmm::jail::Room;
use godwit_vmm::processor::Processor;
use serde::{Deserialize, Serialize};

use super::retained_memory;
use crate::migrate::Described;

/// The name of the assignment's file in the directory of the process.
const FILE: &str = "assignment.json";
/// The first user id of guest processes. Neither distributions nor systemd assign the ids from here to the end of this
/// range ("Users, Groups, UIDs and GIDs on systemd Systems").
pub const FIRST_USER: u32 = 0x7000_0000;
/// The number of user ids in the range.
const USERS: u32 = 0x1000_0000;

/// The guest of a guest process, with its files and its jail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The guest that the process may run.
    pub described: Described,
    /// The file of the guest's lease on a disk, if it has one.
    pub lease: Option<PathBuf>,
    /// The MTU of each network in bytes, by the id of the guest's network card.
    pub mtus: BTreeMap<String, u16>,
    /// Whether the process is the target of a migration or a forecast.
    pub disks_arrive: bool,
    /// The jail that the process enters; `None`: no jail.
    pub jail: Option<Jail>,
    /// The disks in local pools, by disk ID.
    pub local_disks: BTreeMap<String, LocalDisk>,
}

/// A disk in a local pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalDisk {
    /// Its volume.
    pub volume: godwit_proto::id::VolumeId,
    /// Whether the volume has had replicas. The VM then writes only in a term that the daemon sends.
    pub has_replicas: bool,
    /// Whether its pool uses direct I/O.
    #[serde(default)]
    pub direct_io: bool,
}

impl Assignment {
    /// The assignment for `guest`, with or without a jail.
    #[must_use]
    pub fn new(
        guest: GuestId,
        described: Described,
        lease: Option<PathBuf>,
        in_jail: bool,
    ) -> Self {
        Self {
            jail: in_jail.then(|| Jail::of(guest, &described.moves)),
            described,
            lease,
            mtus: BTreeMap::new(),
            disks_arrive: false,
            local_disks: BTreeMap::new(),
        }
    }

    /// Sets whether the jail, if any, allows TCP.
    #[must_use]
    pub fn with_tcp(mut self, allowed: bool) -> Self {
        if let Some(jail) = &mut self.jail {
            jail.allows_tcp = allowed;
        }
        self
    }
}

/// The jail of a guest process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jail {
    /// The user id that the process takes.
    user: u32,
    /// The sockets of the processes that keep memory which the guest left on this host, and their names in the
    /// jail.
    left: Vec<(PathBuf, String)>,
    /// Whether the process may use TCP.
    #[serde(default)]
    allows_tcp: bool,
}

impl Jail {
    /// The jail of `guest`, which has made these `moves`.
    #[must_use]
    pub fn of(guest: GuestId, moves: &[MigrationId]) -> Self {
        let left = moves.iter().filter_map(|by| {
            let socket = retained_memory::socket_of(*by).ok()?;
            socket
                .exists()
                .then(|| (socket, retained_memory::name_of(*by)))
        });
        let number = crc32c::crc32c(guest.as_bytes());
        Self {
            user: FIRST_USER + number % USERS,
            left: left.collect(),
            allows_tcp: false,
        }
    }

    /// The jail's settings for a guest on `processor`; its root is mounted at `at`.
    #[must_use]
    pub fn room(self, at: &Path, processor: Processor) -> Room {
        Room {
            processor,
            at: at.into(),
            user: Some(self.user),
            sockets: self.left,
            allows_tcp: self.allows_tcp,
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Written {
    /// A [`GuestSpec`] record, in Base64.
    spec: String,
    moves: Vec<String>,
    lease: Option<PathBuf>,
    mtus: BTreeMap<String, u16>,
    disks_arrive: bool,
    jail: Option<Jail>,
    #[serde(default)]
    local_disks: BTreeMap<String, LocalDisk>,
}

impl Assignment {
    /// Writes the assignment into `dir`, the directory of a process, and returns the file's path.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, dir: &Path) -> io::Result<PathBuf> {
        let spec = self.described.spec.encode().map_err(io::Error::other)?;
        let written = Written {
            spec: BASE64.encode(&spec),
            moves: self
                .described
                .moves
                .iter()
                .map(ToString::to_string)
                .collect(),
            lease: self.lease.clone(),
            mtus: self.mtus.clone(),
            disks_arrive: self.disks_arrive,
            jail: self.jail.clone(),
            local_disks: self.local_disks.clone(),
        };
        let path = dir.join(FILE);
        fs::write(&path, serde_json::to_vec(&written)?)?;
        Ok(path)
    }

    /// Reads an assignment.
    ///
    /// # Errors
    /// The file cannot be read, or holds no assignment.
    pub fn read(path: &Path) -> Result<Self, CodedError> {
        let refuse = |error: &dyn std::fmt::Display| {
            let text = format!("the VM process cannot read its assignment: {error}");
            CodedError::new(ErrorCode::Other, text)
        };
        let text = fs::read(path).map_err(|error| refuse(&error))?;
        let written: Written = serde_json::from_slice(&text).map_err(|error| refuse(&error))?;
        let spec = BASE64.decode(written.spec.as_bytes());
        let spec = GuestSpec::decode(&spec.map_err(|error| refuse(&error))?);
        let moves = written.moves.iter().map(|id| id.parse());
        let moves = moves.collect::<Result<_, _>>();
        Ok(Self {
            described: Described {
                spec: spec.map_err(|error| refuse(&error))?,
                moves: moves.map_err(|error| refuse(&error))?,
            },
            lease: written.lease,
            mtus: written.mtus,
            disks_arrive: written.disks_arrive,
            jail: written.jail,
            local_disks: written.local_disks,
        })
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn an_assignment_is_read_as_it_was_written_and_half_of_one_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let spec = GuestSpec::new("web", 64 << 20);
        let moves = vec![MigrationId::from_bytes([7; 16])];
        let described = Described { spec, moves };
        let lease = Some("/pool/leases/a b".into());
        let guest = GuestId::from_bytes([1; 16]);
        for in_jail in [true, false] {
            let written = Assignment::new(guest, described.clone(), lease.clone(), in_jail);
            let path = written.write(dir.path()).unwrap();
            assert_eq!(Assignment::read(&path).unwrap(), written);
            let whole = fs::read(&path).unwrap();
            fs::write(&path, &whole[..whole.len() / 2]).unwrap();
            assert!(Assignment::read(&path).is_err());
        }
    }

    #[test]
    fn every_guest_has_a_user_that_nobody_else_has() {
        let user = |byte| Jail::of(GuestId::from_bytes([byte; 16]), &[]).user;
        let users: std::collections::BTreeSet<_> = (0..=255).map(user).collect();
        assert_eq!(users.len(), 256);
        assert!(
            users
                .iter()
                .all(|user| (FIRST_USER..1 << 31).contains(user))
        );
    }
}
