//! The ioctls of interfaces and bridges (netdevice(7), `include/uapi/linux/{sockios,ethtool}.h`).
//! They act in the network namespace of this process, which `/sys` need not show.

use std::io;
use std::mem::{MaybeUninit, size_of};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;

use super::tap_ioctl::{MAX_NAME_BYTES, checked};

/// `SIOCETHTOOL` of `sockios.h`.
const SIOCETHTOOL: libc::Ioctl = 0x8946;
/// `SIOCBRADDIF` of `sockios.h`.
const SIOCBRADDIF: libc::Ioctl = 0x89a2;
/// `ETHTOOL_GDRVINFO` of `ethtool.h`.
const ETHTOOL_GDRVINFO: u32 = 3;

/// `struct ethtool_drvinfo` of `ethtool.h`.
#[repr(C)]
struct DriverInfo {
    command: u32,
    driver: [u8; 32],
    version: [u8; 32],
    firmware_version: [u8; 32],
    bus_info: [u8; 32],
    expansion_rom_version: [u8; 32],
    reserved: [u8; 12],
    private_flags: u32,
    stats: u32,
    test_info_bytes: u32,
    eeprom_bytes: u32,
    register_bytes: u32,
}

const _: () = assert!(size_of::<DriverInfo>() == 196);

/// A socket for the ioctls of network interfaces; its type does not matter.
#[derive(Debug)]
pub(crate) struct Interfaces {
    socket: UnixDatagram,
}

impl Interfaces {
    /// The interfaces of this process's network namespace.
    ///
    /// # Errors
    /// The kernel's error.
    pub(crate) fn open() -> io::Result<Self> {
        UnixDatagram::unbound().map(|socket| Self { socket })
    }

    /// Whether `name` is a Linux bridge.
    ///
    /// # Errors
    /// The kernel's error: `ENODEV` when there is no such interface.
    pub(crate) fn is_bridge(&self, name: &str) -> io::Result<bool> {
        // SAFETY: integers and bytes, for which zero is a value.
        let mut info: DriverInfo = unsafe { MaybeUninit::zeroed().assume_init() };
        info.command = ETHTOOL_GDRVINFO;
        let mut request = named(name)?;
        request.ifr_ifru.ifru_data = (&raw mut info).cast();
        match self.ask(SIOCETHTOOL, &mut request) {
            // The interface's driver does not tell its name; the bridge driver does.
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(false),
            asked => asked.map(|()| info.driver.starts_with(b"bridge\0")),
        }
    }

    /// The largest packet that `name` carries, bytes.
    ///
    /// # Errors
    /// The kernel's error.
    pub(crate) fn mtu(&self, name: &str) -> io::Result<i32> {
        let mut request = named(name)?;
        self.ask(libc::SIOCGIFMTU, &mut request)?;
        // SAFETY: SIOCGIFMTU has set this member of the union; any bytes are an integer.
        Ok(unsafe { request.ifr_ifru.ifru_mtu })
    }

    /// Sets the largest packet that `name` carries, bytes.
    ///
    /// # Errors
    /// The kernel's error.
    pub(crate) fn set_mtu(&self, name: &str, bytes: i32) -> io::Result<()> {
        let mut request = named(name)?;
        request.ifr_ifru.ifru_mtu = bytes;
        self.ask(libc::SIOCSIFMTU, &mut request)
    }

    /// Sets the MAC address of the Ethernet interface `name`.
    ///
    /// # Errors
    /// The kernel's error.
    pub(crate) fn set_mac(&self, name: &str, mac: [u8; 6]) -> io::Result<()> {
        let mut sa_data = [0; 14];
        sa_data[..6].copy_from_slice(&mac.map(|byte| byte as libc::c_char));
        let mut request = named(name)?;
        request.ifr_ifru.ifru_hwaddr = libc::sockaddr {
            sa_family: libc::ARPHRD_ETHER,
            sa_data,
        };
        self.ask(libc::SIOCSIFHWADDR, &mut request)
    }

    /// Makes `port` a port of `bridge`.
    ///
    /// # Errors
    /// The kernel's error.
    pub(crate) fn add_to_bridge(&self, bridge: &str, port: &str) -> io::Result<()> {
        let mut request = named(port)?;
        self.ask(libc::SIOCGIFINDEX, &mut request)?;
        // SAFETY: SIOCGIFINDEX has set this member of the union; any bytes are an integer.
        let index = unsafe { request.ifr_ifru.ifru_ifindex };
        let mut request = named(bridge)?;
        request.ifr_ifru.ifru_ifindex = index;
        self.ask(SIOCBRADDIF, &mut request)
    }

    /// Brings up the interface `name`.
    ///
    /// # Errors
    /// The kernel's error.
    pub(crate) fn bring_up(&self, name: &str) -> io::Result<()> {
        let mut request = named(name)?;
        self.ask(libc::SIOCGIFFLAGS, &mut request)?;
        // SAFETY: SIOCGIFFLAGS has set this member of the union; any bytes are an integer.
        let flags = unsafe { request.ifr_ifru.ifru_flags };
        request.ifr_ifru.ifru_flags = flags | libc::IFF_UP as libc::c_short;
        self.ask(libc::SIOCSIFFLAGS, &mut request)
    }

    fn ask(&self, what: libc::Ioctl, request: &mut libc::ifreq) -> io::Result<()> {
        // SAFETY: each of these requests reads and writes one `ifreq`, which lives until the call has
        // returned. The one request with a pointer in it also accesses its target, which lives as long.
        checked(unsafe { libc::ioctl(self.socket.as_raw_fd(), what, request) })
    }
}

fn named(name: &str) -> io::Result<libc::ifreq> {
    if name.len() > MAX_NAME_BYTES {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: `ifreq` is plain bytes and integers, for which zero is a value.
    let mut request: libc::ifreq = unsafe { MaybeUninit::zeroed().assume_init() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    Ok(request)
}
