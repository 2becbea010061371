//! One lane's end of a tunnel: turns frames into datagrams and back.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use godwit_proto::id::NodeId;
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use serde::{Deserialize, Serialize};

use super::Tunnel;
use super::cipher::{Direction, Header, Opener, Sealer, Window};
use super::message::{Fragment, Message, OVERHEAD};
use super::path::{Path, SIZES};
use super::reassembly::Reassembly;
use crate::mesh::Mesh;

/// The most that one call sends. With its headers it stays below 64 KiB, or the kernel would segment it at once.
const BATCH_BYTES: usize = 65_400;
static PADDING: [u8; SIZES[0]] = [0; SIZES[0]];

/// A UDP socket that moves many datagrams in one call (GSO and GRO).
pub(super) struct Socket {
    pub(super) udp: UdpSocket,
    state: UdpSocketState,
    is_ipv6: bool,
    outgoing: Vec<u8>,
}

impl Socket {
    pub(super) fn new(udp: UdpSocket) -> io::Result<Self> {
        Ok(Self {
            state: UdpSocketState::new((&udp).into())?,
            is_ipv6: udp.local_addr()?.is_ipv6(),
            udp,
            outgoing: vec![0; BATCH_BYTES],
        })
    }

    /// The next datagrams, if any wait.
    pub(super) fn receive<'a>(
        &self,
        buffer: &'a mut [u8],
    ) -> Option<std::slice::ChunksMut<'a, u8>> {
        let mut meta = [RecvMeta::default()];
        self.state
            .recv(
                (&self.udp).into(),
                &mut [IoSliceMut::new(buffer)],
                &mut meta,
            )
            .ok()?;
        Some(
            buffer
                .get_mut(..meta[0].len)?
                .chunks_mut(meta[0].stride.max(1)),
        )
    }

    fn send(&self, mut destination: SocketAddr, length: usize, size: usize) {
        if let (true, IpAddr::V4(address)) = (self.is_ipv6, destination.ip()) {
            destination.set_ip(address.to_ipv6_mapped().into());
        }
        let transmit = Transmit {
            destination,
            ecn: None,
            contents: &self.outgoing[..length],
            segment_size: (length > size).then_some(size),
            src_ip: None,
        };
        // The datagrams are lost, as on any network. Probes notice if that lasts.
        if let Err(error) = self.state.try_send((&self.udp).into(), &transmit) {
            tracing::trace!(%error, %destination, "cannot send a datagram");
        }
    }
}

/// What a successor needs to continue a [`Link`].
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct LinkState {
    size: Option<usize>,
    windows: Vec<Window>,
}

pub(super) struct Link {
    pub(super) node: NodeId,
    pub(super) path: Path,
    address: SocketAddr,
    sealer: Sealer,
    opener: Opener,
    reassembly: Reassembly,
}

impl Link {
    pub(super) fn new(id: u64, tunnel: &Tunnel, lane: usize, state: &LinkState) -> Self {
        let direction = |is_from_initiator| Direction::new(&tunnel.secret, is_from_initiator, lane);
        Self {
            node: tunnel.node,
            path: Path::new(state.size),
            address: SocketAddr::new(tunnel.address, tunnel.ports[lane]),
            sealer: Sealer::new(id, direction(tunnel.is_initiator)),
            opener: Opener::new(direction(!tunnel.is_initiator), &state.windows),
            reassembly: Reassembly::default(),
        }
    }

    pub(super) fn state(&self) -> LinkState {
        LinkState {
            size: self.path.size(),
            windows: self.opener.windows(),
        }
    }

    /// Sends a frame in datagrams of `size` bytes.
    pub(super) fn send(&mut self, socket: &mut Socket, frame: &[u8], size: usize) {
        let stride = size - OVERHEAD;
        let count = frame.len().div_ceil(stride);
        let batch = socket.state.max_gso_segments().min(BATCH_BYTES / size);
        self.sealer.reserve(count as u32);
        let mut length = 0;
        for (index, payload) in frame.chunks(stride).enumerate() {
            let fragment = Fragment {
                index: index as u8,
                stride: stride as u16,
                frame_bytes: frame.len() as u32,
            };
            length += Message::Fragment(fragment).seal(
                payload,
                &mut self.sealer,
                &mut socket.outgoing[length..],
            );
            if length == batch * size || index + 1 == count {
                socket.send(self.address, std::mem::take(&mut length), size);
            }
        }
    }

    pub(super) fn probe(&mut self, socket: &mut Socket) {
        let was_up = self.path.size().is_some();
        self.path.note_probes();
        if was_up && self.path.size().is_none() {
            // Successors that failed may have displaced this epoch at the receiver.
            self.sealer.begin_epoch();
        }
        for (index, size) in (0..).zip(SIZES) {
            self.signal(socket, Message::Probe(index), size);
        }
    }

    pub(super) fn receive(
        &mut self,
        socket: &mut Socket,
        header: Header,
        datagram: &mut [u8],
        mesh: &Mesh,
    ) {
        match self.opener.open(header, datagram).and_then(Message::parse) {
            Some((Message::Fragment(fragment), payload)) => {
                self.reassembly
                    .add(header, fragment, payload, &mut |frame| {
                        mesh.receive(self.node, frame);
                    });
            }
            Some((Message::Probe(size), _)) => {
                self.signal(socket, Message::Reply(size), OVERHEAD);
                // The other end has only just got the secret, or a firewall has opened.
                if self.path.size().is_none() && usize::from(size) == SIZES.len() - 1 {
                    self.probe(socket);
                }
            }
            Some((Message::Reply(size), _)) => self.path.note_reply(size),
            None => {}
        }
    }

    fn signal(&mut self, socket: &mut Socket, message: Message, size: usize) {
        message.seal(
            &PADDING[..size - OVERHEAD],
            &mut self.sealer,
            &mut socket.outgoing,
        );
        socket.send(self.address, size, size);
    }
}
