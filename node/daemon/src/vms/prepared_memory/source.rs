//! Sends the memory of this node's VMs, one at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::state::{State, prepare_drain};
use godwit_proto::cluster::{MemoryCopy, PreparationChange};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, MigrationId, NodeId, Timestamp};
use godwit_proto::migrate::{MAX_TIMEOUT_MS, Mode, Terms};
use godwit_proto::peer::{PeerRequest, PeerResponse};
use godwit_proto::process::{MigrateRequest, Request};
use godwit_system::random;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{PreparedMemory, REPORT_TIMEOUT};
use crate::host::poll::next_poll;
use crate::rpc::peer::{ask, peer_of, wrong_answer};
use crate::threads::run_blocking;
use crate::vms::processes::Guests;

const POLL: Duration = Duration::from_millis(500);
/// How long the target may take to start its process.
const AWAIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause after a VM's first copy. It doubles with each further one, also after a success: the target may keep losing them.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_mins(10);

/// A copy that is due.
#[derive(Clone, Copy)]
struct Task {
    copy: MemoryCopy,
    target: NodeId,
    bandwidth: u64,
}

impl PreparedMemory {
    /// Sends the copies that are due, as long as the daemon runs.
    pub(crate) async fn send(self: Arc<Self>) {
        let mut attempts = BTreeMap::<GuestId, (u32, Instant)>::new();
        let mut request: Option<Timestamp> = None;
        loop {
            let task = self.log.with_state(|state| {
                let preparation = state.preparation(self.me)?;
                // A repeated request tries every VM again immediately.
                if request.replace(preparation.expires) != Some(preparation.expires) {
                    attempts.clear();
                }
                let (guest, target) = state.due_memory_copies(self.me).find(|(guest, _)| {
                    let last = attempts.get(&guest.id);
                    last.is_none_or(|(_, next)| *next <= Instant::now())
                })?;
                let copy = MemoryCopy {
                    guest: guest.id,
                    epoch: guest.ownership.highest,
                    id: MigrationId::from_bytes(random::id().ok()?),
                };
                Some(Task {
                    copy,
                    target,
                    bandwidth: preparation.bandwidth,
                })
            });
            let Some(task) = task else {
                next_poll(POLL).await;
                continue;
            };
            if let Err(error) = self.copy(task).await
                && self.log.with_state(|state| self.is_wanted(state, task))
            {
                self.report_failure(task.copy, &error).await;
            }
            let count = attempts
                .get(&task.copy.guest)
                .map_or(0, |(count, _)| count + 1);
            let pause = (FIRST_PAUSE * (1 << count.min(16))).min(LONGEST_PAUSE);
            attempts.insert(task.copy.guest, (count, Instant::now() + pause));
        }
    }

    async fn copy(&self, task: Task) -> Result<(), CodedError> {
        let Task { copy, target, .. } = task;
        let peer = self.log.with_state(|state| peer_of(state, target))?;
        let request = PeerRequest::AwaitMemory(Box::new(copy));
        let response = ask(&self.peers, &peer, &request, AWAIT_TIMEOUT).await?;
        let PeerResponse::Awaiting { address, token } = response else {
            return Err(wrong_answer());
        };
        let request = MigrateRequest {
            to: address,
            token,
            terms: Terms {
                mode: Some(Mode::PreCopy),
                timeout_ms: Some(MAX_TIMEOUT_MS),
                bandwidth_cap: Some(task.bandwidth),
                ..Terms::default()
            },
            ..MigrateRequest::default()
        };
        let (guests, (sender, mut done)) = (self.guests.clone(), oneshot::channel());
        // Not a blocking task, for which the daemon would wait when it exits.
        let spawned = std::thread::Builder::new()
            .name("copy-memory".into())
            .spawn(move || {
                let _ = sender.send(send(&guests, copy, request));
            });
        spawned.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
        loop {
            match timeout(POLL, &mut done).await {
                Ok(result) => {
                    result.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))??;
                    return self.await_report(task).await;
                }
                Err(_) if self.log.with_state(|state| self.is_wanted(state, task)) => {}
                Err(_) => self.cancel(copy).await,
            }
        }
    }

    /// A copy in progress continues into the drain, because its VM may not migrate before it is complete.
    fn is_wanted(&self, state: &State, task: Task) -> bool {
        let preparation = state.preparation(self.me);
        let vm = preparation.and_then(|found| found.vm(task.copy.guest));
        let guest = state.guest(task.copy.guest);
        vm.is_some_and(|vm| vm.target == Some(task.target))
            && preparation.is_some_and(|found| found.bandwidth == task.bandwidth)
            && guest.is_some_and(|guest| guest.ownership.highest == task.copy.epoch)
    }

    async fn cancel(&self, copy: MemoryCopy) {
        let guests = self.guests.clone();
        // If the process is gone, the copy has ended too.
        let _ = run_blocking(move || {
            let mut client = guests.client_of(copy.guest).ok()?;
            client.request(&Request::CancelMemoryCopy(copy.id)).ok()
        })
        .await;
    }

    async fn await_report(&self, Task { copy, .. }: Task) -> Result<(), CodedError> {
        let is_logged = |state: &State| {
            let vm = state
                .preparation(self.me)
                .and_then(|one| one.vm(copy.guest));
            vm.is_none_or(|vm| vm.memory.is_some_and(|memory| memory.copy == copy))
        };
        self.log.learn(REPORT_TIMEOUT, is_logged).await;
        let text = "the target did not confirm the copy; see its log";
        let is_logged = self.log.with_state(is_logged);
        is_logged.ok_or_else(|| CodedError::new(ErrorCode::TimedOut, text))
    }

    async fn report_failure(&self, copy: MemoryCopy, error: &CodedError) {
        tracing::warn!(%error, guest = %copy.guest, "cannot copy a VM's memory for a prepared drain");
        let chain = std::iter::once(&error.message).chain(&error.causes);
        let cause = Vec::from_iter(chain.map(String::as_str)).join(": ");
        let failed = PreparationChange::MemoryFailed(
            copy,
            format!("the copy of its memory failed: {cause}"),
        );
        if let Err(error) = self
            .log
            .propose_as_node(prepare_drain(self.me, failed))
            .await
        {
            tracing::debug!(%error, "cannot report the failure");
        }
    }
}

fn send(guests: &Guests, copy: MemoryCopy, request: MigrateRequest) -> Result<(), CodedError> {
    let copied = guests.client_of(copy.guest)?.copy_memory(copy.id, request);
    copied.map_err(|error| match error.coded() {
        // The process of a released version cannot decode the request.
        error
            if error.code() == ErrorCode::PeerProtocol
                && guests.outdated().contains(&copy.guest) =>
        {
            let text = "the VM runs an older version; run `godwit cluster upgrade` first";
            CodedError::new(ErrorCode::PeerProtocol, text)
        }
        error => error,
    })
}
