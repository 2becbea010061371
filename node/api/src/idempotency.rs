//! The caller of a change and its idempotency key.
//!
//! A request that is sent twice with the same key is carried out once. Its commands differ from one
//! time to the next, because ids are random and nodes are chosen again. So the key of a command
//! (its [`RequestId`]) is derived from the request alone:
//!
//! ```text
//!  8 bytes          7 bytes                        1 byte
//!  digest of key    digest of path and document    which of the request's commands
//! ```
//!
//! The API looks for it in the state before it decides anything. The same key with another digest
//! of the request is an error of the client.

use std::ops::RangeInclusive;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use godwit_control_plane::state::State;
use godwit_proto::api::IDEMPOTENCY_KEY;
use godwit_proto::cluster::Applied;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::RequestId;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::access::Access;
use super::connection::Connection;
use super::error::ApiError;

/// The longest idempotency key, in bytes.
pub(super) const MAX_KEY_BYTES: usize = 255;

/// The caller of a change.
#[derive(Clone, Debug)]
pub(super) struct Requester {
    /// The caller's name.
    name: String,
    /// Method, path and query.
    target: String,
    key: Option<u64>,
}

impl<S: Sync> FromRequestParts<S> for Requester {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let Ok(connection) = Connection::from_request_parts(parts, state).await;
        let access = connection.access.as_deref();
        let key = match parts.headers.get(IDEMPOTENCY_KEY) {
            None => None,
            Some(value) => match value.as_bytes() {
                key if (1..=MAX_KEY_BYTES).contains(&key.len()) && value.to_str().is_ok() => {
                    // No caller can replay the request of another identity, or use up its keys.
                    let principal = access.map(Access::principal).unwrap_or_default();
                    Some(xxh3_64(&[principal.as_slice(), key].concat()))
                }
                _ => {
                    return Err(ApiError::invalid(format!(
                        "{IDEMPOTENCY_KEY} must be 1 to {MAX_KEY_BYTES} printable characters"
                    )));
                }
            },
        };
        Ok(Self {
            name: connection.caller.name.clone(),
            target: match access.and_then(|access| access.project.as_ref()) {
                Some(project) => format!("{} {} in {project}", parts.method, parts.uri),
                None => format!("{} {}", parts.method, parts.uri),
            },
            key,
        })
    }
}

impl Requester {
    /// A request whose commands can be repeated, for a route that takes no key.
    pub(super) fn without_key(self) -> ChangeRequest {
        ChangeRequest {
            actor: self.name,
            key: None,
        }
    }

    /// The request to change `document`.
    pub(super) fn request<T: Serialize>(&self, document: &T) -> ChangeRequest {
        let key = self.key.map(|key| {
            let mut text = self.target.clone().into_bytes();
            text.push(0);
            serde_json::to_writer(&mut text, document).expect("keys of these documents are text");
            Key {
                key,
                digest: xxh3_64(&text),
            }
        });
        ChangeRequest {
            actor: self.name.clone(),
            key,
        }
    }
}

/// A request for a change.
#[derive(Clone, Debug)]
pub(super) struct ChangeRequest {
    /// The caller's name.
    pub(super) actor: String,
    key: Option<Key>,
}

#[derive(Clone, Copy, Debug)]
struct Key {
    key: u64,
    digest: u64,
}

impl ChangeRequest {
    /// The key of the request's command number `step`.
    pub(super) fn id(&self, step: u8) -> Option<RequestId> {
        self.key.map(|key| key.id(step))
    }

    /// The result of command number `step`, if the same request was carried out before.
    ///
    /// # Errors
    /// The key was used for another request.
    pub(super) fn done(&self, step: u8, state: &State) -> Result<Option<Applied>, CodedError> {
        let Some(key) = self.key else {
            return Ok(None);
        };
        let wanted = key.id(step);
        let mut applied = None;
        for done in state.requests_done(key.range()) {
            if done.id.as_bytes()[..15] != wanted.as_bytes()[..15] {
                return Err(CodedError::new(
                    ErrorCode::KeyReused,
                    "the idempotency key was already used for a different request",
                )
                .with_fix("use a new key for each request"));
            }
            if done.id == wanted {
                applied = Some(done.applied);
            }
        }
        Ok(applied)
    }
}

impl Key {
    fn id(self, step: u8) -> RequestId {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.key.to_be_bytes());
        bytes[8..].copy_from_slice(&self.digest.to_be_bytes());
        bytes[15] = step;
        RequestId::from_bytes(bytes)
    }

    /// The keys of all requests with this idempotency key.
    fn range(self) -> RangeInclusive<RequestId> {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.key.to_be_bytes());
        let first = RequestId::from_bytes(bytes);
        bytes[8..].fill(0xff);
        first..=RequestId::from_bytes(bytes)
    }
}
