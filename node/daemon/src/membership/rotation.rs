//! Renews this node's certificate, issues those of other nodes, and takes part in a replacement of the CA. See decision 83
//! in `docs/decisions`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use godwit_peers::identity::{Authority, Certificates, IdentityError, KeyPair};
use godwit_peers::peers::Peers;
use godwit_proto::cluster::{CertificateCommand, Command, FeatureLevel, Node};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{PeerRequest, PeerResponse};
use godwit_raft::Replica;
use tokio::sync::watch;

use super::ca_key::CaKey;
use super::rotation_step::{self, Facts, Step};
use crate::consensus::cluster_log::ClusterLog;
use crate::host::clock::now_millis;
use crate::host::poll::next_poll;
use crate::rpc::peer::{ask, wrong_answer};
use crate::rpc::peer_trust::no_member;
use crate::threads::run_blocking;

const POLL_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 20 } else { 1000 });
const RETRY_PAUSE: Duration = POLL_INTERVAL;
/// How long a voter may take to issue a certificate.
const ISSUE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most steps in a row: more than a node needs to catch up with a replacement.
const MAX_STEPS: usize = 8;

/// Keeps this node's certificates as the log demands.
pub(crate) struct Rotation {
    pub(crate) me: NodeId,
    /// The directory of the node's identity.
    pub(crate) dir: PathBuf,
    /// The certificate of CA 0.
    pub(crate) first_ca: Vec<u8>,
    /// What is on disk and in use. The API follows it.
    pub(crate) certificates: watch::Sender<Certificates>,
    pub(crate) key: Arc<CaKey>,
    pub(crate) log: Arc<ClusterLog>,
    pub(crate) replica: Replica,
    pub(crate) peers: Peers,
}

impl Rotation {
    pub(crate) async fn run(self: Arc<Self>) {
        // Separately, because a step can wait long for a quorum or a disk.
        tokio::join!(self.reject_superseded(), self.follow_log());
    }

    /// Responds to [`PeerRequest::RenewCertificate`]. The transport has proved `from`, and the log alone decides the generation.
    pub(crate) async fn respond(&self, from: NodeId, public_key: &[u8]) -> PeerResponse {
        match self.issue(from, public_key).await {
            Ok(certificate) => PeerResponse::Text(Some(BASE64.encode(&certificate))),
            Err(error) => PeerResponse::Error(error),
        }
    }

    async fn issue(&self, node: NodeId, public_key: &[u8]) -> Result<Vec<u8>, CodedError> {
        self.log.linearize().await?;
        let (level, record) = self.log.with_state(|state| {
            let record = state.node(node).map(Node::current_certificate);
            (state.feature_level(), record)
        });
        let generation = record.ok_or_else(|| no_member(node))?.report.generation;
        if level < FeatureLevel::COMMITTED {
            let text = "rotating certificates requires feature level 3";
            return Err(
                CodedError::new(ErrorCode::FeatureLevel, text).with_fix("upgrade all nodes")
            );
        }
        let ca = self.key.authority().ok_or(IdentityError::NoAuthority);
        let issued = ca.and_then(|ca| ca.renew(node, public_key, generation.saturating_add(1)));
        issued.map_err(|error| error.coded())
    }

    async fn reject_superseded(&self) {
        loop {
            let generations = self.log.with_state(|state| {
                let reports = state
                    .nodes()
                    .filter_map(|node| Some((node.id, node.rotation.as_ref()?.report)));
                let renewed = reports.filter(|(_, report)| report.generation > 0);
                renewed
                    .map(|(id, report)| (id, (report.generation, report.digest)))
                    .collect()
            });
            self.peers.set_generations(generations);
            next_poll(POLL_INTERVAL).await;
        }
    }

