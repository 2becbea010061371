//! Detects firewall reloads. A typical `nftables.conf` starts with `flush ruleset`, which deletes the network's table too.

use std::io;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with};

/// The bit of `NFNLGRP_NFTABLES` (`linux/netfilter/nfnetlink.h`).
const NFTABLES_GROUP: u32 = 1 << 6;
/// `NFNL_SUBSYS_NFTABLES` and `NFT_MSG_DELTABLE` (`linux/netfilter/nf_tables.h`).
const TABLE_DELETED: u16 = (10 << 8) | 2;
/// The size of `struct nlmsghdr` (netlink(7)).
const HEADER_BYTES: usize = 16;
/// Limits the time of one call while another program keeps changing rules.
const MAX_DATAGRAMS: usize = 1024;

/// A subscription to the changes of the host's nftables.
#[derive(Debug)]
pub struct FirewallWatch(OwnedFd);

impl FirewallWatch {
    /// Subscribes in this thread's network namespace.
    ///
    /// # Errors
    /// The kernel has no nftables, or this process lacks `CAP_NET_ADMIN`.
    pub fn open() -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            flags,
            Some(NETFILTER),
        )?;
        bind(&socket, &SocketAddrNetlink::new(0, NFTABLES_GROUP))?;
        Ok(Self(socket))
    }

    /// Whether any table may have been deleted since the last call. Does not block.
    #[must_use]
    pub fn saw_deletion(&self) -> bool {
        let mut buffer = [0; 8192];
        let mut seen = false;
        for _ in 0..MAX_DATAGRAMS {
            match recv(&self.0, &mut buffer[..], RecvFlags::empty()) {
                Ok((length, _)) => seen |= deletes_table(&buffer[..length]),
                // The kernel dropped notifications, as it does for a large ruleset.
                Err(Errno::NOBUFS) => seen = true,
                Err(_) => break,
            }
        }
        seen
    }
}

fn deletes_table(mut messages: &[u8]) -> bool {
    while let Some(&[a, b, c, d, low, high]) = messages.first_chunk::<6>() {
        if u16::from_ne_bytes([low, high]) == TABLE_DELETED {
            return true;
        }
        let length = (u32::from_ne_bytes([a, b, c, d]) as usize).max(HEADER_BYTES);
        messages = messages
            .get(length.next_multiple_of(4)..)
            .unwrap_or_default();
    }
    false
}
