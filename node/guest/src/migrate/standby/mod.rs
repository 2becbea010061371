//! Both ends of a standby. They connect the rules in `ownership::standby` to the checkpoint stream and the VM.
//!
//! Each end has three threads: its own, one for heartbeats that does nothing else, and that of the bulk connection.

mod follower;
mod primary;

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use godwit_migration::checkpoint::Signal;
use godwit_proto::cluster::Standby;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::{StandbyPhase, StandbyStatus};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use crate::locked;

pub(crate) use follower::FollowerEnd;
pub(crate) use primary::PrimaryEnd;

/// The status that the process reports to its node.
#[derive(Default)]
pub(crate) struct StatusCell {
    reported: Mutex<Reported>,
    changed: Condvar,
}

#[derive(Default)]
struct Reported {
    status: Option<StandbyStatus>,
    is_frozen: bool,
}

impl StatusCell {
    pub(crate) fn status(&self) -> Option<StandbyStatus> {
        locked(&self.reported).status.clone()
    }

    pub(crate) fn set(&self, status: Option<StandbyStatus>) {
        let mut reported = locked(&self.reported);
        if !reported.is_frozen {
            reported.status = status;
            self.changed.notify_all();
        }
    }

    /// Ends all waits and changes, because the process exits. A failing primary must not have its standby dropped.
    pub(crate) fn freeze(&self) {
        locked(&self.reported).is_frozen = true;
        self.changed.notify_all();
    }

    /// Waits until the status is wanted, and returns whether it is.
    pub(crate) fn wait(
        &self,
        timeout: Duration,
        is_wanted: impl Fn(Option<&StandbyStatus>) -> bool,
    ) -> bool {
        let waited = self
            .changed
            .wait_timeout_while(locked(&self.reported), timeout, |reported| {
                !reported.is_frozen && !is_wanted(reported.status.as_ref())
            });
        is_wanted(
            waited
                .unwrap_or_else(PoisonError::into_inner)
                .0
                .status
                .as_ref(),
        )
    }

    fn enter(&self, standby: &Standby, phase: StandbyPhase) {
        let epoch = standby.epoch;
        match &phase {
            StandbyPhase::Ended(Some(error)) => {
                tracing::warn!(%epoch, %error, "the checkpoint stream failed");
            }
            // The token is a secret.
            StandbyPhase::Following(_) => tracing::info!(%epoch, "waiting for checkpoints"),
            phase => tracing::info!(%epoch, ?phase, "the checkpoint stream changed its phase"),
        }
        self.set(Some(StandbyStatus { epoch, phase }));
    }
}

/// Changes what the other end is told, unless this one has left.
fn signal(signals: &watch::Sender<Signal>, next: Signal) {
    signals.send_if_modified(|current| {
        let is_alive = matches!(current, Signal::Alive(_));
        if is_alive {
            *current = next;
        }
        is_alive
    });
}

/// Runs `work` until this end leaves.
async fn while_alive<T>(
    signals: &watch::Sender<Signal>,
    work: impl Future<Output = Result<T, CodedError>>,
) -> Result<T, CodedError> {
    let mut signals = signals.subscribe();
    tokio::select! {
        done = work => done,
        _ = signals.wait_for(|signal| !matches!(signal, Signal::Alive(_))) => {
            Err(CodedError::new(ErrorCode::Cancelled, "the checkpoint stream has ended"))
        }
    }
}

fn timeout(standby: &Standby) -> Duration {
    Duration::from_millis(standby.timeout_ms.into())
}

fn heartbeat_runtime() -> Result<Runtime, CodedError> {
    let built = Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("heartbeat")
        .enable_all()
        .build();
    built.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))
}

fn cannot_connect(error: &dyn std::error::Error) -> CodedError {
    CodedError::from_error(ErrorCode::LinkLost, error)
        .causing("cannot connect the VM to its standby")
        .with_fix("check that the nodes can reach each other's UDP ports for migrations")
}
