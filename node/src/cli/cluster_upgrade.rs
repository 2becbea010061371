//! `godwit cluster upgrade`: makes daemons and running VMs use the installed binary.
//!
//! It keeps no progress: nodes and VMs report whether they are outdated, so running it again continues.

use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use godwit_client::is_transient;
use godwit_control_plane::feature_level::list;
use godwit_control_plane::plan::rebalance::ROLL_LABEL;
use godwit_proto::api::{Guest, GuestState, Migration, MigrationPhase, Named, Node};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde::Serialize;

use super::confirm::Confirm;
use super::roll::checks::{Snapshot, is_up};
use super::session::{LOOK_EVERY, Reach, Session, print};

/// How long the leader may take to raise the feature level.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a VM that cannot be upgraded yet is tried again, and how long its report may take.
const VM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the first VM must keep running before the others follow.
const TRIAL_TIME: Duration = Duration::from_secs(1);
/// A new daemon replaces its replica servers just after it responds. Writers need their own daemons to find the new ones.
const SERVER_TIME: Duration = Duration::from_secs(2);

/// Make daemons and running VMs use the binary that is installed on their nodes
///
/// Install the new binary first. This restarts the daemons one at a time, waits for the feature level to rise, and moves
/// each VM to a new process on its node, which pauses it for a few milliseconds. Run it again to continue after a failure.
#[derive(Args, Debug)]
pub(super) struct Upgrade {
    #[command(flatten)]
    reach: Reach,
    /// Show what runs an old version, without changing anything
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// Time limit for each node and each VM
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    timeout: u32,
    #[command(flatten)]
    confirm: Confirm,
}

/// What runs an old version.
#[derive(Debug, Default, Serialize)]
struct Outdated {
    nodes: Vec<Named>,
    guests: Vec<Named>,
    /// The nodes that are down, or whose daemons cannot restart themselves.
    unreachable: Vec<Named>,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    nodes: Vec<Named>,
    guests: Vec<Upgraded>,
}

#[derive(Debug, Serialize)]
struct Upgraded {
    guest: Named,
    downtime_ms: Option<f64>,
}

impl Upgrade {
    pub(super) fn execute(&self) -> ExitCode {
        self.reach.without_project().run(|session| {
            session.stale = false;
            let run = Run {
                session,
                timeout: Duration::from_secs(self.timeout.into()),
            };
            let outdated = run.outdated()?;
            if self.plan {
                return session.done(&outdated, &outdated.describe());
            }
            run.check_no_roll()?;
            if !outdated.nodes.is_empty() || !outdated.guests.is_empty() {
                if session.output.is_for_people() {
                    print(&outdated.describe())?;
                }
                self.confirm
                    .ask("Upgrade them? Once the feature level has risen, you cannot downgrade.")?;
            }
            let report = run.upgrade(outdated)?;
            let line = format!(
                "the upgrade is complete; daemons restarted: {}, VMs upgraded: {}",
                report.nodes.len(),
                report.guests.len()
            );
            session.done(&report, &line)
        })
    }
}

impl Outdated {
    fn describe(&self) -> String {
        let parts = [
            ("daemons to restart", &self.nodes),
            ("VMs to upgrade", &self.guests),
            ("nodes that cannot be upgraded", &self.unreachable),
        ];
        let lines = parts
            .into_iter()
            .filter(|(_, all)| !all.is_empty())
            .map(|(title, all)| format!("{title}: {}", names(all)));
        let text = lines.collect::<Vec<_>>().join("\n");
        if text.is_empty() {
            "all daemons and VMs run the installed binary".into()
        } else {
            text
        }
    }
}

struct Run<'a> {
    session: &'a Session,
    timeout: Duration,
}

