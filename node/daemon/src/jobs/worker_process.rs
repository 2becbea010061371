//! Starts a worker process and talks to it.

use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::task::block_in_place;

use super::protocol::{JobError, Order, Question, Report};
use super::{Jobs, other_error};
use crate::vms::processes::Guests;

/// How long a worker may take to release its lock once the daemon has hung up.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a target may take for an API request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// A worker process. Dropping it ends it.
pub(super) struct Worker {
    control: BufReader<UnixStream>,
    child: Option<Child>,
    guests: Arc<Guests>,
}

impl Worker {
    pub(super) async fn start(jobs: &Jobs, order: &Order) -> Result<Self, CodedError> {
        let output = match order {
            Order::Export(..) | Order::Files(..) => Stdio::piped(),
            _ => Stdio::null(),
        };
        Self::start_with(jobs, order, output).await
    }

    pub(super) async fn start_with(
        jobs: &Jobs,
        order: &Order,
        output: Stdio,
    ) -> Result<Self, CodedError> {
        let (own, other) = std::os::unix::net::UnixStream::pair().map_err(other_error)?;
        // The daemon's own version, even after an upgrade has replaced the file.
        let mut command = Command::new("/proc/self/exe");
        command
            .arg("job-worker")
            .stdin(OwnedFd::from(other))
            .stdout(output);
        if matches!(order, Order::Present { .. }) {
            // It outlives the daemon, and so must not get the signals of its terminal.
            command.process_group(0);
        }
        let control = own
            .set_nonblocking(true)
            .and_then(|()| UnixStream::from_std(own))
            .map_err(other_error)?;
        let child = command.spawn().map_err(other_error)?;
        // The worker's exit must close its output.
        drop(command);
        block_in_place(|| jobs.guests.confine_worker(child.id()));
        let mut worker = Self {
            control: BufReader::new(control),
            child: Some(child),
            guests: jobs.guests.clone(),
        };
        worker.send(order).await?;
        Ok(worker)
    }

    /// Lets the process run until it exits by itself.
    pub(super) fn detach(mut self) {
        if let Some(child) = self.child.take() {
            reap(child, self.guests.clone(), None);
        }
    }

    pub(super) fn take_output(&mut self) -> Option<OwnedFd> {
        self.child.as_mut()?.stdout.take().map(OwnedFd::from)
    }

    /// Succeeds if the worker has exited, so that [`Self::receive`] can tell why.
    pub(super) async fn send(&mut self, message: &impl Serialize) -> Result<(), CodedError> {
        let mut line = serde_json::to_vec(message).map_err(other_error)?;
        line.push(b'\n');
        match self.control.write_all(&line).await {
            Err(error)
                if !matches!(
                    error.kind(),
                    ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
                ) =>
            {
                Err(other_error(error))
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn receive(&mut self) -> Result<Report, JobError> {
        let mut line = String::new();
        let report = self
            .control
            .read_line(&mut line)
            .await
            .ok()
            .and_then(|_| serde_json::from_str(&line).ok());
        match report {
            Some(Report::Failed(error)) => Err(error),
            Some(report) => Ok(report),
            None => {
                let text = "the worker process has exited unexpectedly";
                let error = CodedError::new(ErrorCode::Other, text);
                Err(JobError::transient(
                    error.with_fix("check the node's log and its free memory"),
                ))
            }
        }
    }

    /// As [`Self::receive`], but answers the questions about damaged volumes.
    pub(super) async fn receive_repairing(&mut self, jobs: &Jobs) -> Result<Report, JobError> {
        loop {
            match self.receive().await? {
                Report::Question(Question::Intact {
                    volume,
                    region,
                    digest,
                }) => {
                    self.send(&jobs.fetch_intact(volume, region, digest).await)
                        .await?;
                }
                Report::Question(Question::Mismatch {
                    volume,
                    offset,
                    lost_bytes,
                }) => {
                    jobs.report_mismatch(volume, offset, lost_bytes).await;
                    self.send(&jobs.volume_name(volume)).await?;
                }
                report => return Ok(report),
            }
        }
    }

    /// The result of an order that is not part of a job.
    pub(super) async fn result<T: DeserializeOwned>(
        &mut self,
        jobs: &Jobs,
    ) -> Result<T, CodedError> {
        loop {
            match self.receive_repairing(jobs).await? {
                Report::Done(value) => return serde_json::from_value(value).map_err(other_error),
                // The order has the credentials that it is meant to use.
                Report::Question(Question::Location) => self.send(&None::<()>).await?,
                _ => {}
            }
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if let Some(child) = self.child.take() {
            reap(
                child,
                self.guests.clone(),
                Some(Instant::now() + EXIT_TIMEOUT),
            );
        }
    }
}

/// Waits for a worker in the background, and kills it at `deadline`.
fn reap(mut child: Child, guests: Arc<Guests>, deadline: Option<Instant>) {
    let reap = move || {
        if let Some(deadline) = deadline {
            while matches!(child.try_wait(), Ok(None)) && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(20));
            }
            // It has usually exited.
            let _ = child.kill();
        }
        let _ = child.wait();
        guests.release_worker(child.id());
    };
    if let Err(error) = std::thread::Builder::new().name("reap".into()).spawn(reap) {
        tracing::warn!(%error, "cannot wait for a worker process");
    }
}

impl Jobs {
    pub(super) fn permit(&self) -> Result<tokio::sync::OwnedSemaphorePermit, CodedError> {
        self.requests.clone().try_acquire_owned().map_err(|_| {
            let text = "this node is serving too many backup listings and exports";
            CodedError::new(ErrorCode::Busy, text).with_fix("try again later")
        })
    }

    /// Has a worker serve an API request.
    pub(super) async fn query<T: DeserializeOwned>(&self, order: &Order) -> Result<T, CodedError> {
        let _permit = self.permit()?;
        let mut worker = Worker::start(self, order).await?;
        tokio::time::timeout(REQUEST_TIMEOUT, worker.result(self))
            .await
            .unwrap_or_else(|_| {
                Err(
                    CodedError::new(ErrorCode::TimedOut, "the backup target does not respond")
                        .with_fix("check its server or its mount"),
                )
            })
    }
}
