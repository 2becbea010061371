//! Tests of a disk that has other replicas.

use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use godwit_testkit::until;

use super::super::{DiskMirror, DiskRoute};
use super::*;

/// Records changes, and confirms flushes when the test says so.
#[derive(Debug)]
pub(super) struct Remote {
    /// Whether writes find no space.
    pub(super) is_full: AtomicBool,
    pub(super) changes: Mutex<Vec<(Range<u64>, Vec<u8>)>>,
    /// Writes past this offset have to wait.
    prepared: AtomicU64,
    /// Writes past this offset block, as if the other replica were slow.
    accepted: AtomicU64,
    tickets: AtomicU64,
    pub(super) synced: AtomicU64,
    pub(super) flushed: AtomicU64,
    event: OwnedFd,
    background_error: Mutex<Option<io::Error>>,
    pub(super) has_lost_writes: AtomicBool,
    /// Whether there is no other replica.
    pub(super) is_alone: AtomicBool,
    /// What the other replica can read. A repair waits until this is set.
    content: Mutex<Option<Vec<u8>>>,
    rereads: AtomicU64,
    failures: AtomicU64,
    route: Mutex<DiskRoute>,
    /// The offloaded calls, which hang until the test runs them.
    stuck: Stuck,
}

#[derive(Default)]
struct Stuck(Mutex<Vec<Box<dyn FnOnce() + Send>>>);

impl std::fmt::Debug for Stuck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Stuck")
    }
}

impl DiskMirror for Remote {
    fn bypass(&self, _: &[Range<u64>]) -> Option<Arc<()>> {
        self.is_alone.load(SeqCst).then(Arc::default)
    }
    fn route(&self) -> DiskRoute {
        *self.route.lock().unwrap()
    }
    fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        self.stuck.0.lock().unwrap().push(work);
    }
    fn prepare_write(&self, range: Range<u64>) -> bool {
        range.end <= self.prepared.load(SeqCst)
    }
    fn end_sync(&self) -> io::Result<()> {
        let error = self.background_error.lock().unwrap().take();
        self.has_lost_writes.fetch_or(error.is_some(), SeqCst);
        error.map_or(Ok(()), Err)
    }
    fn lost_writes(&self) -> Option<&AtomicBool> {
        Some(&self.has_lost_writes)
    }
    fn max_write_bytes(&self) -> u64 {
        1024
    }
    fn write(
        &self,
        offset: u64,
        data: Vec<u8>,
        give_up: &dyn Fn() -> bool,
    ) -> Option<io::Result<()>> {
        let is_accepted = || offset < self.accepted.load(SeqCst);
        until("the wait ends", || is_accepted() || give_up());
        is_accepted().then_some(())?;
        if self.is_full.load(SeqCst) {
            return Some(Err(io::ErrorKind::StorageFull.into()));
        }
        let range = offset..offset + data.len() as u64;
        self.changes.lock().unwrap().push((range, data));
        Some(Ok(()))
    }
    fn zero(&self, range: Range<u64>, _: &dyn Fn() -> bool) -> Option<io::Result<()>> {
        self.changes.lock().unwrap().push((range, Vec::new()));
        Some(Ok(()))
    }
    fn reread(&self, range: Range<u64>, give_up: &dyn Fn() -> bool) -> Option<io::Result<Vec<u8>>> {
        self.rereads.fetch_add(1, SeqCst);
        let content = || self.content.lock().unwrap().clone();
        until("the repair ends", || content().is_some() || give_up());
        let piece = range.start as usize..range.end.min(range.start + 1024) as usize;
        let data = content()?.get(piece).map(Vec::from);
        Some(data.ok_or_else(|| io::Error::other("unreadable")))
    }
    fn flush(&self, _: &dyn Fn() -> bool) -> Option<u64> {
        Some(self.tickets.fetch_add(1, SeqCst) + 1)
    }
    fn synced(&self, ticket: u64) {
        self.synced.store(ticket, SeqCst);
    }
    fn flushed(&self) -> u64 {
        self.flushed.load(SeqCst)
    }
    fn completions(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }
    fn failed(&self, _: &io::Error) -> bool {
        self.failures.fetch_add(1, SeqCst);
        false
    }
    fn is_blocked(&self) -> bool {
        false
    }
}

