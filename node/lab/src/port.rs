//! Reserves ports for processes that bind them later.
//!
//! A port that is found by binding port 0 and closing the socket is not safe: the kernel may assign it to any other
//! socket before the daemon starts, or while the daemon restarts.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixDatagram};
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};

/// Below the range from which the kernel assigns ports by default (`ip_local_port_range`).
const PORTS: Range<u16> = 20_000..30_000;

/// A TCP and UDP port that no other lab in this network namespace gets, until this is dropped.
#[derive(Debug)]
pub struct ReservedPort {
    number: u16,
    /// An abstract socket that is named after the port. Unlike a lock file, it leaves nothing behind.
    _lock: UnixDatagram,
}

impl ReservedPort {
    /// Reserves a port that no socket uses.
    ///
    /// # Errors
    /// No port is free, or a socket cannot be created.
    pub fn new() -> io::Result<Self> {
        // A released port is not reused soon, because the former cluster's packets may still arrive there.
        static TRIED: AtomicUsize = AtomicUsize::new(0);
        let first = std::process::id() as usize * 97;
        for _ in PORTS {
            let offset = (first + TRIED.fetch_add(1, Ordering::Relaxed)) % PORTS.len();
            if let Some(port) = Self::reserve(PORTS.start + offset as u16)? {
                return Ok(port);
            }
        }
        Err(ErrorKind::AddrInUse.into())
    }

    /// The port on 127.0.0.1.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.number).into()
    }

    fn reserve(number: u16) -> io::Result<Option<Self>> {
        let name = UnixAddr::from_abstract_name(format!("godwit-lab-port-{number}"))?;
        match UnixDatagram::bind_addr(&name) {
            Ok(_lock) => Ok((!is_bound(number)).then_some(Self { number, _lock })),
            Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// A trial socket may live on in a child that another thread starts. That is harmless only for TCP, where a server can bind
/// beside a socket that does not listen. For UDP, the kernel's tables are read, which for TCP would take 10 ms.
fn is_bound(port: u16) -> bool {
    let suffix = format!(":{port:04X}");
    let has_udp = ["udp", "udp6"].iter().any(|table| {
        let path = format!("/proc/thread-self/net/{table}");
        let table = fs::read_to_string(path).unwrap_or_default();
        let mut local = table
            .lines()
            .filter_map(|row| row.split_whitespace().nth(1));
        local.any(|address| address.ends_with(&suffix))
    });
    let has_tcp = |family, address: IpAddr| {
        let trial = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None).and_then(
            |socket| {
                sockopt::set_socket_reuseaddr(&socket, true)?;
                bind(&socket, &SocketAddr::new(address, port))
            },
        );
        trial == Err(Errno::ADDRINUSE)
    };
    has_udp
        || has_tcp(AddressFamily::INET, Ipv4Addr::UNSPECIFIED.into())
        || has_tcp(AddressFamily::INET6, Ipv6Addr::UNSPECIFIED.into())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn a_reserved_port_can_be_bound_and_is_not_reserved_twice() {
        let port = ReservedPort::new().unwrap();
        assert!(ReservedPort::reserve(port.number).unwrap().is_none());
        UdpSocket::bind(port.address()).unwrap();
        TcpListener::bind(port.address()).unwrap();
    }

    #[test]
    fn a_port_that_is_in_use_is_not_reserved() {
        let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        for address in [udp.local_addr(), tcp.local_addr()] {
            let reserved = ReservedPort::reserve(address.unwrap().port());
            assert!(reserved.unwrap().is_none());
        }
    }
}
