//! What a request takes, from the arguments of its route's function.

use axum::body::Body;
use axum::http::HeaderMap;
use godwit_proto::api::IDEMPOTENCY_KEY;
use godwit_proto::codes::ErrorCode;
use schemars::JsonSchema;
use serde_json::{Value, json};

use super::super::connection::Connection;
use super::super::extract::{Json, Name, NoBody, NoQuery, Query};
use super::super::idempotency::{MAX_KEY_BYTES, Requester};
use super::super::object_request::{Action, Update};
use super::super::routes::images::CONTENT;
use super::super::service::Api;
use super::super::time_limit::TimeLimit;
use super::about::Errors;
use super::schemas::Schemas;

/// What a request takes.
#[derive(Default)]
pub(in super::super) struct Request {
    /// Parameters in the query and in headers.
    pub(super) parameters: Vec<Value>,
    /// Its body.
    pub(super) body: Option<Value>,
    /// Mistakes that can be in these parts.
    pub(super) errors: Errors,
}

/// An argument of a route's function.
pub(in super::super) trait Argument {
    /// Adds what the argument takes from a request.
    fn add_to(_: &mut Request, _: &mut Schemas) {}
}

/// A route's function with these arguments.
pub(in super::super) trait Takes<Arguments> {
    /// Adds what all arguments take.
    fn takes(request: &mut Request, schemas: &mut Schemas);
}

macro_rules! takes {
    ($($argument:ident)*) => {
        impl<F, R, $($argument: Argument,)*> Takes<($($argument,)*)> for F
        where
            F: Fn($($argument),*) -> R,
        {
            fn takes(_request: &mut Request, _schemas: &mut Schemas) {
                $($argument::add_to(_request, _schemas);)*
            }
        }
    };
}

takes!();
takes!(A);
takes!(A B);
takes!(A B C);
takes!(A B C D);
takes!(A B C D E);
takes!(A B C D E G);
takes!(A B C D E G H);

impl Argument for Api {}
impl Argument for Connection {}
impl Argument for axum::extract::Request {}
impl Argument for TimeLimit {}
impl Argument for HeaderMap {}

/// The content of a disk image, or of a file.
impl Argument for Body {
    fn add_to(request: &mut Request, _: &mut Schemas) {
        request.body = Some(json!({"required": true, "content": {CONTENT: {}}}));
        for status in [400, 415] {
            request.errors.add(status, ErrorCode::RequestInvalid);
        }
    }
}

impl<T: JsonSchema> Argument for Json<T> {
    fn add_to(request: &mut Request, schemas: &mut Schemas) {
        let schema = schemas.of_request::<T>();
        request.body = Some(json!({
            // An absent body is an empty document.
            "required": schemas.has_required::<T>(),
            "content": {"application/json": {"schema": schema}},
        }));
        for status in [400, 413, 415] {
            request.errors.add(status, ErrorCode::RequestInvalid);
        }
    }
}

impl Argument for NoBody {
    fn add_to(request: &mut Request, _: &mut Schemas) {
        for status in [400, 413] {
            request.errors.add(status, ErrorCode::RequestInvalid);
        }
    }
}

impl<T: JsonSchema> Argument for Query<T> {
    fn add_to(request: &mut Request, schemas: &mut Schemas) {
        request.parameters.extend(schemas.of_query::<T>());
        request.errors.add(400, ErrorCode::RequestInvalid);
    }
}

impl Argument for NoQuery {
    fn add_to(request: &mut Request, _: &mut Schemas) {
        request.errors.add(400, ErrorCode::RequestInvalid);
    }
}

/// Its place is in the path.
impl Argument for Name {
    fn add_to(request: &mut Request, _: &mut Schemas) {
        request.errors.add(400, ErrorCode::RequestInvalid);
        request.errors.add(404, ErrorCode::NotFound);
    }
}

impl Argument for Action {
    fn add_to(request: &mut Request, schemas: &mut Schemas) {
        <fn(Name, Requester, NoQuery, NoBody)>::takes(request, schemas);
    }
}

impl<T: JsonSchema> Argument for Update<T> {
    fn add_to(request: &mut Request, schemas: &mut Schemas) {
        <fn(Name, Requester, NoQuery, Json<T>)>::takes(request, schemas);
    }
}

impl Argument for Requester {
    fn add_to(request: &mut Request, _: &mut Schemas) {
        request.parameters.push(json!({
            "name": IDEMPOTENCY_KEY,
            "in": "header",
            "description": "Requests with the same key, path and body are executed once and get the same response.",
            "schema": {"type": "string", "minLength": 1, "maxLength": MAX_KEY_BYTES},
        }));
        request.errors.add(400, ErrorCode::RequestInvalid);
        request.errors.add(422, ErrorCode::KeyReused);
    }
}
