//! Answers requests about this node's guests and load. Peers and this node itself get the same answers.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_guest::guest_process::client::{Client, ClientError, ConsoleStream};
use godwit_proto::api::{GuestUsage, HostUsage, NodeUsage, StallReason};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::HugePages;
use godwit_proto::id::{GuestId, MigrationId, NodeId};
use godwit_proto::peer::{PeerRequest, PeerResponse};
use godwit_proto::process::{ConsoleSession, MigrateRequest};
use godwit_raft::Replica;
use serde::Serialize;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use crate::host::clock::now_millis;
use crate::host::resources;
use crate::host::restart::Restarter;
use crate::network::kernel_tunnel::KernelTunnel;
use crate::network::nat;
use crate::network::nat_activation::NatActivation;
use crate::rpc::peer::{ask, peer_of, wrong_answer};
use crate::rpc::streams::{Draining, guarded};
use crate::storage::pools::Pools;
use crate::threads::run_blocking;
use crate::vms::history::LoadHistory;
use crate::vms::migrations;
use crate::vms::processes::usage::Usage;
use crate::vms::processes::usage::huge_page_bytes;
use crate::vms::processes::{Departure, Guests};
use godwit_peers::peers::{Duplex, Peers, Reply};

/// How long the target may take to start a process that waits for a forecast.
const PREPARE_TIME: Duration = Duration::from_secs(10);
/// How long a restart waits for the response to its request to be sent.
const RESPONSE_TIME: Duration = Duration::from_millis(100);
/// How long a guest may take to accept a connection.
const CONNECT_TIME: Duration = Duration::from_secs(3);

/// Knows the guests of this node.
pub(crate) struct VmHandlers {
    pub(crate) guests: Arc<Guests>,
    pub(crate) nat: Arc<NatActivation>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) replica: Replica,
    pub(crate) peers: Peers,
    pub(crate) history: Arc<LoadHistory>,
    pub(crate) restarter: Arc<Restarter>,
    pub(crate) host_reporter: crate::host::report::HostReporter,
    pub(crate) tunnel: Arc<KernelTunnel>,
}

impl VmHandlers {
    /// Answers a request about guests or load. Whether the sender may ask is checked before.
    pub(crate) async fn answer(&self, request: PeerRequest) -> Result<Reply, CodedError> {
        let response = match request {
            PeerRequest::Progress { migration } => {
                PeerResponse::Text(self.guests.progress(migration))
            }
            PeerRequest::WatchProgress { migration } => {
                let is_live =
                    |state: &State| state.migration(migration).is_some_and(|one| !one.offline);
                // An offline migration keeps no history. The API then polls its progress.
                return match self.replica.with_state(is_live) {
                    true => Ok(Reply::Stream(Box::new(self.guests.readings(migration)))),
                    false => Err(no_migration()),
                };
            }
            PeerRequest::Cancel { migration } => {
                self.cancel(migration).map(|()| PeerResponse::Done)?
            }
            PeerRequest::EndGuest { guest } => {
                self.guests.end(guest);
                PeerResponse::Done
            }
            PeerRequest::ResetGuest { guest } => {
                self.with_guests(move |guests| reset(guests, guest)).await?;
                PeerResponse::Done
            }
            PeerRequest::SerialLog { guest, after } => {
                let after = after.map(|after| *after);
                let log = self.with_guests(move |guests| guests.serial_log(guest, after));
                text(Some(log.await?))
            }
            PeerRequest::EndedSerialLog(guest) => {
                let log = self.with_guests(move |guests| Ok(guests.ended_logs().read(guest)));
                text(log.await?)
            }
            PeerRequest::AgentCommand(request) => {
                let (guest, command) = *request;
                let reply = self
                    .with_guests(move |guests| super::agent_relay::send(guests, guest, command));
                text(Some(reply.await?))
            }
            PeerRequest::Forecast { guest, target } => {
                PeerResponse::Text(Some(self.forecast(guest, target).await?))
            }
            PeerRequest::AwaitForecast { guest } => {
                let (address, token) = self.await_forecast(guest).await?;
                PeerResponse::Awaiting { address, token }
            }
            PeerRequest::GuestUsage { guest } => text(self.guest_usage(guest).await),
            PeerRequest::NodeUsage => text(self.host_usage().await),
            PeerRequest::History { guest } => text(Some(self.history.of(guest))),
            PeerRequest::HostReport => text(Some(self.host_reporter.report().await?)),
            PeerRequest::ImageBytes(volumes) => text(self.pools.image_bytes(&volumes).await),
            PeerRequest::Restart => self.restart().await.map(|()| PeerResponse::Done)?,
            PeerRequest::Console { guest, which } => {
                let stream = self.console(move |guests| guests.console(guest, which));
                return stream.await.map(Reply::Stream);
            }
            PeerRequest::ConsoleSession(request) => {
                let (guest, session) = *request;
                let stream = self.console(move |guests| attach_session(guests, guest, &session));
                return Ok(Reply::Stream(Box::new(Draining(stream.await?))));
            }
            PeerRequest::Connect { guest, port } => {
                return self.connect(guest, port).await.map(Reply::Stream);
            }
            _ => {
                let text = "this is not a request about a node's VMs";
                return Err(CodedError::new(ErrorCode::RequestInvalid, text));
            }
        };
        Ok(response.into())
    }

