//! A request that is ready to send, and the retries that deliver it.

use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::pin::Pin;
use std::time::{Duration, Instant};

use godwit_proto::api::{FEATURE_LEVEL, IDEMPOTENCY_KEY, Page};
use godwit_proto::cluster::FeatureLevel;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::random;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode, header};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::time::{sleep, timeout};

use crate::error::SendError;
use crate::transport::{Pool, collect};
use crate::{Client, Document, Error, Outcome, Readiness, is_transient, parse};

/// How long to resend a write whose response was lost. A daemon restarts in less time.
const RESEND_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 10 });
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const PAGE_SIZE: usize = 1000;
/// 200,000 VMs are 200 pages.
const MAX_PAGES: usize = 1000;

/// A request whose response is a `T`. Send it with `.await` or [`wait`](Self::wait).
#[must_use = "a call does nothing until it is awaited or `wait` is called"]
pub struct Call<T> {
    spec: Spec,
    response: PhantomData<fn() -> T>,
}

/// A call without its response type, so that the code that sends it is compiled once.
#[derive(Clone)]
struct Spec {
    client: Client,
    method: Method,
    path: String,
    query: Vec<(&'static str, String)>,
    body: Option<Bytes>,
    key: Key,
    format: Format,
}

#[derive(Clone)]
enum Key {
    Random,
    Given(String),
    None,
}

/// How the response is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Json,
    Text,
    /// A list, whose pages are merged.
    Pages,
    /// JSON, which is a valid response also with status 503.
    Readiness,
}

impl<T> Call<T> {
    pub(crate) fn new(client: &Client, method: Method, path: String) -> Self {
        let key = match method != Method::GET && client.retry_for.is_some() {
            true => Key::Random,
            false => Key::None,
        };
        Self {
            spec: Spec {
                client: client.clone(),
                method,
                path,
                query: Vec::new(),
                body: None,
                key,
                format: Format::Json,
            },
            response: PhantomData,
        }
    }

    /// For a read: use the node's local state, which may be out of date but needs no quorum.
    pub fn stale(self, stale: bool) -> Self {
        self.flag("stale", stale)
    }

    /// For the operations that accept it: proceed even if this uses failover capacity, removes a node that has VMs, or prunes data
    /// that a lost backup may need.
    pub fn force(self, force: bool) -> Self {
        self.flag("force", force)
    }

    /// For the plan of a drain: include moving the node's replicas.
    pub fn move_replicas(self, move_replicas: bool) -> Self {
        self.flag("move_replicas", move_replicas)
    }

    /// For a write: use this idempotency key instead of a random one. A write without a key is never resent.
    pub fn idempotency_key(mut self, key: Option<&str>) -> Self {
        self.spec.key = key.map_or(Key::None, |key| Key::Given(key.into()));
        self
    }

    /// Returns the response as JSON. This works even if a newer daemon sends values that `T` rejects.
    pub fn raw(self) -> Call<Value> {
        self.parse_as()
    }

    /// Returns the response both as a `T` and as JSON.
    pub fn document(self) -> Call<Document<T>> {
        self.parse_as()
    }

    /// Returns the response as another type.
    pub fn parse_as<U>(self) -> Call<U> {
        Call {
            spec: self.spec,
            response: PhantomData,
        }
    }

    pub(crate) fn json(mut self, body: &impl Serialize) -> Self {
        let body = serde_json::to_vec(body).expect("API documents have only string keys");
        self.spec.body = Some(body.into());
        self
    }

    pub(crate) fn format(mut self, format: Format) -> Self {
        self.spec.format = format;
        self
    }

    /// Sets or removes a query parameter.
    pub(crate) fn param(mut self, name: &'static str, value: Option<impl Display>) -> Self {
        self.spec
            .set_param(name, value.map(|value| value.to_string()));
        self
    }

    pub(crate) fn flag(self, name: &'static str, is_set: bool) -> Self {
        self.param(name, is_set.then_some(true))
    }

