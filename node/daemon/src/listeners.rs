//! The sockets on which the daemon serves its API and its metrics.

use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;

use godwit_api::{MonitoringSocket, TlsSocket, UnixSocket};
use godwit_peers::identity::Credentials;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::socket::Socket;

use crate::Options;
use crate::config::NodeConfig;
use crate::host::restart::Inherited;

/// The sockets to serve.
pub(crate) struct Listeners {
    pub(crate) unix: UnixSocket,
    pub(crate) tls: Option<TlsSocket>,
    pub(crate) monitoring: Option<MonitoringSocket>,
    pub(crate) held: HeldListeners,
}

/// Keeps the sockets open for a restart, after their servers have stopped.
pub(crate) struct HeldListeners {
    unix: Arc<Socket>,
    tcp: Vec<TcpListener>,
}

impl Listeners {
    pub(crate) async fn open(
        options: &Options,
        config: &NodeConfig,
        credentials: &Credentials,
        mut inherited: Inherited,
    ) -> Result<Self, CodedError> {
        let mut api = options.listen_api.or(config.listen_api);
        if credentials.node.is_worker() && api.take().is_some() {
            tracing::warn!("ignoring the API address: a worker does not serve the API over TLS");
        }
        let mut take =
            |address: Option<SocketAddr>| address.map(|address| (address, inherited.tcp(address)));
        let (api, metrics) = (take(api), take(config.listen_metrics));
        let previous = inherited.unix.take();
        drop(inherited);
        let unix = open_unix(&options.socket, options.socket_group, previous)?;
        let tls = match api {
            Some((address, previous)) => {
                Some(TlsSocket::resume(address, previous, credentials).await?)
            }
            None => None,
        };
        let monitoring = match metrics {
            Some((address, previous)) => Some(MonitoringSocket::resume(address, previous).await?),
            None => None,
        };
        let tcp = tls
            .iter()
            .map(AsFd::as_fd)
            .chain(monitoring.iter().map(AsFd::as_fd));
        let tcp = tcp
            .map(|socket| socket.try_clone_to_owned().map(Into::into))
            .collect::<Result<_, _>>();
        let held = HeldListeners {
            unix: unix.file(),
            tcp: tcp.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?,
        };
        Ok(Self {
            unix,
            tls,
            monitoring,
            held,
        })
    }
}

impl HeldListeners {
    /// The Unix socket first.
    pub(crate) fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let tcp = self.tcp.iter().map(AsFd::as_fd);
        [self.unix.listener().as_fd()]
            .into_iter()
            .chain(tcp)
            .collect()
    }
}

fn open_unix(
    path: &Path,
    group: Option<u32>,
    previous: Option<std::os::unix::net::UnixListener>,
) -> Result<UnixSocket, CodedError> {
    create_directory_of(path)?;
    let socket = match previous.and_then(|listener| Socket::adopt(listener, path)) {
        Some(socket) => UnixSocket::of(socket, path),
        None => UnixSocket::bind(path),
    };
    let socket = socket.map_err(|error| error.coded())?;
    if let Some(group) = group {
        socket.open_to_group(group).map_err(|error| {
            let text = format!(
                "cannot make {} accessible to group {group}: {error}",
                path.display()
            );
            CodedError::new(ErrorCode::Other, text)
                .with_fix("run the daemon as root, or as a member of that group")
        })?;
    }
    Ok(socket)
}

/// Creates the directory of the socket if it is missing, for this user only.
pub(crate) fn create_directory_of(socket: &Path) -> Result<(), CodedError> {
    use std::os::unix::fs::DirBuilderExt;
    let Some(parent) = socket.parent() else {
        return Ok(());
    };
    let mut builder = std::fs::DirBuilder::new();
    let made = builder.recursive(true).mode(0o700).create(parent);
    made.map_err(|error| {
        let text = format!("cannot create {}: {error}", parent.display());
        CodedError::new(ErrorCode::Other, text).with_fix("choose another socket with --socket")
    })
}
