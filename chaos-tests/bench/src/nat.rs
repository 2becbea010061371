//! The network that guests have without being asked, beside a plain bridge: one TCP connection from a guest to the outside.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use godwit_network::{Config, NatNetwork};

use super::hosts::Host;
use super::{Aim, Bench, BenchError, Row, Samples, failed, rounds};

const LIMIT: Duration = Duration::from_secs(120);
const CONNECTING: Duration = Duration::from_secs(10);
/// How long each connection sends.
const SENDING: Duration = Duration::from_secs(2);
const PIECE: usize = 256 << 10;
/// The outside, as guests reach it through NAT and over a bridge.
const BY_NAT: &str = "203.0.113.2:5001";
const BY_BRIDGE: &str = "198.51.100.2:5001";

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let [guest, host, outside] = [Host::new()?, Host::new()?, Host::new()?];
    host.wire("wan", &outside, "nat")?;
    host.wire("lan", &outside, "bridged")?;
    host.wire("guest0", &guest, "nat")?;
    host.wire("guest1", &guest, "bridged")?;
    outside.ip(&[
        "address add 203.0.113.2/24 dev nat",
        "address add 198.51.100.2/24 dev bridged",
        "link set nat up",
        "link set bridged up",
    ])?;
    host.ip(&[
        "address add 203.0.113.10/24 dev wan",
        "link set wan up",
        "route add default via 203.0.113.2",
        "link add br1 type bridge",
        "link set br1 up",
        "link set lan master br1 up",
        "link set guest1 master br1 up",
    ])?;
    let opened = host.within(|| NatNetwork::open(Config::new("bench")))?;
    opened.map_err(|error| failed("set up the NAT network")(io::Error::other(error)))?;
    host.ip(&["link set guest0 master godwit0 up"])?;
    guest.ip(&[
        "address add 10.86.0.5/16 dev nat",
        "address add 198.51.100.5/24 dev bridged",
        "link set nat up",
        "link set bridged up",
        "route add default via 10.86.0.1",
    ])?;
    let (mut nat, mut bridge) = (Samples::new(), Samples::new());
    rounds(bench.repeats(3, 9), LIMIT, || {
        nat.push(rate(&guest, &outside, BY_NAT)?);
        bridge.push(rate(&guest, &outside, BY_BRIDGE)?);
        Ok(())
    })?;
    let what = "one outbound TCP connection from a VM network through NAT";
    let row = Row::new(what, "MB/s", &nat, Aim::AtLeastOfPeer(0.95)).beside("a bridge", &bridge);
    Ok(vec![row])
}

/// The rate of one connection to a listener on another host, in MB/s.
pub(super) fn rate(from: &Host, to: &Host, address: &str) -> Result<f64, BenchError> {
    let address: SocketAddr = address.parse().expect("it is an address");
    let listener = to.within(|| TcpListener::bind(address))?;
    let listener = listener.map_err(failed("listen"))?;
    let stream = from.within(|| TcpStream::connect_timeout(&address, CONNECTING))?;
    let mut stream = stream.map_err(failed("connect"))?;
    let (mut taken, _) = listener.accept().map_err(failed("accept"))?;
    let receiving = thread::spawn(move || -> io::Result<f64> {
        let (began, mut bytes, mut buffer) = (Instant::now(), 0, vec![0; PIECE]);
        loop {
            match taken.read(&mut buffer)? {
                0 => return Ok(bytes as f64 / began.elapsed().as_secs_f64() / 1e6),
                read => bytes += read,
            }
        }
    });
    let (until, sent) = (Instant::now() + SENDING, vec![0; PIECE]);
    while Instant::now() < until {
        stream.write_all(&sent).map_err(failed("send"))?;
    }
    drop(stream);
    let received = receiving.join().expect("receiving does not panic");
    received.map_err(failed("receive"))
}
