//! Connects an API client to a VM's console, and again to each process that the VM migrates to (API-47).

use std::error::Error;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use godwit_peers::peers::Duplex;
use godwit_proto::cluster::Owner;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;
use godwit_proto::peer::PeerRequest;
use godwit_proto::process::{ConsoleKind, ConsoleSession};
use tokio::io::DuplexStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{VmRequests, not_running};
use crate::rpc::console_relay::{Interruption, Relay};
use crate::rpc::peer::peer_of;
use crate::rpc::streams::guarded;

/// How long a new client waits for a handover in progress, and a connected one for its VM.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(120);
/// The pauses between attempts. The first one keeps the work out of a usual downtime.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(200);
const PIPE_BYTES: usize = 64 << 10;

#[derive(Clone, Copy)]
enum Occasion {
    Open,
    Handover,
    Reconnect,
}

impl VmRequests {
    /// Connects to a console of a VM, wherever it runs now and later.
    pub(crate) async fn console(
        self: &Arc<Self>,
        guest: GuestId,
        which: ConsoleKind,
    ) -> Result<Box<dyn Duplex>, CodedError> {
        let session = ConsoleSession {
            id: RandomState::new().hash_one(guest),
            which,
            state: Vec::new(),
        };
        let process = match self.attach(guest, &session, Occasion::Open).await {
            // Released daemons and VM processes have no sessions.
            Err(error) if error.code() == ErrorCode::PeerProtocol => {
                return self
                    .stream_of(guest, PeerRequest::Console { guest, which })
                    .await;
            }
            attached => attached?,
        };
        let (stream, mut client) = tokio::io::duplex(PIPE_BYTES);
        let (requests, mut task) = (self.clone(), JoinSet::new());
        task.spawn(async move {
            let mut relay = Relay::new(which);
            if let Err(error) = requests
                .follow(guest, session, process, &mut relay, &mut client)
                .await
            {
                tracing::info!(%guest, %error, "closed a console connection");
            }
            relay.finish(client).await;
        });
        Ok(guarded(stream, task))
    }

    async fn follow(
        &self,
        guest: GuestId,
        mut session: ConsoleSession,
        mut process: Box<dyn Duplex>,
        relay: &mut Relay,
        client: &mut DuplexStream,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        loop {
            let occasion = match relay.carry(client, process).await? {
                Interruption::HandedOver(state) => {
                    session.state = state;
                    Occasion::Handover
                }
                // A viewer's state ends with its connection.
                Interruption::Disconnected if session.which != ConsoleKind::Screen => {
                    Occasion::Reconnect
                }
                Interruption::Disconnected | Interruption::Finished => return Ok(()),
            };
            sleep(FIRST_PAUSE).await;
            process = self.attach(guest, &session, occasion).await?;
        }
    }

    /// Finds the process that has the VM. The log learns of a handover late, so both ends of a migration are asked.
    async fn attach(
        &self,
        guest: GuestId,
        session: &ConsoleSession,
        occasion: Occasion,
    ) -> Result<Box<dyn Duplex>, CodedError> {
        let (started, mut pause) = (Instant::now(), FIRST_PAUSE);
        let timeout = match occasion {
            Occasion::Open => OPEN_TIMEOUT,
            Occasion::Handover | Occasion::Reconnect => FOLLOW_TIMEOUT,
        };
        loop {
            let owner = self
                .replica
                .with_state(|state| Some(state.guest(guest)?.ownership.owner));
            let nodes = match (owner.unwrap_or(Owner::Nobody), occasion) {
                (Owner::Nobody, _) => return Err(not_running()),
                (Owner::Node { node, .. }, _) => vec![node],
                (Owner::Moving(ends), Occasion::Handover) => vec![ends.target, ends.source],
                (Owner::Moving(ends), _) => vec![ends.source, ends.target],
            };
            let (mut last, mut may_succeed) = (not_running(), false);
            for node in &nodes {
                let peer = self.replica.with_state(|state| peer_of(state, *node))?;
                let request = PeerRequest::ConsoleSession(Box::new((guest, session.clone())));
                last = match self.stream(&peer, request).await {
                    Ok(stream) => return Ok(stream),
                    Err(error) => error,
                };
                may_succeed |= match (last.code(), occasion) {
                    (ErrorCode::PeerProtocol | ErrorCode::Console | ErrorCode::Denied, _) => {
                        return Err(last);
                    }
                    (_, Occasion::Open) => nodes.len() > 1,
                    (_, Occasion::Handover) => true,
                    (code, Occasion::Reconnect) => code != ErrorCode::WrongState,
                };
            }
            if !may_succeed || started.elapsed() >= timeout {
                return Err(last);
            }
            sleep(pause).await;
            pause = MAX_PAUSE.min(pause * 3 / 2);
        }
    }
}
