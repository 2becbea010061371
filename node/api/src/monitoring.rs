//! A port for monitoring, without TLS and certificates: all that reaches it may read metrics and health, and nothing else.

use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use godwit_proto::codes::{CodedError, ErrorCode};
use tokio::net::{TcpListener, TcpStream};

use super::connection::Caller;
use super::error::ApiError;
use super::serve::Accept;

/// The paths that this port has.
const PATHS: [&str; 3] = ["/metrics", "/healthz", "/readyz"];

/// A TCP socket for monitoring.
#[derive(Debug)]
pub struct MonitoringSocket(TcpListener);

impl MonitoringSocket {
    /// Listens at `address`. Must be called within a runtime.
    ///
    /// # Errors
    /// The address is in use, or not of this machine.
    pub async fn bind(address: SocketAddr) -> Result<Self, CodedError> {
        Self::resume(address, None).await
    }

    /// As [`MonitoringSocket::bind`], with the listener from before a restart if there is one.
    ///
    /// # Errors
    /// As [`MonitoringSocket::bind`].
    pub async fn resume(
        address: SocketAddr,
        previous: Option<std::net::TcpListener>,
    ) -> Result<Self, CodedError> {
        let listener = super::tls::listen(address, previous)
            .await
            .map_err(|error| {
                let text = format!("cannot listen on {address} (TCP) for monitoring: {error}");
                CodedError::new(ErrorCode::Other, text)
                    .with_fix("set `listen_metrics` to another address in the node's config.json")
            })?;
        Ok(Self(listener))
    }

    /// The address on which the socket listens.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

impl AsFd for MonitoringSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Accept for MonitoringSocket {
    type Stream = TcpStream;
    type Handshake = Ready<io::Result<(TcpStream, Caller)>>;

    async fn accept(&mut self) -> io::Result<Self::Handshake> {
        let (stream, address) = self.0.accept().await?;
        let caller = Caller::trusted(
            format!("monitoring at {}", address.ip()),
            address.to_string(),
        );
        Ok(ready(Ok((stream, caller))))
    }
}

/// The part of the API's `router` that a [`MonitoringSocket`] serves.
pub fn monitoring(router: Router) -> Router {
    router.layer(from_fn(only_monitoring))
}

async fn only_monitoring(request: Request, next: Next) -> Response {
    if request.method() == Method::GET && PATHS.contains(&request.uri().path()) {
        return next.run(request).await;
    }
    let text = format!("this port only serves GET {}", PATHS.join(", "));
    let error = CodedError::new(ErrorCode::RequestInvalid, text)
        .with_fix("for the API, use the node's socket or the --listen-api address");
    ApiError::with_status(StatusCode::FORBIDDEN, error).into_response()
}
