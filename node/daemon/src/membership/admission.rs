//! Admits machines to the cluster. A machine needs a token, is recorded in the log before it gets a certificate, and is
//! removed if it does not join in time.

use std::sync::Arc;
use std::time::Duration;

use godwit_api::check_token_creator;
use godwit_control_plane::feature_level::{UNSUPPORTED_RELEASES, check_new_node, check_new_role};
use godwit_control_plane::state::State;
use godwit_proto::api::JoinToken;
use godwit_proto::cluster::{AdmittedMachine, FeatureLevel, limits};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, Timestamp};
use godwit_proto::peer::{JoinRequest, Joined, Peer, PeerResponse};
use godwit_raft::Replica;

use crate::config::NodeConfig;
use crate::consensus::cluster_log::ClusterLog;
use crate::consensus::leader;
use crate::host::clock::now_millis;
use crate::membership::ca_key::CaKey;
use godwit_peers::identity::{IdentityError, IssuedTokens};

/// The most nodes that a joining machine is told of, besides the one that it asked.
const MAX_PEERS: usize = 15;
/// How often the leader checks for machines whose time to join is over.
const LOOK: Duration = Duration::from_secs(10);
/// Less than the 10 s that the server allows for the request of a joining machine.
const FIRST_JOIN_TIMEOUT: Duration = Duration::from_secs(8);
/// The lifetime of a token from the API.
const TOKEN_LIFETIME: Duration = Duration::from_hours(1);

/// Lets machines in.
pub(crate) struct Admission {
    pub(crate) me: NodeId,
    pub(crate) config: Arc<NodeConfig>,
    /// The certificate of CA 0, which identifies the cluster.
    pub(crate) certificate: Vec<u8>,
    pub(crate) key: Arc<CaKey>,
    pub(crate) tokens: IssuedTokens,
    pub(crate) log: Arc<ClusterLog>,
}

impl Admission {
    /// Issues a token as `godwit cluster token` does. Blocks while it writes the token's file.
    pub(crate) fn issue_token(
        &self,
        worker: bool,
        creator: Option<&str>,
    ) -> Result<JoinToken, CodedError> {
        let authority = self.key.authority().ok_or_else(|| {
            let text = "this node cannot admit hosts, because it does not have the CA key";
            CodedError::new(ErrorCode::WrongState, text)
                .with_fix("use the dashboard or API of a voter, such as the leader")
        })?;
        let coded = |error: IdentityError| error.coded();
        let addresses = vec![self.config.address()];
        let token = self
            .tokens
            .issue(self.me, authority.certificate(), TOKEN_LIFETIME, addresses)
            .map_err(coded)?;
        if worker {
            self.tokens.limit_to_worker(&token).map_err(coded)?;
        }
        if let Some(creator) = creator {
            self.tokens.bind(&token, creator).map_err(coded)?;
        }
        Ok(JoinToken {
            token: token.to_text(),
            expires: Timestamp::from_millis(token.expires_unix_seconds * 1000).into(),
        })
    }

    /// Gives a machine with a valid token a certificate. Its id is in the log before that, so that the machine can be
    /// removed.
    pub(crate) async fn admit(&self, request: &JoinRequest) -> Result<Joined, CodedError> {
        let issuer = || {
            self.key
                .authority()
                .ok_or_else(|| IdentityError::NoAuthority.coded())
        };
        issuer()?;
        let taken = |state: &State| state.node_named(&request.name).is_some();
        if self.log.with_state(taken) {
            return Err(name_taken(&request.name));
        }
        let secret = &request.secret;
        let coded = |error: IdentityError| error.coded();
        // Nothing is written for a machine without a token, and no token is used up while the log cannot be written.
        let node = self.tokens.look_up(secret).map_err(coded)?;
        let creator = self.tokens.creator(secret).map_err(coded)?;
        self.check_creator(creator.as_deref()).await?;
        self.log.with_state(|state| {
            check_new_node(state, request.level.unwrap_or(FeatureLevel::IMAGES))
        })?;
        if request.witness && node.is_worker() {
            let text = "this token admits a worker, which cannot be a witness";
            return Err(CodedError::new(ErrorCode::RequestInvalid, text).with_fix(
                "join without --witness, or use a token that was created without --worker",
            ));
        }
        if request.witness || node.is_worker() {
            let role = if request.witness { "witness" } else { "worker" };
            // The level may have risen a moment ago.
            self.log.linearize().await.map_err(unnoted)?;
            self.log.with_state(|state| check_new_role(state, role))?;
        }
        self.note(node, &request.name).await?;
        // A revocation may have reached the log first.
        self.check_creator(creator.as_deref()).await?;
        // Only now: a new CA does not take over while the log has a host that has yet to join.
        let authority = issuer()?;
        self.tokens.redeem(secret).map_err(coded)?;
        let certificate = authority.admit(node, &request.public_key).map_err(coded)?;
        let mut peers = vec![Peer {
            id: self.me,
            address: self.config.address(),
        }];
        self.log.with_state(|state| {
            // The new node takes its first log from these.
            let others = state
                .nodes()
                .filter(|node| node.id != self.me && !node.id.is_worker());
            peers.extend(others.take(MAX_PEERS).map(|node| Peer {
                id: node.id,
                address: node.address.clone(),
            }));
        });
        tracing::info!(%node, "admitted a host to the cluster");
        Ok(Joined {
            node,
            authority: self.certificate.clone(),
            certificate,
            peers,
            witness: request.witness,
            issuer: Some(authority.certificate().to_vec()).filter(|ca| *ca != self.certificate),
        })
    }

