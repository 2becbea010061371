//! The guest processes of this node. Each has a directory, named after guest and epoch, and a supervisor thread in
//! the daemon. The processes outlive the daemon, and the next daemon finds them again.

mod adopt;
mod control_group;
pub(crate) mod controls;
mod disk_faults;
mod end;
pub(crate) mod ended_logs;
mod execute;
pub(crate) mod firewall;
mod flow_transfer;
mod force_off;
mod forecast;
mod hardware;
mod in_place;
mod jail_check;
mod known;
mod limits;
mod making;
pub(crate) mod net;
mod numa;
mod observe;
mod orders;
mod pace;
pub(crate) mod power_off;
pub(crate) mod reachable;
mod readings;
mod reclaim;
mod revived;
mod seen_addresses;
mod serial_log;
mod spec;
mod stage;
pub(crate) mod stall;
mod standby;
mod supervisor;
mod swap;
pub(crate) mod usage;
mod workers;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::thread;
use std::time::Duration;

use godwit_control_plane::agent::{Doing, Found, Launch};
use godwit_proto::cluster::DiskOwner;
use godwit_proto::cluster::{DesiredState, Forced};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId, NodeId};
use godwit_proto::process::{ConsoleKind, MigrateRequest};
use godwit_storage::Storage;
use rustix::process::{Signal, pidfd_send_signal};
use tokio::io::DuplexStream;
use tokio::sync::Notify;

use self::control_group::ControlGroups;
use self::forecast::ForecastTargets;
use self::known::{Known, Shared};
use self::readings::Readings;
use self::supervisor::{GuestSupervisor, Incoming, Order, StartMode};
use self::usage::Usage;
use crate::config::DataDir;
use crate::network::nat_activation::NatActivation;
use crate::storage::volumes::Preparation;
use crate::threads::locked;
use crate::vms::host_shutdown;
use godwit_guest::guest_process::client::{Client, ConsoleStream};
use godwit_guest::guest_process::spawn::GuestProgram;

/// How often the length of the guests' serial logs is checked.
const LOOK_AT_LOGS: Duration = Duration::from_secs(1);

/// The guest processes of this node.
pub(crate) struct Guests {
    pub(crate) program: GuestProgram,
    node: NodeId,
    pub(super) data: DataDir,
    dir: PathBuf,
    /// The address at which arriving guests are received.
    address: Mutex<IpAddr>,
    swap: swap::Swap,
    storage: Arc<Storage>,
    nat_activation: Arc<NatActivation>,
    firewall: Arc<firewall::Firewall>,
    processes: Mutex<BTreeMap<ProcessKey, Process>>,
    waiting: ForecastTargets,
    readings: Arc<Readings>,
    changed: Arc<Notify>,
    /// Creates a control group for each process, as a part of its jail. `None` if that is not possible.
    groups: Option<Arc<ControlGroups>>,
    /// The missing parts of the processes' jail, once that was tested.
    jail_lacks: OnceLock<Vec<String>>,
    limits: limits::Enforcement,
    controls: controls::Wanted,
}

/// How far a migration away from this node is: a part of `godwit_migration::report::Progress`.
#[derive(Clone, Copy, Debug, PartialEq, serde::Deserialize)]
pub(crate) struct Departure {
    /// Pages that the guest writes per second.
    pub(crate) dirty_rate: f64,
    /// Bytes per second that the link takes; 0 before the first measurement.
    pub(crate) link_rate: f64,
    /// Pages that are left to send in this round.
    pub(crate) remaining_pages: u64,
}

struct Process {
    dir: PathBuf,
    shared: Arc<Shared>,
    orders: orders::OrderSender,
}

