//! WebSockets of the page (RFC 6455).

use std::sync::Once;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use data_encoding::BASE64;
use futures_util::SinkExt;
use godwit_api::{ApiError, Connection};
use godwit_proto::api::Failure;
use godwit_proto::codes::{CodedError, ErrorCode};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde_json::{Value, json};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::auth::PROTOCOL;
use crate::keepalive::Keepalive;

/// Section 1.3 of the RFC: proves that the server understands the protocol.
const ACCEPTS: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// The longest message of the page, in bytes: text that was pasted into a console.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// Proxies close idle connections: nginx after 60 s, and some load balancers after 30 s.
const PING_INTERVAL: Duration = Duration::from_secs(20);

/// The server's end of a WebSocket.
pub(crate) type WebSocket = Keepalive<TokioIo<Upgraded>>;

/// Answers that the connection is a WebSocket from here on, and runs `carry` with it until that ends or the server stops.
pub(crate) fn upgrade<F: Future<Output = Result<(), Error>> + Send>(
    mut request: Request,
    mut connection: Connection,
    carry: impl FnOnce(WebSocket) -> F + Send + 'static,
) -> Result<Response, ApiError> {
    let key = request.headers().get(header::SEC_WEBSOCKET_KEY).cloned();
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    if key.is_some() && upgrade.is_none() {
        // The page cannot read the response to a failed handshake.
        static WARNED: Once = Once::new();
        WARNED.call_once(|| tracing::warn!(
            "a proxy blocks the dashboard's WebSockets; for nginx, add `proxy_http_version 1.1; \
             proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;`"
));
    }
    let (Some(key), Some(upgrade)) = (key, upgrade) else {
        let text = "this path requires a WebSocket connection";
        let error = CodedError::new(ErrorCode::RequestInvalid, text);
        return Err(ApiError::with_status(StatusCode::UPGRADE_REQUIRED, error));
    };
    let proof = digest(
        &SHA1_FOR_LEGACY_USE_ONLY,
        &[key.as_bytes(), ACCEPTS.as_bytes()].concat(),
    );
    let proof = HeaderValue::from_str(&BASE64.encode(proof.as_ref()));
    tokio::spawn(async move {
        let Ok(upgraded) = upgrade.await else {
            return;
        };
        let config = WebSocketConfig::default()
            .max_message_size(Some(MAX_MESSAGE_BYTES))
            .max_frame_size(Some(MAX_MESSAGE_BYTES));
        let upgraded = TokioIo::new(upgraded);
        let socket = WebSocketStream::from_raw_socket(upgraded, Role::Server, Some(config)).await;
        tokio::select! {
            // The page has gone, or sees that the socket was closed. Either way it knows.
            _ = carry(Keepalive::new(socket, PING_INTERVAL)) => {}
            () = connection.stopped() => {}
        }
    });
    let headers = [
        (header::CONNECTION, HeaderValue::from_static("upgrade")),
        (header::UPGRADE, HeaderValue::from_static("websocket")),
        (
            header::SEC_WEBSOCKET_ACCEPT,
            proof.expect("base64 is ASCII"),
        ),
        (
            header::SEC_WEBSOCKET_PROTOCOL,
            HeaderValue::from_static(PROTOCOL),
        ),
    ];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// Sends a document.
pub(crate) async fn send(socket: &mut WebSocket, document: &Value) -> Result<(), Error> {
    socket.send(Message::text(document.to_string())).await
}

/// Sends what went wrong, and closes the socket: a page cannot see how the request for a WebSocket was answered.
pub(crate) async fn fail(
    mut socket: WebSocket,
    status: StatusCode,
    failure: &Failure,
) -> Result<(), Error> {
    let line = json!({"type": "failure", "status": status.as_u16(), "failure": failure});
    send(&mut socket, &line).await?;
    socket.close().await
}
