//! Errors, and whether a failed request may have taken effect.

use std::ops::Deref;
use std::{fmt, io};

use godwit_proto::api::Failure;
use godwit_proto::codes::{CodedError, ErrorCode};
use hyper::body::Incoming;
use hyper::{Response, StatusCode};

use crate::endpoint;
use crate::transport::collect;

/// A failed request. It dereferences to its code, message, causes and suggested fix.
#[derive(Clone, Debug)]
pub struct Error {
    coded: CodedError,
    pub(crate) outcome: Outcome,
    status: Option<StatusCode>,
}

/// What became of a failed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was not sent.
    NotSent,
    /// The daemon rejected it with a 4xx status. Two requests have a first step that may have been applied even so, as
    /// their message then says: a VM is created before it is started, and a stop is recorded before it is forced.
    Rejected,
    /// It may have taken effect, or may still do so.
    Unknown,
}

impl Error {
    /// Whether the request may have taken effect.
    #[must_use]
    pub const fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// The HTTP status, if the daemon responded with an error.
    #[must_use]
    pub const fn status(&self) -> Option<StatusCode> {
        self.status
    }

    /// Whether the daemon rejected the request with this code.
    #[must_use]
    pub fn is_rejected_with(&self, code: ErrorCode) -> bool {
        self.outcome == Outcome::Rejected && self.code() == code
    }

    /// Reads the error in an unsuccessful response from [`Client::forward`](crate::Client::forward).
    pub async fn from_response(response: Response<Incoming>) -> Self {
        match collect(response).await {
            Ok((status, body)) => Self::from_body(status, &body),
            Err(error) => error.into(),
        }
    }

    pub(crate) fn from_body(status: StatusCode, body: &[u8]) -> Self {
        let coded = match serde_json::from_slice::<Failure>(body) {
            Ok(failure) => failure.into(),
            Err(_) => CodedError::new(
                ErrorCode::PeerProtocol,
                format!("the daemon rejected the request with status {status} and gave no reason"),
            ),
        };
        Self {
            coded,
            outcome: match status.is_client_error() {
                true => Outcome::Rejected,
                false => Outcome::Unknown,
            },
            status: Some(status),
        }
    }

    pub(crate) fn causing(self, effect: String) -> Self {
        Self {
            coded: self.coded.causing(effect),
            ..self
        }
    }

    pub(crate) fn not_sent(coded: CodedError) -> Self {
        Self {
            outcome: Outcome::NotSent,
            ..Self::unknown(coded)
        }
    }

    pub(crate) const fn unknown(coded: CodedError) -> Self {
        Self {
            coded,
            outcome: Outcome::Unknown,
            status: None,
        }
    }
}

/// Whether the cluster has no leader or the daemon is down. Both usually pass quickly.
#[must_use]
pub fn is_transient(error: &CodedError) -> bool {
    matches!(error.code(), ErrorCode::NoQuorum | ErrorCode::NoDaemon)
}

impl Deref for Error {
    type Target = CodedError;

    fn deref(&self) -> &CodedError {
        &self.coded
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.coded, f)
    }
}

impl std::error::Error for Error {}

impl From<Error> for CodedError {
    fn from(error: Error) -> Self {
        error.coded
    }
}

impl From<SendError> for Error {
    fn from(error: SendError) -> Self {
        match error {
            SendError::Connect { .. } | SendError::NotRunning { .. } | SendError::Request(_) => {
                Self::not_sent(error.coded())
            }
            // A TLS error can also occur after the request was sent.
            _ => Self::unknown(error.coded()),
        }
    }
}

/// Why there is no valid response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("cannot connect to the daemon at {at}")]
    Connect {
        at: String,
        #[source]
        source: io::Error,
    },
    #[error("the daemon at {at} is not running: {}", why.message)]
    NotRunning { at: String, why: Box<CodedError> },
    #[error("cannot use {at}")]
    Tls {
        at: String,
        #[source]
        source: rustls::Error,
    },
    #[error("lost the connection to the daemon")]
    ConnectionLost(#[source] hyper::Error),
    #[error("timed out waiting for the daemon")]
    TimedOut,
    #[error("the daemon's response is too long")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("cannot encode the request")]
    Request(#[source] hyper::http::Error),
    #[error("cannot parse the daemon's response")]
    Parse(#[source] serde_json::Error),
}

impl SendError {
    fn coded(&self) -> CodedError {
        let code = match self {
            Self::Connect { .. } | Self::NotRunning { .. } | Self::ConnectionLost(_) => {
                ErrorCode::NoDaemon
            }
            Self::Tls { .. } => ErrorCode::CertificateInvalid,
            Self::TimedOut => ErrorCode::Busy,
            Self::Body(_) | Self::Parse(_) => ErrorCode::PeerProtocol,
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
            Self::Tls { source, .. } => error.with_fix(endpoint::fix(source)),
            Self::Connect { at, .. } if at.starts_with("https") => error.with_fix(
                "check that the node is running, serves the API on that address (--listen-api), and is reachable over TCP",
            ),
            Self::Connect { .. } => error
                .with_fix("start `godwit node`, or specify its socket with --socket or GODWIT_SOCKET"),
            Self::ConnectionLost(_) => error.with_fix("check that the daemon is running, then try again"),
            Self::TimedOut => error.with_fix("check whether the change was applied, then try again"),
            Self::Parse(_) => error.with_fix("use the same version of godwit as the daemon"),
            Self::Body(_) | Self::Request(_) => error,
        }
    }
}
