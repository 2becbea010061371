//! The connection to a daemon: over its Unix socket, or over TCP and TLS.

use std::error::Error;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use rustls::AlertDescription;
use rustls::pki_types::ServerName;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::SendError;
use godwit_api::Stream;
use godwit_daemon::host::not_running;
use godwit_peers::identity::ClientIdentity;
use godwit_system::address;
use godwit_system::unix_path::ShortPath;

/// Limit for making a connection.
const CONNECT_TIME: Duration = Duration::from_secs(10);
/// A placeholder: any node of the cluster may answer, whatever its name.
const ANY_NODE: &str = "node.godwit";

/// The address of a daemon.
pub(in super::super) enum Endpoint {
    /// The daemon's socket on this machine.
    Socket(PathBuf),
    /// A node on any machine, and the client's identity.
    Tls {
        /// Host and port.
        address: String,
        config: Arc<rustls::ClientConfig>,
    },
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.at())
    }
}

impl Endpoint {
    /// The address of the node at `url`, for the client whose identity is in the file `identity`.
    ///
    /// # Errors
    /// `url` is invalid, or the identity is missing or not valid now.
    pub(in super::super) fn tls(url: &str, identity: &Path) -> Result<Self, CodedError> {
        let address = address(url).map_err(|fix| {
            let text = format!("{url:?} is not a valid API address");
            CodedError::new(ErrorCode::Usage, text).with_fix(fix)
        })?;
        let coded = |error: &dyn Error| {
            CodedError::from_error(ErrorCode::CertificateInvalid, error).with_fix(
                "check this machine's clock, or create a new identity with `godwit cluster client` \
                 on a node",
            )
        };
        let identity = ClientIdentity::load(identity).map_err(|error| error.coded())?;
        identity.check().map_err(|error| coded(&error))?;
        let config = identity.to_tls().map_err(|error| coded(&error))?;
        Ok(Self::Tls {
            address,
            config: Arc::new(config),
        })
    }

    /// The address, for messages.
    fn at(&self) -> String {
        match self {
            Self::Socket(path) => format!("{path:?}"),
            Self::Tls { address, .. } => format!("https://{address}"),
        }
    }

    /// A connection for a program that speaks HTTP itself.
    pub(in super::super) async fn open(&self) -> Result<Box<dyn Stream>, CodedError> {
        self.connect().await.map_err(|error| error.coded())
    }

    pub(super) async fn connect(&self) -> Result<Box<dyn Stream>, SendError> {
        match timeout(CONNECT_TIME, self.try_connect()).await {
            Ok(connected) => connected,
            Err(_) => Err(self.unreached(io::ErrorKind::TimedOut.into())),
        }
    }

    async fn try_connect(&self) -> Result<Box<dyn Stream>, SendError> {
        let failed = |error| self.unreached(error);
        match self {
            Self::Socket(path) => {
                let short = ShortPath::of(path).map_err(failed)?;
                let stream = UnixStream::connect(short.as_path()).await.map_err(failed)?;
                Ok(Box::new(stream))
            }
            Self::Tls { address, config } => {
                let stream = TcpStream::connect(address).await.map_err(failed)?;
                let name = ServerName::try_from(ANY_NODE).expect("it is a name");
                let connector = TlsConnector::from(config.clone());
                let stream = connector.connect(name, stream).await.map_err(failed)?;
                Ok(Box::new(stream))
            }
        }
    }

    fn unreached(&self, source: io::Error) -> SendError {
        let at = self.at();
        let has_no_daemon = matches!(
            source.kind(),
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
        );
        if let Self::Socket(path) = self
            && has_no_daemon
            && let Some(why) = not_running::reason(path).map(Box::new)
        {
            return SendError::NotRunning { at, why };
        }
        match of_tls(&source) {
            Some(source) => SendError::Refused { at, source },
            None => SendError::Connect { at, source },
        }
    }

    /// The error of a connection that broke. A node refuses a client's certificate only after the
    /// client considers the connection made.
    pub(super) fn broke(&self, error: hyper::Error) -> SendError {
        match of_tls(&error) {
            Some(source) => SendError::Refused {
                at: self.at(),
                source,
            },
            None => SendError::Broke(error),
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
fn of_tls(error: &(dyn Error + 'static)) -> Option<rustls::Error> {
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
pub(super) fn fix(error: &rustls::Error) -> &'static str {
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