impl Remote {
    pub(super) fn new() -> Arc<Self> {
        let event = rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).unwrap();
        Arc::new(Self {
            is_full: false.into(),
            changes: Mutex::default(),
            prepared: u64::MAX.into(),
            accepted: u64::MAX.into(),
            tickets: 0.into(),
            synced: 0.into(),
            flushed: 0.into(),
            event,
            background_error: Mutex::default(),
            has_lost_writes: false.into(),
            is_alone: false.into(),
            content: Mutex::default(),
            rereads: 0.into(),
            failures: 0.into(),
            route: Mutex::new(DiskRoute::Direct),
            stuck: Stuck::default(),
        })
    }

    fn set_route(&self, route: DiskRoute) {
        *self.route.lock().unwrap() = route;
        self.notify();
    }

    pub(super) fn notify(&self) {
        rustix::io::write(&self.event, &1u64.to_ne_bytes()).unwrap();
    }

    fn run_stuck(&self) {
        let calls = std::mem::take(&mut *self.stuck.0.lock().unwrap());
        calls.into_iter().for_each(|call| call());
        self.set_route(self.route());
    }
}

fn mirrored(mode: Mode) -> (Rig, Arc<Remote>) {
    let remote = Remote::new();
    let mut rig = Rig::new(mode);
    rig.restart(|device| device.set_mirror(Some(remote.clone())));
    (rig, remote)
}

#[test]
fn writes_reach_the_mirror_in_pieces_and_discards_as_zeros() {
    let (mut rig, remote) = mirrored(MODE);
    let data = [vec![1; 1024], vec![2; 512]];
    assert_eq!(rig.write(1, &data.concat()), VIRTIO_BLK_S_OK);
    let status = rig.clear(VIRTIO_BLK_T_DISCARD, &[(8, 8, 0)]);
    assert_eq!(status, VIRTIO_BLK_S_OK);
    let [first, second] = data;
    assert_eq!(
        *remote.changes.lock().unwrap(),
        [
            (512..1536, first),
            (1536..2048, second),
            (4096..8192, Vec::new())
        ]
    );
}

#[test]
fn a_write_that_waits_for_its_mark_delays_no_other_request_and_no_pause() {
    let (mut rig, remote) = mirrored(MODE);
    remote.prepared.store(4096, SeqCst);
    let head = rig.post(1, VIRTIO_BLK_T_OUT, 8, &[readable(DATA, 1024)]);
    assert_eq!(rig.write(0, &[1; 512]), VIRTIO_BLK_S_OK);
    rig.restart(|_| ());
    assert_eq!(rig.read(0, 4096).0, VIRTIO_BLK_S_OK);
    assert_eq!(remote.changes.lock().unwrap().len(), 1);

    remote.prepared.store(u64::MAX, SeqCst);
    remote.notify();
    assert_eq!(rig.ring.wait_used().0, head);
    assert_eq!(remote.changes.lock().unwrap()[1].0, 4096..5120);
}

#[test]
fn the_error_of_a_background_sync_fails_the_next_flush() {
    let (mut rig, remote) = mirrored(MODE);
    remote.flushed.store(2, SeqCst);
    *remote.background_error.lock().unwrap() = Some(io::Error::other("lost"));
    assert_ne!(rig.flush(), VIRTIO_BLK_S_OK);
    assert_eq!(rig.flush(), VIRTIO_BLK_S_OK);
}

#[test]
fn a_flush_waits_for_the_replicas_but_reads_and_a_pause_do_not() {
    for mode in modes() {
        let (mut rig, remote) = mirrored(mode);
        // For a driver that cannot flush, every write is one.
        let head = match mode.features & bit(VIRTIO_BLK_F_FLUSH) {
            0 => rig.post(1, VIRTIO_BLK_T_OUT, 0, &[readable(DATA, 512)]),
            _ => rig.post(1, VIRTIO_BLK_T_FLUSH, 0, &[]),
        };
        rig.ring.kick();
        until("the file is synced", || remote.synced.load(SeqCst) == 1);
        assert_eq!(rig.read(0, 4096).0, VIRTIO_BLK_S_OK);

        rig.restart(|_| ());
        rig.ring.kick();
        until("the flush is repeated", || remote.synced.load(SeqCst) == 2);
        assert!(rig.ring.pop_used().is_none(), "{mode:?}");
        remote.flushed.store(2, SeqCst);
        remote.notify();
        assert_eq!(rig.ring.wait_used().0, head, "{mode:?}");
    }
}

