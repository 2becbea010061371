//! Takes one batch of nodes through its maintenance. Every step can be repeated, so a roll resumes at the recorded one.

use std::thread;
use std::time::{Duration, Instant};

use godwit_client::Client;
use godwit_control_plane::plan::roll::{CORDON_REASON, DOWN_AFTER, RETAIN_MS};
use godwit_proto::api::{Cordon, Named, Node, NodeState, Scheduling, StartDrain, StartRestore};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::Terms;

use super::progress::{CommandStep, Progress, Step};
use crate::cli::cluster::roll::checks::{Snapshot, ids, is_up, parse_id};
use crate::cli::cluster::roll::command::{self, Commands, wait_for_done};
use crate::cli::cluster::roll::plan;
use crate::cli::common::host_command::Outcome;
use crate::cli::common::session::Session;
use crate::cli::common::text::names;
use crate::cli::node::drain;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(in super::super) struct Maintenance<'a> {
    pub(in super::super) session: &'a Session,
    pub(in super::super) progress: &'a Progress,
    pub(in super::super) commands: &'a Commands,
    pub(in super::super) timeout: Duration,
    pub(in super::super) settle: Duration,
    pub(in super::super) force: bool,
}

impl Maintenance<'_> {
    pub(in super::super) fn run(&self, batch: &[Named]) -> Result<(), CodedError> {
        let mut unmaintained = Vec::new();
        for node in batch {
            let step = Step::of(&self.node(node)?);
            if step < Step::Returning {
                unmaintained.push((node, step));
            }
        }
        if unmaintained.len() == batch.len()
            && unmaintained.iter().all(|(_, step)| *step == Step::Pending)
        {
            self.wait(&format!("{} cannot be drained", names(batch, ", ")), || {
                let cluster = Snapshot::fetch(self.client())?;
                plan::blockers(self.client(), &cluster, batch, self.force, None)
            })?;
        }
        self.drain(&unmaintained)?;
        if self.commands.0.is_empty() {
            self.wait_for_operator(batch, &unmaintained)?;
        } else {
            thread::scope(|scope| {
                let run = |&(node, step)| scope.spawn(move || self.run_commands(batch, node, step));
                let threads: Vec<_> = unmaintained.iter().map(run).collect();
                let mut threads = threads.into_iter();
                threads
                    .try_for_each(|thread| thread.join().expect("running commands does not panic"))
            })?;
        }
        // All first: a VM's replicas may be on several nodes of the batch.
        batch
            .iter()
            .try_for_each(|node| self.wait_until_back(node))?;
        batch.iter().try_for_each(|node| self.restore(node))
    }

    fn drain(&self, nodes: &[(&Named, Step)]) -> Result<(), CodedError> {
        // All are cordoned first, so that no VM migrates within the batch.
        for &(node, step) in nodes {
            self.progress.enter(&node.id, step.max(Step::Draining))?;
            let now = self.node(node)?;
            if now.scheduling == Scheduling::Enabled && !now.witness {
                let reason = CORDON_REASON.into();
                let cordon = self.client().cordon_node(&node.id, &Cordon { reason });
                self.progress
                    .retry(|| Ok(cordon.clone().force(self.force).wait()?))?;
            }
        }
        let request = StartDrain {
            terms: Terms {
                retain_ms: Some(RETAIN_MS),
                ..Terms::default()
            },
            ..StartDrain::default()
        };
        for (node, _) in nodes {
            self.progress.retry(|| {
                let now: Node = self.client().show(&node.id).wait()?;
                // Draining an empty node again would forget which VMs are to return.
                let is_needed = match &now.scheduling {
                    Scheduling::Enabled => !now.witness,
                    Scheduling::Cordoned { reason } => reason == CORDON_REASON || now.guests > 0,
                    Scheduling::Draining { .. } => false,
                };
                if is_needed {
                    self.say(node, "draining");
                    let drain = self.client().drain_node(&node.id, &request);
                    self.session.warn(&drain.force(self.force).wait()?.warnings);
                }
                Ok(())
            })?;
        }
        let timeout = Some(self.timeout.as_secs());
        nodes
            .iter()
            .try_for_each(|(node, _)| drain::follow(self.session, &node.name, false, timeout))
    }

    fn wait_for_operator(
        &self,
        batch: &[Named],
        nodes: &[(&Named, Step)],
    ) -> Result<(), CodedError> {
        for &(node, step) in nodes {
            self.wait_until_stoppable(batch, node)?;
            self.progress.enter(&node.id, step.max(Step::Draining))?;
            self.say(node, "ready for maintenance");
        }
        if nodes.is_empty() {
            return Ok(());
        }
        wait_for_done(self.session)?;
        let mut nodes = nodes.iter();
        nodes.try_for_each(|(node, _)| self.progress.enter(&node.id, Step::Returning))
    }

    fn run_commands(&self, batch: &[Named], node: &Named, step: Step) -> Result<(), CodedError> {
        let mut first = 0;
        if let Step::Command(step) = step {
            if self.commands.begin_with(step.index, step.earlier) {
                first = step.index;
            }
            let rebooted = first
                .checked_sub(1)
                .filter(|&last| self.commands.0[last].reboots);
            if let Some((index, incarnation)) = rebooted.zip(step.incarnation) {
                self.wait_for_reboot(node, index, incarnation, Instant::now())?;
            }
        }
        for (index, command) in self.commands.0.iter().enumerate().skip(first) {
            self.wait_until_stoppable(batch, node)?;
            let before = incarnation(&self.node(node)?);
            self.record(node, index, None)?;
            self.say(node, &format!("running `{}`", command.text));
            let outcome = command::run(command, &node.name, self.timeout)?;
            let ended = Instant::now();
            if !command.reboots {
                self.record(node, index + 1, None)?;
                continue;
            }
            // An outage during the command may have been an upgrade of the daemon, unless it also ended the connection. If
            // the responding node is gone already, nothing newer is known.
            let now = self.client().show(&node.id).wait().ok();
            let now = now.filter(|_| outcome == Outcome::Succeeded);
            let incarnation = now.as_ref().map_or(before, incarnation);
            self.record(node, index + 1, Some(incarnation))?;
            self.wait_for_reboot(node, index, incarnation, ended)?;
        }
        self.progress.enter(&node.id, Step::Returning)
    }

    /// Records that `index` commands have succeeded.
    fn record(
        &self,
        node: &Named,
        index: usize,
        incarnation: Option<u64>,
    ) -> Result<(), CodedError> {
        let step = CommandStep {
            index,
            earlier: self.commands.digest(index),
            incarnation,
        };
        self.progress.enter(&node.id, Step::Command(step))
    }

    /// Waits until the node has gone down and is back. Command `index` returns long before, and VMs must not migrate back
    /// meanwhile. `before` is the node's lease from before the reboot, and `ended` is when the command returned.
    fn wait_for_reboot(
        &self,
        node: &Named,
        index: usize,
        before: u64,
        ended: Instant,
    ) -> Result<(), CodedError> {
        let (mut unreachable_since, mut responded) = (None, ended);
        let went_down = self.wait(&format!("node {} did not reboot", node.name), || {
            let since = unreachable_since.take().unwrap_or_else(Instant::now);
            let now: Node = self.client().show(&node.id).wait()?;
            unreachable_since = (!is_up(&now)).then_some(since);
            // Nobody reports an outage of the node that serves the roll. It shows only as a gap between its responses.
            let was_silent = responded.elapsed() >= DOWN_AFTER + CHECK_INTERVAL
                && self.client().cluster_status().wait()?.node.id == node.id;
            responded = Instant::now();
            let went_down = was_silent
                || now.state == NodeState::Lost
                || incarnation(&now) != before
                || unreachable_since.is_some_and(|since| since.elapsed() >= DOWN_AFTER);
            let reason = format!("node {} has not gone down", node.name);
            Ok(Vec::from_iter((!went_down).then_some(reason)))
        });
        if let Err(error) = went_down {
            self.record(node, index, None)?;
            return Err(error.with_fix("use --reboots none if the command does not always reboot"));
        }
        self.wait_until_up(node, Duration::ZERO)?;
        self.record(node, index + 1, None)
    }

    fn wait_until_stoppable(&self, batch: &[Named], node: &Named) -> Result<(), CodedError> {
        let batch = &ids(batch)?;
        self.wait(
            &format!("node {} cannot be stopped safely", node.name),
            || {
                Ok(Snapshot::fetch(self.client())?
                    .probe(self.client(), batch)?
                    .against_stopping(batch, parse_id(&node.id)?))
            },
        )
    }

    fn wait_until_back(&self, node: &Named) -> Result<(), CodedError> {
        self.wait_until_up(node, self.settle)?;
        self.wait(&format!("node {} has not resynced", node.name), || {
            Ok(Snapshot::fetch(self.client())?
                .safety
                .against_restoring(parse_id(&node.id)?, &[]))
        })
    }

    /// Waits until the node has been ready and reachable for `time`.
    fn wait_until_up(&self, node: &Named, time: Duration) -> Result<(), CodedError> {
        let mut since = None;
        let what = format!("node {} is not back", node.name);
        self.wait_within(&what, self.timeout + time, || {
            let up_since = since.take();
            if !is_up(&self.client().show(&node.id).wait()?) {
                return Ok(vec![format!("node {} is down", node.name)]);
            }
            let is_settled = since
                .insert(up_since.unwrap_or_else(Instant::now))
                .elapsed()
                >= time;
            let reason = format!(
                "node {} has been up for less than {} s",
                node.name,
                time.as_secs()
            );
            Ok(Vec::from_iter((!is_settled).then_some(reason)))
        })
    }

    fn restore(&self, node: &Named) -> Result<(), CodedError> {
        self.progress.enter(&node.id, Step::Restoring)?;
        self.progress.retry(|| {
            // A second restore would forget the VMs that are on their way back.
            if self.node(node)?.scheduling == Scheduling::Enabled {
                return Ok(());
            }
            match self
                .client()
                .restore_node(&node.id, &StartRestore::default())
                .wait()
            {
                // No drain is recorded.
                Err(error) if error.code() == ErrorCode::WrongState => {
                    Ok(self.client().uncordon_node(&node.id).wait().map(drop)?)
                }
                restored => Ok(restored.map(drop)?),
            }
        })?;
        match drain::follow_restore(self.session, &node.name, Some(self.timeout.as_secs())) {
            Err(error) if error.code() != ErrorCode::NotFound => return Err(error),
            _ => {}
        }
        self.progress.complete(&node.id)?;
        self.say(node, "done");
        Ok(())
    }

    /// Waits until `check` finds no more reasons to wait. `failure` describes the outcome if it keeps finding some.
    fn wait(
        &self,
        failure: &str,
        check: impl FnMut() -> Result<Vec<String>, CodedError>,
    ) -> Result<(), CodedError> {
        self.wait_within(failure, self.timeout, check)
    }

    fn wait_within(
        &self,
        failure: &str,
        timeout: Duration,
        mut check: impl FnMut() -> Result<Vec<String>, CodedError>,
    ) -> Result<(), CodedError> {
        let (deadline, mut shown) = (Instant::now() + timeout, None);
        loop {
            let reasons = match check() {
                Err(error) if godwit_client::is_interruption(&error) => vec![error.message],
                reasons => reasons?,
            };
            let Some(first) = reasons.first() else {
                return Ok(());
            };
            if shown.as_ref() != Some(first) {
                self.session.say(&format!("waiting: {first}"));
                shown = Some(first.clone());
            }
            if Instant::now() >= deadline {
                let text = format!("{failure} after {} s", timeout.as_secs());
                let mut error = CodedError::new(ErrorCode::TimedOut, text);
                error.causes = reasons;
                return Err(error);
            }
            thread::sleep(CHECK_INTERVAL);
        }
    }

    fn node(&self, node: &Named) -> Result<Node, CodedError> {
        self.progress
            .retry(|| Ok(self.client().show(&node.id).wait()?))
    }

    fn client(&self) -> &Client {
        &self.session.client
    }

    fn say(&self, node: &Named, text: &str) {
        self.session.say(&format!("{}: {text}", node.name));
    }
}

fn incarnation(node: &Node) -> u64 {
    node.lease.map_or(0, |lease| lease.incarnation)
}
