//! The cluster that a dry run sees. It passes only reads on to the real one.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Mutex};

use godwit_backup::{Id, S3Credentials};
use godwit_control_plane::state::{DryRun, State};
use godwit_proto::api;
use godwit_proto::cluster::{
    Applied, Command, Entry, EntryHeader, ObjectRef, RbdPool, Receiver, SealedEndpoint,
    TargetAccess,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{
    Epoch, GuestId, IdentityId, ImageId, JobId, MigrationId, NodeId, PoolId, RequestId, Revision,
    TargetId, VolumeId,
};
use godwit_proto::peer::{NewVolume, VolumeSource};
use godwit_proto::process::ConsoleKind;
use prometheus_client::registry::Registry;
use tokio::sync::{mpsc, watch};

use crate::service::{lock, look, now};
use crate::{
    Backups, BoxFuture, Bytes, Certificate, Cluster, ClusterStatus, Images, Notifications, Stream,
};

/// The usual size of a cloud-init volume. Only the node that writes one knows it exactly.
const SEED_BYTES: u64 = 1 << 20;

pub(super) struct ClusterCopy {
    real: Arc<dyn Cluster>,
    copy: Mutex<DryRun>,
    revision: watch::Sender<Revision>,
    /// Each node is asked once, because one that is down delays the request.
    usage: Mutex<BTreeMap<NodeId, Option<api::HostUsage>>>,
}

impl ClusterCopy {
    pub(super) fn of(real: &Arc<dyn Cluster>) -> Self {
        let copy = DryRun::new(look(real, State::clone));
        Self {
            real: real.clone(),
            revision: watch::Sender::new(copy.state().revision()),
            copy: Mutex::new(copy),
            usage: Mutex::default(),
        }
    }
}

pub(super) fn unsupported() -> CodedError {
    CodedError::new(
        ErrorCode::RequestInvalid,
        "this request is not possible in a dry run",
    )
}

/// Methods that return a constant.
macro_rules! constant {
    ($($name:ident($($argument:ty),*) -> $result:ty = $value:expr;)*) => {
        $(fn $name(&self, $(_: $argument),*) -> BoxFuture<'_, $result> {
            Box::pin(ready($value))
        })*
    };
}

/// Methods that need a VM, a file or a repository.
macro_rules! unsupported {
    ($($name:ident($($argument:ty),*) -> $result:ty;)*) => {
        constant! { $($name($($argument),*) -> Result<$result, CodedError> = Err(unsupported());)* }
    };
}

