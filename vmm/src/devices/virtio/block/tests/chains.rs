//! Invalid descriptor chains, and a failing host.

use super::*;

#[test]
fn a_chain_that_cannot_be_answered_makes_the_device_need_a_reset() {
    type Post = fn(&mut Rig);
    let cases: [(&str, Post); 14] = [
        ("a loop", |rig| {
            rig.ring.put_desc(0, readable(HEADER, 16).then(1));
            rig.ring.put_desc(1, readable(DATA, 16).then(0));
            rig.ring.publish(0);
        }),
        ("a head outside the table", |rig| rig.ring.publish(256)),
        ("a next outside the table", |rig| {
            rig.ring.put_desc(0, readable(HEADER, 16).then(999));
            rig.ring.publish(0);
        }),
        ("an available index that ran away", |rig| {
            rig.ring.set_avail_index(257);
        }),
        ("no status", |rig| {
            rig.ring.post(&[readable(HEADER, 16)]);
        }),
        ("an empty status", |rig| {
            rig.ring.post(&[readable(HEADER, 16), writable(STATUS, 0)]);
        }),
        ("a short header", |rig| {
            rig.ring.post(&[readable(HEADER, 15), writable(STATUS, 1)]);
        }),
        ("a writable header", |rig| {
            rig.ring.post(&[writable(HEADER, 16), writable(STATUS, 1)]);
        }),
        ("readable after writable", |rig| {
            rig.ring.post(&[
                readable(HEADER, 16),
                writable(STATUS, 1),
                readable(DATA, 512),
            ]);
        }),
        ("a buffer outside memory", |rig| {
            rig.ring.post(&[
                readable(HEADER, 16),
                writable(2 * SEAM - 1, 512),
                writable(STATUS, 1),
            ]);
        }),
        ("a buffer at the end of the address space", |rig| {
            rig.ring.post(&[
                readable(HEADER, 16),
                writable(u64::MAX - 1, 512),
                writable(STATUS, 1),
            ]);
        }),
        ("an indirect table outside memory", |rig| {
            rig.ring.post(&[indirect(2 * SEAM, 48)]);
        }),
        ("an indirect table of odd length", |rig| {
            rig.ring.post(&[indirect(DATA, 17)]);
        }),
        ("an indirect table far longer than the ring", |rig| {
            let table = DATA;
            for i in 0..60_000 {
                rig.ring
                    .put_desc_at(table, i, readable(HEADER, 16).then(i + 1));
            }
            rig.ring.put_desc_at(table, 60_000, writable(STATUS, 1));
            rig.ring.post(&[indirect(table, 60_001 * 16)]);
        }),
    ];
    for (what, post) in cases {
        let mut rig = Rig::new(MODE);
        post(&mut rig);
        let cause = rig.expect_reset();
        assert!(!cause.is_empty(), "{what}");
        assert_eq!(rig.ring.used_index(), 0, "{what}: nothing may be answered");
        // After a reset by the driver the device works again.
        rig.ring = TestRing::new(&rig.memory, RING, 256);
        rig.memory.put(RING, &[0; 0x3000]);
        let queue = rig.ring.active(0, false);
        rig.activate(vec![queue]);
        assert_eq!(rig.write(0, &[1; 512]), VIRTIO_BLK_S_OK, "{what}");
    }
}

#[test]
fn a_nested_indirect_table_makes_the_device_need_a_reset_and_a_plain_one_works() {
    let mut rig = Rig::new(MODE);
    let table = DATA + 0x10_0000;
    rig.header(HEADER, VIRTIO_BLK_T_IN, 0);
    rig.ring.put_desc_at(table, 0, readable(HEADER, 16).then(1));
    rig.ring.put_desc_at(table, 1, writable(DATA, 512).then(2));
    rig.ring.put_desc_at(table, 2, writable(STATUS, 1));
    let indirect = indirect(table, 48);
    rig.ring.post(&[indirect]);
    rig.ring.kick();
    assert_eq!(rig.ring.wait_used(), (0, 513));
    rig.ring.put_desc_at(table, 0, indirect);
    rig.ring.post(&[indirect]);
    rig.expect_reset();
}

#[test]
fn header_and_status_may_lie_in_pieces() {
    let mut rig = Rig::new(MODE);
    rig.header(HEADER, VIRTIO_BLK_T_OUT, 3);
    rig.memory.put(HEADER + 16, &[9; 512]);
    // The header in three pieces, the last one in a buffer with the data, and an empty buffer in
    // between.
    rig.ring.post(&[
        readable(HEADER, 1),
        readable(HEADER + 1, 0),
        readable(HEADER + 1, 14),
        readable(HEADER + 15, 513),
        writable(STATUS, 1),
    ]);
    rig.ring.kick();
    assert_eq!(rig.ring.wait_used().1, 1);
    assert_eq!(rig.memory.value_at::<u8>(STATUS), 0);
    assert_eq!(rig.read(3, 512), (VIRTIO_BLK_S_OK, vec![9; 512]));
    // The status is the last byte of the data buffer.
    rig.header(HEADER, VIRTIO_BLK_T_IN, 3);
    rig.memory.put(DATA, &[0xff; 514]);
    rig.ring.post(&[readable(HEADER, 16), writable(DATA, 513)]);
    rig.ring.kick();
    assert_eq!(rig.ring.wait_used().1, 513);
    let seen = rig.memory.bytes_at(DATA, 514);
    assert_eq!((seen[511], seen[512], seen[513]), (9, 0, 0xff));
}

#[test]
fn the_host_failing_is_an_io_error_and_counted() {
    for mode in modes() {
        let mut rig = Rig::new(mode);
        // Truncate the image of the running device: reads reach its end.
        truncate(&rig.path, 4096);
        let (status, len) = rig.request(VIRTIO_BLK_T_IN, 64, &[writable(DATA, 512)]);
        assert_eq!((status, len), (VIRTIO_BLK_S_IOERR, 1), "{mode:?}");
        assert_eq!(rig.device.counters().io_errors.get(), 1);
        assert_eq!(rig.read(0, 512).0, VIRTIO_BLK_S_OK, "the device goes on");
    }
}
