//! Creates a guest process. All files of the guest are found first, and named to the process before it enters its
//! jail.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use godwit_control_plane::agent::{Doing, Launch};
use godwit_control_plane::ownership::Origin;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::{GuestSpec, HugePages};
use godwit_proto::id::GuestId;
use godwit_proto::process::{self, AwaitRequest, DiskTerms, Mandate, Overrides};

use super::control_group::Limits;
use super::spec::OwnVolumes;
use super::supervisor::{Coming, GuestSupervisor};
use super::{end, net, spec};
use crate::storage::directory::Directory;
use crate::storage::volumes::Preparation;
use godwit_guest::guest_process::assignment::Assignment;
use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_guest::guest_process::spawn::GuestProcess;
use godwit_guest::migrate::Described;

/// How long a process waits for its guest to arrive.
const PATIENCE: Duration = Duration::from_secs(120);

impl GuestSupervisor {
    /// Creates a process for the guest of `launch`. The guest boots there, or arrives by a migration to the address
    /// in `awaited`.
    pub(super) fn make(
        &self,
        launch: &Launch,
        awaited: Option<(&Coming, IpAddr)>,
        prepare_volumes: Preparation,
        process: &mut Option<GuestProcess>,
    ) -> Result<Client, CodedError> {
        let failed = |error: io::Error| CodedError::from_error(ErrorCode::Other, &error);
        fs::create_dir_all(&self.dir).map_err(failed)?;
        prepare_volumes(launch)?;
        let lease = launch.lease_pool.as_ref().map(|pool| {
            let directory = self.files.pool(pool);
            let directory = directory.map_err(|refusal| refusal.coded(ErrorCode::Disk))?;
            lease_file(&directory, launch.guest)
        });
        let lease = lease.transpose()?;
        let coming = awaited.map(|(coming, _)| coming);
        let own_volumes = match coming {
            Some(coming) => OwnVolumes::Arrive(coming.migration),
            None => OwnVolumes::Here,
        };
        let mandate = self.mandate(launch, coming, lease.clone());
        let described = Described {
            spec: spec::spec(launch, &self.dir, &self.files, self.node, own_volumes)?,
            moves: coming
                .map(|coming| coming.moves.clone())
                .unwrap_or_default(),
        };
        let spec = described.spec.clone();
        let _stay = self.presence.wait_for(&launch.machine.nets)?;
        let lease = lease.map(PathBuf::from);
        let assignment = Assignment {
            mtus: net::mtus(&launch.machine.nets),
            disks_arrive: coming.is_some(),
            marks_handover: true,
            ..Assignment::new(launch.guest, described, lease, self.program.jail)
        };
        let end_file: OsString = self.dir.join(end::FILE).into();
        let spawned = self
            .program
            .spawn(&self.dir, &assignment, &["--end-file".into(), end_file])
            .map_err(|error| error.coded())?;
        self.hold(spawned.pid())?;
        self.bound(spawned.pid(), launch, &spec);
        // Stored for the caller, which needs it to find out how the process ends.
        let spawned = process.insert(spawned);
        let mut client = spawned.client().map_err(|error| error.coded())?;
        let refused = |error: ClientError| error.coded();
        client.mandate(mandate).map_err(refused)?;
        net::plug(&mut client, &spec.nets, &launch.machine.nets)?;
        match awaited {
            None => client.create(&spec).map_err(refused)?,
            Some((coming, address)) => {
                let (_, token) = await_guest(&mut client, &spec, address, PATIENCE)?;
                let (migration, token) = (coming.migration, Some(token));
                self.shared.update(|known| {
                    known.found.doing = Doing::Receiving { migration, token };
                });
            }
        }
        Ok(client)
    }

    /// Limits the memory, threads and disk share of the process.
    fn bound(&self, process: i32, launch: &Launch, spec: &GuestSpec) {
        let machine = &launch.machine;
        let memory_bytes = match machine.huge_pages {
            HugePages::None => machine.memory_bytes,
            // Huge pages are reserved, and do not count.
            _ => 0,
        };
        // Data on a disk in memory counts as memory of the process.
        let in_memory = spec.disks.iter().zip(&machine.disks);
        let in_memory = in_memory.filter(|(disk, _)| is_in_memory(disk.path.as_ref()));
        let in_memory: u64 = in_memory.map(|(_, disk)| disk.size_bytes).sum();
        let limits = Limits::of(
            memory_bytes.saturating_add(in_memory),
            machine.vcpus,
            self.program.processor,
        );
        let placed = self
            .groups
            .as_ref()
            .map(|groups| groups.place(&self.name(), process, limits));
        if let Some(Err(error)) = placed {
            tracing::warn!(%error, dir = %self.dir.display(), "cannot set memory and thread limits for a VM process");
        }
    }

    fn mandate(&self, launch: &Launch, coming: Option<&Coming>, lease: Option<String>) -> Mandate {
        Mandate {
            guest: launch.guest,
            epoch: launch.epoch,
            leased: launch.leased,
            origin: match (coming, launch.origin) {
                (Some(coming), _) => process::Origin::Moved(coming.migration),
                (None, Origin::FailedOver { .. }) => process::Origin::FailedOver,
                (None, _) => process::Origin::Fresh,
            },
            disk: lease.map(|file| DiskTerms {
                file,
                node: self.node,
                predecessor: coming.map(|coming| coming.source),
                lease: launch.lease,
            }),
        }
    }
}

/// Whether a file is in a file system that only exists in memory (tmpfs, ramfs).
fn is_in_memory(path: &Path) -> bool {
    const MAGICS: [i64; 2] = [0x0102_1994, 0x8584_58f6];
    rustix::fs::statfs(path).is_ok_and(|found| MAGICS.contains(&found.f_type))
}

/// Makes a process wait at `address` for its guest, which has this `spec`. Returns the exact address and the token
/// for the source.
pub(super) fn await_guest(
    client: &mut Client,
    spec: &GuestSpec,
    address: IpAddr,
    patience: Duration,
) -> Result<(String, String), CodedError> {
    let request = AwaitRequest {
        listen: std::net::SocketAddr::from((address, 0)).to_string(),
        patience_ms: u64::try_from(patience.as_millis()).unwrap_or(u64::MAX),
        overrides: Overrides {
            nets: net::overrides(&spec.nets),
            serial: Some(spec.serial.clone()),
            ..Overrides::default()
        },
        overcommit: true,
    };
    client.await_guest(request).map_err(|error| error.coded())
}

/// Returns the file of a guest's lease, in the directory of a shared pool.
fn lease_file(pool: &Directory, guest: GuestId) -> Result<String, CodedError> {
    let leases = pool.path().join("leases");
    // The guest's process creates the file, and would follow a link.
    if fs::symlink_metadata(&leases).is_ok_and(|found| !found.is_dir()) {
        let text = format!("{} is not a directory", leases.display());
        let error = CodedError::new(ErrorCode::Disk, text);
        return Err(error.with_fix("remove it; disk leases require a directory at that path"));
    }
    let file = leases.join(data_encoding::HEXLOWER.encode(guest.as_bytes()));
    spec::text(&file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_on_disks_lie_in_a_directory_of_the_pool_and_behind_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap();
        let pool = Directory::open(&path).unwrap();
        let file = || lease_file(&pool, GuestId::from_bytes([1; 16]));
        let leases = path.join("leases");
        assert!(Path::new(&file().unwrap()).starts_with(&leases));
        std::os::unix::fs::symlink("/tmp", &leases).unwrap();
        assert_eq!(file().unwrap_err().code(), ErrorCode::Disk);
    }
}