#[test]
fn flushes_that_wait_for_the_replicas_return_to_their_own_queues() {
    let (mut rig, remote) = mirrored(MODE);
    let mut rings = rig.use_queues(&[0, 1, 3]);
    rig.header(HEADER, VIRTIO_BLK_T_FLUSH, 0);
    for (count, ring) in rings.iter_mut().enumerate() {
        for _ in 0..count {
            ring.post(&[readable(HEADER, 16), writable(STATUS, 1)]);
        }
        ring.kick();
    }
    until("three flushes", || remote.tickets.load(SeqCst) == 3);
    let queues = rig.device.quiesce();
    assert!(queues.iter().all(|active| active.queue.next_avail() == 0));
    rig.activate(queues);
    until("they are repeated", || remote.tickets.load(SeqCst) == 6);
    assert!(rings.iter().all(|ring| ring.used_index() == 0));
    remote.flushed.store(6, SeqCst);
    remote.notify();
    until("one event completes all", || {
        rings.iter().map(TestRing::used_index).eq(0..3)
    });
}

#[test]
fn without_flushes_a_sync_error_fails_the_next_write_also_after_a_discard() {
    let features = MODE.features & !bit(VIRTIO_BLK_F_FLUSH);
    for is_alone in [false, true] {
        let (mut rig, remote) = mirrored(Mode { features, ..MODE });
        remote.is_alone.store(is_alone, SeqCst);
        remote.flushed.store(100, SeqCst);
        for before in [
            None,
            Some(VIRTIO_BLK_T_DISCARD),
            Some(VIRTIO_BLK_T_WRITE_ZEROES),
        ] {
            // A write that lacks space itself would be retried.
            *remote.background_error.lock().unwrap() =
                Some(io::Error::from_raw_os_error(libc::ENOSPC));
            if let Some(kind) = before {
                let status = rig.clear(kind, &[(8, 8, 0)]);
                assert_eq!(status, VIRTIO_BLK_S_IOERR);
            }
            assert_eq!(rig.write(0, &[1; 512]), VIRTIO_BLK_S_IOERR, "{before:?}");
            assert_eq!(rig.write(0, &[1; 512]), VIRTIO_BLK_S_OK);
        }
    }
}

fn use_file(rig: &Rig, path: impl AsRef<std::path::Path>) {
    rig.device.claim().release().unwrap();
    let file = File::open(path).unwrap();
    rig.device.content().replace_file(&file).unwrap();
}

#[test]
fn the_guest_gets_the_error_that_a_flush_for_the_host_has_taken() {
    let (mut rig, remote) = mirrored(Mode {
        ring: false,
        ..MODE
    });
    remote.flushed.store(100, SeqCst);
    for is_background in [true, false] {
        if is_background {
            *remote.background_error.lock().unwrap() = Some(io::Error::other("lost"));
        } else {
            // This device cannot be synced.
            use_file(&rig, "/dev/null");
        }
        rig.device.content().flush(&|| false).unwrap_err();
        assert!(remote.has_lost_writes.load(SeqCst));
        use_file(&rig, &rig.path);
        for expected in [VIRTIO_BLK_S_IOERR, VIRTIO_BLK_S_OK] {
            assert_eq!(rig.flush(), expected);
        }
    }
}

#[test]
fn a_failed_read_is_repeated_through_the_mirror_also_after_a_pause() {
    let (mut rig, remote) = mirrored(Mode {
        ring: false,
        ..MODE
    });
    // The lowest addresses are not mapped, so reading them fails with EIO, as a bad sector does.
    use_file(&rig, "/proc/self/mem");
    rig.memory.write_obj(0xffu8, GuestAddress(STATUS)).unwrap();
    let parts = [writable(DATA + 1024, 1536), writable(DATA, 1024)];
    let head = rig.post(0, VIRTIO_BLK_T_IN, 1, &parts);
    rig.ring.kick();
    until("the repair begins", || remote.rereads.load(SeqCst) > 0);
    let queues = rig.device.quiesce();
    assert!(rig.ring.pop_used().is_none());

    let content = Vec::from_iter((0..=250).cycle().take(3072));
    *remote.content.lock().unwrap() = Some(content.clone());
    rig.activate(queues);
    assert_eq!(rig.ring.wait_used(), (head, 2561));
    let status: u8 = rig.memory.value_at(STATUS);
    assert_eq!(u32::from(status), VIRTIO_BLK_S_OK);
    let seen = rig.memory.bytes_at(DATA, 2560);
    assert_eq!(seen, [&content[2048..], &content[512..2048]].concat());
    assert_eq!(remote.failures.load(SeqCst), 0);

    // No replica has the second half of this.
    assert_eq!(rig.read(4, 2048).0, VIRTIO_BLK_S_IOERR);
    assert_eq!(remote.failures.load(SeqCst), 1);
}

