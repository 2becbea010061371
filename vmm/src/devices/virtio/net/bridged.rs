//! Creates taps for a guest's cards in a process with the necessary rights, which passes them to the guest's
//! process.
//!
//! A tap that is created here is removed when the last duplicate of its queues' descriptors is closed,
//! however the process that holds them ends. It needs no clean-up.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsFd;

use super::config::NetConfig;
use super::tap::{NetError, TapQueue, failed};
use crate::kvm::bridge_ioctl::Interfaces;
use crate::kvm::tap_ioctl::{self, OFFLOAD_CSUM, OFFLOAD_TSO_ECN, OFFLOAD_TSO4, OFFLOAD_TSO6};

/// `CAP_NET_ADMIN` of capabilities(7).
const NET_ADMIN: u32 = 12;
/// The host side of every tap has the highest unicast address. A bridge without a configured address uses the lowest
/// address of its ports, and a change interrupts the host's own traffic.
const TAP_MAC: [u8; 6] = [0xfe, 0xff, 0xff, 0xff, 0xff, 0xff];

/// Whether this process sees a bridge with the name `name`.
#[must_use]
pub fn has_bridge(name: &str) -> bool {
    Interfaces::open().is_ok_and(|interfaces| interfaces.is_bridge(name).unwrap_or(false))
}

/// The largest packet that the interface `name` carries, bytes; `None` when it does not exist.
#[must_use]
pub fn mtu_of(name: &str) -> Option<u16> {
    let mtu = Interfaces::open().and_then(|interfaces| interfaces.mtu(name));
    mtu.ok().map(|mtu| u16::try_from(mtu).unwrap_or(u16::MAX))
}

/// Checks that this process may create taps and add them to bridges.
///
/// # Errors
/// `NetError::Unavailable` or `NetError::NotAdmin`.
pub fn may_make_taps() -> Result<(), NetError> {
    let opened = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/net/tun");
    opened.map_err(|source| NetError::Unavailable { source })?;
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    match is_admin(&status) {
        true => Ok(()),
        false => Err(NetError::NotAdmin),
    }
}

/// Whether a process with this `/proc/PID/status` has `CAP_NET_ADMIN`.
fn is_admin(status: &str) -> bool {
    let mut lines = status.lines();
    let effective = lines.find_map(|line| line.strip_prefix("CapEff:"));
    let effective = effective.and_then(|set| u64::from_str_radix(set.trim(), 16).ok());
    effective.is_some_and(|set| set & (1 << NET_ADMIN) != 0)
}

/// Creates the tap of `config` and adds it to `bridge`. Returns the tap's queues, of which only the first is
/// enabled. The host itself has no address on the tap.
///
/// # Errors
/// `NetError`, which says what to do. Nothing is left behind then.
pub fn make_tap(config: &NetConfig, bridge: &str) -> Result<Vec<File>, NetError> {
    let interfaces = Interfaces::open().map_err(failed(&config.tap, "inspect"))?;
    match interfaces.is_bridge(bridge) {
        Ok(true) => {}
        Ok(false) => return Err(NetError::NotBridge(bridge.into())),
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {
            return Err(NetError::NoBridge(bridge.into()));
        }
        Err(source) => return Err(failed(bridge, "inspect")(source)),
    }
    let queues = TapQueue::make_all(config)?;
    plug(&interfaces, &config.tap, bridge)?;
    let files = queues.iter().map(TapQueue::try_clone_file);
    let files = files.collect::<io::Result<_>>();
    files.map_err(failed(&config.tap, "hand over"))
}

/// Creates a tap on `bridge` for a program of this host, which reads and writes frames as guests do: each after a
/// virtio-net header of 10 bytes, with incomplete checksums and TCP segments of up to 64 KiB.
///
/// # Errors
/// As [`make_tap`].
pub fn make_port(tap: &str, bridge: &str) -> Result<File, NetError> {
    Ok(make_port_queues(tap, bridge, 1)?.remove(0))
}

/// As [`make_port`], with `count` queues among which the kernel distributes the flows.
///
/// # Errors
/// As [`make_tap`].
pub fn make_port_queues(tap: &str, bridge: &str, count: u16) -> Result<Vec<File>, NetError> {
    let config = NetConfig {
        id: tap.into(),
        tap: tap.into(),
        mac: None,
        queue_pairs: count,
        offload: true,
        mtu: None,
    };
    let queues = make_tap(&config, bridge)?;
    for queue in &queues[1..] {
        tap_ioctl::enable_queue(queue.as_fd(), true).map_err(failed(tap, "attach a queue of"))?;
    }
    let offloads = OFFLOAD_CSUM | OFFLOAD_TSO4 | OFFLOAD_TSO6 | OFFLOAD_TSO_ECN;
    tap_ioctl::set_offload(queues[0].as_fd(), offloads)
        .map_err(failed(tap, "enable offloads on"))?;
    Ok(queues)
}

/// Adds a tap of [`make_tap`] to `bridge` again if it is on no bridge: a bridge that was deleted and created
/// again has lost its ports. Returns whether that was necessary.
///
/// # Errors
/// `NetError`. A missing tap or bridge is not an error.
pub fn replug_tap(tap: &str, bridge: &str) -> Result<bool, NetError> {
    let interfaces = Interfaces::open().map_err(failed(tap, "inspect"))?;
    let Ok(mtu) = interfaces.mtu(bridge) else {
        return Ok(false);
    };
    match interfaces.add_to_bridge(bridge, tap) {
        // Add the tap first, since there is no way to ask whether it is a port. That may have changed the
        // bridge's MTU, which follows those of its ports.
        Ok(()) => interfaces.set_mtu(tap, mtu),
        Err(error) => match error.raw_os_error() {
            Some(libc::EBUSY | libc::ENODEV | libc::EOPNOTSUPP) => return Ok(false),
            _ => Err(error),
        },
    }
    .map_err(failed(tap, "set the bridge of"))?;
    Ok(true)
}

fn plug(interfaces: &Interfaces, tap: &str, bridge: &str) -> Result<(), NetError> {
    // A bridge takes the smallest MTU of its ports.
    let mtu = interfaces.mtu(bridge);
    mtu.and_then(|mtu| interfaces.set_mtu(tap, mtu))
        .map_err(failed(tap, "set the MTU of"))?;
    interfaces
        .set_mac(tap, TAP_MAC)
        .map_err(failed(tap, "set the MAC address of"))?;
    // Keep the host from sending neighbour discovery to the guest. Without IPv6 this file does not exist.
    let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{tap}/disable_ipv6"), "1\n");
    interfaces
        .add_to_bridge(bridge, tap)
        .map_err(|source| match source.raw_os_error() {
            Some(libc::EPERM) => NetError::NotAdmin,
            Some(libc::ENODEV) => NetError::NoBridge(bridge.into()),
            _ => failed(tap, "set the bridge of")(source),
        })?;
    interfaces.bring_up(tap).map_err(failed(tap, "bring up"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_may_is_told_by_the_effective_capabilities() {
        assert!(is_admin(
            "Name:\tx\nCapPrm:\t0\nCapEff:\t0000000000001000\n"
        ));
        assert!(is_admin("CapEff:\t000001ffffffffff\n"));
        assert!(!is_admin("CapPrm:\t1000\nCapEff:\t000001ffffffefff\n"));
        assert!(!is_admin("CapEff:\tnonsense\n"));
        assert!(!is_admin(""));
    }
}