impl Guests {
    /// Finds the existing processes. New ones run `program`.
    ///
    /// # Errors
    /// The directory cannot be read. Without a complete list of processes the agent must not decide anything.
    pub(crate) fn open(
        program: GuestProgram,
        node: NodeId,
        data: &DataDir,
        address: IpAddr,
        storage: Arc<Storage>,
        nat_activation: Arc<NatActivation>,
    ) -> io::Result<Arc<Self>> {
        let dir = data.guests();
        fs::create_dir_all(&dir)?;
        let (groups, no_groups) = match program.jail.then(ControlGroups::open) {
            None => (None, None),
            Some(Ok(groups)) => (Some(Arc::new(groups)), None),
            Some(Err(error)) => (None, Some(error)),
        };
        let guests = Arc::new(Self {
            program,
            node,
            data: data.clone(),
            dir: dir.clone(),
            address: Mutex::new(address),
            swap: swap::Swap::default(),
            storage,
            nat_activation,
            firewall: Arc::default(),
            processes: Mutex::default(),
            waiting: ForecastTargets::new(data.forecasts()),
            readings: Arc::default(),
            changed: Arc::default(),
            groups,
            jail_lacks: OnceLock::new(),
            limits: limits::Enforcement::default(),
            controls: controls::Wanted::default(),
        });
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let Some(key) = ProcessKey::parse(&path) else {
                tracing::warn!(path = %path.display(), "ignoring a path that is not a VM process directory");
                continue;
            };
            let revived = revived::read(&path).map_err(|error| {
                let text = format!(
                    "cannot read the epoch of the VM process in {}: {error}",
                    path.display()
                );
                io::Error::new(error.kind(), text)
            })?;
            let ProcessKey(guest, epoch) = key;
            let mut found = found(guest, revived.unwrap_or(epoch), true, Doing::Starting);
            found.is_unread = true;
            guests.begin(key, found, StartMode::Adopt)?;
        }
        guests.try_jail(no_groups)?;
        let known = Arc::downgrade(&guests);
        let keeper = thread::Builder::new().name("serial logs".into());
        keeper.spawn(move || keep_logs_short(&known))?;
        Ok(guests)
    }

    /// Tests in a thread which parts of the guests' jail are missing on this host.
    fn try_jail(self: &Arc<Self>, no_groups: Option<io::Error>) -> io::Result<()> {
        let guests = self.clone();
        let trial = move || {
            let mut lacks = match guests.program.jail {
                false => vec!["the jail is disabled with --no-jail".to_owned()],
                true => jail_check::run(&guests.program.path, &guests.dir)
                    .unwrap_or_else(|error| vec![format!("the jail could not be tested: {error}")]),
            };
            let no_groups = no_groups.map(|error| {
                format!("the VM process can exhaust the host's memory and threads: {error}")
            });
            lacks.extend(no_groups);
            for part in &lacks {
                tracing::warn!("the jail for VM processes is incomplete: {part}");
            }
            // The jail is tested only once.
            let _ = guests.jail_lacks.set(lacks);
        };
        let spawned = thread::Builder::new().name("try jail".into()).spawn(trial);
        spawned.map(drop)
    }

    /// Describes the missing parts of the guest processes' jail. `None` until the test is complete.
    pub(crate) fn jail_lacks(&self) -> Option<Vec<String>> {
        self.jail_lacks.get().cloned()
    }

    /// Notified when the state of a process may have changed.
    pub(crate) fn changed(&self) -> Arc<Notify> {
        self.changed.clone()
    }

    /// The state of all processes.
    pub(crate) fn found(&self) -> Vec<Found> {
        let mut processes = self.processes();
        // A destroyed process stays in the list until its directory is removed.
        processes.retain(|_, process| !process.shared.is_gone());
        let found = processes.values();
        found
            .map(|process| process.shared.known().found.clone())
            .collect()
    }

    /// The resources that each running or paused guest uses.
    pub(crate) fn usage(&self) -> Vec<(GuestId, Usage)> {
        self.select(|_, known| {
            let runs = matches!(known.found.doing, Doing::Running | Doing::Paused);
            Some((known.found.guest, known.usage.filter(|_| runs)?))
        })
    }

    /// The ID of the process that runs `guest`.
    pub(crate) fn running_pid(&self, guest: GuestId) -> Option<i32> {
        self.processes()
            .iter()
            .find_map(|(ProcessKey(id, _), process)| {
                let known = process.shared.known();
                let runs = matches!(known.found.doing, Doing::Running | Doing::Paused);
                known.pid.filter(|_| runs && *id == guest)
            })
    }

    /// Creates a process and boots the guest in it.
    pub(crate) fn start(&self, launch: Box<Launch>, volumes: Preparation) -> io::Result<()> {
        let found = found(launch.guest, launch.epoch, launch.leased, Doing::Starting);
        let key = ProcessKey(launch.guest, launch.epoch);
        self.begin(key, found, StartMode::Boot(launch, volumes))
    }

    /// Creates a process that waits for the guest. `moves` are the guest's earlier migrations.
    pub(crate) fn receive(
        &self,
        launch: Box<Launch>,
        migration: MigrationId,
        source: DiskOwner,
        moves: Vec<MigrationId>,
        volumes: Preparation,
    ) -> io::Result<()> {
        let token = None;
        let doing = Doing::Receiving { migration, token };
        let found = found(launch.guest, launch.epoch, launch.leased, doing);
        let key = ProcessKey(launch.guest, launch.epoch);
        let incoming = Incoming {
            migration,
            source,
            moves,
            source_dir: self.source_dir(launch.guest, source)?,
            is_paused: self.controls.is_paused(launch.guest),
            standby: None,
        };
        let mode = StartMode::Receive(launch, incoming, self.address(), volumes);
        self.begin(key, found, mode)
    }

    fn begin(&self, key: ProcessKey, found: Found, mode: StartMode) -> io::Result<()> {
        let dir = self.dir.join(key.name());
        let epoch = key.1;
        let shared = Shared::new(found, self.changed.clone());
        let (sender, orders) = orders::channel()?;
        let supervisor = GuestSupervisor {
            program: self.program.clone(),
            node: self.node,
            storage: self.storage.clone(),
            nat_activation: self.nat_activation.clone(),
            firewall: self.firewall.clone(),
            groups: self.groups.clone(),
            swap: self.swap.clone(),
            readings: self.readings.clone(),
            changes: self.change_records(),
            ended_logs: self.ended_logs(),
            dir: dir.clone(),
            shared: shared.clone(),
            orders,
        };
        let process = Process {
            dir,
            shared,
            orders: sender,
        };
        let mut processes = self.processes();
        thread::Builder::new()
            .name(format!("supervisor {epoch}"))
            .spawn(move || supervisor.run(mode))?;
        processes.insert(key, process);
        Ok(())
    }

    /// Extends the time that the guest may run to `until`, of `CLOCK_BOOTTIME`: until then the node's lease
    /// holds.
    pub(crate) fn prove(&self, guest: GuestId, epoch: Epoch, until: Duration) {
        // A process that is being revived gets the epoch only after its earlier orders, so its supervisor decides.
        self.each(guest, |_, process| {
            let _ = process.orders.send(Order::Prove(epoch, until));
        });
    }

    pub(crate) fn address(&self) -> IpAddr {
        *locked(&self.address)
    }

    pub(crate) fn set_address(&self, address: IpAddr) {
        *locked(&self.address) = address;
    }

    /// Whether the process that waits for this guest, if there is one, has a proof that is valid at `now`, of
    /// `CLOCK_BOOTTIME`.
    pub(crate) fn may_take_over(&self, guest: GuestId, epoch: Epoch, now: Duration) -> bool {
        let mut may = true;
        self.each(guest, |found, process| {
            let known = process.shared.known();
            let awaits = matches!(known.found.doing, Doing::Receiving { .. });
            let holds = |(of, until)| of == epoch && until > now;
            may &= found != epoch || !awaits || known.proved.is_some_and(holds);
        });
        may
    }

    /// Puts the guests' taps back on bridges that were created again.
    pub(crate) fn replug(&self, desired: &DesiredState) {
        let processes: Vec<_> = self.processes().keys().copied().collect();
        for ProcessKey(guest, epoch) in processes {
            let wanted = desired.guests.iter().find(|wanted| wanted.id == guest);
            if let Some(wanted) = wanted {
                net::replug(guest, epoch, &wanted.machine, &self.firewall);
            }
        }
    }

    pub(crate) fn set_leased(&self, guest: GuestId, epoch: Epoch, leased: bool) {
        self.order(guest, epoch, Order::SetLeased(leased));
    }

    pub(crate) fn revive(&self, guest: GuestId, from: Epoch, epoch: Epoch) {
        self.order(guest, from, Order::Revive(epoch));
    }

    pub(crate) fn stop(&self, guest: GuestId, epoch: Epoch, grace: Duration) {
        self.order(guest, epoch, Order::Stop(grace));
    }

    /// Why this daemon forced the guest off, if it did.
    pub(crate) fn forced(&self, guest: GuestId, epoch: Epoch) -> Option<Forced> {
        let mut forced = None;
        self.each(guest, |found, process| {
            if found == epoch {
                forced = process.shared.known().forced;
            }
        });
        forced
    }

    /// Whether the guests are being shut down with the host.
    pub(crate) fn host_is_shutting_down(&self) -> bool {
        host_shutdown::is_stopping(&self.data)
    }

    /// Ends a guest without asking it to power off.
    pub(crate) fn end(&self, guest: GuestId) {
        self.each(guest, |_, process| {
            // If the supervisor thread has ended, its process has ended as well.
            if process.orders.send(Order::End).is_ok() {
                force_off::kill_if_hung(process.shared.clone(), process.dir.clone());
            }
        });
    }

    /// Kills the process, whatever its state, and removes its directory.
    pub(crate) fn destroy(&self, guest: GuestId, epoch: Epoch) {
        self.each(guest, |found, process| {
            if found == epoch {
                let mut known = process.shared.known();
                known.is_destroyed = true;
                // The supervisor may be waiting for a process that does not answer.
                if let Some(pidfd) = &known.process {
                    let _ = pidfd_send_signal(pidfd, Signal::KILL);
                }
                // This also interrupts an attachment that waits for Ceph, before there is a process.
                godwit_rbd::force_detach(&process.dir);
                let _ = process.orders.send(Order::Destroy);
            }
        });
    }

    pub(crate) fn send(
        &self,
        guest: GuestId,
        epoch: Epoch,
        migration: MigrationId,
        token: String,
        request: MigrateRequest,
    ) {
        let request = Box::new(request);
        let mut order = Some(Order::Send {
            migration,
            token,
            request,
        });
        self.each(guest, |found, process| {
            // The agent may repeat the action before the process has reported the migration.
            if found == epoch
                && process.shared.begin_sending(migration)
                && let Some(order) = order.take()
            {
                let _ = process.orders.send(order);
            }
        });
    }

    pub(crate) fn allow_switch(&self, guest: GuestId, migration: MigrationId) {
        self.of_migration(guest, migration, || Order::AllowSwitch);
    }

    pub(crate) fn cancel_send(&self, guest: GuestId, migration: MigrationId) {
        self.of_migration(guest, migration, || Order::CancelSend);
    }

    /// The progress of a migration away from this node, as JSON. `None` if it is not in progress.
    pub(crate) fn progress(&self, migration: MigrationId) -> Option<String> {
        let processes = self.processes();
        processes.values().find_map(|process| {
            let known = process.shared.known();
            let sending = known.found.sending.as_ref()?;
            (sending.migration == migration).then(|| known.progress.clone())?
        })
    }

    /// The progress of all migrations away from this node, by guest.
    pub(crate) fn departures(&self) -> Vec<(GuestId, Departure)> {
        self.select(|_, known| {
            known.found.sending.as_ref()?;
            let progress = serde_json::from_str(known.progress.as_ref()?).ok()?;
            Some((known.found.guest, progress))
        })
    }

    /// All readings of a migration away from this node, a line of JSON for each, until it ends.
    pub(crate) fn readings(&self, migration: MigrationId) -> DuplexStream {
        self.readings.send(migration)
    }

    /// The receipts of finished migrations away from this node. Each is returned once.
    pub(crate) fn take_receipts(&self) -> Vec<(MigrationId, String)> {
        let processes = self.processes();
        let known = processes.values().map(|process| process.shared.known());
        known.filter_map(|mut known| known.receipt.take()).collect()
    }

    /// Connects to a console of a guest on this node.
    ///
    /// # Errors
    /// The guest does not run here, or its process refuses the connection.
    pub(crate) fn console(
        &self,
        guest: GuestId,
        which: ConsoleKind,
    ) -> Result<ConsoleStream, CodedError> {
        let dir = self.process_of(guest)?;
        let client = Client::connect(&dir.join("guest.sock"));
        let attached = client.and_then(|client| client.attach_console(which));
        attached.map_err(|error| error.coded())
    }

    /// The current epoch and the directory of each process of a VM.
    pub(crate) fn directories(&self, guest: GuestId) -> Vec<(Epoch, PathBuf)> {
        let mut found = Vec::new();
        self.each(guest, |epoch, process| {
            found.push((epoch, process.dir.clone()));
        });
        found
    }

    /// The directory of the VM's process with this epoch.
    pub(crate) fn directory(&self, guest: GuestId, epoch: Epoch) -> Option<PathBuf> {
        let mut all = self.directories(guest).into_iter();
        all.find_map(|(found, dir)| (found == epoch).then_some(dir))
    }

    /// The directory of the newest process of a guest.
    fn process_of(&self, guest: GuestId) -> Result<PathBuf, CodedError> {
        let dir = {
            let processes = self.processes();
            let mut of_guest = processes
                .range(ProcessKey(guest, Epoch::new(0))..=ProcessKey(guest, Epoch::new(u64::MAX)));
            of_guest.next_back().map(|(_, process)| process.dir.clone())
        };
        dir.ok_or_else(|| {
            CodedError::new(ErrorCode::WrongState, "the VM has no process on this node")
        })
    }

    fn order(&self, guest: GuestId, epoch: Epoch, order: Order) {
        let mut order = Some(order);
        self.each(guest, |_, process| {
            if process.shared.known().found.epoch == epoch
                && let Some(order) = order.take()
            {
                // If the supervisor has ended, its process is gone.
                let _ = process.orders.send(order);
            }
        });
    }

    fn of_migration(&self, guest: GuestId, migration: MigrationId, order: impl Fn() -> Order) {
        self.each(guest, |_, process| {
            let sends = {
                let known = process.shared.known();
                let sending = known.found.sending.as_ref();
                sending.is_some_and(|sending| sending.migration == migration)
            };
            if sends {
                let _ = process.orders.send(order());
            }
        });
    }

    /// Calls `act` for each process of a guest, with the current epoch of the process.
    fn each(&self, guest: GuestId, mut act: impl FnMut(Epoch, &Process)) {
        let processes = self.processes();
        for process in processes.values() {
            let (of, epoch) = {
                let known = process.shared.known();
                (known.found.guest, known.found.epoch)
            };
            if of == guest {
                act(epoch, process);
            }
        }
    }

    /// What `read` finds in the processes. It runs with the list and the process locked.
    fn select<T>(&self, read: impl Fn(&Process, &Known) -> Option<T>) -> Vec<T> {
        let read = |process: &Process| read(process, &process.shared.known());
        self.processes().values().filter_map(read).collect()
    }

    fn processes(&self) -> MutexGuard<'_, BTreeMap<ProcessKey, Process>> {
        locked(&self.processes)
    }
}

