//! HTTP/1.1 connections, and their reuse.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Bytes, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;

use crate::error::SendError;
use crate::{Client, Endpoint};

/// A list of a thousand VMs with every device is shorter.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
const MAX_POOLED: usize = 8;

/// Connections that are kept for further requests.
#[derive(Debug, Default)]
pub(crate) struct Pool(Mutex<Vec<Connection<Full<Bytes>>>>);

#[derive(Debug)]
pub(crate) struct Connection<B> {
    sender: SendRequest<B>,
    endpoint: Endpoint,
}

impl Pool {
    /// A connection whose last response has been read.
    pub(crate) fn take(&self) -> Option<Connection<Full<Bytes>>> {
        let mut pooled = self.lock();
        pooled.retain(|connection| !connection.sender.is_closed());
        let ready = pooled.iter().position(|one| one.sender.is_ready())?;
        Some(pooled.swap_remove(ready))
    }

    /// Sends `request`, and keeps the connection if it is still usable.
    pub(crate) async fn send(
        &self,
        mut connection: Connection<Full<Bytes>>,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, SendError> {
        let response = connection.send(request).await;
        let mut pooled = self.lock();
        match &response {
            // The daemon has probably closed the others too.
            Err(_) => pooled.clear(),
            Ok(response) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {}
            Ok(_) if pooled.len() < MAX_POOLED => pooled.push(connection),
            Ok(_) => {}
        }
        response
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Connection<Full<Bytes>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<B: Body + 'static> Connection<B> {
    /// Sends `request`, and returns the response once its headers have arrived.
    pub(crate) async fn send(
        &mut self,
        mut request: Request<B>,
    ) -> Result<Response<Incoming>, SendError> {
        let host = HeaderValue::from_static("godwit");
        request.headers_mut().insert(HOST, host);
        let failed = |error| self.endpoint.connection_lost(error);
        self.sender.ready().await.map_err(failed)?;
        self.sender.send_request(request).await.map_err(failed)
    }
}

impl Client {
    /// Opens a new connection to the first endpoint that accepts one.
    pub(crate) async fn open<B>(&self) -> Result<Connection<B>, SendError>
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let mut failure = None;
        for endpoint in &self.shared.endpoints {
            match endpoint.connect().await {
                Ok(stream) => {
                    let opened = handshake(TokioIo::new(stream)).await;
                    let (sender, driver) =
                        opened.map_err(|error| endpoint.connection_lost(error))?;
                    // If the connection fails, so does the request.
                    tokio::spawn(driver.with_upgrades());
                    let endpoint = endpoint.clone();
                    return Ok(Connection { sender, endpoint });
                }
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(|| SendError::Connect {
            at: "an empty list of endpoints".into(),
            source: io::ErrorKind::InvalidInput.into(),
        }))
    }

    /// Sends `request` on a connection that is not reused.
    pub(crate) async fn send_once(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, SendError> {
        self.open().await?.send(request).await
    }
}

/// Reads a whole response.
pub(crate) async fn collect(
    response: Response<Incoming>,
) -> Result<(StatusCode, Bytes), SendError> {
    let (parts, body) = response.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    let body = body.map_err(|error| match error.downcast() {
        Ok(lost) => SendError::ConnectionLost(*lost),
        Err(too_long) => SendError::Body(too_long),
    })?;
    Ok((parts.status, body.to_bytes()))
}
