//! Feeds the outboxes, and delivers each message in a separate task, so that a dead receiver delays nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use godwit_api::{Cluster, ProblemList};
use godwit_control_plane::health::faults_on;
use godwit_control_plane::problems::{Batch, Episode, Outbox, Problem, quorum_delay};
use godwit_proto::api::ProblemKind::{NoQuorum, StoreFailed};
use godwit_proto::cluster::{Alert, Command, Fault, NotifyCommand, Receiver};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::ReceiverId;
use godwit_proto::peer::DataRequest;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{Instant, sleep};

use super::Notifier;
use crate::host::poll::next_poll;

const INTERVAL: Duration = Duration::from_secs(2);
/// The attempts to commit a delivery. After them, the message is sent again.
const MAX_COMMITS: u32 = 100;

/// One stream of messages to one receiver.
#[derive(Default)]
struct Channel {
    outbox: Outbox,
    /// At most one task.
    delivery: JoinSet<Outcome>,
    /// Another node has reported the current loss of quorum.
    is_covered: bool,
}

enum Outcome {
    Delivered,
    Failed,
    /// Nothing was sent, for example because this node's state may be old.
    Postponed,
    Covered,
}

impl Channel {
    /// Must precede the reading of what was sent, which a delivery changes before it finishes.
    fn collect(&mut self, now: Duration) {
        match self.delivery.try_join_next() {
            None | Some(Ok(Outcome::Postponed)) => {}
            Some(Ok(Outcome::Delivered)) => self.outbox.delivered(now),
            Some(Ok(Outcome::Failed) | Err(_)) => self.outbox.failed(now),
            Some(Ok(Outcome::Covered)) => {
                (self.outbox, self.is_covered) = (Outbox::default(), true);
            }
        }
    }

    fn poll(&mut self, now: Duration, problems: &[Problem], sent: &[Alert]) -> Option<Batch> {
        self.outbox
            .poll(now, problems, sent)
            .filter(|_| self.delivery.is_empty())
    }
}

impl Notifier {
    pub(crate) async fn dispatch(self: Arc<Self>, cluster: Arc<dyn Cluster>) {
        let (began, list) = (Instant::now(), ProblemList::default());
        let mut channels: BTreeMap<ReceiverId, [Channel; 2]> = BTreeMap::new();
        let (mut outage, mut is_lasting) = (Episode::default(), false);
        loop {
            next_poll(INTERVAL).await;
            let now = began.elapsed();
            channels
                .values_mut()
                .flatten()
                .for_each(|channel| channel.collect(now));
            let receivers: Vec<Receiver> = self
                .log
                .with_state(|state| state.objects().cloned().collect());
            channels.retain(|id, _| receivers.iter().any(|receiver| receiver.id == *id));
            if receivers.is_empty() {
                outage = Episode::default();
                continue;
            }
            let status = cluster.status();
            let own = status
                .problem()
                .filter(|problem| matches!(problem.key.kind, NoQuorum | StoreFailed));
            if is_lasting && own.is_none() {
                outage = Episode::default();
            }
            outage.observe(now, own.is_some());
            // Only the duration counts, because elections recur without being a problem.
            is_lasting =
                outage.total() >= self.log.with_state(|state| quorum_delay(state, self.me));
            let leads = status.leader == Some(self.me) && own.is_none();
            let problems = leads.then(|| self.log.with_state(|state| list.of(state)));
            // The leader sends what the log has.
            let is_logged = own.as_ref().is_some_and(|own| own.key.kind == StoreFailed)
                && self.log.with_state(|state| {
                    faults_on(state, self.me).any(|fault| fault == Fault::DataDirectory)
                });
            for receiver in receivers {
                let [of_node, of_cluster] = channels.entry(receiver.id).or_default();
                of_node.is_covered &= own
                    .as_ref()
                    .is_some_and(|problem| problem.key.kind == NoQuorum);
                let sent = self.own_alerts.of(receiver.id);
                let own = own.clone().filter(|_| {
                    !sent.is_empty() || is_lasting && !of_node.is_covered && !is_logged
                });
                if let Some(batch) = of_node.poll(now, own.as_slice(), &sent) {
                    of_node
                        .delivery
                        .spawn(self.clone().deliver_own(receiver.clone(), batch));
                }
                if let Some(problems) = &problems {
                    of_cluster.outbox.adopt(&receiver.owed);
                    if let Some(batch) = of_cluster.poll(now, problems, &receiver.alerts) {
                        of_cluster
                            .delivery
                            .spawn(self.clone().deliver(receiver, batch));
                    } else if of_cluster.delivery.is_empty()
                        && let Some(command) = of_cluster.outbox.record_owed(now, &receiver)
                    {
                        of_cluster.delivery.spawn(self.clone().record_owed(command));
                    }
                } else if status.leader.is_some_and(|leader| leader != self.me) {
                    of_cluster.outbox = Outbox::default();
                }
            }
        }
    }

    async fn record_owed(self: Arc<Self>, command: NotifyCommand) -> Outcome {
        // If this fails, the next round proposes it again.
        drop(self.log.propose_as_node(Command::Notify(command)).await);
        Outcome::Postponed
    }

    async fn deliver(self: Arc<Self>, receiver: Receiver, batch: Batch) -> Outcome {
        let is_current = self.log.linearize().await.is_ok()
            && self.log.with_state(|state| {
                state.leader() == Some(self.me) && state.object(receiver.id) == Some(&receiver)
            });
        if !is_current {
            return Outcome::Postponed;
        }
        let accepted = match self.send_from_any_node(&receiver, &batch).await {
            Ok(accepted) => accepted,
            Err(error) => {
                if receiver.error.as_ref() != Some(&error) {
                    self.report_failure(&receiver, error).await;
                }
                return Outcome::Failed;
            }
        };
        // This continues under another leader, which would otherwise send the message again.
        for _ in 0..MAX_COMMITS {
            let delivered = Command::Notify(batch.delivered(&receiver));
            match self.log.propose_as_node(delivered).await {
                Ok(_) => break,
                Err(error)
                    if matches!(
                        error.code(),
                        ErrorCode::RequestInvalid | ErrorCode::NotFound
                    ) =>
                {
                    tracing::info!(%error, "a notification was not recorded");
                    break;
                }
                Err(_) => sleep(INTERVAL).await,
            }
        }
        if let Some(rejected) = accepted.rejected {
            self.report_failure(&receiver, rejected).await;
        }
        Outcome::Delivered
    }

    async fn deliver_own(self: Arc<Self>, receiver: Receiver, batch: Batch) -> Outcome {
        let is_shared =
            batch.resolved.is_empty() && batch.raised.iter().all(|one| one.key.kind == NoQuorum);
        let request = DataRequest::QuorumAlert(receiver.id);
        let is_sent = |is_sent: &bool| *is_sent;
        if is_shared && self.ask_others(request, is_sent).await.is_some() {
            return Outcome::Covered;
        }
        if self.send_from_any_node(&receiver, &batch).await.is_err() {
            return Outcome::Failed;
        }
        if let Err(error) = block_in_place(|| self.own_alerts.record(receiver.id, &batch)) {
            tracing::warn!(%error, "cannot record a notification; it is not resolved if the daemon restarts");
        }
        Outcome::Delivered
    }

    async fn report_failure(&self, receiver: &Receiver, error: String) {
        let command = Command::Notify(NotifyCommand::Failed(receiver.id, error));
        // The next failure proposes it again.
        drop(self.log.propose_as_node(command).await);
    }
}
