//! The CLI's part of a roll: it runs the commands that the cluster grants, and reports their results.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant, SystemTime};

use godwit_client::{Call, Follower};
use godwit_control_plane::plan::roll::DOWN_AFTER;
use godwit_proto::api::{ReportRoll, Roll, RollNode, RollReport, Written};
use godwit_proto::cluster::RollStep;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::command::{self, Commands, wait_for_done};
use super::follow::follow;
use crate::cli::common::session::Session;

/// A grant that may be older than this is requested again: this machine may have been suspended since the safety check.
const GRANT_LIFETIME: Duration = Duration::from_secs(10);

pub(super) struct Driver<'a> {
    pub(super) session: &'a Session,
    pub(super) roll: &'a str,
    pub(super) id: u32,
    pub(super) commands: &'a Commands,
    pub(super) timeout: Duration,
}

impl Driver<'_> {
    /// Returns when the roll has ended or stopped, and no command is running.
    pub(super) fn run(&self) -> Result<(), CodedError> {
        thread::scope(|scope| self.drive(scope))
    }

    fn drive<'s>(&'s self, scope: &'s Scope<'s, '_>) -> Result<(), CodedError> {
        let mut running = BTreeMap::<String, ScopedJoinHandle<'s, Result<(), CodedError>>>::new();
        let join = |thread: ScopedJoinHandle<'s, Result<(), CodedError>>| {
            thread.join().expect("running a command does not panic")
        };
        // Two times that precede the last reading and the next one. The monotonic clock is stalled during a suspend.
        let mut read_after = [SystemTime::now(); 2];
        follow(self.session, self.roll, self.timeout, |roll| {
            if roll.driver != self.id || roll.ended.is_some() && roll.failure.is_some() {
                return Err(super::taken_over());
            }
            if let Some(failure) = roll.failure.clone() {
                // A command's own error has more details.
                std::mem::take(&mut running)
                    .into_values()
                    .try_for_each(join)?;
                return Err(failure.into());
            }
            let unfinished = roll.nodes.iter().filter(|node| node.step != RollStep::Done);
            let Some(first) = unfinished.clone().map(|node| node.batch).min() else {
                return self.report(RollReport::Acknowledge).map(ControlFlow::Break);
            };
            let batch: Vec<_> = unfinished
                .filter(|node| node.batch == first && !running.contains_key(&node.node.id))
                .collect();
            let granted = self.request(&batch, read_after[0])?;
            if !self.commands.0.is_empty() {
                for node in granted {
                    running.insert(
                        node.node.id.clone(),
                        scope.spawn(move || self.run_command(&node)),
                    );
                }
            } else if !granted.is_empty()
                && granted.len()
                    == batch
                        .iter()
                        .filter(|node| node.step <= RollStep::CommandGranted)
                        .count()
            {
                self.wait_for_operator(&granted)?;
            }
            // Before the next reading, which then shows what these threads have reported.
            running
                .extract_if(.., |_, thread| thread.is_finished())
                .try_for_each(|(_, thread)| join(thread))?;
            read_after = [read_after[1], SystemTime::now()];
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Requests each node's next step, and returns the nodes with a fresh grant. No new grant is older than `since`.
    fn request(&self, batch: &[&RollNode], since: SystemTime) -> Result<Vec<RollNode>, CodedError> {
        let mut granted = Vec::new();
        for &one in batch {
            let (node, index) = (one.node.id.clone(), one.commands_done);
            match one.step {
                RollStep::Pending => self.report(RollReport::RequestDrain { node })?,
                RollStep::Drained => self.report(RollReport::RequestCommand { node, index })?,
                RollStep::CommandGranted => granted.push(one.clone()),
                _ => {}
            }
        }
        if !since.elapsed().is_ok_and(|age| age < GRANT_LIFETIME) {
            for one in granted.drain(..) {
                self.report(RollReport::RequestCommand {
                    node: one.node.id,
                    index: one.commands_done,
                })?;
            }
        }
        Ok(granted)
    }

    fn run_command(&self, node: &RollNode) -> Result<(), CodedError> {
        let (name, index) = (&node.node.name, node.commands_done as usize);
        let unknown = || {
            CodedError::new(
                ErrorCode::PeerProtocol,
                "the cluster has granted an unknown command",
            )
        };
        let command = self.commands.0.get(index).ok_or_else(unknown)?;
        self.session
            .say(&format!("{name}: running `{}`", command.text));
        // The command line may contain secrets, and stays out of the cluster's log.
        command::run(command, name, self.timeout).inspect_err(|error| {
            self.stop(
                error.code(),
                &format!("command {} failed for node {name}", index + 1),
            );
        })?;
        // If the node serves this process and is down already, the leader hears of the command only after the outage.
        let (ended, mut went_down) = (Instant::now(), false);
        self.follower().retry(|| {
            let serving = self.session.client.cluster_status().wait()?.node;
            went_down |= serving.id == node.node.id && ended.elapsed() >= DOWN_AFTER;
            self.send(succeeded(node, went_down))
        })
    }

    fn wait_for_operator(&self, nodes: &[RollNode]) -> Result<(), CodedError> {
        for node in nodes {
            self.session
                .say(&format!("{}: ready for maintenance", node.node.name));
        }
        wait_for_done(self.session).inspect_err(|error| self.stop(error.code(), &error.message))?;
        nodes
            .iter()
            .try_for_each(|node| self.report(succeeded(node, false)))
    }

    fn follower(&self) -> Follower {
        self.session.client.follower().tolerating(self.timeout)
    }

    fn stop(&self, code: ErrorCode, reason: &str) {
        let failure = (&CodedError::new(code, reason)).into();
        if let Err(error) = self.send(RollReport::Failed { failure }) {
            self.session
                .warn(&[format!("cannot record the failure in the cluster: {error}")]);
        }
    }

    fn report(&self, report: RollReport) -> Result<(), CodedError> {
        let call = self.call(report);
        self.follower().retry(|| Ok(call.clone().wait().map(drop)?))
    }

    fn send(&self, report: RollReport) -> Result<(), CodedError> {
        Ok(self.call(report).wait().map(drop)?)
    }

    fn call(&self, report: RollReport) -> Call<Written<Roll>> {
        let driver = self.id;
        let request = ReportRoll { driver, report };
        self.session.client.report_roll(self.roll, &request)
    }
}

fn succeeded(node: &RollNode, went_down: bool) -> RollReport {
    RollReport::Succeeded {
        node: node.node.id.clone(),
        index: node.commands_done,
        went_down,
    }
}
