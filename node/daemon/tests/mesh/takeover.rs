//! A VM that continues on its standby's host.

use std::net::UdpSocket;

use godwit_vmm::guest::OutputGate;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;

use crate::world::{OUTSIDE, World, host_address};
use crate::{PATIENCE, connect, echo, exchange};

#[test]
fn connections_and_full_bursts_pass_after_a_takeover() {
    let Some(mut world) = World::new(3) else {
        return;
    };
    world.uses_standbys = true;
    let (db, web) = (world.guest(5, 0), world.guest(6, 2));
    let address = world.guests[db].address;
    echo(&world.guests[db].place, (address, 7));
    echo(&world.outside, (OUTSIDE, 7));
    let mut client = connect(&world.guests[web].place, (address, 7));
    let mut masqueraded = connect(&world.guests[db].place, (OUTSIDE, 7));
    world.move_guest(db, 1);
    exchange(&mut masqueraded, 300, "while the old host is alive");
    world.hosts[0].place.sh("ip link set eth0 down");
    exchange(&mut client, 300, "between VMs");
    world.hosts[1].publish(&[address.into()]);
    let mut published = connect(&world.outside, (host_address(1), 8080));
    exchange(&mut published, 300, "to a published port");

    let [sender, receiver] = [db, web].map(|vm| {
        let vm = &world.guests[vm];
        vm.place.run(|| UdpSocket::bind((vm.address, 9)).unwrap())
    });
    if set_socket_recv_buffer_size_force(&receiver, 4 << 20).is_err() {
        godwit_testkit::skipped!("needs large socket buffers");
        return;
    }
    receiver.set_read_timeout(Some(PATIENCE)).unwrap();
    sender.connect(receiver.local_addr().unwrap()).unwrap();
    for _ in 0..OutputGate::MAX_FRAMES {
        sender.send(&[0; 1400]).unwrap();
    }
    for index in 0..OutputGate::MAX_FRAMES {
        assert_eq!(
            receiver.recv(&mut [0; 1500]).ok(),
            Some(1400),
            "frame {index}"
        );
    }
}
