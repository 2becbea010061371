//! A VM's screen, for the page: the bytes of its RFB stream in binary messages, unchanged in both directions.

use axum::extract::{Path, Request};
use axum::response::Response;
use futures_util::{SinkExt, StreamExt};
use godwit_api::{ApiError, Connection};
use godwit_client::{Channel, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt, split};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::auth::Authenticated;
use crate::console::check_name;
use crate::stream::report;
use crate::websocket::{WebSocket, upgrade};

/// The longest message to the page.
const MAX_PART_BYTES: usize = 64 << 10;

/// `GET /ui/screen/{guest}`, by name or ID.
pub(crate) async fn attach(
    Authenticated { client, .. }: Authenticated,
    Path(guest): Path<String>,
    connection: Connection,
    request: Request,
) -> Result<Response, ApiError> {
    check_name(&guest)?;
    upgrade(request, connection, async move |socket| {
        match client.connect(&guest, Channel::Screen).await {
            Ok(screen) => carry(socket, screen).await,
            Err(error) => report(socket, &error).await,
        }
    })
}

/// Runs until either side closes. The directions are independent, because the VM process reads no input while it writes a picture.
async fn carry(socket: WebSocket, screen: Box<dyn Stream>) -> Result<(), Error> {
    let (mut to_page, mut from_page) = socket.split();
    let (mut from_guest, mut to_guest) = split(screen);
    let output = async {
        let mut part = vec![0; MAX_PART_BYTES];
        while let Ok(length @ 1..) = from_guest.read(&mut part).await {
            let message = Message::binary(part[..length].to_vec());
            to_page.send(message).await?;
        }
        to_page.close().await
    };
    let input = async {
        while let Some(message) = from_page.next().await {
            if let Message::Binary(bytes) = message? {
                to_guest.write_all(&bytes).await?;
                to_guest.flush().await?;
            }
        }
        Ok(())
    };
    tokio::select! {
        result = output => result,
        result = input => result,
    }
}