impl Cluster for ClusterCopy {
    fn propose(
        &self,
        command: Command,
        actor: String,
        identity: Option<IdentityId>,
        request: Option<RequestId>,
    ) -> BoxFuture<'_, Result<Applied, CodedError>> {
        let header = EntryHeader {
            now: now(),
            actor,
            request,
            identity,
        };
        let mut copy = lock(&self.copy);
        let applied = copy.apply(&Entry { header, command });
        if let Ok(Applied {
            object: ObjectRef::Network(id),
            ..
        }) = &applied
            && copy.state().network(*id).is_some_and(|network| {
                network.bridge != godwit_network::BRIDGE && self.real.lacks_bridge(&network.bridge)
            })
        {
            copy.disconnect(self.real.status().node, *id);
        }
        self.revision.send_replace(copy.state().revision());
        Box::pin(ready(applied))
    }

    fn read(&self, reader: &mut dyn FnMut(&State)) {
        reader(lock(&self.copy).state());
    }

    fn changes(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    fn status(&self) -> ClusterStatus {
        self.real.status()
    }

    fn has_quorum(&self) -> bool {
        self.real.has_quorum()
    }

    fn host_usage(&self, node: NodeId) -> BoxFuture<'_, Option<api::HostUsage>> {
        Box::pin(async move {
            let known = lock(&self.usage).get(&node).cloned();
            if let Some(usage) = known {
                return usage;
            }
            let usage = self.real.host_usage(node).await;
            lock(&self.usage).insert(node, usage.clone());
            usage
        })
    }

    fn address_warning(&self, address: std::net::Ipv4Addr) -> BoxFuture<'_, Option<String>> {
        self.real.address_warning(address)
    }

    fn subnet_overlap(&self, range: godwit_network::Range) -> BoxFuture<'_, Option<String>> {
        self.real.subnet_overlap(range)
    }

    fn allows(&self, path: String) -> BoxFuture<'_, Result<bool, CodedError>> {
        self.real.allows(path)
    }

    fn mark_pool(
        &self,
        directory: String,
        _: Option<PoolId>,
    ) -> BoxFuture<'_, Result<(), CodedError>> {
        // Without an ID, this only checks.
        self.real.mark_pool(directory, None)
    }

    fn authority(&self) -> [u8; 32] {
        self.real.authority()
    }

    /// An apply that is denied gets no further than its dry run, and the real gate's record does not name the request.
    fn audit(&self, mut record: api::AuditRecord) {
        if record.outcome == api::AuditOutcome::Denied {
            record.path += " (dry run)";
            self.real.audit(record);
        }
    }

    fn register_metrics(&self, _: &mut Registry) {}

    constant! {
        linearize() -> Result<(), CodedError> = Ok(());
        end_guest(GuestId) -> Result<(), CodedError> = Ok(());
        guest_usage(GuestId) -> Option<api::GuestUsage> = None;
        history(NodeId, Option<GuestId>) -> Option<api::History> = None;
        stored_history(godwit_proto::peer::HistoryQuery) -> crate::StoredHistory = crate::StoredHistory::default();
        ended_serial_log(GuestId) -> Option<api::SerialLog> = None;
        await_ceph_key(PoolId, RbdPool) -> Vec<String> = Vec::new();
        read_audit(api::AuditQuery) -> api::AuditPage = api::AuditPage { items: Vec::new(), unreachable: Vec::new() };
    }

    unsupported! {
        issue_join_token(bool, Option<String>) -> api::JoinToken;
        leave() -> ();
        progress(MigrationId) -> Option<String>;
        readings(MigrationId) -> Box<dyn Stream>;
        cancel_migration(MigrationId) -> ();
        reset_guest(GuestId) -> ();
        agent_command(GuestId, String) -> godwit_proto::process::AgentReply;
        serial_log(GuestId, Option<(Epoch, u64)>) -> api::SerialLog;
        forecast(GuestId, NodeId) -> String;
        restart(NodeId) -> ();
        host_report(NodeId) -> api::HostReport;
        image_bytes(NodeId, Vec<godwit_proto::id::VolumeId>) -> std::collections::BTreeMap<String, u64>;
        register_ceph(String, api::CephAccess) -> (RbdPool, Vec<String>);
        connect(GuestId, u16) -> Box<dyn Stream>;
        console(GuestId, ConsoleKind) -> Box<dyn Stream>;
    }
}

impl Images for ClusterCopy {
    fn image_room(&self, _: u64) -> Result<Option<String>, CodedError> {
        Err(unsupported())
    }

    fn make_volume(&self, _: NodeId, volume: NewVolume) -> BoxFuture<'_, Result<u64, CodedError>> {
        Box::pin(ready(Ok(match volume.source {
            VolumeSource::Image(_) => volume.size_bytes,
            VolumeSource::Seed(_) => SEED_BYTES,
        })))
    }

    constant! {
        prepare_growth(NodeId, VolumeId, u64) -> Result<(), CodedError> = Ok(());
        settle_image(ImageId, bool) -> () = ();
        settle_volume(NodeId, VolumeId, bool) -> () = ();
    }

    unsupported! {
        receive_image(ImageId, u64, mpsc::Receiver<Bytes>) -> [u8; 32];
        pull_image(Arc<crate::Pull>) -> crate::StoredImage;
    }
}

impl Backups for ClusterCopy {
    fn volume_head(
        &self,
        node: NodeId,
        volume: VolumeId,
        length: usize,
    ) -> BoxFuture<'_, Option<Vec<u8>>> {
        self.real.volume_head(node, volume, length)
    }

    constant! {
        job_progress(NodeId, JobId) -> Option<api::JobProgress> = None;
    }

    unsupported! {
        register_target(api::CreateBackupTarget) -> TargetAccess;
        register_credentials(TargetId, S3Credentials) -> [u8; 32];
        repair_keys(TargetId, String) -> ();
        list_backups(TargetId) -> api::BackupList;
        describe_backup(TargetId, Id) -> api::VmDefinition;
        read_backup_files(TargetId, Id, api::FileSearch, bool) -> Box<dyn Stream>;
        delete_backup(TargetId, Id) -> ();
        guest_agent(NodeId, GuestId) -> api::GuestAgent;
        export_volume(NodeId, VolumeId) -> Box<dyn Stream>;
    }
}

impl Notifications for ClusterCopy {
    fn seal_receiver(&self, _: &api::CreateReceiver) -> Result<SealedEndpoint, CodedError> {
        Err(unsupported())
    }

    fn saw_certificate(&self, _: &Certificate) {}

    unsupported! {
        test_receiver(Receiver) -> api::Notification;
        unseal_receiver(Receiver) -> api::CreateReceiver;
    }
}