    /// Builds the HTTP request, with a new idempotency key if it takes a random one.
    pub(crate) fn request(&self) -> Result<Request<Full<Bytes>>, Error> {
        self.spec.request()
    }

    pub(crate) const fn client(&self) -> &Client {
        &self.spec.client
    }
}

impl Spec {
    fn set_param(&mut self, name: &'static str, value: Option<String>) {
        self.query.retain(|(other, _)| *other != name);
        self.query.extend(value.map(|value| (name, value)));
    }

    fn wait(&self) -> Result<Bytes, Error> {
        self.client
            .block_on(self.send(&self.client.shared.blocking_pool))
    }

    /// Boxed, because the body of an `async fn` is compiled in each crate that awaits it.
    fn into_future(self) -> Pin<Box<dyn Future<Output = Result<Bytes, Error>> + Send>> {
        Box::pin(async move { self.send(&self.client.shared.pool).await })
    }

    /// Returns the response as JSON.
    async fn send(&self, pool: &Pool) -> Result<Bytes, Error> {
        match self.format {
            Format::Json | Format::Readiness => self.exchange(pool).await,
            Format::Text => {
                let body = self.exchange(pool).await?;
                Ok(Value::from(String::from_utf8_lossy(&body))
                    .to_string()
                    .into())
            }
            Format::Pages => self.all_pages(pool).await,
        }
    }

