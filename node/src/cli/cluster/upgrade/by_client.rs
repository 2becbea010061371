//! Upgrades that begin below feature level 4 or, for an operator, below level 5, in which this process takes every step.
//!
//! It keeps no progress: nodes and VMs report whether they are outdated, so running it again continues.

use std::ops::ControlFlow;
use std::thread;
use std::time::Instant;

use godwit_client::{Subject, is_transient};
use godwit_control_plane::plan::roll::{
    SERVER_TIME, TRIAL_TIME, VM_TIMEOUT, upgrade_result, vm_harmed,
};
use godwit_proto::api::{Guest, GuestState, Migration, MigrationPhase, Named, Node};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::{Outdated, Report, Run, names};
use crate::cli::cluster::roll::checks::{Snapshot, is_up, parse_id};
use crate::cli::common::session::LOOK_EVERY;

impl Run<'_> {
    pub(super) fn upgrade_by_client(&self, outdated: Outdated) -> Result<Report, CodedError> {
        let mut report = Report::default();
        self.session
            .say("if this command is interrupted, run it again to continue");
        for node in outdated.nodes {
            self.restart(&node)?;
            report.nodes.push(node);
        }
        self.await_level(outdated.unreachable.is_empty())?;
        let mut skipped = Vec::new();
        for guest in outdated.guests {
            match self.upgrade_guest(&guest, report.guests.is_empty())? {
                Ok(downtime_ms) => report.guests.push(self.upgraded(guest, downtime_ms)),
                Err(error) => {
                    self.skipped(&guest, &error.to_string());
                    skipped.push(guest);
                }
            }
        }
        upgrade_result(&names(&outdated.unreachable), &names(&skipped))?;
        Ok(report)
    }

    fn restart(&self, node: &Named) -> Result<(), CodedError> {
        let (client, name) = (&self.session.client, &node.name);
        let (id, mut behind) = (parse_id(&node.id)?, Vec::new());
        self.wait(&format!("cannot restart the daemon of node {name}"), || {
            let cluster = Snapshot::fetch(client)?.probe(client, &[id])?;
            behind = cluster.behind(id).collect();
            let mut migrations = client.list::<Migration>().wait()?.items.into_iter();
            let active = migrations.find(|one| {
                (!one.phase.is_finished() || one.memory_follows)
                    && [&one.source, &one.target].contains(&node)
            });
            Ok(cluster
                .against_restarting(id)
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
                let cluster = Snapshot::fetch(client)?.safety;
                if cluster.has_replicas_on(id)
                    && back_at.get_or_insert_with(Instant::now).elapsed() < SERVER_TIME
                {
                    return Ok(Some("its replica servers are restarting".into()));
                }
                Ok(cluster.against_restoring(id, &behind).into_iter().next())
            },
        )?;
        self.session
            .say(&format!("restarted the daemon of node {name}"));
        Ok(())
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
        let follower = client
            .follower()
            .tolerating(self.timeout)
            .limit(self.timeout);
        let subject = Subject::Migration(&started.id);
        let record = follower.follow(subject, |_| Ok(ControlFlow::Continue(())))?;
        if record.is_running() {
            let text = format!("the upgrade of VM {} has not finished", guest.name);
            record.result().map_err(|error| error.causing(text))?;
        }
        let (mut migration, finished) = (session.poll(&show)?, Instant::now());
        let has_moved = migration.phase == MigrationPhase::Completed;
        while has_moved && !migration.has_receipt && finished.elapsed() < VM_TIMEOUT {
            thread::sleep(LOOK_EVERY / 5);
            migration = session.poll(&show)?;
        }
        if is_first || !has_moved {
            thread::sleep(TRIAL_TIME);
        }
        let now = session.poll(&client.show::<Guest>(&guest.id))?;
        let epoch = if has_moved {
            migration.successor
        } else {
            migration.epoch
        };
        let is_healthy = now.state == GuestState::Running
            || now.state == GuestState::Paused && now.pause_requested;
        if now.epoch != Some(epoch) || !is_healthy {
            return Err(vm_harmed(
                &guest.name,
                migration.failure.map(CodedError::from).as_ref(),
            ));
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
                self.session.say(&format!("waiting: {reason}"));
            }
            thread::sleep(LOOK_EVERY / 2);
        }
    }
}
