//! The connection of a request, as its route sees it.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use godwit_control_plane::state::OidcClaims;
use godwit_proto::codes::{CodedError, ErrorCode};
use tokio::sync::watch;

use super::access::Access;
use super::error::ApiError;
use super::serve::connection_limit::Slot;

/// The caller of a request. Becomes the actor of the commands that the request proposes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// A name for people, as in `root` or `uid 1000`.
    pub name: String,
    /// Its IP address and port, or `local`.
    pub source: String,
    /// What the connection proves about it.
    pub proof: Proof,
}

impl Caller {
    /// The browser at `address`, whose request this caller has forwarded as a trusted proxy.
    #[must_use]
    pub fn forwarding_for(&self, address: IpAddr) -> Self {
        Self {
            name: format!("address {}", super::tls::network_of(address)),
            source: format!("{address} via {}", self.source),
            proof: Proof::Nothing,
        }
    }

    /// A caller that has reached a socket which needs no credential.
    pub(super) fn trusted(name: impl Into<String>, source: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            source: source.into(),
            proof: Proof::Trusted,
        }
    }
}

/// What a connection proves about its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proof {
    /// It may open the socket.
    Trusted,
    /// Nothing, so each request needs a token.
    Nothing,
    /// It has a certificate from `godwit cluster client`.
    Client(Certificate),
    /// It has the certificate of an identity, with this SHA-256.
    Certificate([u8; 32]),
    /// It has a dashboard session, for which a provider has vouched for this user.
    Oidc(Arc<OidcClaims>),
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
    /// The rights with which the request was admitted.
    pub(super) access: Option<Arc<Access>>,
}

impl Connection {
    pub(super) fn new(caller: Caller, stopping: watch::Receiver<bool>, slot: Arc<Slot>) -> Self {
        Self {
            caller,
            stopping: Some(stopping),
            slot: Some(slot),
            access: None,
        }
    }

    /// A request of `caller` that is made within the process.
    pub(super) const fn internal(caller: Caller) -> Self {
        Self {
            caller,
            stopping: None,
            slot: None,
            access: None,
        }
    }

    /// Keeps the connection's slot from being taken by others, because a request has arrived.
    /// Returns whether it still has its slot.
    pub fn settle(&self) -> bool {
        self.slot.as_ref().is_none_or(|slot| slot.settle())
    }

    /// Counts the connection as a stream, which a watch or a console is. An error if there are too many.
    pub(super) fn stream(&self) -> Result<(), ApiError> {
        // Its administrators can create more identities, so the share is that of a project.
        let member = self.access.as_ref().filter(|access| access.is_member());
        let project = member.and_then(|access| access.grants.first()?.project.as_deref());
        let counted = self
            .slot
            .as_ref()
            .map_or(Ok(()), |slot| slot.stream(project));
        counted.map_err(|most| {
            let message = format!("limit of {most} open watches and consoles reached");
            let error = CodedError::new(ErrorCode::Busy, message)
                .with_fix("close unused ones, or use another node");
            ApiError::from(error)
        })
    }

    /// Waits until the server stops, or the caller loses the rights with which it was admitted.
    pub async fn stopped(&mut self) {
        let server = async {
            match &mut self.stopping {
                // A server that was dropped has stopped.
                Some(stopping) => drop(stopping.wait_for(|stopping| *stopping).await),
                None => std::future::pending().await,
            }
        };
        match &self.access {
            Some(access) => tokio::select! {
                () = server => {}
                () = access.lost() => {}
            },
            None => server.await,
        }
    }
}

impl<S: Sync> FromRequestParts<S> for Connection {
    type Rejection = Infallible;

    /// A request without a connection comes from within the process.
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let connection = parts.extensions.get::<Self>().cloned();
        Ok(connection.unwrap_or_else(|| Self::internal(Caller::trusted("internal", "local"))))
    }
}
