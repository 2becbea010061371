//! Watches of the API, for the page. Each message has one or more whole lines.

use axum::extract::{Request, State as Of};
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::Response;
use futures_util::{SinkExt, StreamExt};
use godwit_api::{ApiError, Connection};
use godwit_proto::api::Failure;
use godwit_proto::codes::{CodedError, ErrorCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::{Bytes, Incoming};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::admission::Admitted;
use crate::server::App;
use crate::websocket::{WebSocket, fail, upgrade};

/// Where the path of the API begins.
const PREFIX: &str = "/ui/stream";
/// The longest line of a watch, in bytes.
const MAX_LINE_BYTES: usize = 1 << 20;
/// The longest failure, in bytes.
const MAX_FAILURE_BYTES: usize = 1 << 20;

/// `GET /ui/stream/v1/...`: the endless answer to `GET /v1/...`.
pub(crate) async fn follow(
    Of(app): Of<App>,
    _: Admitted,
    connection: Connection,
    request: Request,
) -> Result<Response, ApiError> {
    let target = request
        .uri()
        .path_and_query()
        .map_or("", PathAndQuery::as_str);
    let target = target.strip_prefix(PREFIX).unwrap_or_default();
    let target = target
        .starts_with("/v1/")
        .then(|| target.parse::<Uri>().ok());
    let Some(target) = target.flatten() else {
        return Err(ApiError::invalid("only API paths can be streamed"));
    };
    upgrade(request, connection, async move |socket| {
        let asked = app
            .node
            .ask(&Method::GET, &target, HeaderMap::new(), Bytes::new());
        match asked.await {
            Ok(answer) if answer.status().is_success() => carry(socket, answer.into_body()).await,
            Ok(answer) => {
                let status = answer.status();
                fail(socket, status, &failure(answer).await).await
            }
            Err(error) => fail(socket, StatusCode::SERVICE_UNAVAILABLE, &(&error).into()).await,
        }
    })
}

/// The reason that a node gave for not answering as asked.
pub(crate) async fn failure(answer: Response<Incoming>) -> Failure {
    let status = answer.status();
    let body = Limited::new(answer.into_body(), MAX_FAILURE_BYTES)
        .collect()
        .await;
    let body = body
        .map(http_body_util::Collected::to_bytes)
        .unwrap_or_default();
    serde_json::from_slice(&body).unwrap_or_else(|_| {
        let text = format!("the node responded with status {status} and no error message");
        (&CodedError::new(ErrorCode::PeerProtocol, text)).into()
    })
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
