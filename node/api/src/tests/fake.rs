//! A fake cluster of one replica without a log, which applies commands directly. Tests of the command
//! line use it as well, so of its parent modules it names only `api`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use godwit_control_plane::plan::check_room;
use godwit_control_plane::state::State;
use godwit_proto::api::{
    AuditPage, AuditQuery, AuditRecord, BackupSource, CephAccess, GuestUsage, History, HostReport,
    HostSpace, HostUsage, NodeUsage, PoolRoom, SerialLog, Standing, VmDefinition,
};
use godwit_proto::cluster::{
    AbortCause, Applied, Command, Entry, EntryHeader, FeatureLevel, Guest, GuestCommand,
    GuestReport, Labels, MigrationCommand, MigrationPhase, NodeCommand, NodeProcessor,
    ObservedState, Owner, RaiseLevel, RbdPool, ReplicaChange, ReplicaCommand, Replication,
    ResourceCommand, Volume, WriterReport,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{
    Epoch, GuestId, IdentityId, MigrationId, NetworkId, NodeId, PoolId, RequestId, Revision,
    Timestamp,
};
use godwit_proto::peer::HistoryQuery;
use godwit_proto::process::{AgentReply, ConsoleKind};
use prometheus_client::registry::Registry;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::sync::{Notify, watch};

pub(super) use self::node_report::report;
use super::api::{BoxFuture, Cluster, ClusterStatus, Options, StoredHistory, Stream};

#[path = "fake/backups.rs"]
mod backups;
#[path = "fake/images.rs"]
mod images;
#[path = "fake/load.rs"]
mod load;
#[path = "fake/node_report.rs"]
mod node_report;
#[path = "fake/notifications.rs"]
mod notifications;

/// A fake cluster.
pub(super) struct Fake {
    state: Mutex<State>,
    revision: watch::Sender<Revision>,
    /// Whether a majority can be reached.
    pub(super) quorum: AtomicBool,
    pub(super) freshness: Mutex<super::api::Freshness>,
    /// Whether the node was asked to leave.
    leaving: AtomicBool,
    /// How many more proposals are overtaken by a change of the guest.
    pub(super) overtaken: AtomicU32,
    /// A command that is applied right after the next proposal that is refused.
    pub(super) after_refusal: Mutex<Option<Command>>,
    /// How many proposals were made.
    pub(super) proposed: AtomicU32,
    /// How often nodes were asked for their usage.
    pub(super) asked_for_usage: AtomicU32,
    /// The source of an open handover was asked to cancel.
    pub(super) asked_to_cancel: Notify,
    /// Whether committed commands are applied on this node.
    pub(super) applies: AtomicBool,
    /// The ids of images and volumes that have a file, and its size.
    pub(super) files: Mutex<BTreeMap<String, u64>>,
    /// The space that every node reports.
    pub(super) space: Mutex<Option<HostSpace>>,
    /// The SHA-256 of the CA certificate, which new API tokens contain.
    pub(super) authority: Mutex<[u8; 32]>,
    /// The audit log.
    pub(super) audited: Mutex<Vec<AuditRecord>>,
    /// The backups in every target with their times and sources, by ID.
    pub(super) backups: Mutex<BTreeMap<String, (Timestamp, VmDefinition, BackupSource)>>,
    /// Whether the targets reject deletions.
    pub(super) are_targets_read_only: Mutex<bool>,
}

/// Time limits that a test can wait for.
pub(super) fn options() -> Options {
    Options {
        request_time: Duration::from_secs(20),
        apply_time: Duration::from_millis(200),
        heartbeat: Duration::from_millis(50),
        usage_period: Duration::from_millis(200),
        upload_pause: Duration::from_secs(2),
    }
}

pub(super) fn node_id(number: u8) -> NodeId {
    NodeId::from_bytes([number + 1; 16])
}

impl Fake {
    /// Nodes of 8 GiB and 8 processors that hold a lease, a shared pool `shared`, a local pool
    /// `local` and a network `lan`.
    pub(super) fn with_nodes(names: &[&str]) -> Self {
        let mut state = State::new("test");
        let (shared, local) = (PoolId::from_bytes([1; 16]), PoolId::from_bytes([2; 16]));
        let lan = NetworkId::from_bytes([1; 16]);
        for (id, name, kind) in [
            (shared, "shared", godwit_proto::cluster::PoolKind::Shared),
            (local, "local", godwit_proto::cluster::PoolKind::Local),
        ] {
            let pool = ResourceCommand::CreatePool {
                id,
                name: name.into(),
                kind,
                path: format!("/pools/{name}"),
            };
            apply(&mut state, Command::Resource(pool), None).unwrap();
        }
        let network = ResourceCommand::CreateNetwork {
            id: lan,
            name: "lan".into(),
            bridge: "br0".into(),
            subnet: None,
            vlan: None,
            nat: godwit_proto::cluster::NatOptions::default(),
        };
        apply(&mut state, Command::Resource(network), None).unwrap();
        for (number, name) in (0..).zip(names) {
            let mut report = report(number, name);
            report.pools = vec![shared, local];
            report.networks = vec![lan];
            let join = NodeCommand::Join {
                report: Box::new(report),
                lower_baseline: false,
            };
            apply(&mut state, Command::Node(join), None).unwrap();
            let node = node_id(number);
            let lease = NodeCommand::GrantLease { node };
            apply(&mut state, Command::Node(lease), None).unwrap();
        }
        Self {
            revision: watch::Sender::new(state.revision()),
            state: Mutex::new(state),
            quorum: AtomicBool::new(true),
            freshness: Mutex::default(),
            leaving: AtomicBool::new(false),
            overtaken: AtomicU32::new(0),
            after_refusal: Mutex::default(),
            proposed: AtomicU32::new(0),
            asked_to_cancel: Notify::new(),
            asked_for_usage: AtomicU32::new(0),
            applies: AtomicBool::new(true),
            files: Mutex::default(),
            space: Mutex::default(),
            authority: Mutex::default(),
            audited: Mutex::default(),
            backups: Mutex::default(),
            are_targets_read_only: Mutex::default(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Applies a command as the rest of the cluster would.
    pub(super) fn apply(&self, command: Command) -> Result<Applied, CodedError> {
        let applied = apply(&mut self.state(), command, None);
        self.tell();
        applied
    }

    /// Reports that a node runs its guests in software.
    pub(super) fn lose_kvm(&self, number: u8, name: &str) {
        let mut report = report(number, name);
        report.cpu.processor = NodeProcessor::Software { max_vcpus: 8 };
        let join = NodeCommand::Join {
            report: Box::new(report),
            lower_baseline: false,
        };
        self.apply(Command::Node(join)).unwrap();
    }

    /// Reports a state of a guest, as the node that owns it would.
    pub(super) fn report(&self, name: &str, state: ObservedState) {
        let guest = self.state().guest_named(name).unwrap().clone();
        self.apply(state_report(&guest, state).unwrap()).unwrap();
    }

    /// Lets the lease of a node lapse.
    pub(super) fn lose(&self, number: u8) {
        let node = node_id(number);
        let (incarnation, reign) = {
            let state = self.state();
            (state.lease(node).unwrap().incarnation, state.reign())
        };
        let lapse = NodeCommand::LapseLease {
            node,
            incarnation,
            reign,
        };
        self.apply(Command::Node(lapse)).unwrap();
    }

    pub(super) fn raise_level(&self) {
        self.raise_level_to(FeatureLevel::SUPPORTED);
    }

    pub(super) fn raise_level_to(&self, level: FeatureLevel) {
        let supporters = (0..8).map(node_id).collect();
        self.apply(Command::RaiseLevel(RaiseLevel { level, supporters }))
            .unwrap();
    }

    /// Changes the replicas of a volume, as the controller or a node would.
    pub(super) fn change_replicas(
        &self,
        name: &str,
        change: impl FnOnce(&Replication) -> ReplicaChange,
    ) {
        let found = self.state().object_named::<Volume>(name).unwrap().clone();
        let (volume, change) = (found.id, change(&found.replication.unwrap()));
        self.apply(Command::Replica(ReplicaCommand { volume, change }))
            .unwrap();
    }

    /// `report` gets the current version of the replicas.
    pub(super) fn report_as_writer(&self, name: &str, report: impl FnOnce(u64) -> WriterReport) {
        self.change_replicas(name, |found| {
            ReplicaChange::Report(found.writer.term, report(found.version))
        });
    }

    pub(super) fn admit_replica(&self, name: &str, replica: u64) {
        self.report_as_writer(name, |version| WriterReport::Admit {
            replica,
            version,
            bytes: 0,
            damage: None,
        });
    }

    /// Completes a migration.
    pub(super) fn complete(&self, migration: MigrationId, receipt: &str) {
        let epoch = self.state().migration(migration).unwrap().successor;
        for command in [
            MigrationCommand::OpenWindow { migration },
            MigrationCommand::Complete {
                migration,
                epoch,
                receipt: Some(receipt.into()),
            },
        ] {
            self.apply(Command::Migration(command)).unwrap();
        }
    }

    fn tell(&self) {
        if self.applies.load(Ordering::SeqCst) {
            self.revision.send_replace(self.state().revision());
        }
    }

    fn has_quorum(&self) -> Result<(), CodedError> {
        match self.quorum.load(Ordering::SeqCst) {
            true => Ok(()),
            false => Err(CodedError::new(
                ErrorCode::NoQuorum,
                "1 of 3 voters can be reached",
            )),
        }
    }

    /// Changes the guest between a decision and its proposal.
    fn overtake(&self, command: &Command) {
        let guest = match command {
            Command::Guest(
                GuestCommand::Start { guest, .. }
                | GuestCommand::Stop { guest, .. }
                | GuestCommand::StopWithin { guest, .. },
            ) => *guest,
            _ => return,
        };
        let left = self.overtaken.load(Ordering::SeqCst);
        if left > 0 {
            self.overtaken.store(left - 1, Ordering::SeqCst);
            let policy = GuestCommand::SetPolicy {
                guest,
                labels: [("left", left.to_string())].into_iter().collect::<Labels>(),
                failover: self.state().guest(guest).unwrap().failover,
                expected: None,
                options: Default::default(),
            };
            self.apply(Command::Guest(policy)).unwrap();
        }
    }
}

/// What the node that runs `guest` would report; `None` if no node does.
fn state_report(guest: &Guest, state: ObservedState) -> Option<Command> {
    let (node, epoch) = guest.ownership.runners().next()?;
    Some(Command::Guest(GuestCommand::Report(GuestReport {
        guest: guest.id,
        node,
        epoch,
        state,
        generation: guest.meta.generation,
        note: None,
    })))
}

/// `header` is that of a proposal; without one, the cluster itself is the author.
fn apply(
    state: &mut State,
    command: Command,
    header: Option<EntryHeader>,
) -> Result<Applied, CodedError> {
    let mut header = header.unwrap_or_else(|| EntryHeader {
        now: Timestamp::from_millis(0),
        actor: "test".into(),
        request: None,
        identity: None,
    });
    header.now = Timestamp::from_millis(header.now.as_millis().max(state.now().as_millis() + 1));
    let entry = Entry { header, command };
    // Encoded and decoded as in a log.
    let entry = Entry::decode(&entry.encode(FeatureLevel::SUPPORTED).unwrap()).unwrap();
    state.apply(&entry).into_result()
}

impl Cluster for Fake {
    fn propose(
        &self,
        command: Command,
        actor: String,
        identity: Option<IdentityId>,
        request: Option<RequestId>,
    ) -> BoxFuture<'_, Result<Applied, CodedError>> {
        Box::pin(async move {
            self.has_quorum()?;
            // Lets other tasks run between the decision and its result.
            tokio::task::yield_now().await;
            self.proposed.fetch_add(1, Ordering::SeqCst);
            self.overtake(&command);
            // As the leader does before an entry is in the log.
            check_room(&self.state(), &command)?;
            // The API compares the expiry of an identity with the real time. Other tests need a time that repeats.
            let now = match command {
                Command::Access(_) => SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64,
                _ => 0,
            };
            let header = EntryHeader {
                now: Timestamp::from_millis(now),
                actor,
                request,
                identity,
            };
            let applied = apply(&mut self.state(), command, Some(header));
            if applied.is_err()
                && let Some(command) = self.after_refusal.lock().unwrap().take()
            {
                self.apply(command).unwrap();
            }
            self.end_growths();
            self.tell();
            applied
        })
    }

    fn linearize(&self) -> BoxFuture<'_, Result<(), CodedError>> {
        Box::pin(async move {
            tokio::task::yield_now().await;
            self.has_quorum()
        })
    }

    fn read(&self, reader: &mut dyn FnMut(&State)) {
        reader(&self.state());
    }

    fn changes(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    fn freshness(&self) -> super::api::Freshness {
        self.freshness.lock().unwrap().clone()
    }

    fn status(&self) -> ClusterStatus {
        let quorum = self.quorum.load(Ordering::SeqCst);
        ClusterStatus {
            node: node_id(0),
            name: "a".into(),
            version: "0.1.0".into(),
            data_dir: "/var/lib/godwit".into(),
            leader: quorum.then(|| node_id(0)),
            term: 3,
            voters: vec![(node_id(0), Some(true)), (node_id(1), None)],
            voters_changing: true,
            slow_links: Vec::new(),
            learners: vec![node_id(1)],
            revision: *self.revision.borrow(),
            quorum,
            standing: match self.leaving.load(Ordering::SeqCst) {
                true => Standing::Leaving,
                false => Standing::Member,
            },
            held_up: None,
            fault: None,
        }
    }

    fn issue_join_token(
        &self,
        _: bool,
        creator: Option<String>,
    ) -> BoxFuture<'_, Result<godwit_proto::api::JoinToken, CodedError>> {
        let token = godwit_proto::api::JoinToken {
            // Lets tests see what a node would store.
            token: creator.unwrap_or_else(|| "godwit-join1_x".into()),
            expires: godwit_proto::id::Timestamp::from_millis(0).into(),
        };
        Box::pin(async { Ok(token) })
    }

    fn leave(&self) -> BoxFuture<'_, Result<(), CodedError>> {
        self.leaving.store(true, Ordering::SeqCst);
        Box::pin(async { Ok(()) })
    }

    fn progress(&self, _: MigrationId) -> BoxFuture<'_, Result<Option<String>, CodedError>> {
        let text = r#"{"phase":"copying","round":2,"remaining_pages":256}"#;
        Box::pin(async move { Ok(Some(text.into())) })
    }

    fn guest_usage(&self, guest: GuestId) -> BoxFuture<'_, Option<GuestUsage>> {
        let runs = |guest: &Guest| guest.ownership.runners().next().is_some();
        let runs = self.state().guest(guest).is_some_and(runs);
        let usage = runs.then_some(load::GUEST_USAGE);
        Box::pin(async move { usage })
    }

    /// Two readings, and a last one when the migration has ended.
    fn readings(
        &self,
        migration: MigrationId,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>> {
        let (here, mut there) = duplex(4096);
        let mut changes = self.revision.subscribe();
        let text = "{\"at_ms\":0.5,\"round\":0}\n{\"at_ms\":200,\"round\":1}\n";
        Box::pin(async move {
            there.write_all(text.as_bytes()).await.expect("it fits");
            let found = self.state().migration(migration).cloned();
            let ended = found.is_none_or(|one| one.phase.is_finished());
            tokio::spawn(async move {
                if ended || changes.changed().await.is_ok() {
                    let _ = there.write_all(b"{\"at_ms\":400,\"round\":2}\n").await;
                }
            });
            Ok(Box::new(here) as Box<dyn Stream>)
        })
    }

    /// The load of a node and of its guests. A node whose lease has lapsed does not answer.
    fn host_usage(&self, node: NodeId) -> BoxFuture<'_, Option<HostUsage>> {
        self.asked_for_usage.fetch_add(1, Ordering::SeqCst);
        let state = self.state();
        let here = state.guests_on(node).map(|guest| guest.id.to_string());
        let usage = HostUsage {
            node: NodeUsage {
                load_permille: 2500,
                available_bytes: 5 << 30,
                jail_lacks: Some(Vec::new()),
                pools: vec![PoolRoom {
                    pool: PoolId::from_bytes([1; 16]).to_string(),
                    total_bytes: 64 << 30,
                    free_bytes: 8 << 30,
                    largest_file_bytes: Some(16 << 40),
                }],
                unexplained_files: Vec::new(),
                version: Some("0.1.0".into()),
                clock: None,
                feature_level: Some(3),
                outdated: Some(false),
                boot_id: None,
                nat_paths: Vec::new(),
            },
            guests: here.map(|guest| (guest, load::GUEST_USAGE)).collect(),
            space: self.space.lock().unwrap().clone(),
            load: None,
        };
        let usage = state.holds_lease(node).then_some(usage);
        Box::pin(async move { usage })
    }

    fn stored_history(&self, query: HistoryQuery) -> BoxFuture<'_, StoredHistory> {
        Box::pin(std::future::ready(load::stored(&self.state(), &query)))
    }

    fn agent_command(
        &self,
        _: GuestId,
        _: String,
    ) -> BoxFuture<'_, Result<AgentReply, CodedError>> {
        Box::pin(async { Ok(AgentReply::Rejected("no".into())) })
    }

    fn ended_serial_log(&self, _: GuestId) -> BoxFuture<'_, Option<SerialLog>> {
        Box::pin(async { None })
    }

    fn history(&self, node: NodeId, _: Option<GuestId>) -> BoxFuture<'_, Option<History>> {
        let history = self.state().holds_lease(node).then(History::default);
        Box::pin(async move { history })
    }

    fn host_report(&self, _: NodeId) -> BoxFuture<'_, Result<HostReport, CodedError>> {
        Box::pin(async { Ok(HostReport::default()) })
    }

    fn image_bytes(
        &self,
        _: NodeId,
        _: Vec<godwit_proto::id::VolumeId>,
    ) -> BoxFuture<'_, Result<std::collections::BTreeMap<String, u64>, CodedError>> {
        Box::pin(async { Ok([].into()) })
    }

    fn restart(&self, _: NodeId) -> BoxFuture<'_, Result<(), CodedError>> {
        Box::pin(async { Ok(()) })
    }

    /// Allows all paths except those in a directory `closed`.
    fn allows(&self, path: String) -> BoxFuture<'_, Result<bool, CodedError>> {
        let refused = CodedError::new(ErrorCode::RequestInvalid, format!("{path} is not allowed"));
        let is_open = !path.split('/').any(|part| part == "closed");
        let exists = !path.ends_with("/missing");
        Box::pin(async move { is_open.then_some(exists).ok_or(refused) })
    }

    fn register_ceph(
        &self,
        pool: String,
        access: CephAccess,
    ) -> BoxFuture<'_, Result<(RbdPool, Vec<String>), CodedError>> {
        let rbd = RbdPool {
            pool,
            user: access.user.unwrap_or_else(|| "godwit".into()),
            options: [("fsid".into(), access.conf)].into(),
            key_digest: [0; 32],
        };
        Box::pin(async { Ok((rbd, Vec::new())) })
    }

    fn await_ceph_key(&self, _: PoolId, _: RbdPool) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async { Vec::new() })
    }

    fn mark_pool(
        &self,
        directory: String,
        _: Option<PoolId>,
    ) -> BoxFuture<'_, Result<(), CodedError>> {
        let refused = CodedError::new(ErrorCode::RequestInvalid, "there is no such directory");
        let is_there = !directory.contains("absent");
        Box::pin(async move { is_there.then_some(()).ok_or(refused) })
    }

    fn cancel_migration(&self, migration: MigrationId) -> BoxFuture<'_, Result<(), CodedError>> {
        Box::pin(async move {
            // Tests play the source of an open handover themselves.
            if self.state().migration(migration).unwrap().phase != MigrationPhase::Prepared {
                self.asked_to_cancel.notify_one();
                return Ok(());
            }
            let abort = MigrationCommand::Abort {
                migration,
                cause: AbortCause::SourceKept,
                error: CodedError::new(ErrorCode::Cancelled, "somebody cancelled it"),
            };
            self.apply(Command::Migration(abort)).map(drop)
        })
    }

    fn end_guest(&self, guest: GuestId) -> BoxFuture<'_, Result<(), CodedError>> {
        let stopped = |guest: Guest| state_report(&guest, ObservedState::Stopped);
        let found = self.state().guest(guest).cloned();
        if let Some(report) = found.and_then(stopped) {
            // The guest may have stopped by itself just now.
            let _ = self.apply(report);
        }
        Box::pin(async { Ok(()) })
    }

    fn reset_guest(&self, _: GuestId) -> BoxFuture<'_, Result<(), CodedError>> {
        Box::pin(async { Ok(()) })
    }

    /// A log that shows where it was read.
    fn serial_log(
        &self,
        _: GuestId,
        after: Option<(Epoch, u64)>,
    ) -> BoxFuture<'_, Result<SerialLog, CodedError>> {
        let (epoch, offset) = after.map_or((1, 0), |(epoch, offset)| (epoch.get(), offset));
        let text = format!("from {offset}\n");
        Box::pin(async move {
            Ok(SerialLog {
                text,
                epoch,
                offset,
                ended: None,
            })
        })
    }

    fn forecast(&self, _: GuestId, target: NodeId) -> BoxFuture<'_, Result<String, CodedError>> {
        Box::pin(async move { Ok(format!(r#"{{"converges":true,"target":"{target}"}}"#)) })
    }

    /// A port that echoes.
    fn connect(&self, _: GuestId, port: u16) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>> {
        Box::pin(async move {
            if port != 22 {
                let text = format!("the guest does not answer on port {port}");
                return Err(CodedError::new(ErrorCode::NodeNotReady, text));
            }
            let (here, there) = tokio::io::duplex(64);
            tokio::spawn(async move {
                let (mut from, mut to) = tokio::io::split(there);
                let _ = tokio::io::copy(&mut from, &mut to).await;
            });
            Ok(Box::new(here) as Box<dyn Stream>)
        })
    }

    /// A console that sends its name and then echoes its input, until it is told to leave.
    fn console(
        &self,
        guest: GuestId,
        which: ConsoleKind,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>> {
        Box::pin(async move {
            let runs = matches!(
                self.state().guest(guest).unwrap().ownership.owner,
                Owner::Node { .. }
            );
            if !runs {
                return Err(CodedError::new(
                    ErrorCode::WrongState,
                    "the guest does not run",
                ));
            }
            let (here, mut there) = duplex(4096);
            tokio::spawn(async move {
                let greeting = format!("{which:?} console\r\n");
                let _ = there.write_all(greeting.as_bytes()).await;
                let mut chunk = [0; 256];
                while let Ok(length @ 1..) = there.read(&mut chunk).await {
                    let said = &chunk[..length];
                    if said.contains(&b'q') || there.write_all(said).await.is_err() {
                        break;
                    }
                }
            });
            Ok(Box::new(here) as Box<dyn Stream>)
        })
    }

    fn authority(&self) -> [u8; 32] {
        *self.authority.lock().unwrap()
    }

    fn audit(&self, record: AuditRecord) {
        let node = "a".into();
        let mut audited = self.audited.lock().unwrap();
        audited.push(AuditRecord { node, ..record });
    }

    fn read_audit(&self, query: AuditQuery) -> BoxFuture<'_, AuditPage> {
        let mut items = self.audited.lock().unwrap().clone();
        items.retain(|record| query.matches(record));
        query.trim(&mut items);
        let unreachable = Vec::new();
        Box::pin(async { AuditPage { items, unreachable } })
    }

    fn register_metrics(&self, registry: &mut Registry) {
        let gauge = prometheus_client::metrics::gauge::ConstGauge::new(7);
        registry.register("of_the_daemon", "A metric of the daemon", gauge);
    }
}
