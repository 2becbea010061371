//! Where a daemon is reached: at its Unix socket, or over TCP and TLS.

use std::error::Error;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use rustls::AlertDescription;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::error::SendError;
use godwit_system::address;
use godwit_system::unix_path::ShortPath;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A placeholder: any node of the cluster may respond, whatever its name.
const ANY_NODE: &str = "node.godwit";

/// A stream of bytes in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Where a daemon is reached.
#[derive(Clone)]
pub struct Endpoint {
    target: Target,
    diagnose: fn(&Path) -> Option<CodedError>,
}

#[derive(Clone)]
enum Target {
    Socket(PathBuf),
    Tls {
        address: String,
        config: Arc<rustls::ClientConfig>,
    },
    InProcess(Arc<Connect>),
}

type Connect = dyn Fn() -> io::Result<Box<dyn Stream>> + Send + Sync;

/// The address of a node's API, parsed from `https://HOST:PORT`.
#[derive(Clone, Debug)]
pub struct Address(String);

impl Address {
    /// The address as `HOST:PORT`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Address {
    type Err = CodedError;

    fn from_str(url: &str) -> Result<Self, CodedError> {
        address(url).map(Self).map_err(|fix| {
            let text = format!("{url:?} is not a valid API address");
            CodedError::new(ErrorCode::Usage, text).with_fix(fix)
        })
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.at())
    }
}

impl Endpoint {
    /// The socket of a daemon on this machine.
    #[must_use]
    pub fn socket(path: impl Into<PathBuf>) -> Self {
        Self::of(Target::Socket(path.into()))
    }

    /// A node on any machine. `config` presents the client's certificate and verifies the node's. `ClientIdentity::to_pinned_tls`
    /// in `godwit-peers` builds one from an identity file.
    #[must_use]
    pub fn tls(Address(address): Address, config: rustls::ClientConfig) -> Self {
        let config = Arc::new(config);
        Self::of(Target::Tls { address, config })
    }

    /// An API in the same process, to which `connect` opens a connection.
    #[must_use]
    pub fn in_process(
        connect: impl Fn() -> io::Result<Box<dyn Stream>> + Send + Sync + 'static,
    ) -> Self {
        Self::of(Target::InProcess(Arc::new(connect)))
    }

    fn of(target: Target) -> Self {
        let diagnose = |_: &Path| None;
        Self { target, diagnose }
    }

    /// If no daemon listens at the socket, calls `diagnose` with its path and reports the reason that it returns.
    #[must_use]
    pub fn with_diagnosis(self, diagnose: fn(&Path) -> Option<CodedError>) -> Self {
        Self { diagnose, ..self }
    }

    pub(crate) const fn is_local(&self) -> bool {
        matches!(self.target, Target::Socket(_))
    }

    /// The address, for messages.
    fn at(&self) -> String {
        match &self.target {
            Target::Socket(path) => format!("{path:?}"),
            Target::Tls { address, .. } => format!("https://{address}"),
            Target::InProcess(_) => "this node".into(),
        }
    }

    pub(crate) async fn connect(&self) -> Result<Box<dyn Stream>, SendError> {
        match timeout(CONNECT_TIMEOUT, self.try_connect()).await {
            Ok(connected) => connected,
            Err(_) => Err(self.unreachable(io::ErrorKind::TimedOut.into())),
        }
    }

    async fn try_connect(&self) -> Result<Box<dyn Stream>, SendError> {
        let failed = |error| self.unreachable(error);
        match &self.target {
            Target::Socket(path) => {
                let short = ShortPath::of(path).map_err(failed)?;
                let stream = UnixStream::connect(short.as_path()).await.map_err(failed)?;
                Ok(Box::new(stream))
            }
            Target::InProcess(connect) => connect().map_err(failed),
            Target::Tls { address, config } => {
                let stream = TcpStream::connect(address).await.map_err(failed)?;
                let name = ServerName::try_from(ANY_NODE).expect("it is a name");
                let connector = TlsConnector::from(config.clone());
                let stream = connector.connect(name, stream).await.map_err(failed)?;
                Ok(Box::new(stream))
            }
        }
    }

