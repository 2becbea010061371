//! A guest that writes a disk, answers a flood of datagrams and checks its memory, all at once, moved in
//! every mode. In a network namespace of its own.

use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use godwit_testkit::{Load, claim, until};

use crate::migrate_modes::{has_post_copy, phases};
use crate::moving::{assert_disk_intact, assert_healthy, launch, move_on};
use crate::reach::{in_own_namespaces, make_bridge_with_taps};
use crate::support::{Background, temp_dir};

const MAC: &str = "02:00:00:00:00:67";
/// Bytes of a datagram.
const SIZE: usize = 1024;
/// Datagrams between two read timeouts. The kernel rounds those up to its tick, and the guest spins meanwhile.
const BURST: usize = 4;

/// Sends numbered datagrams and looks at what comes back.
struct Flood {
    shared: Arc<Shared>,
    _thread: Background,
}

#[derive(Default)]
struct Shared {
    answered: AtomicU64,
    wrong: AtomicU64,
}

impl Flood {
    fn start(to: &'static str) -> Self {
        let shared = Arc::new(Shared::default());
        let counters = shared.clone();
        let _thread = Background::start(move |is_over| flood(to, &counters, is_over));
        Self { shared, _thread }
    }

    /// Waits until the guest has answered many more.
    fn await_answers(&self) {
        let start = self.answered();
        until("the guest answers", || self.answered() >= start + 200);
        assert_eq!(self.shared.wrong.load(Ordering::SeqCst), 0);
    }

    fn answered(&self) -> u64 {
        self.shared.answered.load(Ordering::SeqCst)
    }
}

/// The content of datagram `number`.
fn content(number: u64) -> Vec<u8> {
    let mut bytes = number.to_le_bytes().to_vec();
    bytes.extend((8..SIZE as u64).map(|at| (number.wrapping_mul(31) ^ at.wrapping_mul(7)) as u8));
    bytes
}

fn flood(to: &str, shared: &Shared, is_over: &AtomicBool) {
    let socket = UdpSocket::bind("10.66.0.1:0").unwrap();
    socket
        .set_read_timeout(Some(Duration::from_millis(1)))
        .unwrap();
    let mut answer = [0; 2 * SIZE];
    let mut number = 0;
    while !is_over.load(Ordering::SeqCst) {
        for _ in 0..BURST {
            // Nobody may be there just now: datagrams are lost then, and that is all.
            let _ = socket.send_to(&content(number), to);
            number += 1;
        }
        while let Ok(len) = socket.recv(&mut answer) {
            let found = answer[..8].try_into().map(u64::from_le_bytes).unwrap();
            let right = found < number && answer[..len] == content(found);
            let counter = if right {
                &shared.answered
            } else {
                &shared.wrong
            };
            counter.fetch_add(1, Ordering::SeqCst);
        }
    }
}

#[test]
fn disk_network_and_memory_are_right_while_memory_follows() {
    claim(Load::BUSY);
    if !in_own_namespaces() || !has_post_copy() {
        return;
    }
    make_bridge_with_taps("multi_queue");
    let dir = &*temp_dir();
    let disk = std::fs::File::create(dir.join("disk")).unwrap();
    disk.set_len(64 << 20).unwrap();
    let options =
        format!("--memory 64M --cpus 4 --queues auto --disk disk --net tap=gwa,mac={MAC}");
    let cmdline = "every=50 blk=size:8M,flush:7 net=ip:10.66.0.2/24 \
                   check=16M,rate:20000,verify:50000 regs";
    let mut guest = launch(dir, "0.sock", &options, cmdline);
    let flood = Flood::start("10.66.0.2:7");
    flood.await_answers();
    assert_healthy(&mut guest);
    for (turn, mode) in ["post-copy", "pre-copy", "hybrid"].into_iter().enumerate() {
        let tap = format!("--net net0={}", ["gwb", "gwa"][turn % 2]);
        // Slow enough for requests of the devices to meet missing pages.
        let wishes = match mode {
            "pre-copy" => "--verify",
            _ => "--bandwidth=32M --downtime-limit=1",
        };
        let (target, receipt) = move_on(dir, turn, &tap, &format!("--mode {mode} {wishes}"));
        assert_eq!(phases(&receipt).contains(&"post-copy"), mode != "pre-copy");
        guest = target;
        flood.await_answers();
        assert_disk_intact(&mut guest);
        assert_healthy(&mut guest);
    }
}

#[test]
fn datagrams_that_reach_a_paused_guest_are_answered_from_the_target() {
    const PAUSE: Duration = Duration::from_secs(1);
    claim(Load::VM);
    if !in_own_namespaces() {
        return;
    }
    make_bridge_with_taps("");
    let dir = &*temp_dir();
    let options = format!("--chaos --memory 32M --net tap=gwa,mac={MAC}");
    let _source = launch(dir, "0.sock", &options, "every=50 net=ip:10.66.0.2/24");
    // The longest round trip so far, in milliseconds. Each datagram has its own time, and none is repeated.
    let longest = Arc::new(AtomicU64::new(0));
    let shared = longest.clone();
    let _client = Background::start(move |is_over| {
        let (socket, start) = (UdpSocket::bind("10.66.0.1:0").unwrap(), Instant::now());
        socket.set_read_timeout(Some(PAUSE / 50)).unwrap();
        let (now, mut sent) = (|| start.elapsed().as_millis() as u64, [0; 8]);
        while !is_over.load(Ordering::SeqCst) {
            let _ = socket.send_to(&now().to_le_bytes(), "10.66.0.2:7");
            while socket.recv(&mut sent).is_ok() {
                shared.fetch_max(1 + now() - u64::from_le_bytes(sent), Ordering::SeqCst);
            }
        }
    });
    until("the guest answers", || {
        longest.swap(0, Ordering::SeqCst) > 0
    });
    longest.store(0, Ordering::SeqCst);
    let delay = format!("--inject source:save-state=delay:{}ms", PAUSE.as_millis());
    let _target = move_on(dir, 0, "--net net0=gwb", &delay);
    until("a datagram from the pause is answered", || {
        Duration::from_millis(longest.load(Ordering::SeqCst)) > PAUSE / 2
    });
}
