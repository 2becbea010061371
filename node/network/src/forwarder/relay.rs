//! Carries the frames that no tunnel takes between the forwarder and its daemon. A message is a node's ID and a frame.

use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;

use godwit_proto::id::NodeId;
use rustix::net::{
    self, AddressFamily, SendAncillaryBuffer, SendFlags, SocketFlags, SocketType, sockopt,
};

use crate::mesh::MAX_FRAME_BYTES;

const BUFFER_BYTES: usize = 2 << 20;

/// Either end of the relay.
pub struct Relay(pub(super) OwnedFd);

impl Relay {
    /// Creates both ends.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn pair() -> io::Result<(Self, Self)> {
        let (one, other) = net::socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;
        for end in [&one, &other] {
            sockopt::set_socket_send_buffer_size_force(end, BUFFER_BYTES)
                .or_else(|_| sockopt::set_socket_send_buffer_size(end, BUFFER_BYTES))?;
        }
        Ok((Self(one), Self(other)))
    }

    /// Sends a frame for or from `node`. Drops it if the other end is gone or cannot keep up.
    pub fn send(&self, node: NodeId, frame: &[u8]) {
        let parts = [IoSlice::new(node.as_bytes()), IoSlice::new(frame)];
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        let _ = net::sendmsg(&self.0, &parts, &mut SendAncillaryBuffer::default(), flags);
    }

    /// Passes frames to `receive` until the other end is closed.
    pub fn read(&self, receive: &mut dyn FnMut(NodeId, &mut [u8])) {
        let mut buffer = vec![0; 16 + MAX_FRAME_BYTES];
        while let Ok(length) =
            rustix::io::retry_on_intr(|| rustix::io::read(&self.0, &mut buffer[..]))
            && let Some((node, frame)) = buffer[..length].split_first_chunk_mut()
        {
            receive(NodeId::from_bytes(*node), frame);
        }
    }
}