    fn unreachable(&self, source: io::Error) -> SendError {
        let at = self.at();
        let has_no_daemon = matches!(
            source.kind(),
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
        );
        if let Target::Socket(path) = &self.target
            && has_no_daemon
            && let Some(why) = (self.diagnose)(path).map(Box::new)
        {
            return SendError::NotRunning { at, why };
        }
        match tls_cause(&source) {
            Some(source) => SendError::Tls { at, source },
            None => SendError::Connect { at, source },
        }
    }

    /// The error of a connection that broke. A node rejects a client's certificate only after the
    /// client considers the connection established.
    pub(crate) fn connection_lost(&self, error: hyper::Error) -> SendError {
        match tls_cause(&error) {
            Some(source) => SendError::Tls {
                at: self.at(),
                source,
            },
            None => SendError::ConnectionLost(error),
        }
    }
}

/// Host and port in `https://HOST:PORT`, or what to write in its place.
fn address(url: &str) -> Result<String, String> {
    let form = "use https://HOST:PORT";
    let url = url.trim();
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let address = rest.strip_suffix('/').unwrap_or(rest);
    match address::of_other(address) {
        Ok(address) if address.is_empty() => Err(form.into()),
        Ok(address) if scheme.eq_ignore_ascii_case("https") => Ok(address),
        Ok(address) => Err(format!("use https://{address}")),
        Err(fix) => Err(
            match fix.strip_prefix("write ").or(fix.strip_prefix("use ")) {
                Some(meant) if !meant.contains(' ') => format!("use https://{meant}"),
                _ => form.into(),
            },
        ),
    }
}

/// The TLS error that caused `error`, if there is one.
fn tls_cause(error: &(dyn Error + 'static)) -> Option<rustls::Error> {
    let mut next = Some(error);
    while let Some(cause) = next {
        if let Some(found) = cause.downcast_ref::<rustls::Error>() {
            return Some(found.clone());
        }
        // `io::Error::source` skips the error that it wraps.
        let wrapped = cause
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref);
        next = match wrapped {
            Some(wrapped) => Some(wrapped),
            None => cause.source(),
        };
    }
    None
}

/// The fix for a TLS error.
pub(crate) fn fix(error: &rustls::Error) -> &'static str {
    match error {
        rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "the node reports that the client certificate has expired or is not yet valid: check \
             both clocks, or create a new identity with `godwit cluster client` on a node"
        }
        rustls::Error::AlertReceived(_) => {
            "the node rejected the client certificate: create an identity for its cluster with `godwit \
             cluster client` on a node"
        }
        rustls::Error::InvalidCertificate(_) => {
            "the server is not a node of the client's cluster: check the address and the identity"
        }
        rustls::Error::Other(_) => {
            "before you trust a node, compare its digest with the one that `godwit cluster ca status` shows on a node"
        }
        _ => "check that a godwit node serves its API there (--listen-api)",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_a_host_and_a_port_and_nothing_else() {
        for (url, found) in [
            ("https://node-1:7443", "node-1:7443"),
            ("https://[2001:db8::1]:7443/", "[2001:db8::1]:7443"),
            (" https://node-1:7443\n", "node-1:7443"),
        ] {
            assert_eq!(address(url).unwrap(), found, "{url}");
        }
        for (url, fix) in [
            ("http://node-1:7443", "use https://node-1:7443"),
            ("node-1:7443", "use https://node-1:7443"),
            ("https://node-1:7443/v1", "use https://node-1:7443"),
            ("https://node-1", "use https://node-1:PORT"),
            ("https://:7443", "use https://HOST:PORT"),
            ("https://a@b:1", "use https://HOST:PORT"),
            ("https://node-1:99999", "use https://HOST:PORT"),
            ("", "use https://HOST:PORT"),
        ] {
            assert_eq!(address(url).unwrap_err(), fix, "{url}");
        }
    }
}
