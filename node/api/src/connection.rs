//! The connection of a request, as its route sees it.

use std::convert::Infallible;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use godwit_proto::codes::{CodedError, ErrorCode};
use tokio::sync::watch;

use super::error::ApiError;
use super::serve::connection_limit::Slot;

/// The caller of a request. Becomes the actor of the commands that the request proposes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// A name for people, as in `root` or `uid 1000`.
    pub name: String,
    /// The certificate that the caller has shown, if it came over TLS.
    pub certificate: Option<Certificate>,
}

/// The certificate of a client of the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The name of the client.
    pub client: String,
    /// When it expires, in seconds since 1970.
    pub ends_at: u64,
}

/// The connection of a request. A route that uses the connection after the response, as for a
/// console, must keep this for as long, because connections are counted by it.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The caller.
    pub caller: Caller,
    /// Becomes true when the server stops.
    stopping: Option<watch::Receiver<bool>>,
    slot: Option<Arc<Slot>>,
}

impl Connection {
    pub(super) fn new(caller: Caller, stopping: watch::Receiver<bool>, slot: Arc<Slot>) -> Self {
        Self {
            caller,
            stopping: Some(stopping),
            slot: Some(slot),
        }
    }

    /// Keeps the connection's slot from being taken by others, because a request has arrived.
    /// Returns whether it still has its slot.
    pub(super) fn settle(&self) -> bool {
        self.slot.as_ref().is_none_or(|slot| slot.settle())
    }

    /// Counts the connection as a stream, which a watch or a console is. An error if there are too many.
    pub(super) fn stream(&self) -> Result<(), ApiError> {
        let counted = self.slot.as_ref().map_or(Ok(()), |slot| slot.stream());
        counted.map_err(|most| {
            let message = format!("limit of {most} open watches and consoles reached");
            let error = CodedError::new(ErrorCode::Busy, message)
                .with_fix("close unused ones, or use another node");
            ApiError::from(error)
        })
    }

    /// Waits until the server stops.
    pub async fn stopped(&mut self) {
        match &mut self.stopping {
            // A server that was dropped has stopped.
            Some(stopping) => drop(stopping.wait_for(|stopping| *stopping).await),
            None => std::future::pending().await,
        }
    }
}

impl<S: Sync> FromRequestParts<S> for Connection {
    type Rejection = Infallible;

    /// A request without a connection comes from within the process.
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let connection = parts.extensions.get::<Self>().cloned();
        Ok(connection.unwrap_or_else(|| Self {
            caller: Caller {
                name: "internal".into(),
                certificate: None,
            },
            stopping: None,
            slot: None,
        }))
    }
}
