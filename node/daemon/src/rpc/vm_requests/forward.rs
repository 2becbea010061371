//! Connects an API client to a TCP port of a VM.
//!
//! The NAT network takes a connection along with its VM, but the other end stays on the node that opened it. The client
//! depends on this node anyway, so opening it here lets every other node be drained and shut down.

use std::io::ErrorKind;

use godwit_peers::peers::Duplex;
use godwit_proto::codes::CodedError;
use godwit_proto::id::GuestId;
use godwit_proto::peer::PeerRequest;

use super::{VmRequests, not_running};
use crate::rpc::vm_handlers::port_error;

impl VmRequests {
    /// Connects to a TCP port of a VM, wherever it runs now and later.
    pub(crate) async fn connect(
        &self,
        guest: GuestId,
        port: u16,
    ) -> Result<Box<dyn Duplex>, CodedError> {
        let host = self.host_of(guest).ok_or_else(not_running)?;
        let address = self.own.address_of(guest)?;
        let via_host = self.stream_of(guest, PeerRequest::Connect { guest, port });
        // A worker may reach only its own VMs, and a witness has no part in the network.
        let may_connect = !self.me.is_worker()
            && self
                .replica
                .with_state(|state| state.node(self.me).is_some_and(|me| !me.is_witness()))
            && self.own.nat.is_possible();
        if host.id == self.me || !may_connect {
            return via_host.await;
        }
        match self.own.dial(address, port).await {
            Ok(stream) => return Ok(stream),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                return Err(port_error(port, &error));
            }
            Err(_) => {}
        }
        let fallback = via_host.await?;
        // The guest may only just have booted.
        Ok(self.own.dial(address, port).await.unwrap_or_else(|error| {
            tracing::warn!(%guest, port, %error, "cannot reach a VM from this node; a forwarded connection depends on the VM's current node");
            fallback
        }))
    }
}
