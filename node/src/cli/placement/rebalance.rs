//! `godwit cluster rebalance`.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use godwit_client::{Document, Subject, parse};
use godwit_proto::api::{
    MoveState, OperationState, OperationStatus, Rebalance, RebalancePlan, StartRebalance, Strategy,
    Written,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::size::bytes;
use serde_json::Value;

use crate::cli::common::confirm::Confirm;
use crate::cli::common::session::{Reach, Session, print};
use crate::cli::common::table::Table;
use crate::cli::common::text::{age, sign};
use crate::cli::common::waiting::Detach;

/// Migrate VMs that wait for CPUs or memory, violate a placement rule, or take failover capacity (N+1)
///
/// Shows each migration with its reason, expected gain and cost, then starts them and waits. The cluster carries them out
/// even if this command is interrupted. A gain is the CPU time that VMs no longer spend waiting.
#[derive(Args, Debug)]
pub(crate) struct RebalanceArgs {
    #[command(flatten)]
    reach: Reach,
    /// Show the plan without migrating anything
    #[arg(long, visible_alias = "dry-run", group = "action")]
    plan: bool,
    /// Whether to empty nodes too [default: the cluster's scheduling strategy]
    #[arg(long, value_enum, value_name = "STRATEGY")]
    strategy: Option<StrategyArg>,
    /// Also migrate VMs that are in their cooldown
    #[arg(long)]
    force: bool,
    /// Start no more migrations of the current rebalance until it is resumed
    #[arg(long, group = "action")]
    pause: bool,
    /// Continue a paused rebalance, or wait for a running one
    #[arg(long, group = "action")]
    resume: bool,
    /// Start no more migrations of the current rebalance
    #[arg(long, group = "action")]
    abort: bool,
    /// List the migrations of recent rebalances, with their expected and actual gains
    #[arg(long, group = "action")]
    history: bool,
    #[command(flatten)]
    detach: Detach,
    #[command(flatten)]
    confirm: Confirm,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum StrategyArg {
    /// Use all nodes
    Spread,
    /// Empty the nodes that are not needed, so that they can be powered off
    Pack,
}

impl RebalanceArgs {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.without_project().run(|session| {
            let client = &session.client;
            if self.history {
                return session.show(client.list::<Rebalance>(), |page| history(&page.items));
            }
            if self.pause || self.abort {
                let current = current(session)?;
                let (call, verb) = match self.pause {
                    true => (client.pause_rebalance(&current.id), "paused"),
                    false => (client.abort_rebalance(&current.id), "aborted"),
                };
                return session.submit(
                    call,
                    &format!("{verb} {}; migrations in progress continue", current.name),
                );
            }
            let started = match self.resume {
                true => session.change(client.resume_rebalance(&current(session)?.id))?,
                false => match self.start(session)? {
                    Some(started) => started,
                    None => return Ok(()),
                },
            };
            let started: Written<Value> = parse(started)?;
            if self.detach.is_detached() {
                let rebalance = session.object::<Rebalance>(&started)?;
                return session.done(&rebalance, &format!("{} is running", rebalance.name));
            }
            let rebalance = follow(session, &started.id)?;
            let (name, count) = (&rebalance.name, rebalance.moves.len());
            let line = format!("{name} is complete; VMs migrated: {count}");
            session.done(&rebalance, &line)
        })
    }

    /// Shows the plan, and starts it unless it is empty or only to be shown.
    fn start(&self, session: &Session) -> Result<Option<Value>, CodedError> {
        let strategy = self.strategy.map(|strategy| match strategy {
            StrategyArg::Spread => Strategy::Spread,
            StrategyArg::Pack => Strategy::Pack,
        });
        let call = session.client.plan_rebalance(strategy);
        let plan = call.force(self.force).document().wait()?;
        if self.plan || plan.moves.is_empty() {
            return session.done(&plan, &describe(&plan)).map(|()| None);
        }
        if session.output.is_for_people() {
            print(&describe(&plan))?;
        }
        self.confirm.ask("Start these migrations?")?;
        session
            .change(session.client.create(&StartRebalance::from(&*plan)))
            .map(Some)
    }
}

/// Migrates the VMs that keep a stopped VM from starting, if there are any.
pub(crate) fn make_room(
    session: &Session,
    guest: &str,
    node: Option<&str>,
) -> Result<(), CodedError> {
    let plan = session.client.plan_room(guest, node).wait()?;
    if !plan.moves.is_empty() {
        let started = session.client.create(&StartRebalance::from(&plan)).wait()?;
        follow(session, &started.id)?;
    }
    Ok(())
}

fn current(session: &Session) -> Result<Rebalance, CodedError> {
    let mut all = session.client.list::<Rebalance>().wait()?.items.into_iter();
    all.find(|found| found.ended.is_none())
        .ok_or_else(|| CodedError::new(ErrorCode::WrongState, "no rebalance is in progress"))
}

/// Reports each migration's result, and returns when all have succeeded.
fn follow(session: &Session, id: &str) -> Result<Document<Rebalance>, CodedError> {
    let show = session.client.show::<Rebalance>(id).document();
    let (mut reported, mut was_paused) = (BTreeSet::new(), false);
    let mut report_moves = || -> Result<Document<Rebalance>, CodedError> {
        let rebalance = session.poll(&show)?;
        for one in &rebalance.moves {
            let (vm, target) = (&one.guest.name, &one.target.name);
            let text = match (one.state, &one.error) {
                (MoveState::Migrated, _) => {
                    format!("migrated VM {vm} from {} to {target}", one.source.name)
                }
                (_, Some(error)) => format!("did not migrate VM {vm} to {target}: {error}"),
                _ => continue,
            };
            if reported.insert(one.guest.id.clone()) {
                session.say(&text);
            }
        }
        Ok(rebalance)
    };
    let hint = "`godwit cluster rebalance --abort` stops it";
    let record = session.follow_with(Subject::Rebalance(id), Duration::MAX, hint, |record| {
        let is_paused = report_moves()?.state == OperationState::Paused;
        if !std::mem::replace(&mut was_paused, is_paused) && is_paused {
            let text = format!("{} is paused; continue it with --resume", record.name);
            session.say(&text);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    let rebalance = report_moves()?;
    let (name, moves) = (&rebalance.name, &rebalance.moves);
    let left = moves.iter().filter(|one| one.state != MoveState::Migrated);
    match record.state {
        OperationStatus::Succeeded => Ok(rebalance),
        OperationStatus::Canceled => Err(CodedError::new(
            ErrorCode::Cancelled,
            format!("{name} was aborted"),
        )),
        OperationStatus::Failed | OperationStatus::Running => {
            let (left, all) = (left.count(), moves.len());
            let text = format!("{left} of the {all} migrations of {name} failed");
            Err(CodedError::new(ErrorCode::Other, text)
                .with_fix("see `godwit cluster rebalance --history`"))
        }
    }
}

fn describe(plan: &RebalancePlan) -> String {
    let mut table = Table::new(&[
        "VM", "FROM", "TO", "GAIN", "COPIES", "DURATION", "DOWNTIME", "REASON",
    ]);
    for one in &plan.moves {
        let forecast = one.forecast.as_ref();
        table.row(vec![
            one.guest.name.clone(),
            one.source.name.clone(),
            one.target.name.clone(),
            cpus(one.expected_gain_permille),
            bytes(one.bytes),
            forecast.map_or_else(String::new, |it| format!("{:.1} s", it.total_ms / 1e3)),
            forecast.map_or_else(String::new, |it| format!("{:.0} ms", it.blackout_ms.ceil())),
            one.detail.clone(),
        ]);
    }
    let mut text = match plan.moves.is_empty() {
        true => "no migration is worth its cost\n".into(),
        false => table.to_string(),
    };
    for note in &plan.notes {
        text.push_str(&format!("note: {note}\n"));
    }
    text
}

fn history(rebalances: &[Rebalance]) -> String {
    let mut rebalances: Vec<_> = rebalances.iter().collect();
    rebalances.sort_by_key(|rebalance| rebalance.created.0);
    let mut table = Table::new(&[
        "REBALANCE",
        "AGE",
        "VM",
        "FROM",
        "TO",
        "STATE",
        "EXPECTED",
        "ACTUAL",
        "REASON",
    ]);
    for rebalance in rebalances {
        let mark = if rebalance.automatic { " (auto)" } else { "" };
        for one in &rebalance.moves {
            table.row(vec![
                format!("{}{mark}", rebalance.name),
                age(rebalance.created),
                one.guest.name.clone(),
                one.source.name.clone(),
                one.target.name.clone(),
                match (one.state, rebalance.state) {
                    (MoveState::Waiting, OperationState::Paused | OperationState::Aborted) => {
                        sign(&rebalance.state)
                    }
                    _ => sign(&one.state),
                },
                cpus(one.expected_gain_permille),
                one.actual_gain_permille.map_or_else(String::new, cpus),
                one.error.as_ref().unwrap_or(&one.detail).clone(),
            ]);
        }
    }
    table.to_string()
}

fn cpus(permille: i32) -> String {
    format!("{:.2} CPUs", f64::from(permille) / 1e3)
}
