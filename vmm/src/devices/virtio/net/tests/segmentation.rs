//! Segmentation offload from the guest through a bridge to another NIC.

use godwit_testkit::until;

use super::taps::ip_frame;
use super::vhost::with_vhost;
use super::*;

/// Sends the largest TCP segment in 4 KiB buffers, and expects one identical frame on a second tap.
fn assert_segment_stays_whole(sender: &mut Rig) {
    let device = Net::open(&tap_config("gw1", 1)).unwrap();
    let mut receiver = Rig::new(device, MERGEABLE | config::OFFLOADS);
    receiver.post_receive(100, 0x1_1000);
    if !ip("link add br0 up type bridge") {
        return godwit_testkit::skipped!("no bridges");
    }
    for tap in ["gw0", "gw1"] {
        assert!(ip(&format!("link set {tap} master br0 up")));
    }
    // A frame must be shorter than the 64 KiB of an interface's `gso_max_size`.
    let mut tcp = frame(65535 - 34, 1);
    tcp[12..14].copy_from_slice(&[5 << 4, 0x10]);
    let sent = ip_frame([2, 0, 0, 0, 0, 9], 6, &tcp);
    let mut bytes = vec![
        VIRTIO_NET_HDR_F_NEEDS_CSUM as u8,
        VIRTIO_NET_HDR_GSO_TCPV4 as u8,
    ];
    // hdr_len, gso_size, csum_start, csum_offset, num_buffers
    bytes.extend([54, 1460, 34, 16, 0].into_iter().flat_map(u16::to_le_bytes));
    bytes.extend(&sent);
    // The bridge starts forwarding when it notices the carrier.
    until("the bridge forwards", || {
        sender.send(&packet(&ip_frame([2, 0, 0, 0, 0, 9], 253, &[0; 99])));
        std::thread::sleep(Duration::from_millis(50));
        std::iter::from_fn(|| receiver.rx.pop_used()).any(|(_, len)| len == 12 + 34 + 99)
    });
    sender.memory.put(SEND, &bytes);
    let parts = (SEND..).step_by(4096).zip(bytes.chunks(4096));
    let chain: Vec<_> = parts
        .map(|(at, part)| readable(at, part.len() as u32))
        .collect();
    sender.tx.post(&chain);
    sender.tx.kick();

    let mut frames = std::iter::repeat_with(|| receiver.rx.wait_used());
    let (head, len) = frames.find(|(_, len)| *len > 1000).unwrap();
    let seen = receiver.memory.bytes_at(buffer(head.into()), len as usize);
    assert_eq!(seen.len(), bytes.len());
    assert_eq!((&seen[..2], &seen[4..10]), (&bytes[..2], &bytes[4..10]));
    assert!(seen[12..] == sent);
}

#[test]
fn a_64_kib_tso_frame_passes_the_tap_intact() {
    in_private_network(|| {
        let device = Net::open(&tap_config("gw0", 1)).unwrap();
        assert_segment_stays_whole(&mut Rig::new(device, MERGEABLE | config::OFFLOADS));
    });
}

#[test]
fn a_64_kib_tso_frame_passes_vhost_intact() {
    with_vhost(|mut nic| assert_segment_stays_whole(&mut nic.rig));
}
