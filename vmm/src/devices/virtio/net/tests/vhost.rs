//! NICs on vhost-net. The tests need `/dev/vhost-net`, which the nested host has.

use godwit_testkit::{stays_true, until};

use super::taps::{HOST_MAC, configure_host, udp_frame};
use super::*;
use crate::devices::virtio::VirtioInterrupt;
use crate::devices::virtio::rate_limiter::RateLimiter;
use crate::memory::untracked::UntrackedWriters;
use crate::opened::OpenedFiles;

pub(super) struct VhostRig {
    pub(super) rig: Rig,
    writers: Arc<UntrackedWriters>,
    limiter: Arc<RateLimiter>,
    socket: UdpSocket,
}

impl VhostRig {
    /// A NIC that has sent one frame and has switched to vhost-net.
    fn start() -> Option<Self> {
        let (config, opened) = (tap_config("gw0", 1), OpenedFiles::default());
        VhostFiles::open_in_advance(&config, &opened);
        match VhostFiles::open(&config, &opened) {
            Ok(files) => {
                let mut this = Self::with(files);
                this.send(0);
                this.await_vhost();
                Some(this)
            }
            Err(error) => {
                let device = std::fs::File::options()
                    .read(true)
                    .write(true)
                    .open("/dev/vhost-net");
                assert!(device.is_err(), "{error}");
                godwit_testkit::skipped!("no vhost-net: {error}");
                None
            }
        }
    }

    fn with(files: VhostFiles) -> Self {
        let mut device = Net::open(&tap_config("gw0", 1)).unwrap();
        let writers = Arc::default();
        device.enable_vhost(files, &writers).unwrap();
        let limiter = Arc::default();
        device.limit_by(&limiter, &limiter);
        configure_host();
        let socket = UdpSocket::bind("10.99.0.1:9").unwrap();
        socket.connect("10.99.0.2:7").unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut rig = Rig::new(device, MERGEABLE | config::OFFLOADS);
        rig.post_receive(200, 1536);
        Self {
            rig,
            writers,
            limiter,
            socket,
        }
    }

    fn uses_vhost(&self) -> bool {
        self.rig.device.handle().shared.switch.uses_vhost()
    }

    fn await_vhost(&self) {
        until("vhost-net starts", || self.uses_vhost());
    }

    fn assert_stays_off(&self) {
        stays_true(Duration::from_millis(100), "vhost-net is off", || {
            !self.uses_vhost()
        });
    }

    fn send(&mut self, seed: usize) {
        let payload = frame(100, seed);
        self.rig.send(&packet(&udp_frame(HOST_MAC, &payload, 9)));
        let mut seen = [0; 200];
        let len = self.socket.recv(&mut seen).unwrap();
        assert_eq!(seen[..len], payload);
    }

    fn receive(&mut self, seeds: std::ops::Range<usize>) {
        for seed in seeds.clone() {
            self.socket.send(&frame(1000, seed)).unwrap();
        }
        for seed in seeds {
            assert!(self.rig.receive().0[42..] == frame(1000, seed), "{seed}");
            self.rig.post_receive(1, 1536);
        }
    }

    /// Receives a frame, and returns whether its buffer was marked for the dirty log.
    fn receive_is_logged(&mut self) -> bool {
        let memory = self.rig.memory.clone();
        let region = vm_memory::GuestMemoryBackend::iter(&memory).next().unwrap();
        region.get_mmap().bitmap().take();
        let address = buffer(u64::from(self.rig.rx.used_index() % 256));
        self.receive(0..1);
        region.get_mmap().bitmap().take_page(address as usize)
    }
}

/// Runs `test` with a NIC on vhost-net, or reports that it was skipped.
pub(super) fn with_vhost(test: fn(VhostRig)) {
    in_private_network(|| {
        if let Some(nic) = VhostRig::start() {
            test(nic);
        }
    });
}

#[test]
fn switching_under_load_loses_no_frame_and_counts_each_once() {
    with_vhost(|mut nic| {
        let (handle, writers) = (nic.rig.device.handle(), nic.writers.clone());
        let mut rounds = 0;
        std::thread::scope(|scope| {
            let switching = scope.spawn(|| {
                for _ in 0..20 {
                    drop(writers.suspend());
                    until("vhost-net starts", || handle.shared.switch.uses_vhost());
                    std::thread::sleep(Duration::from_millis(20));
                }
            });
            while !switching.is_finished() {
                nic.send(rounds);
                nic.receive(rounds * 20..(rounds + 1) * 20);
                rounds += 1;
            }
        });
        let (counters, rounds) = (handle.counters(), rounds as u64);
        assert_eq!(counters.tx_packets.get(), rounds + 1);
        assert_eq!(counters.tx_bytes.get(), (rounds + 1) * 142);
        assert_eq!(counters.rx_packets.get(), rounds * 20);
        assert_eq!(counters.rx_bytes.get(), rounds * 20 * 1042);
    });
}

#[test]
fn writes_are_logged_during_a_suspension() {
    with_vhost(|mut nic| {
        assert!(!nic.receive_is_logged());
        let interrupt = nic.rig.interrupt.clone();
        until("an interrupt", || {
            interrupt.irqfd(0).unwrap().read().is_ok()
        });
        let suspension = nic.writers.suspend();
        assert!(nic.receive_is_logged());
        nic.assert_stays_off();
        drop(suspension);
        nic.await_vhost();
    });
}

#[test]
fn the_workers_serve_the_nic_while_a_rate_limit_is_set() {
    with_vhost(|mut nic| {
        nic.limiter.set(1 << 20, 0);
        nic.rig.device.handle().limit_changed();
        until("vhost-net stops", || !nic.uses_vhost());
        nic.send(1);
        nic.receive(0..5);
        nic.assert_stays_off();
        nic.limiter.set(0, 0);
        nic.rig.device.handle().limit_changed();
        nic.await_vhost();
    });
}

#[test]
fn a_paused_nic_is_silent_and_resumes_with_the_workers() {
    with_vhost(|mut nic| {
        nic.send(1);
        nic.receive(0..5);
        let queues = nic.rig.device.quiesce();
        let position = |i: usize| (queues[i].queue.next_avail(), queues[i].queue.next_used());
        assert_eq!([position(0), position(1)], [(5, 5), (2, 2)]);
        nic.socket.send(b"waits").unwrap();
        nic.assert_stays_off();
        assert_eq!(nic.rig.rx.used_index(), 5);

        nic.rig.activate(queues);
        assert_eq!(nic.rig.receive().0[42..], *b"waits");
        nic.assert_stays_off();
        nic.send(2);
        assert!(nic.rig.device.handle().first_frame().is_some());
        nic.await_vhost();
        drop(nic);
        Net::open(&tap_config("gw0", 1)).expect("the kernel has released the tap");
    });
}

#[test]
fn a_buffer_outside_memory_requires_a_reset() {
    with_vhost(|mut nic| {
        nic.rig.tx.post(&[readable(MEMORY as u64, 100)]);
        nic.rig.tx.kick();
        nic.rig.expect_reset("a buffer outside memory");
    });
}

#[test]
fn the_workers_continue_if_the_kernel_rejects_the_setup() {
    in_private_network(|| {
        let opened = OpenedFiles::default();
        opened.add("/dev/vhost-net/net0/0".as_ref(), tempfile::tempfile());
        let mut nic = VhostRig::with(VhostFiles::open(&tap_config("gw0", 1), &opened).unwrap());
        nic.send(0);
        nic.assert_stays_off();
        nic.send(1);
        assert!(nic.receive_is_logged());
    });
}
