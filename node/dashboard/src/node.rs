//! The way to a node's API, and requests of the page that take it unchanged.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State as Of};
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use godwit_api::{ApiError, BoxFuture, Stream};
use godwit_proto::api::{IDEMPOTENCY_KEY, MAX_BODY_BYTES, REVISION, STALE};
use godwit_proto::codes::{CodedError, ErrorCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;

use crate::admission::Admitted;
use crate::server::App;

/// Makes connections to a node's API.
pub type Connect =
    Box<dyn Fn() -> BoxFuture<'static, Result<Box<dyn Stream>, CodedError>> + Send + Sync>;

/// Limit for the beginning of an answer to a read, longer than the node's own limit for a request. A change may have to
/// copy an image first; it is given up when the browser does that.
const ANSWER_TIME: Duration = Duration::from_secs(60);
/// The most connections that are kept for further requests.
const MAX_KEPT: usize = 8;
/// What the node needs to know of a request, beside its path and body.
const REQUEST_HEADERS: [&str; 2] = ["content-type", IDEMPOTENCY_KEY];
/// What the page may want to know of an answer. Others concern the connection to the node.
const ANSWER_HEADERS: [&str; 5] = ["content-type", "date", "retry-after", REVISION, STALE];

/// The API of a node.
pub(crate) struct Node {
    connect: Connect,
    kept: Mutex<Vec<SendRequest<Full<Bytes>>>>,
}

impl Node {
    pub(crate) fn new(connect: Connect) -> Self {
        Self {
            connect,
            kept: Mutex::default(),
        }
    }

    /// Sends a request, and returns the answer once that has begun.
    pub(crate) async fn ask(
        &self,
        method: &Method,
        uri: &Uri,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response<Incoming>, CodedError> {
        let mut request = hyper::Request::new(Full::new(body));
        *request.method_mut() = method.clone();
        *request.uri_mut() = uri.clone();
        *request.headers_mut() = headers;
        let host = header::HeaderValue::from_static("godwit");
        request.headers_mut().insert(header::HOST, host);

        // The node closes a kept connection when it likes. A request that meets with that is sent again, if it can be.
        let is_repeatable =
            *method == Method::GET || request.headers().contains_key(IDEMPOTENCY_KEY);
        if let Some(mut kept) = is_repeatable.then(|| self.take_kept()).flatten()
            && let Ok(answer) = kept.send_request(request.clone()).await
        {
            self.keep(kept);
            return Ok(answer);
        }
        let mut sender = self.connect().await?;
        let answer = sender
            .send_request(request)
            .await
            .map_err(|error| broke(&error))?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            self.keep(sender);
        }
        Ok(answer)
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, CodedError> {
        let stream = TokioIo::new((self.connect)().await?);
        let (mut sender, driver) = handshake(stream).await.map_err(|error| broke(&error))?;
        // If the connection fails, so does the request.
        tokio::spawn(driver.with_upgrades());
        sender.ready().await.map_err(|error| broke(&error))?;
        Ok(sender)
    }

    /// A connection whose last answer has been read.
    fn take_kept(&self) -> Option<SendRequest<Full<Bytes>>> {
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        kept.retain(|sender| !sender.is_closed());
        let ready = kept.iter().position(SendRequest::is_ready)?;
        Some(kept.swap_remove(ready))
    }

    fn keep(&self, sender: SendRequest<Full<Bytes>>) {
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        if kept.len() < MAX_KEPT {
            kept.push(sender);
        }
    }
}

fn broke(error: &hyper::Error) -> CodedError {
    let mut coded = CodedError::new(ErrorCode::NoDaemon, "lost the connection to the node");
    let causes = CodedError::from_error(ErrorCode::NoDaemon, error);
    coded.causes.push(causes.message);
    coded.causes.extend(causes.causes);
    coded.with_fix("check that the node's daemon is running and accepts this client")
}

/// Passes a request of the page to the node, and the answer back as it comes.
pub(crate) async fn pass_on(
    Of(app): Of<App>,
    _: Admitted,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let body = Limited::new(body, MAX_BODY_BYTES).collect().await;
    let body = body.map_err(|_| {
        let text = format!("the request body exceeds {} KiB", MAX_BODY_BYTES >> 10);
        let error = CodedError::new(ErrorCode::RequestInvalid, text);
        ApiError::with_status(StatusCode::PAYLOAD_TOO_LARGE, error)
    })?;
    let headers = only(&parts.headers, &REQUEST_HEADERS);
    let asked = app
        .node
        .ask(&parts.method, &parts.uri, headers, body.to_bytes());
    let answer = match parts.method {
        Method::GET => timeout(ANSWER_TIME, asked).await.unwrap_or_else(|_| {
            let error =
                CodedError::new(ErrorCode::Busy, "timed out waiting for the node to respond");
            Err(error.with_fix("check the network between this machine and the node"))
        }),
        _ => asked.await,
    };
    let (parts, body) = answer?.into_parts();
    let headers = only(&parts.headers, &ANSWER_HEADERS);
    Ok((parts.status, headers, Body::new(body)).into_response())
}

fn only(headers: &HeaderMap, names: &[&'static str]) -> HeaderMap {
    let found = names.iter().filter_map(|&name| {
        let value = headers.get(name)?.clone();
        Some((header::HeaderName::from_static(name), value))
    });
    found.collect()
}
