//! Tests of the card through its rings, with a packet socket instead of the tap, and with drivers that
//! violate the rules. Tests with real taps, in a network namespace, are in separate modules.

mod announce;
mod bridged;
mod held;
mod pairs;
mod rate_limit;
mod segmentation;
mod taps;
mod vhost;

use std::fs::File;
use std::io;
use std::net::{Shutdown, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use godwit_testkit::until;
use virtio_bindings::bindings::virtio_net::*;
use virtio_queue::QueueT;
use vm_memory::{Bytes, GuestAddress};

use super::config::MAX_FRAME_BYTES;
use super::tap::TapQueue;
use super::*;
use crate::devices::virtio::testing::*;
use crate::devices::virtio::{ActiveQueue, VirtioDevice};
use crate::kvm::tap_ioctl;
use crate::memory::GuestMemory;
use crate::testing::TestMemory;

const RX: u64 = 0x10_0000;
const TX: u64 = 0x11_0000;
const CONTROL: u64 = 0x12_0000;
const SEND: u64 = 0x20_0000;
const COMMAND: u64 = 0x30_0000;
const RECEIVE: u64 = 0x40_0000;
const MEMORY: usize = 0x200_0000;
const MAC: [u8; 6] = [2, 0, 0, 0, 0, 7];

const BASE: u64 = 1 << VIRTIO_NET_F_STATUS
    | 1 << VIRTIO_NET_F_CTRL_VQ
    | 1 << VIRTIO_NET_F_GUEST_ANNOUNCE
    | 1 << VIRTIO_NET_F_MAC;
const MERGEABLE: u64 = BASE | 1 << VIRTIO_NET_F_MRG_RXBUF;

fn config() -> NetConfig {
    NetConfig {
        id: "net0".into(),
        tap: "stand-in".into(),
        mac: Some(MAC),
        queue_pairs: 1,
        offload: false,
        mtu: None,
    }
}

struct Rig {
    memory: GuestMemory,
    rx: TestRing,
    tx: TestRing,
    control: TestRing,
    interrupt: Arc<Recorder>,
    device: Net,
    features: u64,
}

impl Rig {
    /// A card on a packet socket, and the socket's other end.
    fn stand_in(features: u64) -> (Self, UnixDatagram) {
        Self::named_stand_in("net0", features)
    }

    /// As `stand_in`, with an id that distinguishes the card's threads from those of other tests.
    fn named_stand_in(id: &str, features: u64) -> (Self, UnixDatagram) {
        let config = NetConfig {
            id: id.into(),
            ..config()
        };
        let (near, far) = UnixDatagram::pair().unwrap();
        near.set_nonblocking(true).unwrap();
        far.set_read_timeout(Some(PATIENCE)).unwrap();
        let tap = TapQueue::stand_in(File::from(OwnedFd::from(near)));
        (Self::new(Net::with_taps(&config, vec![tap]), features), far)
    }

    fn new(device: Net, features: u64) -> Self {
        let mut rig = Self::new_idle(device, features);
        let queues = rig.queues();
        rig.activate(queues);
        rig
    }

    fn new_idle(device: Net, features: u64) -> Self {
        let memory = GuestMemory::from_ranges(&[(GuestAddress(0), MEMORY)]).unwrap();
        Self {
            rx: TestRing::new(&memory, RX, 256),
            tx: TestRing::new(&memory, TX, 256),
            control: TestRing::new(&memory, CONTROL, 64),
            memory,
            interrupt: Arc::default(),
            device,
            features,
        }
    }

    fn queues(&self) -> Vec<ActiveQueue> {
        vec![
            self.rx.active(0, false),
            self.tx.active(1, false),
            self.control.active(2, false),
        ]
    }

    fn activate(&mut self, queues: Vec<ActiveQueue>) {
        let activation = self
            .interrupt
            .activation(&self.memory, self.features, queues);
        self.device.activate(activation).unwrap();
    }

    fn restart(&mut self) {
        let queues = self.device.quiesce();
        self.activate(queues);
    }

    /// Gives the card receive buffers of `len` bytes; the one with head n is at `buffer(n)`.
    fn post_receive(&mut self, count: u64, len: u32) {
        for _ in 0..count {
            let head = u64::from(self.rx.next_head());
            self.rx.post(&[writable(buffer(head), len)]);
        }
        self.rx.kick();
    }

    /// The next frame that the guest received, and the number of buffers that it fills.
    fn receive(&mut self) -> (Vec<u8>, u16) {
        let (head, len) = self.rx.wait_used();
        let mut frame = self.memory.bytes_at(buffer(head.into()), len as usize);
        let count = u16::from_le_bytes([frame[10], frame[11]]);
        for _ in 1..count {
            // The driver sees the whole frame at once, so there is nothing to wait for.
            let (head, len) = self.rx.pop_used().expect("the rest of the frame");
            frame.extend(self.memory.bytes_at(buffer(head.into()), len as usize));
        }
        (frame.split_off(12), count)
    }

    fn send(&mut self, packet: &[u8]) {
        self.memory.put(SEND, packet);
        let head = self.tx.post(&[readable(SEND, packet.len() as u32)]);
        self.tx.kick();
        assert_eq!(self.tx.wait_used(), (head, 0));
    }

    fn command(&mut self, class: u32, command: u32, data: &[u8]) -> u8 {
        let mut bytes = vec![class as u8, command as u8];
        bytes.extend_from_slice(data);
        self.memory.put(COMMAND, &bytes);
        let answer = COMMAND + 0x1000;
        self.control
            .post(&[readable(COMMAND, bytes.len() as u32), writable(answer, 1)]);
        self.control.kick();
        assert_eq!(self.control.wait_used().1, 1);
        self.memory.value_at(answer)
    }

    fn status(&self) -> u16 {
        let mut bytes = [0; 2];
        self.device.read_config(6, &mut bytes);
        u16::from_le_bytes(bytes)
    }

    fn expect_reset(&mut self, what: &str) {
        let interrupt = self.interrupt.clone();
        until(what, || interrupt.reset_cause().is_some());
        let queues = self.device.quiesce();
        assert_eq!(queues.len(), 3, "{what}: the queues must come back");
    }
}

/// The address of receive buffer `head`; each has slightly more than 64 KiB.
fn buffer(head: u64) -> u64 {
    RECEIVE + head * 0x1_1000 % 0x180_0000
}

/// A frame as the tap returns it: after a zeroed header, whose last two bytes are garbage.
fn packet(frame: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; 12];
    bytes[10] = 0xee;
    bytes.extend_from_slice(frame);
    bytes
}

