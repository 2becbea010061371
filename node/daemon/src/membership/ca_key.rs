//! The key of the cluster's authority. Every voter has it, so that no single node is needed to admit others.
//!
//! A node that has the key sends it to the voters that a committed entry of its own log names, at the addresses
//! in the log, over connections that it made itself. So no node gets the key by asking for it, or by claiming to
//! lead. A node that receives a key keeps it if it is the authority's. See decision 34 in
//! `docs/decisions.md`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use godwit_control_plane::raft::Replica;
use godwit_proto::codes::CodedError;
use godwit_proto::id::NodeId;
use godwit_proto::peer::{Peer, PeerRequest, PeerResponse};
use tokio::time::Instant;

use crate::host::poll::next_poll;
use crate::rpc::peer::{peer, wrong_answer};
use godwit_peers::identity::{Authority, Credentials, IdentityError, forget_authority_key};
use godwit_peers::peers::Peers;

/// How often to check whether a voter lacks the key.
const LOOK: Duration = Duration::from_millis(500);
/// The pause before the key is sent again to a voter that did not take it.
const AGAIN: Duration = Duration::from_secs(2);
/// How long a voter may take to store the key.
const GIVE_TIME: Duration = Duration::from_secs(5);

/// The authority, if its key is on this node, and the other nodes that have the key.
pub(crate) struct CaKey {
    me: NodeId,
    /// The directory of the node's identity.
    dir: PathBuf,
    /// The certificate of the authority.
    certificate: Vec<u8>,
    replica: Replica,
    peers: Peers,
    authority: Mutex<Option<Arc<Authority>>>,
    /// Nodes that have confirmed to this daemon that they have the key.
    holders: Mutex<BTreeSet<NodeId>>,
}

impl CaKey {
    /// `dir` is the directory of the node's identity.
    pub(crate) fn new(
        dir: PathBuf,
        credentials: &Credentials,
        authority: Option<Authority>,
        replica: Replica,
        peers: Peers,
    ) -> Arc<Self> {
        Arc::new(Self {
            me: credentials.node,
            dir,
            certificate: credentials.authority.clone(),
            replica,
            peers,
            authority: Mutex::new(authority.map(Arc::new)),
            holders: Mutex::default(),
        })
    }

    /// The authority, if its key is on this node.
    pub(crate) fn authority(&self) -> Option<Arc<Authority>> {
        let authority = self.authority.lock();
        authority.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Keeps a key that a peer sent, on disk first.
    ///
    /// # Errors
    /// The key is not the authority's, or cannot be written.
    pub(crate) fn take(&self, key: &[u8]) -> Result<(), IdentityError> {
        let sent = Authority::from_sent(&self.certificate, key)?;
        let mut authority = self
            .authority
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if authority.is_none() {
            sent.keep(&self.dir)?;
            tracing::info!("received the cluster CA key; this node can now admit hosts");
            *authority = Some(Arc::new(sent));
        }
        Ok(())
    }

    fn lacks(&self, node: NodeId) -> bool {
        let holders = self.holders.lock();
        !holders
            .unwrap_or_else(PoisonError::into_inner)
            .contains(&node)
    }

    fn has_it(&self, node: NodeId) {
        let holders = self.holders.lock();
        holders.unwrap_or_else(PoisonError::into_inner).insert(node);
    }

    /// Sends the key to the voters that are not known to have it.
    ///
    /// # Errors
    /// The error of the last voter that did not take the key.
    async fn give(&self) -> Result<(), CodedError> {
        let Some(authority) = self.authority() else {
            return Ok(());
        };
        let mut failed = Ok(());
        let voters = self.other_voters();
        for voter in voters.iter().filter(|voter| self.lacks(voter.id)) {
            let request = PeerRequest::KeepAuthorityKey(authority.key().to_der());
            match self.peers.call_there(voter, &request, GIVE_TIME).await {
                Ok(PeerResponse::Done) => self.has_it(voter.id),
                Ok(PeerResponse::Error(error)) => failed = Err(error),
                Ok(_) => failed = Err(wrong_answer()),
                Err(error) => failed = Err(error.coded()),
            }
        }
        failed
    }

    /// The other voters, which must have the key.
    pub(crate) fn other_voters(&self) -> Vec<Peer> {
        let mut voters = self.replica.committed_voters();
        // A removed node votes until its vote is taken, but is not trusted any more.
        self.replica.with_state(|state| {
            voters.retain(|voter| voter.id != self.me && state.node(voter.id).is_some());
        });
        voters.iter().map(peer).collect()
    }

    /// Waits until another voter has the key, for at most `within`, and deletes the key here.
    pub(crate) async fn hand_on(&self, within: Duration) {
        if self.authority().is_none() {
            return;
        }
        let deadline = Instant::now() + within;
        loop {
            let given = self.give().await;
            if self
                .other_voters()
                .iter()
                .any(|voter| !self.lacks(voter.id))
            {
                break;
            }
            if Instant::now() >= deadline {
                let dir = self.dir.display();
                return tracing::error!(
                    ?given, %dir,
                    "no voter accepted the CA key; copy authority.key to a voter's identity directory"
                );
            }
            tokio::time::sleep(LOOK).await;
        }
        if let Err(error) = forget_authority_key(&self.dir) {
            tracing::error!(%error, "cannot delete the cluster CA key from this node; delete authority.key manually");
        }
    }

    /// Makes sure that every voter has the key, as long as this node has it.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            next_poll(LOOK).await;
            if let Err(error) = self.give().await {
                tracing::debug!(%error, "a voter has not taken the key of the cluster's authority yet; trying again");
                tokio::time::sleep(AGAIN).await;
            }
        }
    }
}
