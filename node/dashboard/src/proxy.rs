//! Forwards the page's API requests to a node unchanged.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use godwit_api::ApiError;
use godwit_proto::api::{IDEMPOTENCY_KEY, MAX_BODY_BYTES, REVISION, STALE};
use godwit_proto::codes::{CodedError, ErrorCode};
use hyper::body::Bytes;
use tokio::time::timeout;

use crate::auth::Authenticated;
use crate::https::is_rejection;

/// How long a read may take to start responding; longer than the node's own limit. A write may have to copy an image first,
/// so it runs until the browser gives up.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// What the node needs to know about a request, besides its path and body. The credential and the project are those of the
/// CLI or of the session, so the browser's `authorization` and `godwit-project` must never be listed.
const REQUEST_HEADERS: [&str; 2] = ["content-type", IDEMPOTENCY_KEY];
/// What the page may need to know about a response. Other headers concern the connection to the node.
const RESPONSE_HEADERS: [&str; 5] = ["content-type", "date", "retry-after", REVISION, STALE];

/// Forwards a request, and streams the response back.
pub(crate) async fn forward(
    Authenticated { client, visit }: Authenticated,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let mut request = Request::new(read_body(body).await?);
    *request.method_mut() = parts.method.clone();
    *request.uri_mut() = parts.uri;
    *request.headers_mut() = only(&parts.headers, &REQUEST_HEADERS);
    let client = client.allowing_open(false);
    let forwarded = async { client.forward(request).await.map_err(CodedError::from) };
    let response = match parts.method {
        Method::GET => timeout(READ_TIMEOUT, forwarded).await.unwrap_or_else(|_| {
            let error =
                CodedError::new(ErrorCode::Busy, "timed out waiting for the node to respond");
            Err(error.with_fix("check the network between this machine and the node"))
        }),
        _ => forwarded.await,
    };
    let (parts, body) = response?.into_parts();
    if let Some(visit) = visit.filter(|_| is_rejection(parts.status)) {
        visit.check().await?;
    }
    let headers = only(&parts.headers, &RESPONSE_HEADERS);
    Ok((parts.status, headers, Body::new(body)).into_response())
}

/// Reads the body of a request, within limits on its size and time.
pub(crate) async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    let failed = |status, text: String| {
        ApiError::with_status(status, CodedError::new(ErrorCode::RequestInvalid, text))
    };
    match timeout(BODY_TIMEOUT, to_bytes(body, MAX_BODY_BYTES)).await {
        Ok(Ok(body)) => Ok(body),
        Ok(Err(_)) => {
            let text = format!("the request body exceeds {} KiB", MAX_BODY_BYTES >> 10);
            Err(failed(StatusCode::PAYLOAD_TOO_LARGE, text))
        }
        Err(_) => Err(failed(
            StatusCode::REQUEST_TIMEOUT,
            "timed out waiting for the request body".into(),
        )),
    }
}

fn only(headers: &HeaderMap, names: &[&'static str]) -> HeaderMap {
    let found = names.iter().filter_map(|&name| {
        let value = headers.get(name)?.clone();
        Some((header::HeaderName::from_static(name), value))
    });
    found.collect()
}
