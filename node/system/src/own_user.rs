//! Ports of this machine for programs of the same user only.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;

/// The most bytes that the table of connections may have: some 100,000 connections.
const MOST_BYTES: usize = 16 << 20;

/// A TCP port on 127.0.0.1 that lets in connections of this process's user, and of root.
#[derive(Debug)]
pub struct OwnPort {
    listener: TcpListener,
    address: SocketAddr,
    /// The kernel's table of connections with their users (proc(5), `/proc/net/tcp`). It is open from the beginning, as a
    /// process in a jail cannot open it.
    table: File,
    user: u32,
}

impl OwnPort {
    /// Listens on the first free port of `ports`.
    ///
    /// # Errors
    /// The kernel's error for the last one.
    pub fn bind(ports: impl IntoIterator<Item = u16>) -> io::Result<Self> {
        let mut bound = Err(io::ErrorKind::AddrNotAvailable.into());
        for port in ports {
            bound = TcpListener::bind((Ipv4Addr::LOCALHOST, port));
            if bound.is_ok() {
                break;
            }
        }
        let listener = bound?;
        Ok(Self {
            address: listener.local_addr()?,
            listener,
            table: File::open("/proc/self/net/tcp")?,
            user: rustix::process::getuid().as_raw(),
        })
    }

    /// Its address.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Waits for a connection; `None` for one of another user, which is closed.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn accept(&self) -> io::Result<Option<TcpStream>> {
        let (stream, peer) = self.listener.accept()?;
        let user = user_of(&self.read_table()?, peer, self.address);
        let is_own = user.is_some_and(|user| user == 0 || user == self.user);
        Ok(is_own.then_some(stream))
    }

    fn read_table(&self) -> io::Result<String> {
        let mut text = Vec::new();
        let mut chunk = vec![0; 64 << 10];
        while text.len() < MOST_BYTES {
            match self.table.read_at(&mut chunk, text.len() as u64)? {
                0 => break,
                length => text.extend_from_slice(&chunk[..length]),
            }
        }
        String::from_utf8(text).map_err(io::Error::other)
    }
}

/// The user of the connection from `from` to `to`, by the kernel's `table`.
fn user_of(table: &str, from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let (from, to) = (in_table(from)?, in_table(to)?);
    table.lines().find_map(|line| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let ends = (fields.next()?, fields.next()?);
        let (user, inode) = (fields.nth(4)?, fields.nth(1)?);
        // A socket that its process has closed has no inode, and is listed as root's. What it sent can still be read.
        (ends == (&from, &to) && inode != "0").then(|| user.parse().ok())?
    })
}

/// An address as the table has it: the number in the machine's byte order.
fn in_table(address: SocketAddr) -> Option<String> {
    let SocketAddr::V4(address) = address else {
        return None;
    };
    let number = u32::from_ne_bytes(address.ip().octets());
    Some(format!("{number:08X}:{:04X}", address.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_of_the_same_user_is_let_in() {
        let port = OwnPort::bind([0]).unwrap();
        let client = TcpStream::connect(port.address()).unwrap();
        let served = port.accept().unwrap().expect("it is our own");
        assert_eq!(served.peer_addr().unwrap(), client.local_addr().unwrap());
        let taken = port.address().port();
        assert!(OwnPort::bind([taken]).is_err());
        assert_ne!(OwnPort::bind([taken, 0]).unwrap().address().port(), taken);
    }

    #[test]
    fn a_connection_that_is_already_closed_is_not_taken_for_root() {
        let table = "0: 0100007F:C350 0100007F:170C 05 00000000:00000000 03:00001770 00000000     0        0 0 3\n";
        let (from, to) = (
            "127.0.0.1:50000".parse().unwrap(),
            "127.0.0.1:5900".parse().unwrap(),
        );
        assert_eq!(user_of(table, from, to), None);
    }

    #[test]
    fn the_table_tells_the_user_of_the_other_end() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   \
                     0: 0100007F:170C 0100007F:C350 01 00000000:00000000 00:00000000 00000000     0        0 1 1\n   \
                     1: 0100007F:C350 0100007F:170C 01 00000000:00000000 00:00000000 00000000  1000        0 2 1\n";
        let of = |from: &str, to: &str| user_of(table, from.parse().unwrap(), to.parse().unwrap());
        assert_eq!(of("127.0.0.1:50000", "127.0.0.1:5900"), Some(1000));
        assert_eq!(of("127.0.0.1:50001", "127.0.0.1:5900"), None);
        assert_eq!(of("[::1]:50000", "127.0.0.1:5900"), None);
    }
}