/// The next frame that the card sends. A socket with a time limit returns `EINTR` when the process was
/// stopped and continued.
fn received(far: &UnixDatagram) -> Vec<u8> {
    let mut bytes = vec![0; 70_000];
    loop {
        match far.recv(&mut bytes) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            received => {
                bytes.truncate(received.unwrap());
                return bytes;
            }
        }
    }
}

fn assert_silent(far: &UnixDatagram) {
    far.set_nonblocking(true).unwrap();
    let error = far.recv(&mut [0; 100]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    far.set_nonblocking(false).unwrap();
}

fn frame(len: usize, seed: usize) -> Vec<u8> {
    (0..len).map(|i| (i * 7 + seed + (i >> 8)) as u8).collect()
}

#[test]
fn frames_reach_the_guest_with_their_content_whatever_the_buffers() {
    for (features, room) in [
        (MERGEABLE, 1536),
        (MERGEABLE, 0x1_1000),
        (MERGEABLE, 100),
        (BASE, 0x1_1000),
    ] {
        let (mut rig, far) = Rig::stand_in(features);
        let mut sent = 0;
        let lengths = [60, 1514, 64, 9000, 20_000, 14, 1524, 1525, 1, 5000];
        for (round, len) in lengths.into_iter().enumerate() {
            rig.post_receive(len as u64 / u64::from(room) + 1 + 1, room);
            let expected = frame(len, round);
            far.send(&packet(&expected)).unwrap();
            let (seen, count) = rig.receive();
            assert_eq!(seen.len(), len);
            assert!(seen == expected, "round {round} with buffers of {room}");
            assert_eq!(usize::from(count), (len + 12).div_ceil(room as usize));
            sent += len as u64;
        }
        let handle = rig.device.handle();
        assert_eq!(handle.counters().rx_packets.get(), 10);
        assert_eq!(handle.counters().rx_bytes.get(), sent);
        assert_eq!(handle.counters().rx_dropped.get(), 0);
    }
}

#[test]
fn the_largest_frame_fits_and_small_ones_after_it_too() {
    let (mut rig, far) = Rig::stand_in(MERGEABLE);
    rig.post_receive(200, 1536);
    for round in 0..3 {
        let large = frame(MAX_FRAME_BYTES, round);
        far.send(&packet(&large)).unwrap();
        let (seen, count) = rig.receive();
        assert!(seen == large);
        rig.post_receive(count.into(), 1536);
        for i in 0..100 {
            let small = frame(60 + i, i);
            far.send(&packet(&small)).unwrap();
            assert_eq!(rig.receive(), (small, 1));
            rig.post_receive(1, 1536);
        }
    }
}

#[test]
fn without_receive_buffers_the_tap_is_left_alone_until_there_are_some() {
    let (mut rig, far) = Rig::named_stand_in("starved", MERGEABLE);
    for i in 0..5 {
        far.send(&packet(&frame(100, i))).unwrap();
    }
    let handle = rig.device.handle();
    until("reading stops", || handle.counters().rx_starved.get() == 1);
    // A spinning thread would use CPU time during this sleep; a waiting one uses almost none.
    let before = thread_ticks("rx0-starved");
    std::thread::sleep(Duration::from_millis(300));
    assert!(
        thread_ticks("rx0-starved") - before <= 5,
        "the receive thread spins"
    );
    rig.post_receive(2, 1536);
    assert_eq!(rig.receive().0, frame(100, 0));
    assert_eq!(rig.receive().0, frame(100, 1));
    rig.post_receive(3, 1536);
    for i in 2..5 {
        assert_eq!(rig.receive().0, frame(100, i));
    }
    assert_eq!(handle.counters().rx_dropped.get(), 0);
}

/// CPU time of this process's threads with the name `name`, clock ticks (10 ms).
fn thread_ticks(name: &str) -> u64 {
    let mut ticks = 0;
    for task in std::fs::read_dir("/proc/self/task").unwrap().flatten() {
        let Ok(stat) = std::fs::read_to_string(task.path().join("stat")) else {
            continue;
        };
        let (head, tail) = stat.rsplit_once(')').unwrap();
        if head.ends_with(name) {
            let fields: Vec<&str> = tail.split_whitespace().collect();
            ticks += fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
        }
    }
    ticks
}

#[test]
fn a_large_frame_waits_for_buffers_and_is_dropped_only_when_the_ring_cannot_hold_it() {
    let (mut rig, far) = Rig::stand_in(MERGEABLE);
    rig.post_receive(2, 1024);
    let large = frame(5000, 1);
    far.send(&packet(&large)).unwrap();
    let handle = rig.device.handle();
    until("reading stops", || handle.counters().rx_starved.get() == 1);
    assert_eq!(rig.rx.used_index(), 0, "no part of a frame may be seen");
    rig.post_receive(3, 1024);
    assert_eq!(rig.receive(), (large, 5));
    // All 256 buffers together are too small for this frame; the next one is delivered.
    rig.post_receive(256, 100);
    far.send(&packet(&frame(40_000, 2))).unwrap();
    far.send(&packet(&frame(300, 3))).unwrap();
    assert_eq!(rig.receive(), (frame(300, 3), 4));
    assert_eq!(handle.counters().rx_dropped.get(), 1);
}

#[test]
fn a_frame_too_long_for_a_buffer_that_stands_alone_is_dropped() {
    let (mut rig, far) = Rig::stand_in(BASE);
    rig.post_receive(2, 1526);
    far.send(&packet(&frame(1515, 1))).unwrap();
    far.send(&packet(&frame(1514, 2))).unwrap();
    assert_eq!(rig.receive(), (frame(1514, 2), 1));
    assert_eq!(rig.device.handle().counters().rx_dropped.get(), 1);
}

#[test]
fn frames_leave_the_guest_as_they_are() {
    let (mut rig, far) = Rig::stand_in(MERGEABLE);
    let lengths = [14, 60, 1514, 9000, MAX_FRAME_BYTES];
    for (round, len) in lengths.into_iter().enumerate() {
        let mut sent = packet(&frame(len, round));
        sent[10] = 0;
        rig.send(&sent);
        assert!(received(&far) == sent, "{len}");
    }
    // A frame in many pieces, some of them empty.
    let sent = packet(&frame(1000, 9));
    rig.memory.put(SEND, &sent);
    let mut pieces = vec![readable(SEND, 1), readable(SEND + 1, 0)];
    pieces.extend((0..100).map(|i| readable(SEND + 1 + i * 10, 10)));
    pieces.push(readable(SEND + 1001, 11));
    rig.tx.post(&pieces);
    rig.tx.kick();
    rig.tx.wait_used();
    assert!(received(&far) == sent);
    let handle = rig.device.handle();
    assert_eq!(handle.counters().tx_packets.get(), 6);
    assert_eq!(handle.counters().tx_dropped.get(), 0);
}

#[test]
fn a_stream_keeps_flowing_when_the_driver_obeys_notification_suppression() {
    let (mut rig, far) = Rig::stand_in(MERGEABLE);
    for seed in 0..1000 {
        let sent = packet(&[seed as u8; 1000]);
        rig.memory.put(SEND, &sent);
        rig.tx.post(&[readable(SEND, sent.len() as u32)]);
        let used_flags = rig.memory.load(GuestAddress(TX + USED), Ordering::SeqCst);
        if matches!(used_flags, Ok(0_u16)) {
            rig.tx.kick();
        }
        assert!(received(&far) == sent);
    }
}

#[test]
fn what_is_no_frame_is_dropped_and_counted() {
    let (mut rig, far) = Rig::stand_in(MERGEABLE);
    for len in [1, 11, 12, 25, 12 + MAX_FRAME_BYTES + 1] {
        rig.send(&vec![0; len]);
    }
    assert_eq!(rig.device.handle().counters().tx_dropped.get(), 5);
    assert_silent(&far);
    // Frames that the tap refuses, because the other end is closed.
    far.shutdown(Shutdown::Both).unwrap();
    rig.send(&packet(&frame(100, 0)));
    assert_eq!(rig.device.handle().counters().tx_dropped.get(), 6);
    assert_eq!(rig.device.handle().counters().tx_packets.get(), 0);
}

#[test]
fn a_link_that_is_down_drops_both_ways_and_the_driver_is_told() {
    let (mut rig, far) = Rig::stand_in(MERGEABLE);
    assert_eq!(rig.status(), 1);
    let handle = rig.device.handle();
    handle.set_link_up(false);
    handle.set_link_up(false);
    assert_eq!((rig.status(), rig.interrupt.config_count()), (0, 1));
    rig.post_receive(4, 1536);
    far.send(&packet(&frame(60, 0))).unwrap();
    rig.send(&packet(&frame(60, 0)));
    until("the frame is dropped", || {
        handle.counters().rx_dropped.get() == 1
    });
    assert_eq!(handle.counters().tx_dropped.get(), 1);
    handle.set_link_up(true);
    assert_eq!((rig.status(), rig.interrupt.config_count()), (1, 2));
    far.send(&packet(&frame(60, 1))).unwrap();
    assert_eq!(rig.receive().0, frame(60, 1));
}

#[test]
fn commands_that_are_unknown_or_wrong_are_answered_with_an_error() {
    let (mut rig, _far) = Rig::stand_in(MERGEABLE);
    let set_pairs = VIRTIO_NET_CTRL_MQ_VQ_PAIRS_SET;
    for (class, command, data) in [
        (0, 6, vec![1]),
        // Sets the MAC address.
        (1, 1, vec![2; 6]),
        (VIRTIO_NET_CTRL_MQ, set_pairs, vec![1, 0]),
        (VIRTIO_NET_CTRL_MQ, set_pairs, vec![1]),
        (VIRTIO_NET_CTRL_ANNOUNCE, 1, vec![]),
        (255, 255, vec![0; 4096]),
    ] {
        assert_eq!(rig.command(class, command, &data), VIRTIO_NET_ERR as u8);
    }
    assert!(rig.interrupt.reset_cause().is_none());
}

#[test]
fn receive_filter_commands_succeed_without_being_negotiated() {
    let (mut rig, _far) = Rig::stand_in(MERGEABLE);
    // Receive modes, the MAC table, and VLANs.
    for (class, command, len) in [(0, 0, 1), (0, 5, 1), (1, 0, 8), (2, 0, 2), (2, 1, 2)] {
        assert_eq!(
            rig.command(class, command, &vec![0; len]),
            VIRTIO_NET_OK as u8
        );
    }
}

#[test]
fn a_pause_loses_no_buffer_and_no_frame_that_was_not_read() {
    let (mut rig, far) = Rig::stand_in(MERGEABLE);
    rig.post_receive(100, 1536);
    for round in 0..30 {
        far.send(&packet(&frame(60, round))).unwrap();
        assert_eq!(rig.receive().0, frame(60, round));
        let queues = rig.device.quiesce();
        assert!(queues.iter().map(|q| q.index).eq(0..3));
        // Buffers that were taken in advance are on the ring again.
        let rx = &queues[0].queue;
        assert_eq!(rx.next_avail(), rx.next_used());
        far.send(&packet(&frame(61, round))).unwrap();
        rig.activate(queues);
        assert_eq!(rig.receive().0, frame(61, round));
    }
    assert!(rig.device.quiesce().len() == 3 && rig.device.quiesce().is_empty());
}

#[test]
fn drivers_that_break_the_rules_make_the_device_need_a_reset() {
    type Act = fn(&mut Rig);
    let cases: [(&str, Act); 12] = [
        ("a loop to send", |rig| {
            rig.tx.put_desc(0, readable(SEND, 16).then(0));
            rig.tx.publish(0);
        }),
        ("a head to send outside the table", |rig| {
            rig.tx.publish(300);
        }),
        ("an available index that ran away", |rig| {
            rig.tx.set_avail_index(300);
        }),
        ("a frame outside memory", |rig| {
            rig.tx.post(&[readable(MEMORY as u64 - 1, 100)]);
        }),
        ("a writable frame to send", |rig| {
            rig.tx.post(&[writable(SEND, 100)]);
        }),
        ("a frame to send with a writable tail", |rig| {
            rig.tx.post(&[readable(SEND, 100), writable(SEND, 100)]);
        }),
        ("an overlong indirect frame", |rig| {
            for i in 0..1000 {
                let desc = readable(SEND, 1).then(i + 1);
                rig.tx.put_desc_at(RECEIVE, i, desc);
            }
            rig.tx.put_desc_at(RECEIVE, 1000, readable(SEND, 1));
            rig.tx.post(&[indirect(RECEIVE, 1001 * 16)]);
        }),
        ("a readable receive buffer", |rig| {
            rig.rx.post(&[readable(buffer(0), 1536)]);
        }),
        ("a receive buffer without room for a header", |rig| {
            rig.rx.post(&[writable(buffer(0), 11)]);
        }),
        ("a receive buffer outside memory", |rig| {
            rig.rx.post(&[writable(u64::MAX - 100, 1536)]);
        }),
        ("a command without room for the answer", |rig| {
            rig.control.post(&[readable(COMMAND, 2)]);
        }),
        ("half a command", |rig| {
            rig.control
                .post(&[readable(COMMAND, 1), writable(COMMAND, 1)]);
        }),
    ];
    for (what, act) in cases {
        let (mut rig, far) = Rig::stand_in(MERGEABLE);
        act(&mut rig);
        // The card checks receive buffers only when a frame arrives.
        far.send(&packet(&frame(60, 0))).unwrap();
        rig.rx.kick();
        rig.tx.kick();
        rig.control.kick();
        rig.expect_reset(what);
    }
}

#[test]
fn queues_must_come_in_whole_pairs() {
    let (mut rig, _far) = Rig::stand_in(MERGEABLE);
    rig.device.quiesce();
    for indices in [
        vec![],
        vec![0],
        vec![1],
        vec![0, 2],
        vec![1, 2],
        vec![0, 1, 3],
        vec![0, 1, 2, 3],
    ] {
        let queues = indices.iter().map(|i| rig.rx.active(*i, false)).collect();
        let activation = rig.interrupt.activation(&rig.memory, rig.features, queues);
        assert!(rig.device.activate(activation).is_err(), "{indices:?}");
        assert!(rig.device.quiesce().is_empty());
    }
}

#[test]
fn a_saved_card_is_restored_and_a_wrong_record_changes_nothing() {
    let (mut rig, _far) = Rig::stand_in(MERGEABLE);
    rig.device.handle().announce();
    rig.device.quiesce();
    let record = rig.device.save();
    let (mut other, _far) = Rig::stand_in(MERGEABLE);
    other.device.quiesce();
    for cut in 0..record.len() {
        assert!(other.device.restore(&record[..cut]).is_err());
        let mut flipped = record.clone();
        flipped[cut] ^= 0x04;
        assert!(other.device.restore(&flipped).is_err(), "byte {cut}");
    }
    assert_eq!(other.status(), 1);
    other.device.restore(&record).unwrap();
    assert_eq!(other.device.save(), record);
    let different = NetConfig {
        mac: None,
        ..config()
    };
    let mut stranger = Net::with_taps(&different, vec![]);
    assert!(stranger.restore(&record).is_err());
}

#[test]
fn the_configuration_space_names_address_status_pairs_and_the_largest_packet() {
    let (rig, _far) = Rig::stand_in(MERGEABLE);
    let mut space = [0xff; 16];
    rig.device.read_config(0, &mut space);
    assert_eq!(space[..6], MAC);
    assert_eq!(space[6..10], [1, 0, 1, 0]);
    assert_eq!(space[10..12], 1500_u16.to_le_bytes());
    assert_eq!(space[12..], [0; 4]);
    rig.device.read_config(u64::MAX, &mut space);
    assert_eq!(space, [0; 16]);
}

#[test]
fn names_addresses_and_pairs_that_cannot_be_are_refused() {
    let refusal = |tap: &str, queue_pairs, mac| {
        let config = NetConfig {
            tap: tap.into(),
            queue_pairs,
            mac: Some(mac),
            ..config()
        };
        Net::open(&config).err().expect("it is refused")
    };
    let long = "0123456789abcdef";
    for tap in ["", long, "a/b", "tap%d", "a b", "a:b", "..", "t\u{e9}"] {
        let error = refusal(tap, 1, MAC);
        assert!(matches!(error, NetError::Name { .. }), "{tap}");
    }
    for queue_pairs in [0, MAX_QUEUE_PAIRS + 1] {
        let error = refusal("stand-in", queue_pairs, MAC);
        assert!(matches!(error, NetError::QueuePairs { .. }));
    }
    for mac in [[0; 6], [1, 0, 0, 0, 0, 0], [0xff; 6]] {
        assert!(matches!(refusal("stand-in", 1, mac), NetError::Mac { .. }));
    }
}

/// Runs `test` in a network namespace of its own, or reports that it was skipped.
fn in_private_network(test: impl FnOnce()) {
    // A process that another test starts would hold the taps that this one has just closed.
    if !godwit_testkit::in_own_process() {
        return;
    }
    if let Err(error) = tap_ioctl::enter_private_network() {
        godwit_testkit::skipped!("no private network namespace: {error}");
    } else if let Err(error) = tap_ioctl::open_clone_device() {
        godwit_testkit::skipped!("no /dev/net/tun: {error}");
    } else if !ip("link set lo up") {
        godwit_testkit::skipped!("no working `ip` command");
    } else {
        test();
    }
}

fn ip(arguments: &str) -> bool {
    Command::new("ip")
        .args(arguments.split(' '))
        .status()
        .is_ok_and(|status| status.success())
}

/// The output of `ip`.
fn shown(arguments: &str) -> String {
    let said = Command::new("ip").args(arguments.split(' ')).output();
    String::from_utf8(said.unwrap().stdout).unwrap()
}

fn tap_config(tap: &str, queue_pairs: u16) -> NetConfig {
    NetConfig {
        tap: tap.into(),
        queue_pairs,
        offload: true,
        ..config()
    }
}
