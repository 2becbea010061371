//! The rtnetlink(7) requests for a tap's filters. Running `tc` instead would slow down every VM start, and make
//! bridged networks depend on iproute2.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::io::Errno;
use rustix::net::netdevice::{index_to_name, name_to_index};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};

use super::bpf::{self, Condition, Instruction};

// `linux/netlink.h`, `linux/rtnetlink.h`, `linux/if_link.h`, `linux/if_bridge.h`, `linux/pkt_sched.h` and `linux/pkt_cls.h`.
const HEADER_BYTES: usize = 16;
const REQUEST_WITH_ACK: u16 = 0x1 | 0x4;
const REPLACE: u16 = 0x100;
const EXCLUSIVE: u16 = 0x200;
const CREATE: u16 = 0x400;
const RTM_DELLINK: u16 = 17;
const RTM_SETLINK: u16 = 19;
const RTM_NEWQDISC: u16 = 36;
const RTM_DELQDISC: u16 = 37;
const RTM_NEWTFILTER: u16 = 44;
const RTM_DELTFILTER: u16 = 45;
const RTM_GETTFILTER: u16 = 46;
const IFF_UP: u32 = 1;
const IFLA_MTU: u16 = 4;
const IFLA_AF_SPEC: u16 = 26;
const IFLA_GROUP: u16 = 27;
const IFLA_BRIDGE_VLAN_INFO: u16 = 2;
const AF_BRIDGE: u8 = 7;
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const TCA_BPF_FD: u16 = 6;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_ID: u16 = 11;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
const TC_H_INGRESS: u32 = 0xffff_fff1;
const INGRESS_HANDLE: u32 = 0xffff_0000;
const ETH_P_ALL: u16 = 3;

/// A hook and a priority, which has any number of programs. Lower priorities run first.
///
/// No priority is used in both hooks, because an `ingress` qdisc takes every request as one for its only hook.
#[derive(Clone, Copy)]
pub(crate) struct Stage(u32, u16);

impl Stage {
    const FROM_VM: u32 = 0xffff_fff2;
    const TO_VM: u32 = 0xffff_fff3;

    pub(super) const ANTI_SPOOFING: Self = Self(Self::FROM_VM, 1);
    pub(super) const DESTINATIONS: Self = Self(Self::FROM_VM, 2);
    pub(super) const TAG: Self = Self(Self::FROM_VM, 3);
    pub(super) const BROADCASTS: Self = Self(Self::FROM_VM, 5);
    pub(super) const FOREIGN_SOURCES: Self = Self(Self::FROM_VM, 6);
    /// Accepts replies before they are recorded as flows. It would bypass outbound rules.
    pub(super) const UNRECORDED: Self = Self(Self::FROM_VM, 8);
    pub(super) const UNTAG: Self = Self(Self::TO_VM, 11);
    pub(super) const SOURCES: Self = Self(Self::TO_VM, 12);
    /// Follows the rules while no flows are tracked. A released version knows no later stage.
    pub(super) const DENY_UNTRACKED: Self = Self(Self::TO_VM, 15);

    pub(super) const INBOUND: RuleStages = RuleStages::at(Self::TO_VM, [10, 13, 14, 17, 18, 19]);
    /// The last ones of their hook, because a program that accepts a frame skips the others.
    pub(super) const OUTBOUND: RuleStages = RuleStages::at(Self::FROM_VM, [21, 22, 23, 24, 25, 26]);

    pub(crate) const FROM_TUNNEL: Self = Self(Self::FROM_VM, 4);
    pub(crate) const TO_TUNNEL: Self = Self(Self::TO_VM, 16);
    /// The ingress of a macvlan, and that of the bridge.
    pub(crate) const FROM_LAN: Self = Self(Self::FROM_VM, 6);
    pub(crate) const TO_LAN: Self = Self(Self::FROM_VM, 7);
}

/// The stages of security groups in one direction, in their order.
pub(super) struct RuleStages {
    /// Records UDP flows for the other direction.
    pub(super) record: Stage,
    /// Accepts what needs no rule, while no flows are tracked. Otherwise `rules` does that.
    pub(super) exempt: Stage,
    pub(super) rules: Stage,
    /// Drops all but the replies to recorded flows.
    pub(super) gate: Stage,
    /// Accepts those if a rule of the other direction still allows their flow.
    pub(super) replies: Stage,
    pub(super) deny: Stage,
}

impl RuleStages {
    const fn at(hook: u32, [record, exempt, rules, gate, replies, deny]: [u16; 6]) -> Self {
        Self {
            record: Stage(hook, record),
            exempt: Stage(hook, exempt),
            rules: Stage(hook, rules),
            gate: Stage(hook, gate),
            replies: Stage(hook, replies),
            deny: Stage(hook, deny),
        }
    }
}

/// A network interface in this thread's namespace.
pub(crate) struct Link {
    socket: OwnedFd,
    index: u32,
}

