//! Watches of the API, for the page. Each message has one or more whole lines.

use axum::extract::Request;
use axum::http::uri::PathAndQuery;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use futures_util::{SinkExt, StreamExt};
use godwit_api::{ApiError, Connection};
use godwit_client::PATH_PREFIX;
use godwit_proto::api::Failure;
use http_body_util::BodyExt;
use hyper::body::{Bytes, Incoming};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::auth::Authenticated;
use crate::websocket::{WebSocket, fail, upgrade};

/// Where the path of the API begins.
const PREFIX: &str = "/ui/stream";
/// The longest line of a watch, in bytes.
const MAX_LINE_BYTES: usize = 1 << 20;

/// `GET /ui/stream/v1/...`: the endless answer to `GET /v1/...`.
pub(crate) async fn follow(
    Authenticated { client, .. }: Authenticated,
    connection: Connection,
    request: Request,
) -> Result<Response, ApiError> {
    let target = request
        .uri()
        .path_and_query()
        .map_or("", PathAndQuery::as_str);
    let target = target.strip_prefix(PREFIX).unwrap_or_default();
    let target = target
        .starts_with(PATH_PREFIX)
        .then(|| target.parse::<Uri>().ok());
    let Some(target) = target.flatten() else {
        return Err(ApiError::invalid("only API paths can be streamed"));
    };
    upgrade(request, connection, async move |socket| {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = target;
        let error = match client.forward(request).await {
            Ok(response) if response.status().is_success() => {
                return carry(socket, response.into_body()).await;
            }
            Ok(response) => godwit_client::Error::from_response(response).await,
            Err(error) => error,
        };
        report(socket, &error).await
    })
}

/// Sends the page the reason why a stream cannot be opened.
pub(crate) async fn report(socket: WebSocket, error: &godwit_client::Error) -> Result<(), Error> {
    let status = error.status().unwrap_or(StatusCode::SERVICE_UNAVAILABLE);
    fail(socket, status, &Failure::from(&**error)).await
}

/// Copies lines until the answer or the page ends.
async fn carry(socket: WebSocket, mut lines: Incoming) -> Result<(), Error> {
    let (mut page, mut from_page) = socket.split();
    let mut rest = Vec::new();
    loop {
        let part = tokio::select! {
            part = lines.frame() => part,
            // The page has nothing to say here: it only closes.
            message = from_page.next() => match message {
                Some(Ok(_)) => continue,
                _ => return Ok(()),
            },
        };
        let Some(Ok(part)) = part else {
            return page.close().await;
        };
        rest.extend_from_slice(&part.into_data().unwrap_or_default());
        if let Some(end) = rest.iter().rposition(|byte| *byte == b'\n') {
            let after = rest.split_off(end + 1);
            let whole = std::mem::replace(&mut rest, after);
            page.send(Message::text(String::from_utf8_lossy(&whole).into_owned()))
                .await?;
        }
        if rest.len() > MAX_LINE_BYTES {
            return page.close().await;
        }
    }
}
