//! Taps that are created on bridges.

use super::*;
use crate::devices::virtio::net::{has_bridge, make_tap, may_make_taps, replug_tap};

#[test]
fn a_tap_that_is_made_is_a_port_of_its_bridge_for_as_long_as_somebody_has_its_queues() {
    in_private_network(|| {
        assert!(may_make_taps().is_ok());
        assert!(ip("link add br0 type bridge"));
        assert!(ip("link set br0 mtu 1400 up"));
        assert!(has_bridge("br0"));
        for queue_pairs in [1, 4] {
            let config = tap_config("gw0", queue_pairs);
            let queues = make_tap(&config, "br0").unwrap();
            let link = shown("-d link show gw0");
            for part in [
                "master br0",
                "mtu 1400",
                ",UP",
                "bridge_slave state forwarding",
            ] {
                assert!(link.contains(part), "{part}: {link}");
            }
            // The process that created the queues may have ended.
            let copies = queues.iter().map(|queue| queue.try_clone().unwrap());
            let copies: Vec<_> = copies.collect();
            drop(queues);
            let mut rig = Rig::new(Net::plugged(&config, copies).unwrap(), MERGEABLE);
            rig.send(&packet(&frame(60, 1)));
            let before = shown("link show master br0");
            assert!(before.contains("gw0"), "{before}");
            drop(rig);
            let after = shown("link show master br0");
            assert_eq!(after, "", "the tap is still there");
        }
    });
}

#[test]
fn taps_do_not_change_the_mac_address_of_a_bridge() {
    in_private_network(|| {
        let mac = "fc:ff:00:00:00:01";
        assert!(ip("link add br0 type bridge"));
        assert!(ip("tuntap add uplink mode tap"));
        assert!(ip(&format!("link set uplink address {mac} master br0")));
        let _taps = ["gw0", "gw1"].map(|tap| make_tap(&tap_config(tap, 1), "br0").unwrap());
        let bridge = shown("link show br0");
        assert!(bridge.contains(mac), "{bridge}");
    });
}

#[test]
fn a_bridge_that_was_made_anew_gets_its_port_back_and_no_other_bridge_does() {
    in_private_network(|| {
        assert!(ip("link add br0 type bridge"));
        let _queues = make_tap(&tap_config("gw0", 1), "br0").unwrap();
        assert!(!replug_tap("gw0", "br0").unwrap(), "it is there");
        assert!(ip("link delete br0"));
        assert!(!replug_tap("gw0", "br0").unwrap(), "there is no bridge");
        for name in ["br0", "br1"] {
            assert!(ip(&format!("link add {name} type bridge")));
            assert!(ip(&format!("link set {name} mtu 9000 up")));
        }
        assert!(replug_tap("gw0", "br0").unwrap());
        let link = shown("-d link show gw0");
        for part in ["master br0", "mtu 9000", "state forwarding"] {
            assert!(link.contains(part), "{part}: {link}");
        }
        let bridge = shown("link show br0");
        assert!(bridge.contains("mtu 9000"), "{bridge}");
        assert!(!replug_tap("gw0", "br1").unwrap(), "it is elsewhere");
        assert!(!replug_tap("gw1", "br0").unwrap(), "there is no tap");
        assert!(!replug_tap("gw0", "lo").unwrap(), "that is no bridge");
    });
}

#[test]
fn queues_serve_the_next_card_when_the_one_before_came_to_nothing() {
    in_private_network(|| {
        assert!(ip("link add br0 type bridge"));
        let config = tap_config("gw0", 2);
        let queues = make_tap(&config, "br0").unwrap();
        for _ in 0..3 {
            let copies = queues.iter().map(|queue| queue.try_clone().unwrap());
            let device = Net::plugged(&config, copies.collect()).unwrap();
            let mut rig = Rig::new(device, MERGEABLE | config::OFFLOADS);
            rig.send(&packet(&frame(60, 1)));
        }
        let short = queues.into_iter().take(1).collect();
        let error = Net::plugged(&config, short).err().unwrap();
        assert!(matches!(error, NetError::Handed { .. }), "{error}");
    });
}

#[test]
fn a_tap_is_not_made_without_a_bridge_or_in_place_of_another_interface() {
    in_private_network(|| {
        let made = |tap: &str, bridge: &str| make_tap(&tap_config(tap, 1), bridge).map(drop);
        assert!(!has_bridge("br0"));
        assert!(!has_bridge("lo"));
        assert!(!has_bridge("a-name-that-is-too-long"));
        let error = made("gw0", "br0").unwrap_err();
        assert!(matches!(error, NetError::NoBridge(_)), "{error}");
        let error = made("gw0", "lo").unwrap_err();
        assert!(matches!(error, NetError::NotBridge(_)), "{error}");
        assert!(ip("link add br0 type bridge"));
        assert!(ip("tuntap add gw0 mode tap"));
        let error = made("gw0", "br0").unwrap_err();
        assert!(matches!(error, NetError::Taken(_)), "{error}");
        let error = made("gw%d", "br0").unwrap_err();
        assert!(matches!(error, NetError::Name { .. }), "{error}");
        let links = shown("link show master br0");
        assert_eq!(links, "", "something is left");
    });
}
