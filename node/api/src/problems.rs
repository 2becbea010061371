//! The list of problems, and the interface of the daemon to the API for notifications.

use godwit_control_plane::problems::{self, NodeView, Problem};
use godwit_control_plane::state::State;
use godwit_proto::api::{self, CreateReceiver, Notification, ProblemKind};
use godwit_proto::cluster::{Receiver, SealedEndpoint};
use godwit_proto::codes::CodedError;

use super::access::Scoped;
use super::cluster::{BoxFuture, ClusterStatus};
use super::connection::Certificate;
use super::node_loss::KnownSurvival;
use super::service::{Api, now};

/// What the daemon does with receivers for the API.
pub trait Notifications: Send + Sync + 'static {
    /// Validates and encrypts a receiver's settings, and stores the key on this node. Returns what the log may contain.
    ///
    /// # Errors
    /// A setting is invalid, or the key cannot be stored.
    fn seal_receiver(&self, request: &CreateReceiver) -> Result<SealedEndpoint, CodedError>;

    /// Decrypts the settings of a receiver, which include its secrets.
    fn unseal_receiver(
        &self,
        receiver: Receiver,
    ) -> BoxFuture<'_, Result<CreateReceiver, CodedError>>;

    /// Sends a test message from this node, and returns it.
    fn test_receiver(&self, receiver: Receiver) -> BoxFuture<'_, Result<Notification, CodedError>>;

    /// Notes a certificate of `godwit cluster client`, whose expiry is not in the state. Does not wait.
    fn saw_certificate(&self, certificate: &Certificate);
}

/// Lists the problems of a cluster, and caches the expensive part.
#[derive(Default)]
pub struct ProblemList(KnownSurvival);

impl ProblemList {
    /// The current problems.
    #[must_use]
    pub fn of(&self, state: &State) -> Vec<Problem> {
        problems::of_cluster(state, now(), &self.0.of(state), &self.0.unprotected(state))
    }
}

impl ClusterStatus {
    /// The problem of this node that the state cannot have.
    #[must_use]
    pub fn problem(&self) -> Option<Problem> {
        problems::of_node(&NodeView {
            id: self.node,
            name: &self.name,
            has_quorum: self.quorum,
            voters: self.voters.len(),
            standing: self.standing,
            held_up: self.held_up.as_deref(),
            fault: self.fault.as_deref(),
        })
    }
}

/// The problems that a request may see.
pub(super) fn visible(
    api: &Api,
    state: &Scoped<'_>,
    status: &ClusterStatus,
    max_affected: usize,
) -> Vec<api::Problem> {
    let is_member = state.access.is_member();
    let mut found = ProblemList(api.survival.clone()).of(state);
    found.retain(|Problem { key, .. }| {
        state.sees_reference(key.object)
            && (!is_member
                || key.kind == ProblemKind::NodeLost
                || state.project_of(key.object).is_some())
    });
    if let Some(own) = status.problem() {
        found.retain(|problem| problem.key != own.key);
        found.push(own);
    }
    if is_member {
        found.iter_mut().for_each(|problem| problem.detail.clear());
    }
    problems::summarize(state, &found, max_affected)
}