    /// Returns what the guests of this node use, by guest name.
    pub(crate) fn usage_by_name(&self) -> BTreeMap<String, Usage> {
        self.by_name(self.guests.usage())
    }

    /// Returns the VMs of this node by name, each with the reason of its stall if it has one.
    pub(crate) fn stalls_by_name(&self) -> BTreeMap<String, Option<StallReason>> {
        let statuses = self.guests.statuses().into_iter();
        self.by_name(statuses.map(|one| (one.guest, one.stalled.and_then(|why| why.reason()))))
    }

    /// Returns how far the migrations away from this node are, by guest name.
    pub(crate) fn departures_by_name(&self) -> BTreeMap<String, Departure> {
        self.by_name(self.guests.departures())
    }

    /// Replaces the IDs of VMs by their names, and leaves out the VMs that the state lacks.
    fn by_name<T>(&self, values: impl IntoIterator<Item = (GuestId, T)>) -> BTreeMap<String, T> {
        self.replica.with_state(|state| {
            let named = |(id, value)| Some((state.guest(id)?.meta.name.clone(), value));
            values.into_iter().filter_map(named).collect()
        })
    }

    fn cancel(&self, migration: MigrationId) -> Result<(), CodedError> {
        let source = self.guests.found().into_iter().find(|process| {
            let sending = process.sending.as_ref();
            sending.is_some_and(|sending| sending.migration == migration)
        });
        match source {
            Some(process) if process.is_relinquished() => {
                let text = "it is too late to cancel: the source has handed the VM over";
                let fix = "`godwit operation list` shows what the migration is waiting for";
                return Err(CodedError::new(ErrorCode::WrongState, text).with_fix(fix));
            }
            Some(process) => self.guests.cancel_send(process.guest, migration),
            None => {}
        }
        Ok(())
    }

    async fn restart(&self) -> Result<(), CodedError> {
        let level = self.replica.with_state(State::feature_level);
        let restarter = self.restarter.clone();
        run_blocking(move || restarter.check(level)).await??;
        let restarter = self.restarter.clone();
        tokio::spawn(async move {
            tokio::time::sleep(RESPONSE_TIME).await;
            restarter.requested.notify_one();
        });
        Ok(())
    }

    async fn huge_page_bytes(&self, guest: GuestId) -> Option<u64> {
        let pages = self
            .replica
            .with_state(|state| state.guest(guest).map(|guest| guest.template.huge_pages))?;
        let pid = self
            .guests
            .running_pid(guest)
            .filter(|_| pages != HugePages::None)?;
        run_blocking(move || huge_page_bytes(pid)).await.ok()?
    }