impl Link {
    pub(crate) fn open(name: &str) -> io::Result<Self> {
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

    pub(crate) const fn index(&self) -> u32 {
        self.index
    }

    /// The name of another interface in the same namespace.
    pub(crate) fn name_of(&self, index: u32) -> io::Result<String> {
        Ok(index_to_name(&self.socket, index)?)
    }

    pub(crate) fn set_up(&self) -> io::Result<()> {
        self.request(RTM_SETLINK, 0, &[0, self.index, IFF_UP, IFF_UP], &[])
    }

    pub(super) fn set_mtu(&self, bytes: u32) -> io::Result<()> {
        let mtu = attribute(IFLA_MTU, &bytes.to_ne_bytes());
        self.request(RTM_SETLINK, 0, &[0, self.index, 0, 0], &[mtu])
    }

    /// The ID of the eBPF program of `stage`, if it has one.
    pub(crate) fn loaded(&self, stage: Stage) -> io::Result<Option<u32>> {
        use crate::tunnel::netlink::{request, value, values};
        let fields = self.filter_fields(stage, 1).map(u32::to_ne_bytes);
        let filters = match request(None, RTM_GETTFILTER, 0, fields.as_flattened()) {
            Ok(filters) => filters,
            Err(error) => return found(Err(error)).map(|_| None),
        };
        Ok(filters.first().and_then(|filter| {
            let attributes = filter.get(size_of_val(&fields)..)?;
            value(values(attributes, TCA_OPTIONS).next()?, TCA_BPF_ID).map(u32::from_ne_bytes)
        }))
    }

    /// A `struct tcmsg`.
    fn filter_fields(&self, Stage(hook, priority): Stage, handle: u32) -> [u32; 5] {
        let priority_and_protocol = u32::from(priority) << 16 | u32::from(ETH_P_ALL.to_be());
        [0, self.index, handle, hook, priority_and_protocol]
    }

    pub(super) fn set_group(&self, group: u32) -> io::Result<()> {
        let group = attribute(IFLA_GROUP, &group.to_ne_bytes());
        self.request(RTM_SETLINK, 0, &[0, self.index, 0, 0], &[group])
    }

    /// Lets this port of a bridge carry a VLAN with its tag. Only a bridge with `vlan_filtering` cares, but that can be turned
    /// on at any time.
    pub(super) fn allow_vlan(&self, vlan: u16) -> io::Result<()> {
        let family = u32::from_ne_bytes([AF_BRIDGE, 0, 0, 0]);
        let info = [0, vlan].map(u16::to_ne_bytes);
        let info = attribute(IFLA_BRIDGE_VLAN_INFO, info.as_flattened());
        let spec = attribute(IFLA_AF_SPEC, &info);
        match self.request(RTM_SETLINK, 0, &[family, self.index, 0, 0], &[spec]) {
            // The kernel's bridges cannot filter, or the tap is in none.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::OPNOTSUPP) => Ok(()),
            result => result,
        }
    }

    /// Adds the qdisc that holds filters, unless the link has one.
    pub(crate) fn add_qdisc(&self) -> io::Result<()> {
        match self.qdisc(RTM_NEWQDISC, CREATE | EXCLUSIVE, b"clsact\0") {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created,
        }
    }

    /// Deletes an `ingress` qdisc with its filters, and returns whether there was one.
    pub(super) fn delete_ingress_qdisc(&self) -> io::Result<bool> {
        found(self.qdisc(RTM_DELQDISC, 0, b"ingress\0"))
    }

    fn qdisc(&self, request: u16, flags: u16, kind: &[u8]) -> io::Result<()> {
        let qdisc = [0, self.index, INGRESS_HANDLE, TC_H_INGRESS, 0];
        self.request(request, flags, &qdisc, &[attribute(TCA_KIND, kind)])
    }

    /// Makes `programs` those of `stage`. Each replaces its predecessor atomically, beginning with the last.
    pub(crate) fn set(&self, stage: Stage, programs: &[Vec<Instruction>]) -> io::Result<()> {
        if programs.is_empty() {
            return found(self.filter(RTM_DELTFILTER, 0, stage, 0, &[])).map(drop);
        }
        for (index, program) in programs.iter().enumerate().rev() {
            self.put(stage, index as u32 + 1, CREATE | REPLACE, &classic(program))?;
        }
        // Disable the surplus programs to count them, then delete them from the end, so that a crash leaves no gap.
        let idle = classic(&bpf::compile(&Condition::All(Vec::new())));
        let first = programs.len() as u32 + 1;
        let mut end = first;
        while found(self.put(stage, end, REPLACE, &idle))? {
            end += 1;
        }
        (first..end)
            .rev()
            .try_for_each(|handle| self.filter(RTM_DELTFILTER, 0, stage, handle, &[]))
    }

    /// Makes a loaded eBPF program the only one of `stage`.
    pub(crate) fn set_loaded(&self, stage: Stage, program: &OwnedFd) -> io::Result<()> {
        let program = attribute(TCA_BPF_FD, &program.as_raw_fd().to_ne_bytes());
        self.put(stage, 1, CREATE | REPLACE, &program)
    }

    fn put(&self, stage: Stage, handle: u32, flags: u16, program: &[u8]) -> io::Result<()> {
        let direct = attribute(TCA_BPF_FLAGS, &TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes());
        let options = attribute(TCA_OPTIONS, &[program, &direct].concat());
        self.filter(RTM_NEWTFILTER, flags, stage, handle, &options)
    }

    fn filter(
        &self,
        request: u16,
        flags: u16,
        stage: Stage,
        handle: u32,
        options: &[u8],
    ) -> io::Result<()> {
        let filter = self.filter_fields(stage, handle);
        self.request(
            request,
            flags,
            &filter,
            &[attribute(TCA_KIND, b"bpf\0"), options.into()],
        )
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

/// Whether the object of a request exists. The kernel says `EINVAL` if the qdisc is missing or of another kind, and
/// `EOPNOTSUPP` if it has no filters at all.
fn found(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Err(error)
            if matches!(
                Errno::from_io_error(&error),
                Some(Errno::NOENT | Errno::INVAL | Errno::OPNOTSUPP)
            ) =>
        {
            Ok(false)
        }
        other => other.map(|()| true),
    }
}

fn classic(program: &[Instruction]) -> Vec<u8> {
    let length = attribute(TCA_BPF_OPS_LEN, &(program.len() as u16).to_ne_bytes());
    [length, attribute(TCA_BPF_OPS, program.as_flattened())].concat()
}

pub(crate) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len() as u16;
    let mut bytes = [&length.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
