//! The client: its endpoints, its settings, and the runtime for blocking use.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use godwit_proto::api::{ALLOW_OPEN, PROJECT};
use godwit_proto::codes::{CodedError, ErrorCode};
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use tokio::runtime::{Builder, Runtime};

use crate::error::SendError;
use crate::transport::Pool;
use crate::{Endpoint, Error};

/// Longer than the daemon's own limit for a request.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// A client of a node's API. It connects on the first request. Clones share their connections.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) timeout: Duration,
    /// `None` sends each request exactly once.
    pub(crate) retry_for: Option<Duration>,
    allows_open: Option<bool>,
    authorization: Option<Secret>,
    project: Option<Arc<str>>,
    pub(crate) dry_run: Option<Arc<str>>,
}

/// Text that `Debug` omits.
#[derive(Clone)]
struct Secret(Arc<str>);

#[derive(Debug, Default)]
pub(crate) struct Shared {
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) pool: Pool,
    /// Separate, because these connections make progress only during a blocking call.
    pub(crate) blocking_pool: Pool,
    runtime: OnceLock<Runtime>,
}

impl Client {
    /// A client of the node at `endpoint`.
    #[must_use]
    pub fn new(endpoint: Endpoint) -> Self {
        Self::any_of(vec![endpoint])
    }

    /// A client that uses the first of several nodes that accepts a connection.
    #[must_use]
    pub fn any_of(endpoints: Vec<Endpoint>) -> Self {
        let mut shared = Shared::default();
        shared.endpoints = endpoints;
        Self {
            shared: Arc::new(shared),
            timeout: DEFAULT_TIMEOUT,
            retry_for: Some(Duration::ZERO),
            allows_open: None,
            authorization: None,
            project: None,
            dry_run: None,
        }
    }

    /// The same client with another timeout for each response. The default is 60 s.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            timeout,
            ..self.clone()
        }
    }

    /// The same client, which retries for up to `duration` while the cluster has no leader or the daemon is down. A write
    /// is still applied only once.
    #[must_use]
    pub fn with_retries(&self, duration: Duration) -> Self {
        Self {
            retry_for: Some(duration),
            ..self.clone()
        }
    }

    /// The same client, which sends each request once, on a new connection, and generates no idempotency keys.
    /// [`Error::outcome`] then describes that one attempt.
    #[must_use]
    pub fn without_retries(&self) -> Self {
        Self {
            retry_for: None,
            ..self.clone()
        }
    }

    /// The same client, whose requests may take the last security group from a VM or not. By default they may, with a warning.
    #[must_use]
    pub fn allowing_open(&self, allows_open: bool) -> Self {
        Self {
            allows_open: (!allows_open).then_some(false),
            ..self.clone()
        }
    }

    /// The same client, whose requests confirm that the VMs which they leave without a security group are meant to be open.
    #[must_use]
    pub fn confirming_open(&self) -> Self {
        Self {
            allows_open: Some(true),
            ..self.clone()
        }
    }

    /// The same client, which sends an API token with every request. On a socket, the caller then has only the token's
    /// rights. `ApiToken::to_tls` in `godwit-peers` builds the configuration for [`Endpoint::tls`].
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self {
            authorization: Some(Secret(format!("Bearer {}", token.trim()).into())),
            ..self.clone()
        }
    }

    /// The same client, whose requests are confined to a project. Names without a project are then in that one.
    ///
    /// Daemons that do not support projects ignore this; [`Client::who_am_i`] fails on those.
    #[must_use]
    pub fn with_project(&self, project: Option<&str>) -> Self {
        Self {
            project: project.map(Arc::from),
            ..self.clone()
        }
    }

    /// Adds the token and the project to a request. They are not part of a connection, because clones share those.
    pub(crate) fn identify(&self, headers: &mut HeaderMap) -> Result<(), SendError> {
        let value = |text: &str| {
            HeaderValue::from_str(text).map_err(|error| SendError::Request(error.into()))
        };
        if let Some(allows) = self.allows_open {
            headers.insert(ALLOW_OPEN, value(&allows.to_string())?);
        }
        if let Some(Secret(text)) = &self.authorization {
            let mut authorization = value(text)?;
            authorization.set_sensitive(true);
            headers.insert(AUTHORIZATION, authorization);
        }
        if let Some(project) = &self.project {
            headers.insert(PROJECT, value(project)?);
        }
        Ok(())
    }

    /// Whether the daemon runs on this machine.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.shared.endpoints.iter().all(Endpoint::is_local)
    }

    /// Runs `future` on the client's own runtime, so that blocking code can use the `async` methods.
    ///
    /// # Errors
    /// The future fails, or the runtime cannot be created.
    ///
    /// # Panics
    /// In async code.
    pub fn block_on<T, E: From<Error>>(
        &self,
        future: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        if let Some(runtime) = self.shared.runtime.get() {
            return runtime.block_on(future);
        }
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime
            .map_err(|error| Error::not_sent(CodedError::from_error(ErrorCode::Other, &error)))?;
        self.shared.runtime.get_or_init(|| runtime).block_on(future)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which panics if the last clone is dropped in async code.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
