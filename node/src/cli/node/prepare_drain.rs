//! `godwit node drain --prepare`: copies a node's VMs ahead of its drain.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use godwit_client::Subject;
use godwit_proto::api::{DrainPreparation, PreparationState, PrepareDrain, Time};
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::common::session::Session;
use crate::cli::common::table::Table;
use crate::cli::common::waiting::{check_timeout, tell_on_interrupt};

/// How long the command waits while only blocked VMs remain: long enough for three attempts.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);

/// How the command waits.
#[derive(Clone, Copy)]
pub(super) struct Waiting {
    pub(super) detach: bool,
    pub(super) waits_for_blocked: bool,
    pub(super) timeout: Option<u64>,
}

pub(super) fn begin(
    session: &Session,
    name: &str,
    request: &PrepareDrain,
    waiting: Waiting,
) -> Result<(), CodedError> {
    let changed = session.change(session.client.prepare_drain(name, request))?;
    if waiting.detach {
        return session.done(
            &changed,
            &format!("the drain of node {name} is being prepared"),
        );
    }
    let hint = format!(
        "see `godwit node drain {name} --prepare --plan`, or use --prepare --abort to release the copies"
    );
    let _words = tell_on_interrupt(session, hint);
    let status = session.client.drain_preparation(name).document();
    let mut last = session.poll(&status)?;
    let (begun, mut progressed, mut told) = (Instant::now(), Instant::now(), String::new());
    let operation = last.operation.clone();
    let record = session
        .follower()
        .follow(Subject::Record(&operation), |_| {
            last = match session.poll(&status) {
                // The record says why it has ended.
                Err(error) if error.code() == ErrorCode::NotFound => {
                    return Ok(ControlFlow::Continue(()));
                }
                read => read?,
            };
            let line = summary(&last);
            if line != told {
                session.say(&line);
                told = line;
            }
            let has = |wanted: fn(PreparationState) -> bool| {
                last.guests.iter().any(|vm| wanted(vm.state))
            };
            if has(PreparationState::is_pending) {
                progressed = Instant::now();
            } else if !has(|state| state == PreparationState::Blocked)
                || !waiting.waits_for_blocked && progressed.elapsed() >= BLOCKED_TIMEOUT
            {
                return Ok(ControlFlow::Break(()));
            }
            check_timeout(
                begun,
                waiting.timeout,
                &format!("the drain of node {name} is not prepared"),
            )?;
            Ok(ControlFlow::Continue(()))
        })?;
    if !record.is_running() {
        record.result()?;
        return session.done(&changed, &format!("node {name} was drained meanwhile"));
    }
    let unready = last.guests.iter().filter(|vm| !vm.state.is_ready());
    let causes = Vec::from_iter(unready.map(|vm| {
        format!(
            "{}: {}",
            vm.guest.name,
            vm.reason.as_deref().unwrap_or_default()
        )
    }));
    if causes.is_empty() {
        let until = last.expires.readable();
        return session.done(
            &last,
            &format!("the drain of node {name} is prepared until {until}"),
        );
    }
    let text = format!(
        "{} of {} VMs on node {name} are not prepared",
        causes.len(),
        last.guests.len()
    );
    let mut error = CodedError::new(ErrorCode::WrongState, text);
    error.causes = causes;
    Err(error.with_fix(format!(
        "resolve the causes and repeat the command, or drain the node anyway; `godwit node drain {name} --plan` shows which VMs can migrate"
    )))
}

pub(super) fn show(session: &Session, name: &str) -> Result<(), CodedError> {
    session.show(session.client.drain_preparation(name), |found| {
        let mut table = Table::new(&["VM", "TARGET", "STATE", "MEMORY COPIED", "REASON"]);
        for vm in &found.guests {
            let state = match vm.state {
                PreparationState::DisksPending => "disks pending",
                PreparationState::MemoryPending => "memory pending",
                PreparationState::Prepared => "prepared",
                PreparationState::Standby => "standby",
                PreparationState::Blocked => "blocked",
                PreparationState::Skipped => "skipped",
            };
            table.row(vec![
                vm.guest.name.clone(),
                vm.target.as_ref().map_or("-", |node| &node.name).into(),
                state.into(),
                vm.memory_copied.map_or_else(|| "-".into(), Time::readable),
                vm.reason.clone().unwrap_or_default(),
            ]);
        }
        let until = found.expires.readable();
        format!(
            "{table}\n{}\nthe copies are kept until {until}\n",
            summary(found)
        )
    })
}

pub(super) fn abort(session: &Session, name: &str) -> Result<(), CodedError> {
    let found = session.fetch(session.client.drain_preparation(name))?;
    let line =
        format!("the preparation of node {name} was canceled; its copies are being released");
    session.submit(
        session.client.cancel_operation_record(&found.operation),
        &line,
    )
}

fn summary(found: &DrainPreparation) -> String {
    let ready = found.guests.iter().filter(|vm| vm.state.is_ready()).count();
    let (name, all) = (&found.node.name, found.guests.len());
    format!("VMs prepared on node {name}: {ready} of {all}")
}
