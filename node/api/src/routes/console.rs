//! A guest's console, and its TCP ports. The HTTP connection is upgraded to a stream of bytes.

use std::num::NonZeroU16;

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use godwit_proto::api::CONSOLE_PROTOCOL;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::ConsoleKind;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::io::copy_bidirectional;

use super::super::cluster::Stream;
use super::super::connection::Connection;
use super::super::error::ApiError;
use super::super::extract::{Name, Query};
use super::super::find;
use super::super::service::Api;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in super::super) struct ConsoleQuery {
    /// The console to connect to.
    #[serde(default)]
    which: Which,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[schemars(inline)]
enum Which {
    /// The serial port.
    #[default]
    Serial,
    /// The virtio console.
    Virtio,
    /// The display and keyboard, over the VNC protocol (RFB, RFC 6143). Available only for VMs with firmware.
    Screen,
}

pub(in super::super) async fn connect(
    api: Api,
    connection: Connection,
    Name(name): Name,
    Query(query): Query<ConsoleQuery>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let upgrade = upgrade(&mut request)?;
    connection.stream()?;
    let which = match query.which {
        Which::Serial => ConsoleKind::Serial,
        Which::Virtio => ConsoleKind::Virtio,
        Which::Screen => ConsoleKind::Screen,
    };
    api.refresh(false).await?;
    let guest = api.look(|state| find::guest(state, &name).map(|guest| guest.id))?;
    let console = api.cluster.console(guest, which).await?;
    Ok(switch(upgrade, console, connection))
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in super::super) struct PortQuery {
    /// The TCP port.
    port: NonZeroU16,
}

/// Connects to a TCP port of a guest.
pub(in super::super) async fn forward(
    api: Api,
    connection: Connection,
    Name(name): Name,
    Query(query): Query<PortQuery>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let upgrade = upgrade(&mut request)?;
    connection.stream()?;
    api.refresh(false).await?;
    let guest = api.look(|state| find::guest(state, &name).map(|guest| guest.id))?;
    let stream = api.cluster.connect(guest, query.port.get()).await?;
    Ok(switch(upgrade, stream, connection))
}

/// The upgrade that the client asks for.
pub(super) fn upgrade(request: &mut Request) -> Result<OnUpgrade, ApiError> {
    let wanted = request.headers().get(header::UPGRADE);
    if wanted.is_none_or(|protocol| protocol != CONSOLE_PROTOCOL) {
        let message = format!(
            "a console request requires the headers Connection: Upgrade and Upgrade: {CONSOLE_PROTOCOL}"
        );
        let error = CodedError::new(ErrorCode::RequestInvalid, message);
        return Err(ApiError::with_status(StatusCode::UPGRADE_REQUIRED, error));
    }
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    upgrade.ok_or_else(|| ApiError::invalid("the connection cannot be upgraded to a stream"))
}

/// Answers that the connection is a stream from here on.
pub(super) fn switch(
    upgrade: OnUpgrade,
    stream: Box<dyn Stream>,
    connection: Connection,
) -> Response {
    tokio::spawn(carry(upgrade, stream, connection));
    let headers = [
        (header::CONNECTION, HeaderValue::from_static("upgrade")),
        (header::UPGRADE, HeaderValue::from_static(CONSOLE_PROTOCOL)),
    ];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// Copies bytes both ways until one side ends or the server stops. Until then the connection counts
/// against the limit.
async fn carry(upgrade: OnUpgrade, mut console: Box<dyn Stream>, mut connection: Connection) {
    let Ok(upgraded) = upgrade.await else {
        return;
    };
    let mut upgraded = TokioIo::new(upgraded);
    tokio::select! {
        // Whichever end failed, no response can be sent any more.
        _ = copy_bidirectional(&mut upgraded, &mut console) => {}
        () = connection.stopped() => {}
    }
}