    fn request(&self) -> Result<Request<Full<Bytes>>, Error> {
        let mut uri = self.path.clone();
        for (index, (name, value)) in self.query.iter().enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            uri += &format!("{separator}{name}={}", escape(value));
        }
        let mut method = self.method.clone();
        // Not a header: a daemon that ignored it would execute the request.
        if let Some(id) = &self.client.dry_run {
            let (id, path) = (escape(id), escape(&uri));
            uri = format!("/v1/dry-runs/{id}/requests?method={method}&path={path}");
            method = Method::POST;
        }
        let mut request = Request::builder()
            .method(method)
            .uri(uri)
            .header(FEATURE_LEVEL, FeatureLevel::HEALTH.0.to_string());
        if self.body.is_some() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        let request = match &self.key {
            Key::Random => request.header(IDEMPOTENCY_KEY, random_key()?),
            Key::Given(key) => request.header(IDEMPOTENCY_KEY, key),
            Key::None => request,
        };
        let request = request.body(Full::new(self.body.clone().unwrap_or_default()));
        let mut request = request.map_err(SendError::Request)?;
        self.client.identify(request.headers_mut())?;
        Ok(request)
    }

    /// Sends the request until it succeeds or the client's retries are used up. A pooled connection may break, which is
    /// not yet an error. A write may have been applied by then; its key ensures that it is applied only once.
    async fn exchange(&self, pool: &Pool) -> Result<Bytes, Error> {
        let request = self.request()?;
        let has_key = request.headers().contains_key(IDEMPOTENCY_KEY);
        let is_repeatable = has_key || self.method == Method::GET;
        let retry_for = self.client.retry_for.filter(|_| is_repeatable);
        let mut deadline = Instant::now() + retry_for.unwrap_or_default();
        let (mut was_lost, mut may_have_applied) = (false, false);
        loop {
            let mut error = match self.attempt(pool, request.clone()).await {
                Ok((status, body)) if self.is_success(status, &body) => return Ok(body),
                Ok((status, body)) => Error::from_body(status, &body),
                Err(SendError::ConnectionLost(_)) if retry_for.is_some() && !was_lost => {
                    (was_lost, may_have_applied) = (true, true);
                    if has_key {
                        deadline = deadline.max(Instant::now() + RESEND_TIMEOUT);
                    }
                    continue;
                }
                Err(error) => Error::from(error),
            };
            may_have_applied |= error.outcome == Outcome::Unknown;
            if may_have_applied && has_key {
                error.outcome = Outcome::Unknown;
            }
            if !is_transient(&error) {
                return Err(error);
            }
            if Instant::now() >= deadline {
                return Err(match was_lost && has_key {
                    true => Error::unknown(in_doubt(error.into())),
                    false => error,
                });
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn attempt(
        &self,
        pool: &Pool,
        request: Request<Full<Bytes>>,
    ) -> Result<(StatusCode, Bytes), SendError> {
        let client = &self.client;
        let attempt = async {
            // A pooled connection that the daemon has closed would turn "not sent" into "unknown".
            if client.retry_for.is_none() {
                return collect(client.send_once(request).await?).await;
            }
            let connection = match pool.take() {
                Some(connection) => connection,
                None => client.open().await?,
            };
            collect(pool.send(connection, request).await?).await
        };
        let result = timeout(client.timeout, attempt).await;
        result.unwrap_or(Err(SendError::TimedOut))
    }

    fn is_success(&self, status: StatusCode, body: &[u8]) -> bool {
        status.is_success()
            || self.format == Format::Readiness && serde_json::from_slice::<Readiness>(body).is_ok()
    }

    /// Returns the last page, with the items of all pages.
    async fn all_pages(&self, pool: &Pool) -> Result<Bytes, Error> {
        let mut call = self.clone();
        call.set_param("limit", Some(PAGE_SIZE.to_string()));
        let mut items = Vec::new();
        for _ in 0..MAX_PAGES {
            let mut page: Page<Box<RawValue>> = decode(&call.exchange(pool).await?)?;
            items.append(&mut page.items);
            if page.next.is_none() {
                let merged = serde_json::to_vec(&Page { items, ..page });
                return Ok(merged.map_err(SendError::Parse)?.into());
            }
            call.set_param("after", page.next);
        }
        let path = &self.path;
        let message = format!("the daemon returned more than {MAX_PAGES} pages for {path}");
        Err(Error::unknown(CodedError::new(
            ErrorCode::PeerProtocol,
            message,
        )))
    }
}

impl<T: DeserializeOwned> Call<Page<T>> {
    /// Like [`wait`](Self::wait), but returns only the items, without those that this version cannot parse.
    ///
    /// # Errors
    /// The request was rejected, or there is no valid response.
    pub fn wait_for_known_items(self) -> Result<Vec<T>, Error> {
        let items = self.parse_as::<Page<Value>>().wait()?.items.into_iter();
        Ok(items.filter_map(|item| parse(item).ok()).collect())
    }
}

impl<T: DeserializeOwned> Call<T> {
    /// Sends the request, and blocks until the response arrives.
    ///
    /// # Errors
    /// The request was rejected, or there is no valid response.
    ///
    /// # Panics
    /// In async code; use `.await` there.
    pub fn wait(&self) -> Result<T, Error> {
        decode(&self.spec.wait()?)
    }
}

impl<T: DeserializeOwned + Send + 'static> IntoFuture for Call<T> {
    type Output = Result<T, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { decode(&self.spec.into_future().await?) })
    }
}

impl<T> Clone for Call<T> {
    fn clone(&self) -> Self {
        Self {
            spec: self.spec.clone(),
            response: PhantomData,
        }
    }
}

impl<T> fmt::Debug for Call<T> {
    /// Omits the body, which may contain a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.spec.method, self.spec.path)
    }
}

pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    Ok(serde_json::from_slice(body).map_err(SendError::Parse)?)
}

/// Percent-encodes a path segment or query value.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        // RFC 3986, section 2.3: unreserved characters.
        match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            true => escaped.push(char::from(byte)),
            false => escaped.push_str(&format!("%{byte:02X}")),
        }
    }
    escaped
}

fn random_key() -> Result<String, Error> {
    let key = random::bytes::<16>().map_err(Error::not_sent)?;
    Ok(key.map(|byte| format!("{byte:02x}")).concat())
}

/// The error for a write that may have been applied.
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