    async fn guest_usage(&self, guest: GuestId) -> Option<GuestUsage> {
        let huge = self.huge_page_bytes(guest).await;
        let used = self.guests.usage();
        let (_, usage) = used.into_iter().find(|(id, _)| *id == guest)?;
        let ports = self.replica.with_state(|state| {
            let vm = state
                .guest(guest)
                .filter(|vm| state.outward_nic(vm).is_some());
            Vec::from_iter(
                vm.into_iter()
                    .flat_map(godwit_proto::cluster::Guest::port_mappings),
            )
        });
        let port_conflicts = run_blocking(move || {
            let taken = ports.into_iter().flat_map(|port| {
                let first = godwit_network::taken(port).into_iter().take(8);
                first.map(move |number| format!("{number}/{}", port.protocol.name()))
            });
            taken.collect()
        });
        let port_conflicts = port_conflicts.await.unwrap_or_default();
        Some(GuestUsage {
            // The resident size was measured earlier.
            huge_page_bytes: huge.map(|huge| huge.min(usage.resident_bytes)),
            port_conflicts,
            outdated: self.guests.outdated().contains(&guest),
            limits_error: self.guests.limits_error(guest),
            addresses: self.guests.addresses_in_use()(guest),
            ..usage.into()
        })
    }

    async fn host_usage(&self) -> Option<HostUsage> {
        let space = self.pools.measure().await;
        let used = self.guests.usage().into_iter();
        let outdated = self.guests.outdated();
        let addresses = self.guests.addresses_in_use();
        let usage_of = |guest, usage: Usage| GuestUsage {
            addresses: addresses(guest),
            outdated: outdated.contains(&guest),
            limits_error: self.guests.limits_error(guest),
            ..usage.into()
        };
        Some(HostUsage {
            load: self.history.load(
                self.replica
                    .with_state(|state| state.settings().rebalance.window_s),
            ),
            node: NodeUsage {
                jail_lacks: self.guests.jail_lacks(),
                pools: self.pools.capacities(),
                unexplained_files: self.pools.unexplained(),
                version: Some(godwit_system::version::current().into()),
                feature_level: Some(godwit_proto::cluster::FeatureLevel::SUPPORTED.0),
                clock: Some(now_millis().into()),
                outdated: Some(self.restarter.is_outdated()),
                nat_paths: self.tunnel.paths(),
                ..resources::usage()?
            },
            guests: used
                .map(|(guest, usage)| (guest.to_string(), usage_of(guest, usage)))
                .collect(),
            space,
        })
    }

    /// Forecasts the migration of a guest of this node to `target`.
    async fn forecast(&self, guest: GuestId, target: NodeId) -> Result<String, CodedError> {
        let in_sync = self
            .replica
            .with_state(|state| migrations::disks_in_sync(state, guest, target));
        let target = self.replica.with_state(|state| peer_of(state, target))?;
        let request = PeerRequest::AwaitForecast { guest };
        let waiting = ask(&self.peers, &target, &request, PREPARE_TIME).await?;
        let PeerResponse::Awaiting { address, token } = waiting else {
            return Err(wrong_answer());
        };
        let request = MigrateRequest {
            to: address,
            token,
            replicated_disks: in_sync,
            ..MigrateRequest::default()
        };
        self.with_guests(move |guests| guests.forecast(guest, request))
            .await
    }

    /// Starts a process on this node that waits for the forecast of a guest's migration to here.
    /// Returns its address and a token.
    async fn await_forecast(&self, guest: GuestId) -> Result<(String, String), CodedError> {
        let prepared = self
            .replica
            .with_state(|state| migrations::stand_in(state, guest));
        let (launch, moves) = prepared.ok_or_else(no_guest)?;
        self.with_guests(move |guests| guests.await_forecast(launch, moves))
            .await
    }

    async fn console(
        &self,
        attach: impl FnOnce(&Guests) -> Result<ConsoleStream, CodedError> + Send + 'static,
    ) -> Result<Box<dyn Duplex>, CodedError> {
        let failed = |error: io::Error| CodedError::from_error(ErrorCode::Console, &error);
        let console = self.with_guests(attach).await?;
        console.stream.set_nonblocking(true).map_err(failed)?;
        let stream = UnixStream::from_std(console.stream).map_err(failed)?;
        let (receive, send) = stream.into_split();
        let receive = tokio::io::AsyncReadExt::chain(io::Cursor::new(console.received), receive);
        Ok(Box::new(tokio::io::join(receive, send)))
    }

