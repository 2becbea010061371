//! Cards with several queue pairs.

use godwit_testkit::until;

use super::*;

#[test]
fn a_queue_that_joins_again_receives_again_and_one_that_left_costs_nothing() {
    in_private_network(|| {
        let config = NetConfig {
            id: "joins".into(),
            ..tap_config("gw0", 2)
        };
        let device = Net::open(&config).unwrap();
        let features = MERGEABLE | 1 << VIRTIO_NET_F_MQ;
        let mut rig = Rig::new_idle(device, features);
        let second_at = RX + 3 * 0x1_0000;
        let mut second = TestRing::new(&rig.memory, second_at, 256);
        let second_tx = TestRing::new(&rig.memory, second_at + 0x1_0000, 256);
        for _ in 0..256 {
            rig.rx.post(&[writable(buffer(0), 1536)]);
            second.post(&[writable(buffer(1), 1536)]);
        }
        let queues = vec![
            rig.rx.active(0, false),
            rig.tx.active(1, false),
            second.active(2, false),
            second_tx.active(3, false),
            rig.control.active(4, false),
        ];
        rig.activate(queues);
        assert!(ip("addr add 10.99.0.1/24 dev gw0"));
        assert!(ip("link set gw0 up"));
        assert!(ip("neigh add 10.99.0.2 lladdr 02:00:00:00:00:07 dev gw0"));
        let (class, command) = (VIRTIO_NET_CTRL_MQ, VIRTIO_NET_CTRL_MQ_VQ_PAIRS_SET);
        let ok = VIRTIO_NET_OK as u8;
        for _ in 0..3 {
            assert_eq!(rig.command(class, command, &[2, 0]), ok);
            let before = second.used_index();
            // The kernel distributes flows by their hash, so enough flows reach both queues.
            until("the second queue receives", || {
                let socket = UdpSocket::bind("10.99.0.1:0").unwrap();
                socket.send_to(b"flow", "10.99.0.2:7").unwrap();
                second.used_index() != before
            });
            assert_eq!(rig.command(class, command, &[1, 0]), ok);
            let before = thread_ticks("rx1-joins");
            std::thread::sleep(Duration::from_millis(200));
            assert!(
                thread_ticks("rx1-joins") - before <= 5,
                "the receive thread spins"
            );
        }
        assert!(rig.interrupt.reset_cause().is_none());
    });
}

#[test]
fn a_card_with_several_queues_uses_as_many_as_the_driver_says() {
    in_private_network(|| {
        let device = Net::open(&tap_config("gw0", 2)).unwrap();
        assert_eq!(device.queue_sizes(), [256, 256, 256, 256, 64]);
        let features = MERGEABLE | 1 << VIRTIO_NET_F_MQ;
        assert_eq!(device.features() & features, features);
        let mut rig = Rig::new_idle(device, features);
        let rings: Vec<TestRing> = (0..5)
            .map(|i| TestRing::new(&rig.memory, RX + i * 0x1_0000, 64))
            .collect();
        rig.control = TestRing::new(&rig.memory, RX + 4 * 0x1_0000, 64);
        let mut queues: Vec<_> = (0..4)
            .map(|i| rings[usize::from(i)].active(i, false))
            .collect();
        queues.push(rig.control.active(4, false));
        rig.activate(queues);
        let set = |rig: &mut Rig, pairs: u16| {
            let (class, command) = (VIRTIO_NET_CTRL_MQ, VIRTIO_NET_CTRL_MQ_VQ_PAIRS_SET);
            u32::from(rig.command(class, command, &pairs.to_le_bytes()))
        };
        for (pairs, answer) in [
            (0, VIRTIO_NET_ERR),
            (3, VIRTIO_NET_ERR),
            (2, VIRTIO_NET_OK),
            (2, VIRTIO_NET_OK),
            (1, VIRTIO_NET_OK),
            (2, VIRTIO_NET_OK),
        ] {
            assert_eq!(set(&mut rig, pairs), answer, "{pairs}");
        }
        // The number of pairs in use is saved, and is restored on another tap.
        let queues = rig.device.quiesce();
        assert_eq!(queues.len(), 5);
        let record = rig.device.save();
        let other = Net::open(&tap_config("gw1", 2)).unwrap();
        let mut other = Rig {
            device: other,
            ..rig
        };
        other.device.restore(&record).unwrap();
        other.activate(queues);
        assert_eq!(other.device.save(), record);
        assert_eq!(set(&mut other, 1), VIRTIO_NET_OK);
        assert_ne!(other.device.save(), record);
    });
}
