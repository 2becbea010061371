//! A writer and a server with real files and QUIC.

use std::fs::File;
use std::net::UdpSocket;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use godwit_migration::transport::{Fingerprint, Identity, pinned};
use godwit_proto::cluster::{ReplicaServer, Replication, SyncState, VolumeReplica, WriterReport};
use godwit_proto::id::{Epoch, NodeId, PoolId, Timestamp, VolumeId};
use godwit_proto::replica_file::ReplicaHeader;
use godwit_testkit::{stays_true, until};

use crate::control::{Order, ReplicaFiles, Stall};
use crate::link::Network;
use crate::rules::{Change, LinkEvent, Medium, Replica, Request, Response, Route, Writer};
use crate::wire::{Frame, tuning};
use crate::{Mirror, ReplicaProcess, Start};

const SIZE: u64 = (20 << 20) + 512;
const NODE: NodeId = NodeId::from_bytes([1; 16]);

pub(crate) fn files(replica: u64) -> (ReplicaFiles, File) {
    let files = empty_files(replica, SIZE, 0xff);
    let data = files.data.try_clone().unwrap();
    (files, data)
}

/// The files of a replica without data. Each byte of its marks is `marks`.
pub(crate) fn empty_files(replica: u64, size_bytes: u64, marks: u8) -> ReplicaFiles {
    let [data, metadata] = [(); 2].map(|()| tempfile::tempfile().unwrap());
    data.set_len(size_bytes).unwrap();
    let header = ReplicaHeader {
        node: NODE,
        replica,
        size_bytes,
        inode: 1,
        term: 0,
        seal: 0,
        generation: Default::default(),
        file_id: 0,
    };
    let content = header.encode_file(&vec![marks; header.marks_bytes()]);
    metadata.write_all_at(&content, 0).unwrap();
    ReplicaFiles {
        guest_data: data.try_clone().unwrap(),
        data,
        metadata,
    }
}

/// A volume whose second replica is new.
pub(crate) fn two_replicas() -> Replication {
    let (pool, now) = (PoolId::from_bytes([2; 16]), Timestamp::from_millis(0));
    let mut view = Replication::new(NODE, pool, 2, now);
    view.replicas.push(VolumeReplica::new(2, NODE, pool, now));
    view
}

/// The mirror of a VM that boots on `files`.
pub(crate) fn boot(order: &Order, files: ReplicaFiles) -> Arc<Mirror> {
    let mirror = Mirror::new(Start::Boot, None).unwrap();
    mirror.handle(order.clone(), Some(files));
    mirror
}

fn has_admission(mirror: &Mirror, order: &Order) -> bool {
    let reports = mirror.handle(order.clone(), None).reports;
    reports
        .iter()
        .any(|(_, report)| matches!(report, WriterReport::Admit { .. }))
}

