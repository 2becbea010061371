//! One dry run for all resources of a plan, so that each finds its new dependencies, and quotas and capacity add up.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::failure::{Failure, Warnings};
use crate::godwit::Godwit;
use crate::rehearsal::{Rehearsal, Step};

/// The daemon discards a dry run after a minute without a request.
const KEEPALIVE: Duration = Duration::from_secs(20);

type Request = (Step, Warnings, Sender<Result<(), Failure>>);

/// The thread that owns the dry run.
pub(crate) struct Forecast {
    requests: Sender<Request>,
    thread: JoinHandle<()>,
}

impl Forecast {
    pub(crate) fn open(godwit: &'static Godwit) -> Self {
        let (requests, received) = mpsc::channel::<Request>();
        let thread = thread::spawn(move || {
            while let Err(failure) = serve(godwit, &received) {
                let Ok((.., reply)) = received.recv() else {
                    return;
                };
                let _ = reply.send(Err(failure));
            }
        });
        Self { requests, thread }
    }

    pub(crate) fn add(&self, step: Step, warnings: &Warnings) -> Result<(), Failure> {
        let (reply, result) = mpsc::channel();
        let _ = self.requests.send((step, warnings.clone(), reply));
        result
            .recv()
            .map_err(|_| Failure::new("the dry run has crashed", "report this as a bug"))?
    }

    /// Waits until the dry run is discarded, because a project can have only a few.
    pub(crate) fn close(self) {
        drop(self.requests);
        let _ = self.thread.join();
    }
}

fn serve(godwit: &Godwit, requests: &Receiver<Request>) -> Result<(), Failure> {
    let real = Cluster::new(godwit, &Warnings::default())?;
    real.with_copy(|copy| {
        let mut rehearsal = Rehearsal::default();
        loop {
            match requests.recv_timeout(KEEPALIVE) {
                Ok((step, warnings, reply)) => {
                    let result = rehearsal.add(&real, copy, step);
                    real.warnings
                        .take()
                        .into_iter()
                        .for_each(|one| warnings.add(one));
                    let _ = reply.send(result);
                }
                Err(RecvTimeoutError::Timeout) => {
                    drop(copy.map(|copy| copy.client.who_am_i().wait()));
                }
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
        }
    })
}
