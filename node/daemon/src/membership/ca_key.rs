//! The key of the cluster's authority. Every voter has it, so that no single node is needed to admit others.
//!
//! A node that has the key sends it to the voters that a committed entry of its own log names, at the addresses
//! in the log, over connections that it made itself. So no node gets the key by asking for it, or by claiming to
//! lead. A node that receives a key keeps it if it is the authority's. See decision 34 in
//! `docs/decisions`. While the CA is being replaced, the same holds for the keys of both CAs.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use godwit_proto::codes::CodedError;
use godwit_proto::id::NodeId;
use godwit_proto::peer::{Peer, PeerRequest, PeerResponse};
use godwit_raft::Replica;
use tokio::time::Instant;

use crate::host::poll::next_poll;
use crate::rpc::peer::{peer, wrong_answer};
use crate::threads::locked;
use godwit_peers::identity::{
    Authority, Credentials, IdentityError, forget_authority_keys, sha256,
};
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
    /// The certificate of CA 0.
    first: Vec<u8>,
    replica: Replica,
    peers: Peers,
    held: Mutex<Held>,
    /// Nodes that have confirmed to this daemon that they have the key of the CA with this SHA-256.
    holders: Mutex<BTreeSet<(NodeId, [u8; 32])>>,
}

struct Held {
    /// The certificates of the CAs whose keys are accepted.
    trusted: Vec<Vec<u8>>,
    /// Those of them whose keys are on disk.
    keys: Vec<Arc<Authority>>,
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
        let (first, own) = (credentials.authority.clone(), &credentials.certificates);
        let others = own.trusted().iter().filter(|ca| *ca != own.issuer());
        // The voters send a damaged key again.
        let others = others.filter_map(|ca| Authority::load(&dir, &first, ca).ok().flatten());
        let held = Held {
            trusted: own.trusted().to_vec(),
            keys: others.chain(authority).map(Arc::new).collect(),
        };
        Arc::new(Self {
            me: credentials.node,
            dir,
            first,
            replica,
            peers,
            held: Mutex::new(held),
            holders: Mutex::default(),
        })
    }

    /// The CA that issues node certificates, if its key is on this node.
    pub(crate) fn authority(&self) -> Option<Arc<Authority>> {
        let ca = self.replica.with_state(|state| state.settings().ca.clone());
        self.key_of(ca.issuer().unwrap_or(&self.first))
    }

    /// The CA with this certificate, if its key is on this node.
    pub(crate) fn key_of(&self, certificate: &[u8]) -> Option<Arc<Authority>> {
        let held = locked(&self.held);
        held.keys
            .iter()
            .find(|ca| ca.certificate() == certificate)
            .cloned()
    }

    /// Accepts the keys of these CAs from now on, and deletes all others.
    ///
    /// # Errors
    /// A key cannot be read or deleted.
    pub(crate) fn trust(&self, trusted: &[Vec<u8>]) -> Result<(), IdentityError> {
        let mut held = locked(&self.held);
        forget_authority_keys(&self.dir, &self.first, trusted)?;
        let mut keys = Vec::new();
        for ca in trusted {
            keys.extend(Authority::load(&self.dir, &self.first, ca)?.map(Arc::new));
        }
        let trusted = trusted.to_vec();
        *held = Held { trusted, keys };
        Ok(())
    }

    /// Keeps a key that a peer sent, on disk first.
    ///
    /// # Errors
    /// The key is not that of a trusted CA, or cannot be written.
    pub(crate) fn take(&self, key: &[u8]) -> Result<(), IdentityError> {
        let mut held = locked(&self.held);
        let sent = held
            .trusted
            .iter()
            .find_map(|ca| Authority::from_sent(ca, key).ok());
        let sent = sent.ok_or(IdentityError::OtherAuthority)?;
        if held
            .keys
            .iter()
            .all(|ca| ca.certificate() != sent.certificate())
        {
            sent.keep(&self.dir, &self.first)?;
            tracing::info!("received the cluster CA key; this node can now admit hosts");
            held.keys.push(Arc::new(sent));
        }
        Ok(())
    }

    /// The keys of this node that `node` is not known to have.
    fn lacking(&self, node: NodeId) -> Vec<Arc<Authority>> {
        let mut keys = locked(&self.held).keys.clone();
        let holders = locked(&self.holders);
        keys.retain(|ca| !holders.contains(&(node, sha256(ca.certificate()))));
        keys
    }

    fn has_it(&self, node: NodeId, ca: &Authority) {
        let mut holders = locked(&self.holders);
        holders.insert((node, sha256(ca.certificate())));
    }

    /// Sends the key to the voters that are not known to have it.
    ///
    /// # Errors
    /// The error of the last voter that did not take the key.
    async fn give(&self) -> Result<(), CodedError> {
        if locked(&self.held).keys.is_empty() {
            return Ok(());
        }
        let mut failed = Ok(());
        for voter in self.other_voters() {
            for ca in self.lacking(voter.id) {
                let request = PeerRequest::KeepAuthorityKey(ca.key().to_der());
                match self.peers.call_there(&voter, &request, GIVE_TIME).await {
                    Ok(PeerResponse::Done) => self.has_it(voter.id, &ca),
                    Ok(PeerResponse::Error(error)) => failed = Err(error),
                    Ok(_) => failed = Err(wrong_answer()),
                    Err(error) => failed = Err(error.coded()),
                }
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
        if locked(&self.held).keys.is_empty() {
            return;
        }
        let deadline = Instant::now() + within;
        loop {
            let given = self.give().await;
            if self
                .other_voters()
                .iter()
                .any(|voter| self.lacking(voter.id).is_empty())
            {
                break;
            }
            if Instant::now() >= deadline {
                let dir = self.dir.display();
                return tracing::error!(
                    ?given, %dir,
                    "no voter accepted the CA key; copy authority*.key to a voter's identity directory"
                );
            }
            tokio::time::sleep(LOOK).await;
        }
        if let Err(error) = forget_authority_keys(&self.dir, &self.first, &[]) {
            tracing::error!(%error, "cannot delete the cluster CA key from this node; delete authority*.key manually");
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
