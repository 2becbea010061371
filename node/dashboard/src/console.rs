//! A guest's console, for the page: rows that change one way, what is typed the other way.

use axum::extract::{Path, Request};
use axum::response::Response;
use futures_util::{SinkExt, StreamExt};
use godwit_api::{ApiError, Connection};
use godwit_client::{Channel, Stream};
use godwit_proto::cluster::project_name;
use tokio::io::{AsyncReadExt, AsyncWriteExt, split};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::auth::Authenticated;
use crate::stream::report;
use crate::terminal::Screen;
use crate::websocket::{WebSocket, send, upgrade};

/// The most input that waits for a guest, in bytes.
const MAX_TYPED_BYTES: usize = 2 << 20;

/// `GET /ui/console/{guest}`, by name or id.
pub(crate) async fn attach(
    Authenticated { client, .. }: Authenticated,
    Path(guest): Path<String>,
    connection: Connection,
    request: Request,
) -> Result<Response, ApiError> {
    check_name(&guest)?;
    upgrade(request, connection, async move |socket| {
        match client.connect(&guest, Channel::Serial).await {
            Ok(console) => carry(socket, console).await,
            Err(error) => report(socket, &error).await,
        }
    })
}

/// Checks that a name (with or without a project) or an ID from the page cannot change the path of the API request.
pub(crate) fn check_name(guest: &str) -> Result<(), ApiError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    let (project, local) = project_name::split(guest);
    match project.bytes().chain(local.bytes()).all(is_allowed) {
        true => Ok(()),
        false => Err(ApiError::invalid("invalid VM name")),
    }
}

/// Runs until the console or the page ends.
async fn carry(mut socket: WebSocket, console: Box<dyn Stream>) -> Result<(), Error> {
    let (mut from_guest, mut to_guest) = split(console);
    let mut screen = Screen::new();
    send(&mut socket, &Screen::begin()).await?;
    let mut part = vec![0; 16 << 10];
    // A guest may read nothing for a while, and its output has to be shown all the same.
    let mut typed = Vec::new();
    loop {
        tokio::select! {
            read = from_guest.read(&mut part) => {
                let Ok(length @ 1..) = read else {
                    return socket.close().await;
                };
                let update = screen.feed(&part[..length]);
                typed.extend_from_slice(update.answer.as_bytes());
                send(&mut socket, &update.line).await?;
            }
            written = to_guest.write(&typed), if !typed.is_empty() => {
                typed.drain(..written?);
            }
            message = socket.next() => match message {
                Some(Ok(Message::Text(text))) => typed.extend_from_slice(text.as_bytes()),
                Some(Ok(Message::Close(_))) | None => return Ok(()),
                Some(Ok(_)) => {}
                Some(Err(error)) => return Err(error),
            },
        }
        if typed.len() > MAX_TYPED_BYTES {
            return socket.close().await;
        }
    }
}
