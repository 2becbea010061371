//! The API on a Unix socket.

use std::fs::{self, Permissions};
use std::future::{Ready, ready};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::net::{UnixListener, UnixStream};

use super::connection::Caller;
use super::serve::Accept;
use godwit_system::socket::{Socket, SocketError};

/// Room for all clients that a node serves to connect at once. Unlike TCP, a Unix socket with a full queue refuses a
/// client that does not block.
const BACKLOG: i32 = 2048;

/// A socket in the file system, which only its owner can open unless its mode is changed. Its file
/// is removed when this is dropped.
#[derive(Debug)]
pub struct UnixSocket {
    listener: UnixListener,
    path: PathBuf,
    file: Arc<Socket>,
}

impl UnixSocket {
    /// Listens at `path`. Replaces a socket that no process listens on. Must be called within a
    /// runtime.
    ///
    /// # Errors
    /// [`SocketError`]; nothing was created then.
    pub fn bind(path: &Path) -> Result<Self, SocketError> {
        Self::of(Socket::bind_with_backlog(path, BACKLOG)?, path)
    }

    /// Serves a socket that is listening at `path` already.
    ///
    /// # Errors
    /// There are too many open files.
    pub fn of(file: Socket, path: &Path) -> Result<Self, SocketError> {
        let failed = |source| SocketError::Listen {
            path: path.into(),
            source,
        };
        let listener = file.listener().try_clone().map_err(failed)?;
        Ok(Self {
            listener: UnixListener::from_std(listener).map_err(failed)?,
            path: path.into(),
            file: Arc::new(file),
        })
    }

    /// The socket. It stays open, and keeps its file, as long as the result exists.
    #[must_use]
    pub fn file(&self) -> Arc<Socket> {
        self.file.clone()
    }

    /// Lets the members of a group use the socket, and so do everything in the cluster.
    ///
    /// # Errors
    /// The kernel's error; the socket is for its owner only then, as before.
    pub fn open_to_group(&self, group: u32) -> io::Result<()> {
        chown(&self.path, None, Some(group))?;
        fs::set_permissions(&self.path, Permissions::from_mode(0o660))
    }
}

impl Accept for UnixSocket {
    type Stream = UnixStream;
    type Handshake = Ready<io::Result<(UnixStream, Caller)>>;

    async fn accept(&mut self) -> io::Result<Self::Handshake> {
        let (stream, _) = self.listener.accept().await?;
        let named = stream.peer_cred().map(|peer| match peer.uid() {
            0 => Caller::trusted("root", "local"),
            uid => Caller::trusted(format!("uid {uid}"), "local"),
        });
        Ok(ready(named.map(|caller| (stream, caller))))
    }
}