/// The server of replica 2, its data, and an order for the writer of term 1.
pub(crate) fn server() -> (ReplicaProcess, File, Order) {
    let (mut replication, epoch) = (two_replicas(), Some(Epoch::new(1)));
    (replication.writer.epoch, replication.writer.certificate) =
        (epoch, Some(Network::get().unwrap().certificate()));
    let mut order = Order {
        volume: VolumeId::from_bytes([3; 16]),
        replication,
        size_bytes: SIZE,
        resync_rate: None,
        direct_io: Vec::new(),
        epoch,
        files: Some(2),
        problems: Vec::new(),
        may_detach: false,
        digests: None,
    };
    let process = ReplicaProcess::start(2, UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
    let (files, data) = files(2);
    order.replication.replicas[1].server = process.handle(order.clone(), Some(files)).server;
    order.files = Some(1);
    (process, data, order)
}

#[test]
fn a_new_replica_gets_the_old_data_and_the_writes_during_its_resync() {
    let (_server, copy, order) = server();
    let (files, primary) = files(1);
    primary
        .write_all_at(&vec![1; 5 << 20], SIZE - (5 << 20))
        .unwrap();
    let mirror = boot(&order, files);
    let mut count = 0;
    until("the admission is proposed", || {
        count += 1;
        let offset = SIZE - (count % 50 + 1) * 100_352;
        for change in [
            Change::Write(offset, vec![count as u8; 70_000].into()),
            Change::Zero(offset + 512..offset + 9216),
        ] {
            mirror.write(&change, &|| false).unwrap().unwrap();
        }
        has_admission(&mirror, &order)
    });
    let ticket = mirror.flush(&|| false).unwrap();
    until("the flush completes", || mirror.flushed() >= ticket);
    let [primary, copy] = [primary, copy].map(|file| {
        let mut content = vec![0; SIZE as usize];
        file.read_exact_at(&mut content, 0).unwrap();
        content
    });
    assert!(primary == copy);
}

#[test]
fn only_the_certificates_and_the_term_in_the_log_are_accepted() {
    let (_server, _, order) = server();
    let ReplicaServer {
        address,
        certificate,
    } = order.replication.replicas[1].server.clone().unwrap();
    let network = Network::get().unwrap();
    let open = |identity: &Identity, server, term| {
        network.runtime.block_on(async {
            let connection = pinned::connect(
                address.parse().unwrap(),
                Fingerprint::from_bytes(server),
                identity,
                &tuning(),
            )
            .await?;
            let (mut sending, mut receiving) = connection.open_bi().await?;
            sending.write_chunk(Frame::open(term).to_bytes()).await?;
            Response::try_from(Frame::read(&mut receiving, &mut BytesMut::new()).await?)
        })
    };
    assert!(open(&Identity::generate().unwrap(), certificate, 1).is_err());
    assert!(open(&network.identity, [0; 32], 1).is_err());
    assert!(open(&network.identity, certificate, 2).is_err());
    assert!(matches!(
        open(&network.identity, certificate, 1),
        Ok(Response::Opened { .. })
    ));
}

#[test]
fn an_enlarged_primary_stays_writable_and_is_not_copied() {
    let (_server, _, order) = server();
    let (files, primary) = files(1);
    primary.set_len(2 * SIZE).unwrap();
    let mirror = boot(&order, files);
    mirror.wait_open().unwrap();
    mirror.handle(order, None);
    assert!(mirror.bypass(&[]).is_some());
}

fn read(file: &File, offset: u64) -> [u8; 4] {
    let mut bytes = [0; 4];
    file.read_exact_at(&mut bytes, offset).unwrap();
    bytes
}

fn await_admission(mirror: &Mirror, order: &Order) {
    until("the admission is proposed", || has_admission(mirror, order));
}

#[test]
fn a_hang_is_reported_without_the_lock_and_the_disk_continues_on_the_other_replica() {
    let (_server, copy, mut order) = server();
    order.may_detach = true;
    let (files, primary) = files(1);
    let mirror = boot(&order, files);
    mirror.wait_open().unwrap();
    await_admission(&mirror, &order);
    let set = |order: &mut Order, index: usize, sync| {
        order.replication.replicas[index].sync = sync;
        order.replication.version += 1;
        mirror.handle(order.clone(), None);
    };
    set(&mut order, 1, SyncState::InSync);
    assert_eq!(mirror.route(), Route::Watched);

    let files = mirror.primary_files().unwrap();
    let write = |offset, text: &'static str| {
        let change = Change::Write(offset, text.repeat(1024).into());
        mirror.write(&change, &|| false).unwrap().unwrap();
    };
    std::thread::scope(|scope| {
        let hang = files.hang_writes();
        let stuck = scope.spawn(|| write(0, "late"));
        until("the hang is reported", || {
            let stall = mirror.handle(order.clone(), None).stall;
            stall.is_some_and(|stall| stall.has_spare && stall.time >= Stall::HANG_TIME)
        });
        assert!(!stuck.is_finished(), "only the log ends the wait");
        set(&mut order, 0, SyncState::Stale);
        until("the primary is left", || {
            mirror.handle(order.clone(), None);
            mirror.route() == Route::Remote
        });
        write(0, "next");
        let ticket = mirror.flush(&|| false).unwrap();
        until("the flush completes", || mirror.flushed() >= ticket);
        assert_eq!(mirror.reread(0..4, &|| false).unwrap().unwrap(), b"next");
        assert_eq!((read(&primary, 0), &read(&copy, 0)), ([0; 4], b"next"));
        drop(hang);
    });
    await_admission(&mirror, &order);
    assert_eq!(&read(&primary, 0), b"next");
}

