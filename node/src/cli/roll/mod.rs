//! `godwit cluster roll`: drains, maintains and restores one node after another.
//!
//! The commands run on the operator's machine, so this process drives the roll, and the cluster only records its progress.

pub(super) mod checks;
mod command;
mod maintenance;
mod plan;
mod progress;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use godwit_proto::api::{Node, Scheduling};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;

use self::command::Commands;
use self::maintenance::Maintenance;
use self::plan::Plan;
use self::progress::Progress;
use super::confirm::Confirm;
use super::find::Purpose;
use super::session::{Reach, Session, print};

const RESUME: &str =
    "run the same command with --resume to continue, or `godwit cluster roll --abort` to give up";

/// Patch or reboot all nodes in turn, while their VMs keep running
///
/// For each node, checks quorum, failover capacity (N+1) and replicas, drains the node, runs the commands on this machine,
/// waits until the node is back and its replicas are in sync, and migrates its VMs back. Stops at the first failure.
/// Without --run, waits for the operator at each drained node.
#[derive(Args, Debug)]
pub(super) struct Roll {
    #[command(flatten)]
    reach: Reach,
    /// Shell command to run for each drained node, with {node} replaced by its name; repeatable
    #[arg(long, value_name = "COMMAND")]
    run: Vec<String>,
    /// Maintain only this node; repeatable [default: all nodes]
    #[arg(long = "node", value_name = "NODE", conflicts_with = "resume")]
    nodes: Vec<String>,
    /// Which nodes to maintain concurrently
    #[arg(long, value_enum, value_name = "UNIT", default_value_t = Unit::Node)]
    by: Unit,
    /// Which commands reboot the node. After those, the roll waits until the node has gone down and is back
    #[arg(long, value_enum, value_name = "WHICH", default_value_t = Reboots::Auto)]
    reboots: Reboots,
    /// How long a node must stay up before its VMs return
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    settle: u32,
    /// Time limit for each check, drain, command and wait
    #[arg(long, value_name = "SECONDS", default_value_t = 1800, value_parser = clap::value_parser!(u32).range(1..))]
    timeout: u32,
    /// Proceed even if failover capacity (N+1) is lacking; quorum and replicas are still checked
    #[arg(long)]
    force: bool,
    /// Show the plan without changing anything
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// Continue a roll that has stopped; a roll that is still running stops at its next step
    #[arg(long)]
    resume: bool,
    /// Forget a roll that has stopped; drained nodes stay drained
    #[arg(long, conflicts_with_all = ["resume", "plan", "nodes"])]
    abort: bool,
    #[command(flatten)]
    confirm: Confirm,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Unit {
    /// One node at a time
    Node,
    /// All nodes of a failure domain together
    FailureDomain,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Reboots {
    /// Commands that mention reboot, kexec, shutdown, poweroff, init 6 or a power cycle
    Auto,
    /// The last command
    Last,
    /// No command: for commands that wait for the reboot themselves or, with a longer --settle, reboot only sometimes
    None,
}

impl Roll {
    pub(super) fn execute(&self) -> ExitCode {
        self.reach.without_project().run(|session| {
            // Old data could hide that a node has VMs.
            session.stale = false;
            let timeout = Duration::from_secs(self.timeout.into());
            let progress = Progress::new(session.client.clone(), timeout)?;
            match self.abort {
                true => abort(session, &progress),
                false => self.roll(session, &progress, timeout),
            }
        })
    }

    fn roll(
        &self,
        session: &Session,
        progress: &Progress,
        timeout: Duration,
    ) -> Result<(), CodedError> {
        let commands = Commands::new(&self.run, self.reboots)?;
        let nodes = self.select(session)?;
        let plan = Plan::new(&session.client, &nodes, self.by, &commands, self.force)?;
        if self.plan {
            return session.done(&plan, &plan.to_string());
        }
        if session.output.is_for_people() {
            print(&plan.to_string())?;
        }
        // A stopped roll leaves the cluster degraded, so its later nodes are checked when their turn comes.
        if !self.resume {
            plan.check()?;
        }
        self.confirm.ask(match self.resume {
            true => "Resume this roll? Its previous command must have exited.",
            false => "Start this roll?",
        })?;
        progress.claim(&nodes)?;
        session
            .output
            .say("if this command is interrupted, run it again with --resume");
        let maintenance = Maintenance {
            session,
            progress,
            commands: &commands,
            timeout,
            settle: Duration::from_secs(self.settle.into()),
            force: self.force,
        };
        for batch in &plan.batches {
            maintenance.run(&batch.nodes).map_err(with_resume_hint)?;
        }
        let line = format!("the roll is complete; nodes maintained: {}", nodes.len());
        session.done(&json!({ "batches": plan.batches }), &line)
    }

    /// The nodes that this roll has yet to complete.
    fn select(&self, session: &Session) -> Result<Vec<Node>, CodedError> {
        let all = session.client.list::<Node>().wait()?.items;
        let (marked, unmarked): (Vec<_>, Vec<_>) = all.into_iter().partition(progress::is_marked);
        match (self.resume, marked.first()) {
            (true, Some(_)) => return Ok(marked),
            (true, None) => return Err(no_roll()),
            (false, Some(node)) => return Err(progress::in_use(node)),
            (false, None) => {}
        }
        let find = |name: &String| session.find::<Node>(name, Purpose::End);
        let wanted: Vec<_> = self.nodes.iter().map(find).collect::<Result<_, _>>()?;
        let is_wanted = |node: &Node| {
            wanted.is_empty() || wanted.contains(&node.name) || wanted.contains(&node.id)
        };
        Ok(unmarked.into_iter().filter(is_wanted).collect())
    }
}

fn abort(session: &Session, progress: &Progress) -> Result<(), CodedError> {
    let mut nodes = session.client.list::<Node>().wait()?.items;
    nodes.retain(progress::is_marked);
    if nodes.is_empty() {
        return Err(no_roll());
    }
    for node in &nodes {
        progress.forget(node)?;
        if node.scheduling != Scheduling::Enabled {
            let name = &node.name;
            session.warn(&[format!(
                "node {name} stays drained; run `godwit node restore {name}` when it is ready"
            )]);
        }
    }
    let names: Vec<_> = nodes.iter().map(|node| &*node.name).collect();
    let line = format!("aborted the roll; not completed: {}", names.join(", "));
    session.done(&json!({ "not_completed": names }), &line)
}

fn no_roll() -> CodedError {
    CodedError::new(ErrorCode::WrongState, "no roll is in progress")
}

fn with_resume_hint(mut error: CodedError) -> CodedError {
    if error.code() != ErrorCode::Conflict {
        let first = error.fix.take().map(|fix| format!("{fix}; then "));
        error.fix = Some(format!("{}{RESUME}", first.unwrap_or_default()));
    }
    error
}
