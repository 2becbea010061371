//! The two usual forms of a request that changes the object in its path. Neither has a query.

use axum::extract::{FromRequest, Request};
use axum::response::Response;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::extract::{Json, Name, NoBody, NoQuery};
use crate::idempotency::{ChangeRequest, Requester};

/// A request without a body: the name of the object, and the request with its idempotency key.
pub(super) struct Action(pub(super) String, pub(super) ChangeRequest);

/// The same with a document. Every replica keeps its digest, so a route must omit its passwords by using [`Requester`].
pub(super) struct Update<T>(pub(super) String, pub(super) ChangeRequest, pub(super) T);

impl<S: Send + Sync> FromRequest<S> for Action {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let parts = <(Name, Requester, NoQuery, NoBody)>::from_request(request, state);
        let (Name(name), requester, NoQuery, NoBody) = parts.await?;
        Ok(Self(name, requester.request(&())))
    }
}

impl<S: Send + Sync, T: DeserializeOwned + Serialize + Send> FromRequest<S> for Update<T> {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let parts = <(Name, Requester, NoQuery, Json<T>)>::from_request(request, state);
        let (Name(name), requester, NoQuery, Json(document)) = parts.await?;
        Ok(Self(name, requester.request(&document), document))
    }
}
