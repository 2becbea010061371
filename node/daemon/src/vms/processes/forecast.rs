//! Forecasts of migrations: processes that wait for one at the target, and requests to guests at the source.
//!
//! A waiting process belongs to no guest. It has no epoch and no mandate, no guest is handed to it, and it ends soon by
//! itself, even without the daemon.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use godwit_control_plane::agent::Launch;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId};
use godwit_proto::process::MigrateRequest;
use godwit_storage::LocalCopy;

use super::{Guests, making, net, spec};
use godwit_guest::guest_process::assignment::Assignment;
use godwit_guest::guest_process::client::Client;
use godwit_guest::migrate::Described;
use godwit_system::random;

/// How long the guest's writes are sampled.
const WATCH: Duration = Duration::from_secs(3);
/// How long a process waits for a forecast, and how much longer it may live.
const PATIENCE: Duration = Duration::from_secs(15);
const GRACE: Duration = Duration::from_secs(5);
/// The most processes that wait at once on a node.
const MAX_WAITING: usize = 4;

/// The processes of this node that wait for forecasts.
pub(super) struct ForecastTargets {
    dir: PathBuf,
    count: Arc<AtomicUsize>,
}

impl ForecastTargets {
    /// `dir` is only for these processes. Files of an earlier daemon's are removed.
    pub(super) fn new(dir: PathBuf) -> Self {
        // The directory may not exist. A process that still waits there ends by itself.
        let _ = fs::remove_dir_all(&dir);
        let count = Arc::default();
        Self { dir, count }
    }
}

impl Guests {
    /// Starts a process that waits for the forecast of a migration to here, of the guest of `launch`. `moves` are the
    /// guest's earlier migrations. Returns the address and the token for the source.
    ///
    /// # Errors
    /// Too many processes wait already, or this host cannot run the guest.
    pub(crate) fn await_forecast(
        &self,
        mut launch: Launch,
        moves: Vec<MigrationId>,
    ) -> Result<(String, String), CodedError> {
        let failed = |error: std::io::Error| CodedError::from_error(ErrorCode::Other, &error);
        let waiting = &self.waiting;
        let name = data_encoding::HEXLOWER.encode(&random::bytes::<16>()?);
        let number = waiting.count.fetch_add(1, Ordering::AcqRel);
        let place = Place {
            dir: waiting.dir.join(name),
            count: waiting.count.clone(),
        };
        if number >= MAX_WAITING {
            let text = "too many migration forecasts are in progress on this node";
            return Err(CodedError::new(ErrorCode::Busy, text).with_fix("try again in a moment"));
        }
        // No guest has this epoch, so the taps get unique names.
        launch.epoch = Epoch::new(u64::MAX);
        let dir = &place.dir;
        fs::create_dir_all(dir).map_err(failed)?;
        let described = Described {
            spec: spec::spec(&launch, dir, &self.storage, LocalCopy::Scratch(dir))?,
            moves,
        };
        let spec = described.spec.clone();
        let _nat = self.nat_activation.wait_for(&launch.machine.nets)?;
        let assignment = Assignment {
            mtus: net::mtus(&launch.machine.nets),
            disks_arrive: true,
            ..Assignment::new(launch.guest, described, None, self.program.jail)
                .with_tcp(self.program.allows_tcp)
        };
        let spawned = self.program.spawn(dir, &assignment, &[]);
        let spawned = spawned.map_err(|error| error.coded())?;
        let mut process = spawned.kill_on_drop(true);
        let mut client = process.client().map_err(|error| error.coded())?;
        net::plug(&mut client, &spec.nets, &launch, &self.firewall)?;
        let waits = making::await_guest(&mut client, &spec, self.address(), PATIENCE)?;
        let end = move || {
            drop(client);
            // The process ends by itself when no guest arrives.
            let _ = process.wait(PATIENCE + GRACE);
            drop((process, place));
        };
        let spawned = thread::Builder::new().name("forecast".into()).spawn(end);
        spawned.map_err(failed)?;
        Ok(waits)
    }

    /// Asks the process of a guest on this node for the forecast of a migration by `request`. Takes seconds.
    ///
    /// # Errors
    /// The guest does not run here, or its process reports every reason for which the target refuses it.
    pub(crate) fn forecast(
        &self,
        guest: GuestId,
        request: MigrateRequest,
    ) -> Result<String, CodedError> {
        let socket = self.process_of(guest)?.join("guest.sock");
        let mut client = Client::connect(&socket).map_err(|error| error.coded())?;
        let forecast = client.forecast(request, WATCH);
        Ok(forecast.map_err(|error| error.coded())?.forecast)
    }
}

/// The directory of a waiting process, and its share of the limit.
struct Place {
    dir: PathBuf,
    count: Arc<AtomicUsize>,
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.dir)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(%error, dir = %self.dir.display(), "cannot remove the directory of a forecast process");
        }
        self.count.fetch_sub(1, Ordering::AcqRel);
    }
}