#[test]
fn a_primary_without_the_last_flush_catches_up_or_the_other_replica_is_kept() {
    for (is_interrupted, is_broken) in [(false, false), (true, false), (true, true)] {
        let (_server, _, mut order) = server();
        order.replication.replicas[1].sync = SyncState::InSync;
        let network = Network::get().unwrap();
        let [old, new] = [1, 2].map(|id| {
            crate::files::Files::new(files(id).0)
                .try_lock()
                .unwrap()
                .unwrap()
        });
        let now = Duration::ZERO;
        let mut alone = order.replication.clone();
        alone.replicas.truncate(1);
        for (files, texts) in [(&old, &["once"][..]), (&new, &["once", "last"])] {
            let replica = Replica::open(files.clone(), 1).unwrap();
            let mut writer = Writer::new(replica, &alone, [0; 32], 0, 0, now).unwrap();
            for text in texts {
                writer
                    .write(&Change::Write(8192, (*text).into()), now)
                    .unwrap();
                let ticket = writer.flush();
                writer.primary_synced(ticket);
            }
            writer.tick(now);
        }
        order.replication.writer.term = 2;
        let mut ahead = Replica::open(new, 2).unwrap();
        let primary = Replica::open(old.clone(), 2).unwrap();
        let view = &mut order.replication;
        let mut writer = Writer::new(primary, view, network.certificate(), 0, 0, now).unwrap();
        writer.allow_catch_up();
        let link = writer.links().next().unwrap().0;
        let opened = Frame::from(ahead.opened()).try_into().unwrap();
        writer.handle(link, LinkEvent::Received(opened), now);
        assert!(!writer.is_caught_up());
        if is_interrupted {
            if is_broken {
                writer.handle(link, LinkEvent::Broken("gone".into()), now);
            }
            writer.begin_use(now);
            let now = Duration::from_secs(60);
            (view.replicas[1].sync, view.version) = (SyncState::Stale, view.version + 1);
            writer.set_view(view, None, now);
            let link = writer.links().next().unwrap().0;
            writer.handle(link, LinkEvent::Received(ahead.opened()), now);
            view.version += 1;
            view.replicas[1].error = Some("dropped".into());
            writer.set_view(view, None, now);
            assert!(writer.reports(now).contains(&WriterReport::Diverged(2)));
            continue;
        }
        for _ in 0..1000 {
            writer.next_job(now);
            let requests: Vec<_> = writer
                .links()
                .flat_map(|link| std::mem::take(link.2))
                .collect();
            for response in requests.iter().filter_map(|one| ahead.handle(one).unwrap()) {
                writer.handle(link, LinkEvent::Received(response), now);
            }
        }
        assert_eq!(old.read(8192..8196).unwrap(), "last");
    }
}

#[test]
fn replicas_grow_in_the_stream_and_a_flush_waits_for_the_slowest() {
    const GROWN: u64 = (300 << 20) + 1024;
    let (_server, copy, mut order) = server();
    let (files, primary) = files(1);
    let metadata = files.metadata.try_clone().unwrap();
    let mirror = boot(&order, files);
    await_admission(&mirror, &order);
    order.replication.replicas[1].sync = SyncState::InSync;
    order.replication.version += 1;

    let end = Change::Write(GROWN - 4, "tail".into());
    assert!(mirror.write(&end, &|| true).is_none(), "it must wait");
    primary.set_len(GROWN).unwrap();
    order.size_bytes = GROWN;
    mirror.handle(order.clone(), None);
    mirror.wait_size(GROWN).unwrap();
    mirror.write(&end, &|| false).unwrap().unwrap();
    let ticket = mirror.flush(&|| false).unwrap();
    stays_true(
        Duration::from_millis(100),
        "the flush waits for the short copy",
        || mirror.flushed() < ticket,
    );

    copy.set_len(GROWN).unwrap();
    until("the flush completes", || mirror.flushed() >= ticket);
    assert_eq!(&read(&copy, GROWN - 4), b"tail");
    let reports = mirror.handle(order, None).reports;
    let is_drop = |(_, report): &_| matches!(report, WriterReport::Drop { .. });
    assert!(!reports.iter().any(is_drop), "{reports:?}");
    let mut bytes = [0; ReplicaHeader::BYTES];
    metadata.read_exact_at(&mut bytes, 0).unwrap();
    let header = ReplicaHeader::decode(&bytes).unwrap();
    assert_eq!((header.size_bytes, header.term), (GROWN, 1));
    assert_eq!(metadata.metadata().unwrap().len(), 4096 + 3);
}