/// Limits the length of the serial logs until `guests` is dropped. This has its own thread, so that a disk that
/// hangs does not delay the proofs of leases.
fn keep_logs_short(guests: &Weak<Guests>) {
    while let Some(known) = guests.upgrade() {
        let dirs: Vec<_> = known
            .processes()
            .keys()
            .map(|key| known.dir.join(key.name()))
            .collect();
        drop(known);
        for dir in dirs {
            // The log may not exist yet.
            let _ = serial_log::bound(&dir);
        }
        thread::sleep(LOOK_AT_LOGS);
    }
}

/// The guest of a process, and the epoch that the process was created for. Its current epoch may be a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ProcessKey(GuestId, Epoch);

impl ProcessKey {
    /// The name of the process's directory: the guest's id without dashes, and the epoch.
    fn name(self) -> String {
        let id = data_encoding::HEXLOWER.encode(self.0.as_bytes());
        format!("{id}.{}", self.1)
    }

    fn parse(path: &Path) -> Option<Self> {
        let (id, epoch) = path.file_name()?.to_str()?.split_once('.')?;
        let bytes = data_encoding::HEXLOWER.decode(id.as_bytes()).ok()?;
        let guest = GuestId::from_bytes(bytes.try_into().ok()?);
        Some(Self(guest, Epoch::new(epoch.parse().ok()?)))
    }
}

fn found(guest: GuestId, epoch: Epoch, leased: bool, doing: Doing) -> Found {
    Found {
        guest,
        epoch,
        leased,
        doing,
        is_unread: false,
        sending: None,
        receipt: None,
        standby: None,
    }
}

#[cfg(test)]
mod tests;
