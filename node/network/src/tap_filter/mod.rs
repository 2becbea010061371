//! Filters on a VM's tap: anti-spoofing, isolation from the host, other networks and other projects, security groups and VLANs
//! (`docs/spec/firewall.md`).
//!
//! All are properties of the tap, set before the VM gets it and removed with it. TCP needs no state, and UDP flows that
//! a new tap could not copy return with the VM's next packets.

mod bpf;
mod broadcasts;
mod exempt;
mod flows;
mod foreign_sources;
mod groups;
pub(crate) mod netlink;
mod networks;
mod numbers;
mod policy;
mod projects;
mod rules;
#[cfg(test)]
mod tests;
mod vlan;

use std::io;
use std::net::Ipv4Addr;

pub(crate) use broadcasts::FROM_TAP;
pub use exempt::{MAX_SERVICE_PORTS, is_enforced, service_ports};
pub use flows::Flows;
pub use groups::{Rules, Source};
use netlink::{Link, Stage};
pub use networks::Separation;
pub use policy::{Isolation, Policy, Tracking};
pub use projects::Subnet;

/// The interface group of the taps that the NAT network's firewall isolates from the host.
pub(crate) const ISOLATED_GROUP: u32 = 0x6777;

/// Makes the kernel drop frames from `tap` that claim a MAC address other than `mac`.
///
/// With `addresses`, those of the VM on NAT networks, it also drops frames that claim another IP address, and those of a
/// DHCP server or an IPv6 router.
///
/// # Errors
/// The tap is missing, the kernel lacks `sch_ingress` or `cls_bpf`, or this process lacks
/// `CAP_NET_ADMIN`.
pub fn prevent_spoofing(tap: &str, mac: [u8; 6], addresses: &[Ipv4Addr]) -> io::Result<()> {
    let link = Link::open(tap)?;
    link.add_qdisc()?;
    link.set(
        Stage::ANTI_SPOOFING,
        &[bpf::compile(&rules::allowed(mac, addresses))],
    )
}

/// Removes the anti-spoofing filter of a version without security groups, whose qdisc cannot hold a [`Policy`]. Returns
/// whether there was one; the caller must then call [`prevent_spoofing`].
///
/// # Errors
/// The tap is missing, or this process lacks `CAP_NET_ADMIN`.
pub fn remove_old_filter(tap: &str) -> io::Result<bool> {
    Link::open(tap)?.delete_ingress_qdisc()
}

/// Deletes `tap`, if it exists, although a process may have it open.
///
/// # Errors
/// The kernel's error.
pub fn delete(tap: &str) -> io::Result<()> {
    match Link::open(tap).and_then(|link| link.delete()) {
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::NODEV.raw_os_error()) => {
            Ok(())
        }
        deleted => deleted,
    }
}

/// Limits what `tap` reaches on this host to DHCP, DNS and ping. The tap must be on a NAT network.
///
/// # Errors
/// The tap is missing, or this process lacks `CAP_NET_ADMIN`.
pub fn isolate_from_host(tap: &str) -> io::Result<()> {
    Link::open(tap)?.set_group(ISOLATED_GROUP)
}

/// Makes a port of the NAT networks' bridge carry frames of any MTU.
///
/// # Errors
/// The port is missing, or this process lacks `CAP_NET_ADMIN`.
pub fn allow_any_mtu(port: &str) -> io::Result<()> {
    Link::open(port)?.set_mtu(crate::bridge::PORT_MTU)
}