    async fn follow_log(self: &Arc<Self>) {
        let mut last_error = None;
        loop {
            next_poll(POLL_INTERVAL).await;
            match self.advance().await {
                Ok(()) => last_error = None,
                Err(error) => {
                    if last_error.as_ref() != Some(&error) {
                        tracing::warn!(%error, "cannot update this node's certificates; retrying");
                    }
                    last_error = Some(error);
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    fn next_step(&self) -> Option<Step> {
        let own = self.certificates.borrow().clone();
        let is_voter = self
            .replica
            .committed_voters()
            .iter()
            .any(|voter| voter.id == self.me);
        let has_key = own
            .trusted()
            .last()
            .is_some_and(|ca| self.key.key_of(ca).is_some());
        let facts = Facts {
            me: self.me,
            first_ca: &self.first_ca,
            own: &own,
            awaits_key: is_voter && !has_key,
            is_leader: self.replica.role().borrow().am_leader,
            now: now_millis(),
        };
        self.log
            .with_state(|state| rotation_step::next(state, &facts))
    }

    /// Performs the steps that are due, up to the first that fails.
    pub(crate) async fn advance(self: &Arc<Self>) -> Result<(), CodedError> {
        for _ in 0..MAX_STEPS {
            if self.next_step().is_none() {
                break;
            }
            // A state that is still catching up could name a CA that has been dropped since.
            self.log.linearize().await?;
            if let Some(step) = self.next_step() {
                self.perform(step).await?;
            }
        }
        Ok(())
    }

    async fn perform(self: &Arc<Self>, step: Step) -> Result<(), CodedError> {
        let own = self.certificates.borrow().clone();
        let command = match step {
            Step::Trust(trusted) => {
                let change = move |this: &Self| {
                    let changed = own.trusting(trusted)?;
                    // First, because after a crash this step is repeated only if the file has not changed.
                    this.key.trust(changed.trusted())?;
                    Ok(changed)
                };
                return self.store(change).await;
            }
            Step::Renew(issuer) => {
                let key = KeyPair::generate().map_err(|error| error.coded())?;
                let certificate = self.request(key.public()).await?;
                let change = move |this: &Self| own.renewed(this.me, &issuer, &certificate, &key);
                return self.store(change).await;
            }
            Step::Report(report) => CertificateCommand::Report(self.me, report),
            Step::SwitchCa(number) => CertificateCommand::SwitchCa(number),
            Step::CreateCa(number) => {
                // If another leader's CA is committed instead, the next change of the trusted CAs deletes this key.
                let create = |this: &Self| {
                    let ca = Authority::generate()?;
                    ca.keep(&this.dir, &this.first_ca)?;
                    Ok(ca.certificate().to_vec())
                };
                CertificateCommand::AddCa(number, self.on_disk(create).await?)
            }
        };
        self.log
            .propose_as_node(Command::Certificate(command))
            .await?;
        // Otherwise the same step would seem to be due again.
        self.log.linearize().await
    }

    /// Gets this node's next certificate, from the first node that has the CA key.
    async fn request(&self, public_key: &[u8]) -> Result<Vec<u8>, CodedError> {
        let mut issued = self.issue(self.me, public_key).await;
        let request = PeerRequest::RenewCertificate(public_key.to_vec());
        for voter in self.key.other_voters() {
            if issued.is_ok() {
                break;
            }
            issued = match ask(&self.peers, &voter, &request, ISSUE_TIMEOUT).await {
                Ok(PeerResponse::Text(Some(text))) => {
                    BASE64.decode(text.as_bytes()).map_err(|_| wrong_answer())
                }
                Ok(_) => Err(wrong_answer()),
                Err(error) => Err(error),
            };
        }
        issued
    }

    /// Writes new certificates to disk, and only then uses them.
    async fn store(
        self: &Arc<Self>,
        change: impl FnOnce(&Self) -> Result<Certificates, IdentityError> + Send + 'static,
    ) -> Result<(), CodedError> {
        let save = move |this: &Self| {
            let changed = change(this)?;
            changed.save(&this.dir)?;
            Ok(changed)
        };
        let changed = self.on_disk(save).await?;
        self.peers.set_certificates(&changed)?;
        let (generation, trusted_cas) = (changed.generation(), changed.trusted().len());
        tracing::info!(generation, trusted_cas, "updated this node's certificates");
        self.certificates.send_replace(changed);
        Ok(())
    }

    async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, IdentityError> + Send + 'static,
    ) -> Result<T, CodedError> {
        let this = self.clone();
        let done = run_blocking(move || work(&this)).await?;
        done.map_err(|error| error.coded())
    }
}
