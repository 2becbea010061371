//! A client of the daemon's API, over its Unix socket or over TLS.
//!
//! The client waits for each response, for a limited time, and keeps one connection. Every change has
//! an idempotency key of its own, so it can be sent again if its response was lost with the
//! connection.

mod endpoint;
mod upgrade;
mod upload;

pub(super) use endpoint::Endpoint;

use std::io;
use std::time::{Duration, Instant};

use godwit_proto::api::{Failure, IDEMPOTENCY_KEY, Page, Written};
use godwit_proto::codes::{CodedError, ErrorCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use godwit_system::random;

/// Limit for a response, longer than the daemon's own limit for a request.
const ANSWER_TIME: Duration = Duration::from_secs(60);
/// How long to repeat a change whose response was lost. A daemon restarts in less time.
const LONGEST_DOUBT: Duration = Duration::from_secs(10);
/// Time between two tries.
const PAUSE: Duration = Duration::from_millis(50);
/// The longest response, in bytes. A list of a thousand guests with every device is shorter.
const MAX_ANSWER_BYTES: usize = 64 << 20;
/// The longest line of a watch, in bytes.
const MAX_LINE_BYTES: usize = 1 << 20;
/// The most pages of a list: 200,000 guests are 200 pages.
const MAX_PAGES: usize = 1000;

/// A client of a daemon.
#[derive(Debug)]
pub(super) struct Client {
    endpoint: Endpoint,
    patience: Duration,
    answer_time: Duration,
    runtime: Runtime,
    connection: Option<SendRequest<Full<Bytes>>>,
}

/// A response.
#[derive(Debug)]
struct Reply {
    status: StatusCode,
    body: Bytes,
}

/// Why there is no response.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("cannot connect to the daemon at {at}")]
    Connect {
        at: String,
        #[source]
        source: io::Error,
    },
    #[error("the daemon at {at} is not running: {}", why.message)]
    NotRunning { at: String, why: Box<CodedError> },
    #[error("cannot use {at}")]
    Refused {
        at: String,
        #[source]
        source: rustls::Error,
    },
    #[error("lost the connection to the daemon")]
    Broke(#[source] hyper::Error),
    #[error("timed out waiting for the daemon")]
    TimedOut,
    #[error("the daemon's response is too long")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("cannot encode the request")]
    Request(#[source] hyper::http::Error),
}

impl SendError {
    fn coded(&self) -> CodedError {
        let code = match self {
            Self::Connect { .. } | Self::NotRunning { .. } | Self::Broke(_) => ErrorCode::NoDaemon,
            Self::Refused { .. } => ErrorCode::CertificateInvalid,
            Self::TimedOut => ErrorCode::Busy,
            Self::Body(_) => ErrorCode::PeerProtocol,
            Self::Request(_) => ErrorCode::Usage,
        };
        let mut error = CodedError::from_error(code, self);
        match self {
            Self::NotRunning { why, .. } => {
                error.causes.clone_from(&why.causes);
                error.fix.clone_from(&why.fix);
                error
            }
            Self::Connect { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
                error.with_fix("run the command as the user that the daemon runs as")
            }
            Self::Refused { source, .. } => error.with_fix(endpoint::fix(source)),
            Self::Connect { at, .. } if at.starts_with("https") => error.with_fix(
                "check that the node is running, serves the API on that address (--listen-api), and is reachable over TCP",
            ),
            Self::Connect { .. } => error
                .with_fix("start `godwit node`, or specify its socket with --socket or GODWIT_SOCKET"),
            Self::Broke(_) => error.with_fix("check that the daemon is running, then try again"),
            Self::TimedOut => error.with_fix("check whether the change was applied, then try again"),
            _ => error,
        }
    }
}

impl Client {
    /// Creates a client that reaches the daemon by `endpoint`. It connects when the first request is
    /// sent.
    pub(super) fn new(endpoint: Endpoint) -> Result<Self, CodedError> {
        let runtime = Builder::new_current_thread().enable_all().build();
        Ok(Self {
            endpoint,
            patience: Duration::ZERO,
            answer_time: ANSWER_TIME,
            runtime: runtime.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?,
            connection: None,
        })
    }

    /// The same client, which repeats a request for up to `patience` while there is no leader or no daemon. A
    /// change is made only once even so.
    pub(super) fn patient(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Waits up to `longest` for each response from now on: the daemon may have to copy an image first.
    pub(super) const fn wait_for_answers(&mut self, longest: Duration) {
        self.answer_time = longest;
    }

    /// Whether the daemon runs on this machine.
    pub(super) const fn is_on_this_machine(&self) -> bool {
        matches!(self.endpoint, Endpoint::Socket(_))
    }

    /// Reads a document.
    pub(super) fn get(&mut self, path: &str) -> Result<Value, CodedError> {
        let reply = self.ask(&Method::GET, path, None)?;
        parse(&reply.body)
    }

    /// Reads a whole list. Returns its last page, with the items of all pages.
    pub(super) fn list(&mut self, path: &str) -> Result<Page<Value>, CodedError> {
        let mut items = Vec::new();
        let mut after = String::new();
        for _ in 0..MAX_PAGES {
            let mark = if path.contains('?') { '&' } else { '?' };
            let part = self.get(&format!("{path}{mark}limit=1000{after}"))?;
            let mut page: Page<Value> = read(part)?;
            items.append(&mut page.items);
            match page.next.take() {
                Some(next) => after = format!("&after={}", segment(&next)),
                None => return Ok(Page { items, ..page }),
            }
        }
        let message = format!("the daemon returned more than {MAX_PAGES} pages for {path}");
        Err(CodedError::new(ErrorCode::PeerProtocol, message))
    }

    /// Sends a change.
    pub(super) fn change<T: Serialize>(
        &mut self,
        method: &Method,
        path: &str,
        document: Option<&T>,
    ) -> Result<Value, CodedError> {
        let body = document.map(|document| {
            let text = serde_json::to_vec(document);
            Bytes::from(text.expect("keys of these documents are text"))
        });
        let reply = self.ask(method, path, body.as_ref())?;
        parse(&reply.body)
    }

    /// As [`Client::change`]. The result has the object as it is after the change, if the daemon
    /// knows it.
    pub(super) fn write<T: Serialize>(
        &mut self,
        method: &Method,
        path: &str,
        document: Option<&T>,
    ) -> Result<Written<Value>, CodedError> {
        read(self.change(method, path, document)?)
    }

    /// Passes each line of an endless response to `line`, until `line` fails.
    pub(super) fn watch(
        &mut self,
        path: &str,
        mut line: impl FnMut(&[u8]) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let request = request(&Method::GET, path, None, None);
        let request = request.map_err(|error| error.coded())?;
        let (endpoint, connection) = (&self.endpoint, &mut self.connection);
        self.runtime.block_on(async {
            let sent = timeout(ANSWER_TIME, send(endpoint, connection, request)).await;
            let response = sent
                .unwrap_or(Err(SendError::TimedOut))
                .map_err(|error| error.coded())?;
            if !response.status().is_success() {
                let reply = collect(response).await.map_err(|error| error.coded())?;
                return Err(refused(&reply));
            }
            let mut body = response.into_body();
            let mut rest = Vec::new();
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(|error| SendError::Broke(error).coded())?;
                rest.extend_from_slice(&frame.into_data().unwrap_or_default());
                while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
                    line(&rest[..end])?;
                    rest.drain(..=end);
                }
                if rest.len() > MAX_LINE_BYTES {
                    let message = "the daemon sent a line that is too long";
                    return Err(CodedError::new(ErrorCode::PeerProtocol, message));
                }
            }
            let message = "the daemon closed the watch stream";
            Err(CodedError::new(ErrorCode::NoDaemon, message).with_fix("run the command again"))
        })
    }

    /// Sends a request until it is answered, or until the client's patience ends. A kept connection may break, which
    /// is not an error yet. The change may have been made by then; its key makes sure that it is made only once.
    fn ask(
        &mut self,
        method: &Method,
        path: &str,
        body: Option<&Bytes>,
    ) -> Result<Reply, CodedError> {
        let key = match *method {
            Method::GET => None,
            _ => Some(draw_key()?),
        };
        let mut deadline = Instant::now() + self.patience;
        let mut broke = false;
        loop {
            let error = match self.ask_once(method, path, body, key.as_deref()) {
                Ok(reply) if reply.status.is_success() => return Ok(reply),
                Ok(reply) => refused(&reply),
                Err(SendError::Broke(_)) if !broke => {
                    broke = true;
                    self.connection = None;
                    if key.is_some() {
                        deadline = deadline.max(Instant::now() + LONGEST_DOUBT);
                    }
                    continue;
                }
                Err(error) => error.coded(),
            };
            if !passes(&error) {
                return Err(error);
            }
            if Instant::now() >= deadline {
                return Err(match broke && key.is_some() {
                    true => in_doubt(error),
                    false => error,
                });
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Sends a request once and waits for the response.
    fn ask_once(
        &mut self,
        method: &Method,
        path: &str,
        body: Option<&Bytes>,
        key: Option<&str>,
    ) -> Result<Reply, SendError> {
        let request = request(method, path, body.cloned(), key)?;
        let (endpoint, connection) = (&self.endpoint, &mut self.connection);
        let answer_time = self.answer_time;
        self.runtime.block_on(async {
            let answered = async { collect(send(endpoint, connection, request).await?).await };
            let answered = timeout(answer_time, answered).await;
            answered.unwrap_or(Err(SendError::TimedOut))
        })
    }
}

/// The error for a change that may have been made.
fn in_doubt(error: CodedError) -> CodedError {
    let mut doubt = CodedError::new(
        error.code(),
        "the connection to the daemon was lost during a change, which may have been applied",
    );
    doubt.causes.push(error.message);
    doubt.causes.extend(error.causes);
    doubt.with_fix(
        "check that the daemon is running and whether the change was applied before trying again",
    )
}

/// Whether the cluster has no leader or the machine no daemon. Both are usually over soon.
pub(super) fn passes(error: &CodedError) -> bool {
    matches!(error.code(), ErrorCode::NoQuorum | ErrorCode::NoDaemon)
}

async fn send(
    endpoint: &Endpoint,
    connection: &mut Option<SendRequest<Full<Bytes>>>,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, SendError> {
    let broke = |error| endpoint.broke(error);
    let mut sender = match connection.take() {
        Some(sender) if !sender.is_closed() => sender,
        _ => {
            let stream = endpoint.connect().await?;
            let (sender, driver) = handshake(TokioIo::new(stream)).await.map_err(broke)?;
            // If the connection fails, so does the wait for the response.
            tokio::spawn(driver.with_upgrades());
            sender
        }
    };
    sender.ready().await.map_err(broke)?;
    let response = sender.send_request(request).await;
    let response = response.map_err(broke)?;
    *connection = Some(sender);
    Ok(response)
}

async fn collect(response: Response<Incoming>) -> Result<Reply, SendError> {
    let (parts, body) = response.into_parts();
    let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await;
    let body = body.map_err(|error| match error.downcast() {
        Ok(broke) => SendError::Broke(*broke),
        Err(too_long) => SendError::Body(too_long),
    })?;
    Ok(Reply {
        status: parts.status,
        body: body.to_bytes(),
    })
}

fn request(
    method: &Method,
    path: &str,
    body: Option<Bytes>,
    key: Option<&str>,
) -> Result<Request<Full<Bytes>>, SendError> {
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, "godwit");
    if body.is_some() {
        request = request.header(header::CONTENT_TYPE, "application/json");
    }
    if let Some(key) = key {
        request = request.header(IDEMPOTENCY_KEY, key);
    }
    request
        .body(Full::new(body.unwrap_or_default()))
        .map_err(SendError::Request)
}

fn draw_key() -> Result<String, CodedError> {
    let key = random::bytes::<16>()?;
    Ok(key.map(|byte| format!("{byte:02x}")).concat())
}

fn refused(reply: &Reply) -> CodedError {
    match serde_json::from_slice::<Failure>(&reply.body) {
        Ok(failure) => failure.into(),
        Err(_) => CodedError::new(
            ErrorCode::PeerProtocol,
            format!(
                "the daemon rejected the request with status {} and gave no reason",
                reply.status
            ),
        ),
    }
}

fn parse(body: &[u8]) -> Result<Value, CodedError> {
    serde_json::from_slice(body).map_err(|error| not_understood(&error))
}

/// Converts a document to a type.
pub(super) fn read<T: DeserializeOwned>(document: Value) -> Result<T, CodedError> {
    serde_json::from_value(document).map_err(|error| not_understood(&error))
}

fn not_understood(error: &serde_json::Error) -> CodedError {
    let mut coded = CodedError::new(
        ErrorCode::PeerProtocol,
        "cannot parse the daemon's response",
    );
    coded.causes.push(error.to_string());
    coded.with_fix("use the same version of godwit as the daemon")
}

/// Encodes `name` as a part of a path or query.
pub(super) fn segment(name: &str) -> String {
    let mut segment = String::new();
    for byte in name.bytes() {
        // RFC 3986, section 2.3: unreserved characters.
        match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            true => segment.push(char::from(byte)),
            false => segment.push_str(&format!("%{byte:02X}")),
        }
    }
    segment
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_leave_its_place_in_a_path() {
        assert_eq!(segment("web-1"), "web-1");
        assert_eq!(segment("../a?b=c&d#e é"), "..%2Fa%3Fb%3Dc%26d%23e%20%C3%A9");
    }

    #[test]
    fn nobody_there_is_told_with_what_would_help() {
        let mut client = Client::new(Endpoint::Socket("/nowhere/godwit.sock".into())).unwrap();
        let error = client.get("/v1/guests").unwrap_err();
        assert_eq!(error.code(), ErrorCode::NoDaemon);
        assert!(error.to_string().contains("--socket"), "{error}");
    }

    /// Reads a request without a body, and returns its head.
    fn head(stream: &mut std::os::unix::net::UnixStream) -> String {
        use std::io::Read;
        let mut head = Vec::new();
        let mut byte = [0];
        while !head.ends_with(b"\r\n\r\n") {
            stream.read_exact(&mut byte).unwrap();
            head.push(byte[0]);
        }
        String::from_utf8(head).unwrap()
    }

    #[test]
    fn a_change_is_sent_again_with_its_key_until_an_answer_arrives() {
        use std::io::Write;
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("godwit.sock");
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let path = socket.clone();
        let server = std::thread::spawn(move || {
            // As when a daemon is killed: its connections end before its socket stops listening.
            let mut heads = Vec::new();
            for answer in ["", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{"] {
                let (mut stream, _) = listener.accept().unwrap();
                heads.push(head(&mut stream));
                stream.write_all(answer.as_bytes()).unwrap();
            }
            drop(listener);
            std::fs::remove_file(&path).unwrap();
            std::thread::sleep(3 * PAUSE);
            let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
            let (mut stream, _) = listener.accept().unwrap();
            heads.push(head(&mut stream));
            let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
            stream.write_all(answer).unwrap();
            heads
        });
        let mut client = Client::new(Endpoint::Socket(socket)).unwrap();
        let path = "/v1/guests/web/stop";
        let answer = client.change::<()>(&Method::POST, path, None).unwrap();
        assert_eq!(answer, serde_json::json!({}));
        let heads = server.join().unwrap();
        assert!(heads[0].contains(IDEMPOTENCY_KEY), "{heads:?}");
        assert!(heads.iter().all(|head| *head == heads[0]), "{heads:?}");
    }

    #[test]
    fn a_change_that_may_have_been_made_is_told_as_such() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("godwit.sock");
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            head(&mut stream);
        });
        let mut client = Client::new(Endpoint::Socket(socket)).unwrap();
        let path = "/v1/guests/web/stop";
        let error = client.change::<()>(&Method::POST, path, None).unwrap_err();
        server.join().unwrap();
        assert_eq!(error.code(), ErrorCode::NoDaemon);
        assert!(error.message.contains("may have been applied"), "{error}");
    }

    #[test]
    fn an_answer_that_is_not_understood_is_told_as_such() {
        use std::io::Write;
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("godwit.sock");
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let answers = [
            "HTTP/1.1 500 X\r\nContent-Length: 5\r\n\r\n<html",
            "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n<html",
        ];
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            for answer in answers {
                head(&mut stream);
                stream.write_all(answer.as_bytes()).unwrap();
            }
        });
        let mut client = Client::new(Endpoint::Socket(socket.clone())).unwrap();
        for _ in answers {
            let error = client.get("/v1/guests").unwrap_err();
            assert_eq!(error.code(), ErrorCode::PeerProtocol);
        }
        server.join().unwrap();
    }
}
