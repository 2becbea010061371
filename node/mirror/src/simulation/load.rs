//! A guest that writes at full speed, to a primary and a replica whose syncs take time (REP-20).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use godwit_proto::cluster::{ReplicaServer, Replication, SyncState, VolumeWriter, WriterReport};
use godwit_proto::id::Epoch;

use super::disk::{Disk, INITIAL_SIZE, Open};
use crate::rules::{
    Amount, Change, DirtyWindow, HEARTBEAT_INTERVAL, LinkEvent, RECEIPT, Replica, Request,
    Response, Weight, Writer,
};
use crate::tests::two_replicas;

const MS: Duration = Duration::from_millis(1);
/// The primary's time for one write.
const WRITE_TIME: Duration = Duration::from_micros(500);
/// What each write stands for on a disk.
const WRITE: Range<u64> = 0..256 << 10;

#[derive(Default)]
struct TimedDisk {
    window: DirtyWindow,
    write_time: Duration,
    /// The time that the next sync will take.
    dirty: Duration,
    sync_end: Option<Duration>,
    longest_sync: Duration,
}

impl TimedDisk {
    fn write(&mut self, range: &Range<u64>) {
        self.window.note_write(range);
        self.dirty += self.write_time;
    }

    /// Returns whether everything is synced.
    fn step(&mut self, is_flushing: bool, now: Duration) -> bool {
        if self.sync_end.take_if(|end| now >= *end).is_some() {
            self.window.end_sync(now);
        }
        if self.window.is_sync_due()
            || is_flushing && self.sync_end.is_none() && !self.dirty.is_zero()
        {
            self.window.begin_sync(now);
            self.longest_sync = self.longest_sync.max(self.dirty);
            self.sync_end = Some(now + std::mem::take(&mut self.dirty));
        }
        self.sync_end.is_none() && self.dirty.is_zero()
    }

    fn admits(&self, now: Duration) -> bool {
        self.window.delay(self.window.written(), now).is_none()
    }
}

struct Load {
    now: Duration,
    view: Replication,
    writer: Writer<Open>,
    replica: Replica<Open>,
    /// The primary's and the replica's.
    disks: [TimedDisk; 2],
    requests: VecDeque<Request>,
    receipts: VecDeque<Amount>,
    is_dead: bool,
    writes: u32,
    written_at: Duration,
    longest_gap: Duration,
}

impl Load {
    /// The replica's disk is `factor` times slower than the primary's. The windows have had time to adapt.
    fn new(factor: u32) -> Self {
        let (mut view, now) = (two_replicas(), Duration::ZERO);
        view.replicas[1].sync = SyncState::InSync;
        view.replicas[1].server = Some(ReplicaServer {
            address: "127.0.0.1:1".into(),
            certificate: [2; 32],
        });
        (view.writer.epoch, view.writer.certificate) = (Some(Epoch::new(1)), Some([1; 32]));
        let [primary, replica] = [1, 2].map(|seed| {
            let disk = Rc::new(RefCell::new(Disk::new(INITIAL_SIZE, seed)));
            Replica::open(Open::new(&disk), 1).unwrap()
        });
        let mut writer = Writer::new(primary, &view, [1; 32], 0, 0, now).unwrap();
        let link = writer.links().next().unwrap().0;
        writer.handle(link, LinkEvent::Received(replica.opened()), now);
        let mut load = Self {
            now,
            view,
            writer,
            replica,
            disks: [1, factor].map(|factor| TimedDisk {
                write_time: WRITE_TIME * factor,
                ..TimedDisk::default()
            }),
            requests: VecDeque::new(),
            receipts: VecDeque::new(),
            is_dead: false,
            writes: 0,
            written_at: now,
            longest_gap: now,
        };
        assert_eq!(load.run(15), None);
        (load.writes, load.longest_gap, load.disks[1].longest_sync) = Default::default();
        load
    }

    /// Returns the reason if the replica is dropped.
    fn run(&mut self, seconds: u32) -> Option<String> {
        (0..seconds * 1000).for_each(|_| self.step());
        self.writer
            .reports(self.now)
            .into_iter()
            .find_map(|report| match report {
                WriterReport::Drop { reason, .. } => Some(reason),
                _ => None,
            })
    }

