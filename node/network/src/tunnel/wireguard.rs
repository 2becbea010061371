//! Configures the WireGuard interface through generic netlink (`linux/wireguard.h`), so that hosts need no `wg` program.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use rustix::net::AddressFamily;
use rustix::net::netlink::GENERIC;

use super::netlink::{DUMP, NESTED, request, value, values};
use super::{WIREGUARD, WIREGUARD_PORT};
use crate::tap_filter::netlink::attribute;

// `linux/genetlink.h`.
const CONTROLLER: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

const GET_DEVICE: u8 = 0;
const SET_DEVICE: u8 = 1;
const DEVICE_NAME: u16 = 2;
const DEVICE_PRIVATE_KEY: u16 = 3;
const DEVICE_PUBLIC_KEY: u16 = 4;
const DEVICE_PORT: u16 = 6;
const DEVICE_PEERS: u16 = 8;
const PEER_KEY: u16 = 1;
const PEER_FLAGS: u16 = 3;
const PEER_ENDPOINT: u16 = 4;
const PEER_ALLOWED: u16 = 9;
const REMOVE_PEER: u32 = 1;
const ALLOWED_FAMILY: u16 = 1;
const ALLOWED_ADDRESS: u16 = 2;
const ALLOWED_PREFIX: u16 = 3;
const LIST_ITEM: u16 = 0;

pub(super) type Key = [u8; 32];

pub(super) struct Wireguard {
    family: u16,
    pub(super) public_key: Option<Key>,
    /// The inner address of each peer.
    peers: HashMap<Key, Option<Ipv6Addr>>,
}

impl Wireguard {
    /// Takes over the interface with its key and sessions. A new one gets a private key, which only the kernel keeps.
    pub(super) fn open() -> io::Result<Self> {
        let found = generic(
            CONTROLLER,
            GET_FAMILY,
            0,
            &attribute(FAMILY_NAME, b"wireguard\0"),
        )?;
        let family = value(&found, FAMILY_ID).ok_or(io::ErrorKind::InvalidData)?;
        let mut device = Self {
            family: u16::from_ne_bytes(family),
            public_key: None,
            peers: HashMap::new(),
        };
        device.read()?;
        if device.public_key.is_none() {
            let key: Key = godwit_system::random::bytes().map_err(io::Error::other)?;
            let settings = [
                attribute(DEVICE_PRIVATE_KEY, &key),
                attribute(DEVICE_PORT, &WIREGUARD_PORT.to_ne_bytes()),
            ];
            device.call(SET_DEVICE, 0, &settings.concat())?;
            device.read()?;
        }
        Ok(device)
    }

    /// Makes `key` the only one that may use the address `inner`.
    pub(super) fn add(&mut self, key: Key, inner: Ipv6Addr, host: IpAddr) -> io::Result<()> {
        if self
            .peers
            .get(&key)
            .is_some_and(|known| *known != Some(inner))
        {
            return Err(io::Error::other("another node has the same key"));
        }
        if !self.peers.contains_key(&key) {
            self.retain(|address| address != inner)?;
        }
        let [v4, v6] =
            [AddressFamily::INET, AddressFamily::INET6].map(|family| family.as_raw().to_ne_bytes());
        let port = WIREGUARD_PORT.to_be_bytes();
        // `struct sockaddr_in` or `struct sockaddr_in6`.
        let endpoint = match host {
            IpAddr::V4(host) => [&v4[..], &port, &host.octets(), &[0; 8]].concat(),
            IpAddr::V6(host) => [&v6[..], &port, &[0; 4], &host.octets(), &[0; 4]].concat(),
        };
        let allowed = [
            attribute(ALLOWED_FAMILY, &v6),
            attribute(ALLOWED_ADDRESS, &inner.octets()),
            attribute(ALLOWED_PREFIX, &[128]),
        ];
        let peer = [
            attribute(PEER_KEY, &key),
            attribute(PEER_ENDPOINT, &endpoint),
            list_of_one(PEER_ALLOWED, &allowed),
        ];
        self.call(SET_DEVICE, 0, &list_of_one(DEVICE_PEERS, &peer))?;
        self.peers.insert(key, Some(inner));
        Ok(())
    }

    /// Removes the peers whose inner addresses are not wanted.
    pub(super) fn retain(&mut self, is_wanted: impl Fn(Ipv6Addr) -> bool) -> io::Result<()> {
        for (key, inner) in self.peers.clone() {
            if !inner.is_some_and(&is_wanted) {
                let peer = [
                    attribute(PEER_KEY, &key),
                    attribute(PEER_FLAGS, &REMOVE_PEER.to_ne_bytes()),
                ];
                self.call(SET_DEVICE, 0, &list_of_one(DEVICE_PEERS, &peer))?;
                self.peers.remove(&key);
            }
        }
        Ok(())
    }

    fn read(&mut self) -> io::Result<()> {
        let device = self.call(GET_DEVICE, DUMP, &[])?;
        self.public_key = value(&device, DEVICE_PUBLIC_KEY);
        for peer in items(&device, DEVICE_PEERS) {
            let key = value(peer, PEER_KEY).ok_or(io::ErrorKind::InvalidData)?;
            let inner =
                items(peer, PEER_ALLOWED).find_map(|allowed| value::<16>(allowed, ALLOWED_ADDRESS));
            // A peer may continue in the next message.
            let known = self.peers.entry(key).or_default();
            *known = known.or(inner.map(Ipv6Addr::from));
        }
        Ok(())
    }

    fn call(&self, command: u8, flags: u16, attributes: &[u8]) -> io::Result<Vec<u8>> {
        let name = attribute(DEVICE_NAME, format!("{WIREGUARD}\0").as_bytes());
        generic(
            self.family,
            command,
            flags,
            &[&name[..], attributes].concat(),
        )
    }
}

/// Returns the attributes of all messages of the response.
fn generic(family: u16, command: u8, flags: u16, attributes: &[u8]) -> io::Result<Vec<u8>> {
    let header = [command, 1, 0, 0];
    let messages = request(
        Some(GENERIC),
        family,
        flags,
        &[&header[..], attributes].concat(),
    )?;
    Ok(messages
        .into_iter()
        .flat_map(|message| message.into_iter().skip(header.len()))
        .collect())
}

fn list_of_one(kind: u16, item: &[Vec<u8>]) -> Vec<u8> {
    attribute(
        kind | NESTED,
        &attribute(LIST_ITEM | NESTED, &item.concat()),
    )
}

fn items(bytes: &[u8], kind: u16) -> impl Iterator<Item = &[u8]> {
    values(bytes, kind).flat_map(|list| values(list, LIST_ITEM))
}
