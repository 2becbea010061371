//! Takeovers with real files and QUIC.

use std::fs::File;
use std::net::UdpSocket;
use std::os::unix::fs::{FileExt, MetadataExt};

use godwit_proto::cluster::{SyncState, VolumeWriter};
use godwit_proto::id::Epoch;
use godwit_testkit::until;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};

use super::*;
use crate::control::{Order, ReplicaFiles};
use crate::rules::{Change, Medium, Request, UndoRequest};
use crate::tests::{boot, files, server};
use crate::{ReplicaProcess, Start};

const STANDBY: NodeId = NodeId::from_bytes([9; 16]);
const MIB: u64 = 1 << 20;

/// A volume whose checkpoint 1 is empty.
struct Volume {
    primary: Arc<Mirror>,
    server: ReplicaProcess,
    copy: ReplicaFiles,
    order: Order,
}

/// Each process has its own file description, and so its own lock.
fn reopen(files: &ReplicaFiles) -> ReplicaFiles {
    let open = |file: &File| {
        let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(file));
        File::options().read(true).write(true).open(path).unwrap()
    };
    ReplicaFiles {
        data: open(&files.data),
        guest_data: open(&files.data),
        metadata: open(&files.metadata),
    }
}

fn start_server() -> ReplicaProcess {
    ReplicaProcess::start(2, UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap()
}

impl Volume {
    fn new() -> Self {
        Self::on(files(2).0)
    }

    fn on(copy: ReplicaFiles) -> Self {
        let (mut order, server) = (server().2, start_server());
        order.files = Some(2);
        let status = server.handle(order.clone(), Some(reopen(&copy)));
        let replica = &mut order.replication.replicas[1];
        (replica.node, replica.sync, replica.server) = (STANDBY, SyncState::InSync, status.server);
        let for_primary = Order {
            files: Some(1),
            ..order.clone()
        };
        let primary = boot(&for_primary, files(1).0);
        primary.wait_open().unwrap();
        let volume = Self {
            primary,
            server,
            copy,
            order,
        };
        until("the replica is connected", || {
            volume.primary.end_barriers();
            !volume
                .checkpoint(1)
                .is_err_and(|reason| !reason.contains("undo log"))
        });
        volume
    }

    fn checkpoint(&self, number: u64) -> Result<(), &'static str> {
        self.primary
            .barrier(STANDBY, number, &FlushClock::default());
        self.primary.wait_barrier(number, &|| false)
    }

    fn fill(&self, mebibytes: u64, value: u8) {
        for index in 0..mebibytes {
            let change = Change::Write(index * MIB, vec![value; MIB as usize].into());
            self.primary.write(&change, &|| false).unwrap().unwrap();
        }
    }

    fn has(&self, mebibytes: u64, value: u8) -> bool {
        let mut found = vec![0; (mebibytes * MIB) as usize];
        self.copy.data.read_exact_at(&mut found, 0).unwrap();
        found == vec![value; found.len()]
    }

    /// The standby's mirror, after the takeover was committed.
    fn promote(&self, checkpoint: u64) -> Arc<Mirror> {
        let epoch = Some(Epoch::new(2));
        let mut order = Order {
            epoch,
            ..self.order.clone()
        };
        let view = &mut order.replication;
        view.writer = VolumeWriter {
            term: 2,
            replica: 2,
            epoch,
            certificate: None,
        };
        view.replicas[0].sync = SyncState::Stale;
        view.rewind = Some(Rewind {
            term: 2,
            checkpoint,
        });
        let standby = Mirror::new(Start::Incoming, None).unwrap();
        standby.handle(order.clone(), Some(reopen(&self.copy)));
        self.server.handle(order, Some(reopen(&self.copy)));
        standby
    }
}

#[test]
fn a_discard_beyond_the_bound_continues_after_a_checkpoint_and_is_undone() {
    let volume = Volume::new();
    volume.fill(18, 7);
    volume.checkpoint(2).unwrap();
    let discard = Change::Zero(512..20 * MIB);
    until("the undo log is full", || {
        assert!(volume.primary.write(&discard, &|| true).is_none());
        volume.primary.bytes_since_barrier() >= 14 * MIB
    });
    assert!(
        volume
            .primary
            .write(&discard, &after(Duration::from_millis(100)))
            .is_none()
    );
    volume.primary.commit_barrier(2);
    volume.primary.write(&discard, &|| false).unwrap().unwrap();
    volume.fill(1, 8);
    volume.checkpoint(3).unwrap();
    assert!(volume.has(1, 8));

    let standby = [volume.promote(2)];
    Mirror::take_over_at(&standby, 2).unwrap();
    volume.fill(1, 9);
    assert!(volume.checkpoint(4).is_err(), "the old writer is fenced");
    assert!(volume.has(18, 7));
    standby[0]
        .write(&Change::Zero(0..MIB), &|| false)
        .unwrap()
        .unwrap();
    assert!(volume.has(1, 0));
}

#[test]
fn no_volume_is_rewound_if_one_server_has_lost_its_undo_log() {
    let mut volumes = [Volume::new(), Volume::new()];
    for volume in &volumes {
        volume.fill(1, 7);
        volume.checkpoint(2).unwrap();
    }
    volumes[1].primary.close()();
    volumes[1].server = start_server();
    let standbys = volumes.each_ref().map(|volume| volume.promote(1));
    let (index, error) = Mirror::take_over_at(&standbys, 1).unwrap_err();
    assert!(
        index == 1 && error.to_string().contains("lost the undo log"),
        "{error}"
    );
    assert!(volumes.iter().all(|volume| volume.has(1, 7)));
}

#[test]
fn a_barrier_fails_without_space_for_the_undo_log_and_replication_continues() {
    let mut copy = files(2).0;
    let mut full = File::from(memfd_create("metadata", MemfdFlags::ALLOW_SEALING).unwrap());
    io::copy(&mut copy.metadata, &mut full).unwrap();
    full.set_len(80 * MIB).unwrap();
    fcntl_add_seals(&full, SealFlags::GROW).unwrap();
    copy.metadata = full;
    let volume = Volume::on(copy);
    for checkpoint in 2..4 {
        volume.fill(1, checkpoint);
        let reason = volume.checkpoint(checkpoint.into()).unwrap_err();
        assert!(reason.contains("free space"), "{reason}");
        until("the write is replicated", || volume.has(1, checkpoint));
    }
}

#[test]
fn the_space_of_an_undo_log_stays_reserved_until_its_end() {
    let copy = files(2).0;
    let is_reserved =
        || copy.metadata.metadata().unwrap().blocks() * 512 >= LockedFiles::UNDO_BYTES;
    let files = Files::new(reopen(&copy)).try_lock().unwrap().unwrap();
    let replica = Replica::open(files.clone(), 1).unwrap();
    files.note_undo(&replica, &Request::Undo(UndoRequest::Barrier(1)));
    assert!(is_reserved());
    // The log outlives a connection.
    let replica = Replica::open(files.clone(), 1).unwrap();
    assert!(is_reserved());
    files.note_undo(&replica, &Request::Undo(UndoRequest::End));
    assert!(!is_reserved());
}