    /// Rejects a token from the API whose creator has lost the right to create it.
    async fn check_creator(&self, creator: Option<&str>) -> Result<(), CodedError> {
        let Some(creator) = creator else {
            return Ok(());
        };
        self.log.linearize().await.map_err(unnoted)?;
        self.log
            .with_state(|state| check_token_creator(state, creator))
    }

    /// Commits to the log that a machine is admitted.
    async fn note(&self, id: NodeId, name: &str) -> Result<(), CodedError> {
        // The first node joins once it has given its cluster a name and the defaults. An earlier member would prevent that.
        let is_member = |state: &State| state.node(self.me).is_some();
        self.log.learn(FIRST_JOIN_TIMEOUT, is_member).await;
        let machine = AdmittedMachine {
            id,
            name: name.into(),
            since: now_millis(),
        };
        let command = |state: &State| state.admission(self.me, machine);
        let command = self.log.with_state(command).ok_or_else(|| {
            let text = "this node is not a member of its cluster yet";
            CodedError::new(ErrorCode::NodeNotReady, text)
                .with_fix("try to join again in a moment; the token is still valid")
        })?;
        let actor = format!("node {}", self.config.name);
        let noted = self.log.propose(command, actor, None, None).await;
        noted.map_err(unnoted)?;
        self.log.linearize().await.map_err(unnoted)?;
        self.log.with_state(|state| {
            if state.admitted_machine(id).is_some() {
                Ok(())
            } else if state.former_node(id).is_some() {
                Err(IdentityError::Token(
                    "the host that used this token was removed from the cluster",
                )
                .coded())
            } else if state.admitted().len() >= limits::MAX_ADMITTED {
                Err(too_many())
            } else {
                let text =
                    format!("cannot record the admission: the leader runs {UNSUPPORTED_RELEASES}");
                Err(CodedError::new(ErrorCode::FeatureLevel, text)
                    .with_fix("upgrade all nodes first"))
            }
        })
    }

    /// Removes the machines whose time to join is over at `now`.
    pub(crate) async fn remove_overdue(&self, now: Timestamp) {
        for node in self.log.with_state(|state| state.overdue(now)) {
            let removal = self.log.with_state(|state| state.removal(node, false));
            let mut removal = leader::entry(removal);
            removal.header.now = now;
            match self.log.commit_here(removal).await {
                PeerResponse::Proposed(_) => {
                    tracing::info!(%node, "removed an admitted host that did not join in time");
                }
                _ => return,
            }
        }
    }

    /// Removes machines that do not join in time, while this node leads.
    pub(crate) async fn run(self: Arc<Self>, replica: Replica) {
        loop {
            tokio::time::sleep(LOOK).await;
            if replica.role().borrow().am_leader {
                self.remove_overdue(now_millis()).await;
            }
        }
    }
}

/// The refusal of a machine whose admission cannot be committed.
fn unnoted(error: CodedError) -> CodedError {
    match error.code() {
        ErrorCode::NoQuorum => error.with_fix(
            "start the voters or check the network between them, then try to join again; the token is still valid",
        ),
        _ => error,
    }
}

fn too_many() -> CodedError {
    let text = format!(
        "too many pending joins: {} admitted hosts have not joined yet",
        limits::MAX_ADMITTED
    );
    CodedError::new(ErrorCode::LimitReached, text).with_fix(
        "start their daemons, or remove hosts that will not join with `godwit node remove ID` (`godwit cluster \
         status` lists them); the token is still valid",
    )
}

/// The refusal of a name that a node already has. The token is not used up.
fn name_taken(name: &str) -> CodedError {
    let text = format!("a node named {name:?} already exists in the cluster");
    CodedError::new(ErrorCode::AlreadyExists, text).with_fix(
        "if that node is this host and its data was lost, remove it with `godwit node remove --force` on a cluster \
         member, then join again; otherwise choose a different --name",
    )
}
