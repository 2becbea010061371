//! The three rtnetlink(7) requests for a tap's filters. Running `tc` instead would slow down every VM start, and make
//! bridged networks depend on iproute2.

use std::io;
use std::os::fd::OwnedFd;

use rustix::net::netdevice::name_to_index;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};

use super::bpf::Instruction;

// `linux/netlink.h`, `linux/rtnetlink.h`, `linux/if_link.h`, `linux/pkt_sched.h` and `linux/pkt_cls.h`.
const HEADER_BYTES: usize = 16;
const REQUEST_WITH_ACK: u16 = 0x1 | 0x4;
const CREATE_EXCLUSIVELY: u16 = 0x400 | 0x200;
const CREATE_OR_REPLACE: u16 = 0x400 | 0x100;
/// A fixed handle, so that a new program replaces the old one at once.
const FILTER_HANDLE: u32 = 1;
const RTM_DELLINK: u16 = 17;
const RTM_SETLINK: u16 = 19;
const RTM_NEWQDISC: u16 = 36;
const RTM_NEWTFILTER: u16 = 44;
const IFLA_GROUP: u16 = 27;
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
const TC_H_INGRESS: u32 = 0xffff_fff1;
const INGRESS_HANDLE: u32 = 0xffff_0000;
const ETH_P_ALL: u16 = 3;

/// A network interface in this thread's namespace.
pub(super) struct Link {
    socket: OwnedFd,
    index: u32,
}

impl Link {
    pub(super) fn open(name: &str) -> io::Result<Self> {
        let socket = socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            None,
        )?;
        let index = name_to_index(&socket, name)?;
        Ok(Self { socket, index })
    }

    pub(super) fn delete(&self) -> io::Result<()> {
        self.request(RTM_DELLINK, 0, &[0, self.index, 0, 0], &[])
    }

    pub(super) fn set_group(&self, group: u32) -> io::Result<()> {
        let group = attribute(IFLA_GROUP, &group.to_ne_bytes());
        self.request(RTM_SETLINK, 0, &[0, self.index, 0, 0], &[group])
    }

    pub(super) fn filter_ingress(&self, program: &[Instruction]) -> io::Result<()> {
        let qdisc = [0, self.index, INGRESS_HANDLE, TC_H_INGRESS, 0];
        let kind = attribute(TCA_KIND, b"ingress\0");
        match self.request(RTM_NEWQDISC, CREATE_EXCLUSIVELY, &qdisc, &[kind]) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created?,
        }

        let priority_and_protocol = 1 << 16 | u32::from(ETH_P_ALL.to_be());
        let filter = [
            0,
            self.index,
            FILTER_HANDLE,
            INGRESS_HANDLE,
            priority_and_protocol,
        ];
        let options = [
            attribute(TCA_BPF_OPS_LEN, &(program.len() as u16).to_ne_bytes()),
            attribute(TCA_BPF_OPS, program.as_flattened()),
            attribute(TCA_BPF_FLAGS, &TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes()),
        ];
        let attributes = [
            attribute(TCA_KIND, b"bpf\0"),
            attribute(TCA_OPTIONS, &options.concat()),
        ];
        self.request(RTM_NEWTFILTER, CREATE_OR_REPLACE, &filter, &attributes)
    }

    /// `fields` is a `struct ifinfomsg` or a `struct tcmsg`.
    fn request(
        &self,
        kind: u16,
        flags: u16,
        fields: &[u32],
        attributes: &[Vec<u8>],
    ) -> io::Result<()> {
        let mut message = vec![0; HEADER_BYTES];
        message.extend(fields.iter().flat_map(|field| field.to_ne_bytes()));
        message.extend(attributes.concat());
        let length = message.len() as u32;
        message[..4].copy_from_slice(&length.to_ne_bytes());
        message[4..6].copy_from_slice(&kind.to_ne_bytes());
        message[6..8].copy_from_slice(&(REQUEST_WITH_ACK | flags).to_ne_bytes());
        send(&self.socket, &message, SendFlags::empty())?;
        // The kernel has queued its response when `send` returns.
        let mut response = [0xff; HEADER_BYTES + 4];
        recv(&self.socket, &mut response[..], RecvFlags::DONTWAIT)?;
        let [.., a, b, c, d] = response;
        match i32::from_ne_bytes([a, b, c, d]) {
            0 => Ok(()),
            code => Err(io::Error::from_raw_os_error(-code)),
        }
    }
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len() as u16;
    let mut bytes = [&length.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
