//! A blocking client of a node's API that never retries, and says whether a failed request may have taken effect.

use std::io::Read;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::unix_path;
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde_json::Value;

/// Longer than the 3 s that a node waits for a quorum.
const TIMEOUT: Duration = Duration::from_secs(6);

/// Why a request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ApiError {
    /// The request was not sent.
    #[error("cannot reach the daemon: {0}")]
    NotSent(String),
    /// The request may or may not have taken effect.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// The request had no effect.
    #[error("{message}")]
    Rejected {
        /// The API's error code.
        code: ErrorCode,
        /// The API's message.
        message: String,
    },
}

impl ApiError {
    /// Whether the request was rejected with this code.
    #[must_use]
    pub fn is(&self, wanted: ErrorCode) -> bool {
        matches!(self, Self::Rejected { code, .. } if *code == wanted)
    }
}

impl From<ApiError> for CodedError {
    fn from(error: ApiError) -> Self {
        let code = match &error {
            ApiError::NotSent(_) => ErrorCode::NoDaemon,
            ApiError::Unknown(_) => ErrorCode::NoQuorum,
            ApiError::Rejected { code, .. } => *code,
        };
        Self::new(code, error.to_string())
    }
}

/// The API of one node. Each request uses a new connection.
#[derive(Clone, Debug)]
pub struct Api(PathBuf);

impl Api {
    /// A client of the daemon that listens on `socket`.
    #[must_use]
    pub fn new(socket: &Path) -> Self {
        Self(socket.into())
    }

    /// Reads a document.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn get(&self, path: &str) -> Result<Value, ApiError> {
        self.send("GET", path, &Value::Null)
    }

    /// Reads all items of a collection, such as `/v1/guests`.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn list(&self, path: &str) -> Result<Vec<Value>, ApiError> {
        let (mut items, mut after) = (Vec::new(), String::new());
        loop {
            let page = self.get(&format!("{path}?limit=1000{after}"))?;
            items.extend(page["items"].as_array().into_iter().flatten().cloned());
            match page["next"].as_str() {
                Some(next) => after = format!("&after={next}"),
                None => return Ok(items),
            }
        }
    }

    /// Sends a `POST` request.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn post(&self, path: &str, body: &Value) -> Result<Value, ApiError> {
        self.send("POST", path, body)
    }

    /// Sends a request; a `body` of null is left out.
    ///
    /// # Errors
    /// The request failed, or its outcome is unknown.
    pub fn send(&self, method: &str, path: &str, body: &Value) -> Result<Value, ApiError> {
        let body = match body {
            Value::Null => String::new(),
            body => body.to_string(),
        };
        let request = Request::builder().method(method).uri(path);
        let request = request.header(header::CONTENT_TYPE, "application/json");
        self.exchange(request, body, document)
    }

    /// Connects to the serial console of a VM. Reads time out after `timeout`.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn console(&self, vm: &str, timeout: Duration) -> Result<impl Read + use<>, ApiError> {
        let request = Request::get(format!("/v1/guests/{vm}/console"))
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, "godwit-console");
        self.exchange(request, String::new(), async |response| {
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                document(response).await?;
                return Err(unknown("the daemon did not open the console"));
            }
            let upgraded = hyper::upgrade::on(response).await.map_err(unknown)?;
            let parts = upgraded.downcast::<TokioIo<tokio::net::UnixStream>>();
            let parts = parts.map_err(|_| unknown("the console is not a Unix socket"))?;
            let stream: UnixStream = parts.io.into_inner().into_std().map_err(unknown)?;
            stream.set_nonblocking(false).map_err(unknown)?;
            stream.set_read_timeout(Some(timeout)).map_err(unknown)?;
            Ok(std::io::Cursor::new(parts.read_buf).chain(stream))
        })
    }

    fn exchange<T>(
        &self,
        request: hyper::http::request::Builder,
        body: String,
        read: impl AsyncFnOnce(Response<Incoming>) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let request = request.header(header::HOST, "godwit");
        let request = request.body(Full::new(Bytes::from(body)));
        let request = request.map_err(not_sent)?;
        let stream = unix_path::connect_at_once(&self.0).map_err(not_sent)?;
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().map_err(not_sent)?;
        let exchange = async {
            let stream = tokio::net::UnixStream::from_std(stream).map_err(not_sent)?;
            let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
            let (mut sender, connection) = handshake.await.map_err(not_sent)?;
            tokio::spawn(connection.with_upgrades());
            read(sender.send_request(request).await.map_err(unknown)?).await
        };
        let result = runtime.block_on(async { tokio::time::timeout(TIMEOUT, exchange).await });
        result.map_err(|_| unknown("the daemon did not respond in time"))?
    }
}

async fn document(response: Response<Incoming>) -> Result<Value, ApiError> {
    let status = response.status();
    let body = response.into_body().collect().await.map_err(unknown)?;
    let document: Value = serde_json::from_slice(&body.to_bytes()).map_err(unknown)?;
    if status.is_success() {
        return Ok(document);
    }
    let message = document["message"].as_str().unwrap_or_default().to_owned();
    if status.is_server_error() {
        return Err(ApiError::Unknown(message));
    }
    let number = document["code"].as_u64().and_then(|n| n.try_into().ok());
    let code = number.and_then(ErrorCode::from_number);
    let code = code.unwrap_or(ErrorCode::Other);
    Err(ApiError::Rejected { code, message })
}

fn not_sent(error: impl std::fmt::Display) -> ApiError {
    ApiError::NotSent(error.to_string())
}

fn unknown(error: impl std::fmt::Display) -> ApiError {
    ApiError::Unknown(error.to_string())
}