#[test]
fn stuck_requests_continue_on_the_other_replica_and_their_late_end_changes_nothing() {
    let (mut rig, remote) = mirrored(MODE);
    // It cannot be read without blocking, so each read is offloaded.
    use_file(&rig, "/proc/self/smaps");
    remote.set_route(DiskRoute::Watched);
    remote.flushed.store(1, SeqCst);
    *remote.content.lock().unwrap() = Some(vec![7; 512]);
    let read = rig.post(0, VIRTIO_BLK_T_IN, 0, &[writable(DATA, 512)]);
    let flush = rig.post(1, VIRTIO_BLK_T_FLUSH, 0, &[]);
    rig.ring.kick();
    until("both hang", || remote.stuck.0.lock().unwrap().len() == 2);

    // The flush must wait for the log, but a pause must not.
    remote.set_route(DiskRoute::Waiting);
    assert_eq!(rig.ring.wait_used(), (read, 513));
    let queues = rig.device.quiesce();
    assert!(rig.ring.pop_used().is_none());
    remote.flushed.store(u64::MAX - 1, SeqCst);
    remote.set_route(DiskRoute::Remote);
    rig.activate(queues);
    assert_eq!(rig.ring.wait_used(), (flush, 1));

    remote.run_stuck();
    let seen = rig.memory.bytes_at(DATA, 512);
    assert_eq!(seen, [7; 512]);
    assert_eq!(rig.memory.value_at::<[u8; 2]>(STATUS), [0, 0]);
}

#[test]
fn a_slow_write_and_its_flush_continue_across_checkpoints_and_a_takeover_repeats_them() {
    let (mut rig, remote) = mirrored(Mode {
        features: 0,
        ..MODE
    });
    let data = [[1; 1024], [2; 1024], [3; 1024]].concat();
    rig.memory.put(DATA + 8192, &data);
    remote.accepted.store(0, SeqCst);
    let head = rig.post(1, VIRTIO_BLK_T_OUT, 0, &[readable(DATA + 8192, 3072)]);
    rig.ring.kick();
    let written = || -> Vec<u8> {
        let changes = remote.changes.lock().unwrap();
        changes.iter().flat_map(|change| change.1.clone()).collect()
    };
    for end in [1024, 2048, 3072] {
        remote.accepted.store(end as u64, SeqCst);
        until("one more piece", || written() == data[..end]);
        assert_eq!(rig.device.park(Pause::Light).unwrap()[0].next_avail, 0);
        rig.device.unpark();
    }
    assert_eq!(rig.read(0, 4096).0, VIRTIO_BLK_S_OK, "it overtakes");
    let saved = rig.device.park(Pause::Light).unwrap()[0];
    assert_eq!(remote.tickets.load(SeqCst), 1);

    let mut standby = Rig::new(rig.mode);
    standby.device.quiesce();
    standby.memory = rig.memory.clone();
    let mut active = rig.ring.active(0, false);
    active.queue.set_next_avail(saved.next_avail);
    active.queue.set_next_used(saved.next_used);
    standby.activate(vec![active]);
    rig.ring.kick();
    assert_eq!(rig.ring.wait_used().0, head);
    assert_eq!(std::fs::read(&standby.path).unwrap()[..3072], data);
}

#[test]
fn a_write_does_not_wait_for_a_backups_copy_on_a_disk_that_was_left() {
    use super::super::{disk::Disk, history::DiskHistory};
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, [7; 4096]).unwrap();
    let config = BlockConfig::writable(file.path().into());
    let disk = Arc::new(Disk::open(&config, &crate::opened::OpenedFiles::default()).unwrap());
    let (history, remote) = (DiskHistory::new(&disk), Remote::new());
    let backup = history.capture(tempfile::tempfile().unwrap());
    remote.set_route(DiskRoute::Watched);
    std::thread::scope(|scope| {
        scope.spawn(|| history.before_write(&disk, 0..512, Some(&*remote)));
        until("the copy hangs", || {
            remote.stuck.0.lock().unwrap().len() == 1
        });
        remote.set_route(DiskRoute::Remote);
    });
    remote.set_route(DiskRoute::Watched);
    remote.run_stuck();
    let error = backup.read(0, &mut [0; 4096]).unwrap_err();
    assert_eq!(error.to_string(), "the host's disk hangs or has failed");
}
