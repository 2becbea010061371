//! A socket that receives copies of the frames that arrive on one network interface (`packet(7)`).

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};

/// An instruction of classic BPF: its code, its two jumps and its constant.
pub type Instruction = (u16, u8, u8, u32);

const SOL_PACKET: libc::c_int = 263;
const PACKET_IGNORE_OUTGOING: libc::c_int = 23;

/// Opens a non-blocking socket for the frames that `filter` accepts on `interface`. It queues about `buffer_bytes`.
///
/// # Errors
/// There is no such interface, or the process lacks `CAP_NET_RAW`.
pub fn open(interface: &str, filter: &[Instruction], buffer_bytes: usize) -> io::Result<OwnedFd> {
    // Without a protocol, it receives nothing until it is bound.
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
    sockopt::set_socket_recv_buffer_size(&socket, buffer_bytes)?;
    let code = filter.iter();
    let mut code =
        Vec::from_iter(code.map(|&(code, jt, jf, k)| libc::sock_filter { code, jt, jf, k }));
    let program = libc::sock_fprog {
        len: code.len().try_into().map_err(io::Error::other)?,
        filter: code.as_mut_ptr(),
    };
    // SAFETY: the option takes a `sock_fprog`, whose instructions are alive in `code`.
    unsafe { set_option(&socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program) }?;
    // SAFETY: the option takes an integer.
    unsafe { set_option(&socket, SOL_PACKET, PACKET_IGNORE_OUTGOING, &1_i32) }?;
    let index = rustix::net::netdevice::name_to_index(&socket, interface)?;
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
        sll_ifindex: index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let length = size_of_val(&address) as libc::socklen_t;
    // SAFETY: the socket is open, and the kernel reads `length` bytes of `address`.
    check(unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) })?;
    Ok(socket)
}

/// # Safety
/// `T` must be the type of the option, and the pointers in `value` must be valid.
unsafe fn set_option<T>(socket: &OwnedFd, level: i32, name: i32, value: &T) -> io::Result<()> {
    let (value, length) = (
        std::ptr::from_ref(value).cast(),
        size_of::<T>() as libc::socklen_t,
    );
    // SAFETY: the socket is open, and the kernel reads `length` bytes of `value`, as the caller has declared them.
    check(unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, value, length) })
}

fn check(result: libc::c_int) -> io::Result<()> {
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