    async fn connect(&self, guest: GuestId, port: u16) -> Result<Box<dyn Duplex>, CodedError> {
        let connected = self.dial(self.address_of(guest)?, port).await;
        connected.map_err(|error| port_error(port, &error))
    }

    /// The address of a VM on the NAT network.
    pub(super) fn address_of(&self, guest: GuestId) -> Result<Ipv4Addr, CodedError> {
        self.replica.with_state(|state| {
            let guest = state.guest(guest).ok_or_else(no_guest)?;
            let address = nat::addresses(state, guest)
                .first()
                .map(|(_, address)| *address);
            address.ok_or_else(|| {
                let text = format!("VM {} has no NIC on a NAT network", guest.meta.name);
                CodedError::new(ErrorCode::WrongState, text)
                    .with_fix("connect to the VM directly at its address on its own network")
            })
        })
    }

    /// Connects over the NAT network, which stays on this node until the connection ends. Without the network, the address
    /// could lead to another machine.
    pub(super) async fn dial(&self, address: Ipv4Addr, port: u16) -> io::Result<Box<dyn Duplex>> {
        let nat = self.nat.clone();
        let network = tokio::task::spawn_blocking(move || nat.hold()).await?;
        let network = network.ok_or(io::ErrorKind::NetworkDown)?;
        let stream = timeout(CONNECT_TIME, TcpStream::connect((address, port))).await;
        Ok(guarded(stream.map_err(io::Error::from)??, network))
    }

    /// Calls `act` in a thread that may block.
    async fn with_guests<T: Send + 'static>(
        &self,
        act: impl FnOnce(&Guests) -> Result<T, CodedError> + Send + 'static,
    ) -> Result<T, CodedError> {
        let guests = self.guests.clone();
        run_blocking(move || act(&guests)).await?
    }
}

/// The refusal of a request about an unknown guest.
pub(crate) fn no_guest() -> CodedError {
    CodedError::new(ErrorCode::NotFound, "VM not found")
}

/// The refusal of a request about an unknown migration.
pub(crate) fn no_migration() -> CodedError {
    CodedError::new(ErrorCode::NotFound, "migration not found")
}

pub(super) fn port_error(port: u16, error: &io::Error) -> CodedError {
    let text = format!("cannot connect to port {port} of the VM: {error}");
    CodedError::new(ErrorCode::NodeNotReady, text)
        .with_fix("wait for the service to start in the guest; check the VM's console for progress")
}

/// Tries each process of the VM, which has two during an upgrade in place.
fn attach_session(
    guests: &Guests,
    guest: GuestId,
    session: &ConsoleSession,
) -> Result<ConsoleStream, CodedError> {
    let mut failure = CodedError::new(ErrorCode::WrongState, "the VM has no process on this node")
        .with_fix("wait until the VM is running");
    for (_, dir) in guests.directories(guest).iter().rev() {
        let client = Client::connect(&dir.join("guest.sock"));
        failure = match client.and_then(|client| client.attach_session(session.clone())) {
            Ok(stream) => return Ok(stream),
            Err(ClientError::Refused(error)) if error.code() != ErrorCode::WrongState => {
                return Err(error);
            }
            Err(ClientError::Refused(error)) => error,
            Err(error) => CodedError::from_error(ErrorCode::WrongState, &error)
                .with_fix("check that the VM is running"),
        };
    }
    Err(failure)
}

fn reset(guests: &Guests, guest: GuestId) -> Result<(), CodedError> {
    let processes = guests.directories(guest).into_iter();
    let (_, dir) = processes.max_by_key(|(epoch, _)| *epoch).ok_or_else(|| {
        CodedError::new(ErrorCode::WrongState, "the VM has no process on this node")
    })?;
    let client = Client::connect(&dir.join("guest.sock"));
    let done = client.and_then(|mut client| client.reset());
    done.map_err(|error| error.coded())
}

fn text<T: Serialize>(usage: Option<T>) -> PeerResponse {
    PeerResponse::Text(usage.and_then(|usage| serde_json::to_string(&usage).ok()))
}
