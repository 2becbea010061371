//! The process of one replica: serves the volume's writer, and is the writer itself while the replica is the primary of a
//! volume without a running VM.

use std::collections::VecDeque;
use std::io;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use godwit_migration::transport::pinned;
use godwit_proto::cluster::{CertificateDigest, ReplicaId, ReplicaServer, Rewind};
use quinn::{Endpoint, Incoming};
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::control::{Order, ReplicaFiles, Status};
use crate::files::Files;
use crate::link::Network;
use crate::rules::Response;
use crate::session::session;
use crate::wire::{Frame, tuning};
use crate::{Mirror, Start};

/// The most connections at a time that have not named a valid term. A further one replaces the oldest.
const MAX_HANDSHAKES: usize = 64;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a writer that was replaced may still send, so that its seal arrives.
const SEAL_GRACE: Duration = Duration::from_millis(100);

/// A replica's server.
pub struct ReplicaProcess {
    replica: ReplicaId,
    server: ReplicaServer,
    mirror: Arc<Mirror>,
    access: watch::Sender<Access>,
}

#[derive(Default)]
struct Access {
    /// The term and the certificate of each writer that may connect.
    writers: Vec<(u64, CertificateDigest)>,
    files: Option<Arc<Files>>,
    /// The term and the number of the newest connection, which replaces all others.
    newest: (u64, u64),
    /// The takeover of a standby on this replica.
    rewind: Option<Rewind>,
}

impl ReplicaProcess {
    /// Starts to listen. No writer is accepted before the daemon's first order.
    ///
    /// # Errors
    /// A thread or the QUIC endpoint cannot be created.
    pub fn start(replica: ReplicaId, socket: UdpSocket) -> io::Result<Self> {
        let network = Network::get()?;
        let server = ReplicaServer {
            address: socket.local_addr()?.to_string(),
            certificate: network.certificate(),
        };
        let _runtime = network.runtime.enter();
        let access = watch::Sender::<Access>::default();
        tokio::spawn(export_undo_logs(access.subscribe()));
        tokio::spawn(accept(
            pinned::listen(socket, &network.identity, &tuning())?,
            access.clone(),
        ));
        Ok(Self {
            replica,
            server,
            mirror: Mirror::new(Start::Server(replica), None)?,
            access,
        })
    }

    /// Handles an order of the daemon.
    pub fn handle(&self, order: Order, files: Option<ReplicaFiles>) -> Status {
        let view = &order.replication;
        let writers = view
            .writers()
            .filter(|writer| *writer == view.writer || view.is_handover_open);
        let writers: Vec<_> = writers
            .filter_map(|writer| Some((writer.term, writer.certificate?)))
            .collect();
        let rewind = view.rewind.filter(|_| view.writer.replica == self.replica);
        let status = self.mirror.handle(order, files);
        let files = self.mirror.files(self.replica);
        self.access.send_modify(|access| {
            (access.writers, access.files, access.rewind) = (writers, files, rewind);
        });
        Status {
            server: Some(self.server.clone()),
            is_idle: status.is_idle && !crate::idle::is_serving(),
            ..status
        }
    }
}

/// Gives the undo log to each standby that takes over, once the old writer's connection has released the lock (REP-31).
async fn export_undo_logs(mut access: watch::Receiver<Access>) {
    let mut done = None;
    loop {
        let order = |access: &Access| access.rewind.zip(access.files.clone());
        let wanted = order(&access.borrow_and_update());
        let Some((rewind, files)) = wanted.filter(|(rewind, _)| done != Some(*rewind)) else {
            if access.changed().await.is_err() {
                return;
            }
            continue;
        };
        let export = move || {
            Some(
                files
                    .try_lock()
                    .transpose()?
                    .and_then(|files| files.export_undo(rewind)),
            )
        };
        let Ok(Some(result)) = spawn_blocking(export).await else {
            sleep(Duration::from_millis(1)).await;
            continue;
        };
        if let Err(error) = result {
            tracing::error!(%error, "cannot return to the standby's checkpoint; the VM will restart");
        }
        done = Some(rewind);
    }
}

async fn accept(endpoint: Endpoint, access: watch::Sender<Access>) {
    let mut handshakes = VecDeque::<JoinHandle<()>>::new();
    while let Some(incoming) = endpoint.accept().await {
        handshakes.retain(|task| !task.is_finished());
        // Forged source addresses can take only half of the slots.
        if handshakes.len() >= MAX_HANDSHAKES / 2 && !incoming.remote_address_validated() {
            let _ = incoming.retry();
            continue;
        }
        if handshakes.len() == MAX_HANDSHAKES
            && let Some(oldest) = handshakes.pop_front()
        {
            oldest.abort();
        }
        let access = access.clone();
        handshakes.push_back(tokio::spawn(async move {
            match authenticate(incoming, access).await {
                Ok(serving) => drop(tokio::spawn(serving)),
                Err(error) => tracing::debug!(%error, "rejected a connection"),
            }
        }));
    }
}

/// Checks the writer's certificate and term (REP-03). The result serves it until a newer connection replaces it.
async fn authenticate(
    incoming: Incoming,
    access: watch::Sender<Access>,
) -> io::Result<impl Future<Output = ()>> {
    let denied = || {
        io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the log does not name this writer",
        )
    };
    let connection = timeout(HANDSHAKE_TIMEOUT, incoming).await??;
    let certificate = *pinned::peer(&connection).ok_or_else(denied)?.as_bytes();
    if access
        .borrow()
        .writers
        .iter()
        .all(|(_, known)| *known != certificate)
    {
        return Err(denied());
    }
    let (mut sending, mut receiving) = timeout(HANDSHAKE_TIMEOUT, connection.accept_bi()).await??;
    let mut buffer = BytesMut::new();
    let first = timeout(HANDSHAKE_TIMEOUT, Frame::read(&mut receiving, &mut buffer)).await??;
    let term = first.term()?;
    let mut granted = None;
    access.send_modify(|access| {
        if access.writers.contains(&(term, certificate)) && term >= access.newest.0 {
            access.newest = (term, access.newest.1 + 1);
            granted = access.files.clone().map(|files| (files, access.newest));
        }
    });
    let (files, id) = granted.ok_or_else(denied)?;
    let replaced = async move {
        let mut changes = access.subscribe();
        drop(
            changes
                .wait_for(|access| {
                    access.newest != id || !access.writers.contains(&(term, certificate))
                })
                .await,
        );
        // A standby is waiting, and its rewind would void the seal.
        if access.borrow().rewind.is_none() {
            sleep(SEAL_GRACE).await;
        }
    };
    Ok(async move {
        let result = tokio::select! {
            biased;
            () = replaced => Ok(()),
            result = session(&files, &first, &mut sending, &mut receiving, buffer) => result,
        };
        if let Err(error) = &result {
            tracing::info!(%error, "a connection has ended");
            let report = async {
                sending
                    .write_chunk(Frame::from(Response::from(error)).to_bytes())
                    .await?;
                io::Result::Ok(connection.closed().await)
            };
            // If the connection was the cause, the writer notices that itself.
            let _ = timeout(HANDSHAKE_TIMEOUT, report).await;
        }
    })
}