    fn step(&mut self) {
        self.now += MS;
        let (now, writer, primary) = (self.now, &mut self.writer, &mut self.disks[0]);
        for _ in 0..4 {
            primary.step(false, now);
            if primary.admits(now) && writer.is_writable(now) {
                writer.write(&Change::Write(0, "data".into()), now).unwrap();
                primary.write(&WRITE);
                self.longest_gap = self.longest_gap.max(now - self.written_at);
                (self.writes, self.written_at) = (self.writes + 1, now);
            }
        }
        writer.tick(now);
        writer.compare_disks(primary.window.busy(), now);
        if let Some(job) = writer.next_job(now) {
            writer.finish_job(job.run(), now);
        }
        let Some((link, _, requests)) = writer
            .links()
            .find(|(link, ..)| link.attempt == 0 && !self.is_dead)
        else {
            return;
        };
        let mut weight = Weight::default();
        self.requests
            .extend(requests.drain(..).inspect(|request| weight.add(request)));
        if weight != Weight::default() {
            writer.handle(link, LinkEvent::Sent(weight), now);
        }
        for response in self.serve() {
            self.writer.handle(link, LinkEvent::Received(response), now);
        }
    }

    fn serve(&mut self) -> Vec<Response> {
        let (now, disk, mut responses) = (self.now, &mut self.disks[1], Vec::new());
        while let Some(request) = self
            .requests
            .pop_front_if(|next| !matches!(next, Request::Flush(_)) || disk.step(true, now))
        {
            if matches!(request, Request::Change(_)) {
                disk.write(&WRITE);
            }
            match request {
                Request::Ping(RECEIPT) => self.receipts.push_back(disk.window.written()),
                _ => responses.extend(self.replica.handle(&request).unwrap()),
            }
        }
        disk.step(false, now);
        while self
            .receipts
            .pop_front_if(|at| disk.window.delay(*at, now).is_none())
            .is_some()
        {
            responses.push(Response::Pong(RECEIPT));
        }
        if now
            .as_millis()
            .is_multiple_of(HEARTBEAT_INTERVAL.as_millis())
        {
            responses.push(Response::Working(disk.window.busy()));
        }
        responses
    }
}

#[test]
fn the_window_follows_the_disk_and_the_pattern_of_writes() {
    let (mut disk, mut now, mut offset) = (TimedDisk::default(), Duration::ZERO, 0);
    // Sequential at 650 MB/s, scattered at 1,000 IOPS and at 20,000, and sequential again.
    for (bytes, gap, micros) in [
        (1 << 16, 0, 100),
        (4096, 4096, 1000),
        (4096, 4096, 50),
        (1 << 16, 0, 100),
    ] {
        disk.write_time = Duration::from_micros(micros);
        let mut work = Duration::ZERO;
        for _ in 0..200_000 {
            now += MS / 40;
            disk.step(false, now);
            if disk.admits(now) {
                disk.write(&(offset..offset + bytes));
                (offset, work) = (offset + bytes + gap, work + disk.write_time);
            }
        }
        assert!(work > 4500 * MS, "{work:?}");
        assert!(disk.longest_sync < 600 * MS, "{:?}", disk.longest_sync);
    }
}

#[test]
fn a_ten_times_slower_replica_paces_the_guest_and_stays_in_sync() {
    let mut load = Load::new(10);
    assert_eq!(load.run(120), None);
    let (writes, gap, sync) = (load.writes, load.longest_gap, load.disks[1].longest_sync);
    assert!(
        (22_000..25_000).contains(&writes) && gap < 200 * MS && sync < 500 * MS,
        "{writes} writes, gap {gap:?}, sync {sync:?}"
    );
}

#[test]
fn only_a_dead_hung_or_far_slower_replica_is_dropped() {
    let mut dead = Load::new(1);
    dead.is_dead = true;
    assert_eq!(dead.run(1), None);
    assert_eq!(dead.run(1).unwrap(), "it does not respond");

    let mut hung = Load::new(1);
    hung.disks[1].write_time = Duration::from_secs(3600);
    assert_eq!(hung.run(9), None);
    assert!(hung.run(20).unwrap().contains("no progress"));

    let mut slow = Load::new(40);
    assert_eq!(slow.run(60), None);
    assert!(slow.run(46).unwrap().contains("times slower"));
}

#[test]
fn a_handover_waits_until_a_slow_replica_confirms_in_time() {
    let mut load = Load::new(10);
    load.view.successor = Some(VolumeWriter {
        term: 2,
        replica: 2,
        epoch: Some(Epoch::new(2)),
        certificate: None,
    });
    load.view.is_handover_open = true;
    load.writer.set_view(&load.view, None, load.now);
    load.writer.flush();
    let waited = (0..2000).position(|_| {
        load.step();
        load.writer.prepare_handover(50 * MS, false, load.now)
    });
    assert!(waited > Some(50), "{waited:?}");
    (0..200).for_each(|_| load.step());
    load.writer.flush();
    let ticket = load.writer.begin_handover();
    (0..50).for_each(|_| load.step());
    assert!(load.writer.can_hand_over(ticket));

    load.writer.cancel_handover();
    load.run(5);
    assert!(load.writes > 900, "{}", load.writes);
}
