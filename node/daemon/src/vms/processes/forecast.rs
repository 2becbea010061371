//! Forecasts of migrations and copies of memory: processes that wait for one at the target, and requests to guests at the source.
//!
//! A waiting process belongs to no guest. It has no epoch and no mandate, no guest is handed to it, and it ends soon by
//! itself, even without the daemon.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use godwit_control_plane::agent::Launch;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId};
use godwit_proto::process::{AwaitRequest, MigrateRequest};
use godwit_storage::LocalCopy;

use super::{Guests, making, net, spec};
use godwit_guest::guest_process::assignment::Assignment;
use godwit_guest::guest_process::client::Client;
use godwit_guest::guest_process::spawn::GuestProcess;
use godwit_guest::migrate::Described;
use godwit_system::random;

/// How long the guest's writes are sampled.
const WATCH: Duration = Duration::from_secs(3);
/// How long a process waits for a forecast, and how much longer it may live.
const PATIENCE: Duration = Duration::from_secs(15);
const GRACE: Duration = Duration::from_secs(5);
/// How often a process that receives memory is asked whether that is complete.
const COPY_POLL: Duration = Duration::from_millis(100);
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
        launch: Launch,
        moves: Vec<MigrationId>,
    ) -> Result<(String, String), CodedError> {
        self.await_source(launch, moves, false, |mut process| {
            // The process ends by itself when no guest arrives.
            let _ = process.wait(PATIENCE + GRACE);
        })
    }

    /// As [`Guests::await_forecast`], for a copy of the guest's memory. `received` gets the ID and the file of a complete one.
    pub(crate) fn await_memory(
        &self,
        launch: Launch,
        moves: Vec<MigrationId>,
        received: impl FnOnce(MigrationId, File) + Send + 'static,
    ) -> Result<(String, String), CodedError> {
        self.await_source(launch, moves, true, |mut process| {
            // The process exits if the copy fails.
            while let Ok(None) = process.wait(COPY_POLL) {
                let taken = Client::connect(process.socket()).and_then(Client::take_over);
                if let Ok((copy, Some(id))) = taken {
                    // This kills it, so nothing writes to the memory while another process uses that.
                    drop(process);
                    return received(id, copy.memory);
                }
            }
        })
    }

    /// `supervise` runs in a thread of its own, for as long as the process is needed.
    fn await_source(
        &self,
        mut launch: Launch,
        moves: Vec<MigrationId>,
        retains_memory: bool,
        supervise: impl FnOnce(GuestProcess) + Send + 'static,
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
            let text =
                "too many migration forecasts or drain preparations are in progress on this node";
            return Err(CodedError::new(ErrorCode::Busy, text).with_fix("try again in a moment"));
        }
        // No guest has this epoch, so the taps get unique names.
        launch.epoch = Epoch::new(u64::MAX - u64::from(retains_memory));
        let dir = &place.dir;
        fs::create_dir_all(dir).map_err(failed)?;
        let described = Described {
            spec: spec::spec(&launch, dir, &self.storage, LocalCopy::Scratch(dir))?,
            moves,
        };
        let spec = described.spec.clone();
        let _nat = self.nat_activation.wait_for(&launch.machine.nets)?;
        let assignment = Assignment {
            mtus: net::mtus(&launch.machine.nets, &self.firewall),
            disks_arrive: true,
            ..Assignment::new(launch.guest, described, None, self.program.jail)
                .with_tcp(self.program.allows_tcp)
        };
        let spawned = self.program.spawn(dir, &assignment, &[]);
        let spawned = spawned.map_err(|error| error.coded())?;
        let process = spawned.kill_on_drop(true);
        let mut client = process.client().map_err(|error| error.coded())?;
        net::plug(&mut client, &spec.nets, &launch, &self.firewall)?;
        let request = AwaitRequest {
            retains_memory,
            ..making::await_request(&spec, self.address(), PATIENCE)
        };
        let waits = client.await_guest(request).map_err(|error| error.coded())?;
        let end = move || {
            supervise(process);
            drop((client, place));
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
        let forecast = self.client_of(guest)?.forecast(request, WATCH);
        Ok(forecast.map_err(|error| error.coded())?.forecast)
    }

    /// Connects to the newest process of a guest.
    pub(crate) fn client_of(&self, guest: GuestId) -> Result<Client, CodedError> {
        let socket = self.process_of(guest)?.join("guest.sock");
        Client::connect(&socket).map_err(|error| error.coded())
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
