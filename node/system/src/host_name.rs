//! Reverse lookups in the system's resolver, which the standard library lacks.

#![allow(unsafe_code)]

use std::ffi::CStr;
use std::net::{IpAddr, SocketAddr};

/// The name of `address`, by getnameinfo(3). It blocks.
#[must_use]
pub fn of(address: IpAddr) -> Option<String> {
    let address = socket2::SockAddr::from(SocketAddr::new(address, 0));
    let mut name = [0_u8; 256];
    // SAFETY: the call reads `len` bytes of the address, and writes at most the length of `name`.
    let result = unsafe {
        libc::getnameinfo(
            address.as_ptr().cast(),
            address.len(),
            name.as_mut_ptr().cast(),
            name.len() as libc::socklen_t,
            std::ptr::null_mut(),
            0,
            libc::NI_NAMEREQD,
        )
    };
    let name = CStr::from_bytes_until_nul(&name)
        .ok()
        .filter(|_| result == 0)?;
    name.to_str().ok().map(String::from)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_loopback_address_has_its_name() {
        assert!(
            super::of([127, 0, 0, 1].into())
                .unwrap()
                .starts_with("localhost")
        );
    }
}
