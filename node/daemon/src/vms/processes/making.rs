//! Creates a guest process. All files of the guest are found first, and named to the process before it enters its
//! jail.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use godwit_control_plane::agent::{Doing, Launch};
use godwit_control_plane::ownership::Origin;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::GuestSpec;
use godwit_proto::process::{
    self, AwaitRequest, Control, DiskTerms, Mandate, Overrides, StandbyRequest,
};
use godwit_storage::LocalCopy;

use super::control_group::Limits;
use super::supervisor::{GuestSupervisor, Incoming};
use super::{end, in_place, net, numa, spec};
use crate::host::binary;
use crate::storage::volumes::{Preparation, PreparedDisks};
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
        awaited: Option<(&Incoming, IpAddr)>,
        prepare_volumes: Preparation,
        process: &mut Option<GuestProcess>,
    ) -> Result<Client, CodedError> {
        let failed = |error: io::Error| CodedError::from_error(ErrorCode::Other, &error);
        fs::create_dir_all(&self.dir).map_err(failed)?;
        let check_wanted = || {
            let known = self.shared.known();
            match known.is_destroyed || known.forced.is_some() {
                true => Err(CodedError::new(
                    ErrorCode::Cancelled,
                    "the VM's start was canceled",
                )),
                false => Ok(()),
            }
        };
        let PreparedDisks {
            local: local_disks,
            memory,
            attachments: _attachments,
        } = prepare_volumes(launch, &self.dir, &check_wanted)?;
        check_wanted()?;
        let lease = launch
            .lease_pool
            .as_ref()
            .map(|pool| spec::text(&self.storage.lease_path(pool, launch.guest)?));
        let lease = lease.transpose()?;
        let incoming = awaited.map(|(incoming, _)| incoming);
        let source_dir = incoming.and_then(|incoming| incoming.source_dir.as_deref());
        let mandate = self.mandate(launch, incoming, lease.clone());
        let described = Described {
            spec: spec::spec(launch, &self.dir, &self.storage, LocalCopy::Current)?,
            moves: incoming
                .map(|incoming| incoming.moves.clone())
                .unwrap_or_default(),
        };
        let spec = described.spec.clone();
        let _nat = self
            .nat_activation
            .admit(launch.guest, &launch.machine.nets)?;
        if incoming.is_some() {
            self.nat_activation
                .prepare_arrival(launch.guest, &launch.machine.nets);
        }
        let lease = lease.map(PathBuf::from);
        let assignment = Assignment {
            mtus: net::mtus(&launch.machine.nets, &self.firewall),
            disks_arrive: incoming.is_some(),
            local_disks,
            ..Assignment::new(launch.guest, described, lease, self.program.jail)
                .with_tcp(self.program.allows_tcp)
        };
        let mut arguments: Vec<OsString> =
            vec!["--end-file".into(), self.dir.join(end::FILE).into()];
        arguments.extend(launch.exits_on_reset.then(|| "--no-reboot".into()));
        binary::record(&self.dir, &self.program.path).map_err(failed)?;
        let preference = numa::prefer(&self.dir, &launch.machine, source_dir);
        let spawned = self
            .program
            .spawn(&self.dir, &assignment, &arguments)
            .map_err(|error| error.coded())?;
        drop(preference);
        self.hold(spawned.pid())?;
        self.bound(spawned.pid(), launch, &spec);
        // Stored for the caller, which needs it to find out how the process ends.
        let spawned = process.insert(spawned);
        let mut client = spawned.client().map_err(|error| error.coded())?;
        let refused = |error: ClientError| error.coded();
        client.mandate(mandate).map_err(refused)?;
        if incoming.is_some_and(|incoming| incoming.is_paused) {
            client.control(Control::Hold(true)).map_err(refused)?;
        }
        net::plug(&mut client, &spec.nets, launch, &self.firewall)?;
        if let Some(source_dir) = source_dir {
            in_place::share_memory(&launch.name, source_dir, &mut client)?;
        }
        match awaited {
            None => match &memory {
                Some(memory) => client.create_from_memory(&spec, memory),
                None => client.create(&spec),
            }
            .map_err(refused)?,
            Some((
                Incoming {
                    standby: Some(standby),
                    ..
                },
                address,
            )) => {
                let request = await_request(&spec, address, PATIENCE);
                let request = StandbyRequest::Await((**standby).clone(), request);
                client.standby(request).map_err(refused)?;
            }
            Some((incoming, address)) => {
                let request = await_request(&spec, address, PATIENCE);
                let (_, token) = client.await_guest(request).map_err(refused)?;
                let (migration, token) = (incoming.migration, Some(token));
                self.shared.update(|known| {
                    known.found.doing = Doing::Receiving { migration, token };
                });
            }
        }
        Ok(client)
    }

    /// Limits the memory, threads and disk share of the process.
    fn bound(&self, process: i32, launch: &Launch, spec: &GuestSpec) {
        let limits = Limits::of_machine(
            &launch.machine,
            &spec.disks,
            self.program.processor,
            self.swap.is_allowed(),
        );
        if let Some(groups) = &self.groups
            && let Err(error) = groups.place(&self.name(), process, limits)
        {
            tracing::warn!(%error, dir = %self.dir.display(), "cannot set memory and thread limits for a VM process");
        }
    }

    fn mandate(
        &self,
        launch: &Launch,
        incoming: Option<&Incoming>,
        lease: Option<String>,
    ) -> Mandate {
        Mandate {
            guest: launch.guest,
            epoch: launch.epoch,
            leased: launch.leased,
            origin: match (incoming, launch.origin) {
                (Some(incoming), _) => process::Origin::Moved(incoming.migration),
                (None, Origin::FailedOver { .. }) => process::Origin::FailedOver,
                (None, _) => process::Origin::Fresh,
            },
            disk: lease.map(|file| DiskTerms {
                file,
                node: self.node,
                predecessor: incoming.map(|incoming| incoming.source),
                lease: launch.lease,
            }),
        }
    }
}

/// The request that makes a process wait at `address` for its guest, which has this `spec`.
pub(super) fn await_request(spec: &GuestSpec, address: IpAddr, patience: Duration) -> AwaitRequest {
    AwaitRequest {
        listen: std::net::SocketAddr::from((address, 0)).to_string(),
        patience_ms: u64::try_from(patience.as_millis()).unwrap_or(u64::MAX),
        overrides: Overrides {
            nets: net::overrides(&spec.nets),
            serial: Some(spec.serial.clone()),
            ..Overrides::default()
        },
        overcommit: true,
        retains_memory: false,
    }
}