#[test]
fn the_end_of_an_enlarged_primary_is_copied_once_the_volume_has_its_size() {
    let (_server, copy, mut order) = server();
    let (files, primary) = files(1);
    primary.write_all_at(b"tail", 2 * SIZE - 4).unwrap();
    let mirror = boot(&order, files);
    mirror.wait_open().unwrap();
    // Direct writes of a busy guest never pause.
    let direct = mirror.bypass(&[]).unwrap();
    copy.set_len(2 * SIZE).unwrap();
    order.size_bytes = 2 * SIZE;
    mirror.handle(order.clone(), None);
    mirror.wait_size(2 * SIZE).unwrap();
    drop(direct);
    await_admission(&mirror, &order);
    assert_eq!(&read(&copy, 2 * SIZE - 4), b"tail");
}

#[test]
fn an_extension_is_not_mistaken_for_a_write_by_another_program() {
    let (files, data) = files(1);
    let files = crate::files::Files::new(files);
    let locked = files.try_lock().unwrap().unwrap();
    let touch = |seconds| {
        let time = std::time::UNIX_EPOCH + Duration::from_secs(seconds);
        data.set_modified(time).unwrap();
        locked.check_unmodified()
    };
    touch(1).unwrap();
    data.set_len(2 * SIZE).unwrap();
    touch(2).unwrap();
    let mut replica = Replica::open(locked.clone(), 1).unwrap();
    replica.handle(&Request::Size(3 * SIZE)).unwrap_err();
    replica.handle(&Request::Size(2 * SIZE)).unwrap();
    touch(3).unwrap();
    touch(4).unwrap_err();
}

#[test]
fn a_term_on_a_lost_replica_fails_instead_of_waiting() {
    let (_server, _, mut order) = server();
    order.problems.push((
        1,
        godwit_proto::cluster::ReplicaProblem {
            reason: "gone".into(),
            is_lost: true,
        },
    ));
    let mirror = Mirror::new(Start::Incoming, None).unwrap();
    mirror.handle(order.clone(), Some(files(1).0));
    mirror.take_over();
    until("the mirror fails", || mirror.is_blocked());
    assert_eq!(mirror.handle(order, None).failed_replica, Some(1));
}

#[test]
fn a_target_that_dies_in_the_handover_window_does_not_keep_a_vcpu_waiting() {
    let (_server, _, mut order) = server();
    let view = &mut order.replication;
    (view.replicas[1].sync, view.replicas[1].server) = (SyncState::InSync, None);
    view.successor = Some(godwit_proto::cluster::VolumeWriter {
        term: 2,
        replica: 2,
        epoch: Some(Epoch::new(2)),
        certificate: None,
    });
    view.is_handover_open = true;
    let mirror = boot(&order, files(1).0);
    let ticket = mirror.flush(&|| false).unwrap();
    until("the wait ends", || mirror.is_blocked());
    assert!(mirror.flushed() < ticket);
}

#[test]
fn a_replica_is_not_sealed_after_a_failed_sync() {
    for (has_failed, seal) in [(false, 1), (true, 0)] {
        let files = crate::files::Files::new(files(1).0);
        let locked = files.try_lock().unwrap().unwrap();
        let mut replica = Replica::open(locked.clone(), 1).unwrap();
        if has_failed {
            files.drop_cache();
        }
        replica.handle(&Request::Seal).unwrap();
        assert_eq!(locked.load().unwrap().seal, seal);
    }
}

#[tokio::test]
async fn frames_keep_their_format_and_their_size_is_limited() {
    let read = async |bytes: &[u8]| {
        Request::try_from(Frame::read(&mut &*bytes, &mut BytesMut::new()).await?)
    };
    let golden = b"\x02\0\x02\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0x";
    assert_eq!(
        read(golden).await.unwrap(),
        Request::Change(Change::Write(512, "x".into()))
    );
    for (bytes, is_valid) in [(1 << 20, true), ((1 << 20) + 1, false)] {
        let repair = Request::Repair(Change::Write(0, vec![5; bytes].into()));
        let mut frame = Frame::from(repair.clone());
        assert_eq!(read(&frame.to_bytes()).await.is_ok(), is_valid);
        frame.compress();
        assert!(frame.payload.len() < 1000);
        assert!(read(&frame.to_bytes()).await.ok() == is_valid.then_some(repair));
    }
}
