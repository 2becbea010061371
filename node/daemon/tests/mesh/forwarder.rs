//! The tunnels between the hosts' forwarders.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use godwit_network::forwarder::{Files, Forwarder, Relay, Tunnel};
use godwit_testkit::until;

use crate::world::{Host, World, host_address};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Opens a tunnel between each pair of hosts, and waits until all work.
pub(crate) fn connect(hosts: &mut [Host]) {
    for from in 0..hosts.len() {
        for to in (0..hosts.len()).filter(|to| *to != from) {
            let tunnel = Tunnel {
                node: hosts[to].id,
                address: host_address(to).into(),
                ports: hosts[to].forwarder.files().ports().unwrap(),
                secret: [1 << from | 1 << to; 32],
                is_initiator: from < to,
                generations: [0, 0],
            };
            hosts[from].forwarder.open(tunnel).unwrap();
        }
    }
    until("all tunnels are up", || {
        hosts
            .iter()
            .flat_map(|host| host.forwarder.status().unwrap())
            .all(|tunnel| tunnel.is_up)
    });
}

fn hand_over(host: &mut Host) {
    let Files { queues, sockets } = host.forwarder.files();
    let files = Files {
        queues: Vec::from_iter(queues.iter().map(|queue| queue.try_clone().unwrap())),
        sockets: Vec::from_iter(sockets.iter().map(|socket| socket.try_clone().unwrap())),
    };
    let state = serde_json::to_vec(&host.forwarder.export().unwrap()).unwrap();
    let (relay, _) = Relay::pair().unwrap();
    host.forwarder =
        Forwarder::start(files, relay, serde_json::from_slice(&state).unwrap()).unwrap();
}

#[test]
fn a_transfer_continues_through_handovers_without_any_daemon() {
    let Some(mut world) = World::new(2) else {
        return;
    };
    let (web, db) = (world.guest(5, 0), world.guest(6, 1));
    let (web, db) = (&world.guests[web], &world.guests[db]);
    let listener = db.place.run(|| TcpListener::bind((db.address, 7)).unwrap());
    let mut sender = web
        .place
        .run(|| TcpStream::connect((db.address, 7)).unwrap());
    let (mut receiver, _) = listener.accept().unwrap();
    sender.set_write_timeout(Some(TIMEOUT)).unwrap();
    receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
    let sent = Vec::from_iter(0..251_u8).repeat(2000);
    for round in 0..8 {
        let mut received = vec![0; sent.len()];
        thread::scope(|scope| {
            scope.spawn(|| sender.write_all(&sent).unwrap());
            hand_over(&mut world.hosts[round % 2]);
            receiver.read_exact(&mut received).unwrap();
        });
        assert!(received == sent);
    }
}
