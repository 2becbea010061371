//! Byte streams to a VM's consoles and TCP ports.

use std::num::NonZeroU16;

use godwit_proto::api::{CONSOLE_PROTOCOL, Guest};
use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;

use crate::error::SendError;
use crate::{Call, Client, Error, Stream};

/// What to connect to in a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    /// The serial port.
    Serial,
    /// The virtio console.
    Virtio,
    /// The screen, which speaks VNC.
    Screen,
    /// A TCP port of a VM on a NAT network.
    Tcp(NonZeroU16),
}

impl Client {
    /// Connects to a console or port of a running VM.
    ///
    /// # Errors
    /// The VM is not running, or does not have the channel.
    pub async fn connect(&self, guest: &str, channel: Channel) -> Result<Box<dyn Stream>, Error> {
        let (action, name, value) = match channel {
            Channel::Serial => ("console", "which", "serial".into()),
            Channel::Virtio => ("console", "which", "virtio".into()),
            Channel::Screen => ("console", "which", "screen".into()),
            Channel::Tcp(port) => ("connect", "port", port.to_string()),
        };
        let call = self.action::<Guest, ()>(Method::GET, guest, action);
        self.upgrade(&call.param(name, Some(value))).await
    }

    pub(crate) async fn upgrade(&self, call: &Call<()>) -> Result<Box<dyn Stream>, Error> {
        let mut request = call.request()?;
        let headers = request.headers_mut();
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static(CONSOLE_PROTOCOL));
        let upgrade = async {
            let response = self.send_once(request).await?;
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                return Err(Error::from_response(response).await);
            }
            let upgraded = hyper::upgrade::on(response).await;
            upgraded.map_err(|error| Error::from(SendError::ConnectionLost(error)))
        };
        let upgraded = timeout(self.timeout, upgrade).await;
        let upgraded = upgraded.map_err(|_| SendError::TimedOut)??;
        Ok(Box::new(TokioIo::new(upgraded)))
    }
}