impl Run<'_> {
    fn outdated(&self) -> Result<Outdated, CodedError> {
        let client = &self.session.client;
        let mut outdated = Outdated::default();
        let leader = client.cluster_status().wait()?.leader;
        let mut nodes = client.list::<Node>().wait()?.items;
        // The leader goes last, so that it changes only once.
        nodes.sort_by_key(|node| {
            (
                leader.as_ref().is_some_and(|leader| leader.id == node.id),
                node.name.clone(),
            )
        });
        for Node { id, name, .. } in nodes {
            match self
                .with_usage::<Node, _>(&id, |node| node.usage)?
                .and_then(|usage| usage.outdated)
            {
                Some(true) => outdated.nodes.push(Named { id, name }),
                Some(false) => {}
                None => outdated.unreachable.push(Named { id, name }),
            }
        }
        let is_reachable = |guest: &Guest| {
            guest
                .node
                .as_ref()
                .is_some_and(|node| !outdated.unreachable.contains(node))
        };
        let mut guests = client.list::<Guest>().wait()?.items;
        guests.retain(|guest| {
            is_reachable(guest) && matches!(guest.state, GuestState::Running | GuestState::Paused)
        });
        guests.sort_by(|a, b| a.name.cmp(&b.name));
        for Guest { id, name, .. } in guests {
            if self
                .with_usage::<Guest, _>(&id, |guest| guest.usage)?
                .is_none_or(|usage| usage.outdated)
            {
                outdated.guests.push(Named { id, name });
            }
        }
        Ok(outdated)
    }

    /// A busy node may miss one request for its usage.
    fn with_usage<T: godwit_proto::api::Resource, U>(
        &self,
        id: &str,
        usage: fn(T) -> Option<U>,
    ) -> Result<Option<U>, CodedError> {
        let read = || {
            self.session
                .poll(&self.session.client.show::<T>(id), || {})
                .map(usage)
        };
        read()?.map_or_else(read, |usage| Ok(Some(usage)))
    }

    fn check_no_roll(&self) -> Result<(), CodedError> {
        let nodes = self.session.client.list::<Node>().wait()?.items;
        match nodes
            .iter()
            .any(|node| node.labels.contains_key(ROLL_LABEL))
        {
            true => Err(CodedError::new(ErrorCode::InUse, "a roll is in progress")
                .with_fix("wait for it, or run `godwit cluster roll --abort`")),
            false => Ok(()),
        }
    }

    fn upgrade(&self, outdated: Outdated) -> Result<Report, CodedError> {
        let mut report = Report::default();
        for node in outdated.nodes {
            self.restart(&node)?;
            report.nodes.push(node);
        }
        self.await_level(outdated.unreachable.is_empty())?;
        let mut skipped = Vec::new();
        for guest in outdated.guests {
            match self.upgrade_guest(&guest, report.guests.is_empty())? {
                Ok(downtime_ms) => {
                    let pause = downtime_ms
                        .map_or_else(String::new, |ms| format!(" with {ms:.1} ms of downtime"));
                    self.session
                        .output
                        .say(&format!("upgraded VM {}{pause}", guest.name));
                    report.guests.push(Upgraded { guest, downtime_ms });
                }
                Err(error) => {
                    self.session
                        .warn(&[format!("VM {} was not upgraded: {error}", guest.name)]);
                    skipped.push(guest);
                }
            }
        }
        if !outdated.unreachable.is_empty() {
            let text = format!(
                "these nodes are down, or their daemons cannot restart themselves: {}",
                names(&outdated.unreachable)
            );
            return Err(CodedError::new(ErrorCode::NodeNotReady, text)
                .with_fix("run `systemctl restart godwit` on them, then run this command again"));
        }
        if !skipped.is_empty() {
            let text = format!("these VMs keep their old version: {}", names(&skipped));
            return Err(CodedError::new(ErrorCode::WrongState, text)
                .with_fix("run this command again, or migrate them to another node"));
        }
        Ok(report)
    }

    fn restart(&self, node: &Named) -> Result<(), CodedError> {
        let (client, name) = (&self.session.client, &node.name);
        let mut behind = Vec::new();
        self.wait(&format!("cannot restart the daemon of node {name}"), || {
            let cluster = Snapshot::fetch(client)?.probe(client, std::slice::from_ref(node))?;
            behind = cluster.against_restoring(node);
            let mut migrations = client.list::<Migration>().wait()?.items.into_iter();
            let active = migrations.find(|one| {
                (!one.phase.is_finished() || one.memory_follows)
                    && [&one.source, &one.target].contains(&node)
            });
            Ok(cluster
                .against_restarting(node)
                .or(active.map(|one| format!("migration {} is in progress", one.name))))
        })?;
        // A lost response says nothing about the restart, but the node's next report does.
        if let Err(error) = client
            .without_retries()
            .restart_node(&node.id)
            .wait()
            .map_err(CodedError::from)
            && !is_transient(&error)
        {
            return Err(error.causing(format!("cannot restart the daemon of node {name}")));
        }
        let mut back_at = None;
        self.wait(
            &format!("node {name} is not back after its restart"),
            || {
                let found = client.show::<Node>(&node.id).wait()?;
                if !is_up(&found)
                    || found
                        .usage
                        .is_some_and(|usage| usage.outdated != Some(false))
                {
                    return Ok(Some("its new daemon does not respond".into()));
                }
                let cluster = Snapshot::fetch(client)?;
                if cluster.has_replicas_on(node)
                    && back_at.get_or_insert_with(Instant::now).elapsed() < SERVER_TIME
                {
                    return Ok(Some("its replica servers are restarting".into()));
                }
                Ok(cluster
                    .against_restoring(node)
                    .into_iter()
                    .find(|reason| !behind.contains(reason)))
            },
        )?;
        self.session
            .output
            .say(&format!("restarted the daemon of node {name}"));
        Ok(())
    }

    fn await_level(&self, can_rise: bool) -> Result<(), CodedError> {
        let deadline = Instant::now() + LEVEL_TIMEOUT;
        loop {
            let status = self
                .session
                .poll(&self.session.client.cluster_status(), || {})?;
            if status.feature_level >= status.supported_feature_level {
                return Ok(());
            }
            if !can_rise || Instant::now() >= deadline {
                self.session.warn(&[
                    "the feature level has not risen; `godwit doctor` shows what holds it back"
                        .into(),
                ]);
                return Ok(());
            }
            thread::sleep(LOOK_EVERY);
        }
    }

    /// Returns the downtime, or why the VM keeps its old process. An outer error means that the new version may have harmed it.
    fn upgrade_guest(
        &self,
        guest: &Named,
        is_first: bool,
    ) -> Result<Result<Option<f64>, CodedError>, CodedError> {
        let (session, began) = (self.session, Instant::now());
        let client = session.client.with_retries(VM_TIMEOUT);
        let started = loop {
            match client
                .upgrade_guest(&guest.id)
                .wait()
                .map_err(CodedError::from)
            {
                Ok(started) => break started,
                Err(error)
                    if error.code() == ErrorCode::MigrationLimit
                        && began.elapsed() < self.timeout => {}
                Err(error)
                    if error.code() == ErrorCode::WrongState && began.elapsed() < VM_TIMEOUT => {}
                Err(error) if is_transient(&error) => return Err(error),
                Err(error) => return Ok(Err(error)),
            }
            thread::sleep(LOOK_EVERY);
        };
        let show = client.show::<Migration>(&started.id);
        self.wait(
            &format!("the upgrade of VM {} has not finished", guest.name),
            || {
                let phase = show.clone().wait()?.phase;
                Ok((!phase.is_finished()).then(|| format!("its migration is {}", phase.name())))
            },
        )?;
        let (mut migration, finished) = (session.poll(&show, || {})?, Instant::now());
        let has_moved = migration.phase == MigrationPhase::Completed;
        while has_moved && !migration.has_receipt && finished.elapsed() < VM_TIMEOUT {
            thread::sleep(LOOK_EVERY / 5);
            migration = session.poll(&show, || {})?;
        }
        if is_first || !has_moved {
            thread::sleep(TRIAL_TIME);
        }
        let now = session.poll(&client.show::<Guest>(&guest.id), || {})?;
        let epoch = if has_moved {
            migration.successor
        } else {
            migration.epoch
        };
        if now.epoch != Some(epoch) || now.state != GuestState::Running {
            let cause = migration.failure.map_or_else(String::new, |failure| {
                format!(" ({})", CodedError::from(failure))
            });
            let text = format!(
                "stopped the upgrade: VM {} did not keep running as it was{cause}",
                guest.name
            );
            return Err(
                CodedError::new(ErrorCode::WrongState, text).with_fix(format!(
                    "check `godwit vm show {}` and `godwit event list`",
                    guest.name
                )),
            );
        }
        Ok(migration
            .failure
            .map_or(Ok(migration.blackout_ms), |failure| Err(failure.into())))
    }

    /// Waits until `obstacle` finds none.
    fn wait(
        &self,
        failure: &str,
        mut obstacle: impl FnMut() -> Result<Option<String>, CodedError>,
    ) -> Result<(), CodedError> {
        let (began, mut is_reported) = (Instant::now(), false);
        loop {
            let reason = match obstacle() {
                Ok(None) => return Ok(()),
                Ok(Some(reason)) => reason,
                Err(error) if is_transient(&error) => error.message,
                Err(error) => return Err(error),
            };
            if began.elapsed() >= self.timeout {
                let text = format!("{failure}: {reason}");
                return Err(CodedError::new(ErrorCode::TimedOut, text)
                    .with_fix("fix that, then run this command again"));
            }
            if began.elapsed() >= VM_TIMEOUT && !std::mem::replace(&mut is_reported, true) {
                self.session.output.say(&format!("waiting: {reason}"));
            }
            thread::sleep(LOOK_EVERY / 2);
        }
    }
}

fn names(all: &[Named]) -> String {
    list(&all.iter().map(|one| one.name.as_str()).collect::<Vec<_>>())
}
