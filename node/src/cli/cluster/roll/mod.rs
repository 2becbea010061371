//! `godwit cluster roll`: drains, maintains and restores one node after another.
//!
//! The cluster carries out the roll. This process plans it, and runs the operator's commands when the cluster grants them.

mod by_labels;
pub(crate) mod checks;
mod command;
mod driver;
pub(crate) mod follow;
mod plan;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use godwit_proto::api::{self, Node, ReportRoll, RollReport, Scheduling, StartRoll};
use godwit_proto::cluster::RollStep;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::random;
use serde_json::json;

use self::by_labels::{Maintenance, Progress, Step};
use self::command::Commands;
use self::driver::Driver;
use self::plan::Plan;
use crate::cli::common::confirm::Confirm;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::{Reach, Session, print};

const IF_INTERRUPTED: &str = "if this command is interrupted, run it again with --resume";
const RESUME: &str =
    "run the same command with --resume to continue, or `godwit cluster roll --abort` to give up";

/// Patch or reboot all nodes in turn, while their VMs keep running
///
/// For each node, checks quorum, failover capacity (N+1) and replicas, drains the node, runs the commands on this machine,
/// waits until the node is back and its replicas are in sync, and migrates its VMs back. Stops at the first failure.
/// Without --run, waits for the operator at each drained node. If this command is interrupted, the cluster still restores
/// the nodes whose commands are done.
#[derive(Args, Debug)]
pub(crate) struct Roll {
    #[command(flatten)]
    reach: Reach,
    /// Shell command to run for each drained node, with {node} replaced by its name; repeatable
    #[arg(long, value_name = "COMMAND")]
    run: Vec<String>,
    /// Maintain only this node; repeatable [default: all nodes]
    #[arg(long = "node", value_name = "NODE")]
    nodes: Vec<String>,
    /// Which nodes to maintain concurrently
    #[arg(long, value_enum, value_name = "UNIT", default_value_t = Unit::Node)]
    by: Unit,
    /// Which commands reboot the node. After those, the roll waits until the node is back with a new boot ID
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
    /// Shut down the VMs that cannot migrate, and force them off after SECONDS (default 120). They keep their disks, and start
    /// again when their node is uncordoned or restored
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "120")]
    #[arg(value_parser = clap::value_parser!(u32).range(..=86_400), conflicts_with_all = ["abort"])]
    stop_blocked: Option<u32>,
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

/// The roll that is running or has stopped, if any.
struct Unfinished {
    /// Whether the CLI takes the steps, of this roll or a new one.
    uses_labels: bool,
    /// The roll, unless it uses labels.
    roll: Option<api::Roll>,
    /// The nodes that it has yet to complete.
    nodes: Vec<Node>,
    /// The IDs of those that it has begun with.
    started: Vec<String>,
}

impl Unfinished {
    fn fetch(session: &Session) -> Result<Self, CodedError> {
        let client = &session.client;
        let is_supported = follow::is_supported(client)?;
        let roll = if is_supported {
            follow::unfinished(client)?.filter(|roll| !roll.upgrade)
        } else {
            None
        };
        let mut nodes = client.list::<Node>().wait()?.items;
        // `None` for a node that needs nothing more.
        let has_started = |node: &Node| match &roll {
            Some(roll) => {
                let step = roll.nodes.iter().find(|one| one.node.id == node.id)?.step;
                (step != RollStep::Done).then_some(step > RollStep::DrainRequested)
            }
            None => by_labels::is_marked(node).then(|| Step::of(node) != Step::Pending),
        };
        nodes.retain(|node| has_started(node).is_some());
        let started = nodes.iter().filter(|node| has_started(node) == Some(true));
        Ok(Self {
            started: started.map(|node| node.id.clone()).collect(),
            uses_labels: !is_supported || roll.is_none() && !nodes.is_empty(),
            roll,
            nodes,
        })
    }
}

impl Roll {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.without_project().run(|session| {
            // Old data could hide that a node has VMs.
            session.stale = false;
            let driver = u128::from_le_bytes(random::id()?) as u32;
            if !self.abort {
                return self.roll(session, driver);
            }
            let progress = Progress::new(session.client.clone(), driver, self.timeout());
            abort(session, &progress)
        })
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }

    fn roll(&self, session: &Session, driver: u32) -> Result<(), CodedError> {
        let commands = &Commands::new(&self.run, self.reboots)?;
        let unfinished = Unfinished::fetch(session)?;
        if self.stop_blocked.is_some() && unfinished.uses_labels {
            let text = "--stop-blocked requires a roll that starts at feature level 4";
            return Err(CodedError::new(ErrorCode::FeatureLevel, text)
                .with_fix("upgrade all nodes, or stop those VMs yourself"));
        }
        if self.resume && !self.plan && !unfinished.uses_labels && acknowledge_latest(session)? {
            return session.done(
                &json!({ "batches": [] }),
                "the cluster has completed the roll",
            );
        }
        let nodes = self.select(session, unfinished.nodes)?;
        let plan = Plan::new(
            &session.client,
            &nodes,
            &unfinished.started,
            self.by,
            commands,
            self.force,
            self.stop_blocked.is_some(),
        )?;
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
        let timeout = self.timeout();
        let result = if unfinished.uses_labels {
            let progress = &Progress::new(session.client.clone(), driver, timeout);
            progress.claim(&nodes)?;
            session.say(IF_INTERRUPTED);
            let maintenance = Maintenance {
                session,
                progress,
                commands,
                timeout,
                settle: Duration::from_secs(self.settle.into()),
                force: self.force,
            };
            plan.batches
                .iter()
                .try_for_each(|batch| maintenance.run(&batch.nodes))
        } else {
            let request = self.request(&plan, commands, driver);
            let roll = &match unfinished.roll {
                Some(roll) => {
                    let resume = || session.client.resume_roll(&roll.id, &request);
                    let follower = session.client.follower().tolerating(timeout);
                    let resumed = follower.retry(|| Ok(resume().wait()?))?;
                    session.warn(&resumed.warnings);
                    resumed.id
                }
                None => follow::start(&session.client, &request, |texts| session.warn(texts))?,
            };
            session.say(IF_INTERRUPTED);
            Driver {
                session,
                roll,
                id: driver,
                commands,
                timeout,
            }
            .run()
        };
        result.map_err(with_resume_hint)?;
        let line = format!("the roll is complete; nodes maintained: {}", nodes.len());
        session.done(&json!({ "batches": plan.batches }), &line)
    }

    fn request(&self, plan: &Plan, commands: &Commands, driver: u32) -> StartRoll {
        let batches = plan.batches.iter();
        let batches = batches.map(|batch| batch.nodes.iter().map(|node| node.id.clone()).collect());
        StartRoll {
            upgrade: false,
            batches: batches.collect(),
            driver,
            commands: commands.for_cluster(),
            timeout_seconds: self.timeout,
            settle_seconds: self.settle,
            force: self.force,
            stop_blocked_seconds: self.stop_blocked,
        }
    }

    /// The nodes that this roll has yet to complete.
    fn select(&self, session: &Session, unfinished: Vec<Node>) -> Result<Vec<Node>, CodedError> {
        match (self.resume, unfinished.first()) {
            (true, None) => return Err(no_roll()),
            (false, Some(node)) => return Err(in_use(node)),
            (true, Some(_)) | (false, None) => {}
        }
        let find = |name: &String| session.find::<Node>(name, Purpose::End);
        let wanted: Vec<_> = self.nodes.iter().map(find).collect::<Result<_, _>>()?;
        let is_wanted = |node: &Node| {
            wanted.is_empty() || wanted.contains(&node.name) || wanted.contains(&node.id)
        };
        if self.resume {
            if let Some(node) = unfinished.iter().find(|node| !is_wanted(node)) {
                return Err(
                    in_use(node).with_fix("resume it with the same nodes, or without --node")
                );
            }
            return Ok(unfinished);
        }
        let all = session.client.list::<Node>().wait()?.items;
        Ok(all.into_iter().filter(is_wanted).collect())
    }
}

fn abort(session: &Session, progress: &Progress) -> Result<(), CodedError> {
    let Unfinished { roll, nodes, .. } = Unfinished::fetch(session)?;
    if nodes.is_empty() {
        return Err(no_roll());
    }
    match roll {
        Some(roll) => session.client.abort_roll(&roll.id).wait().map(drop)?,
        None => nodes.iter().try_for_each(|node| progress.forget(node))?,
    }
    for node in &nodes {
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

/// Returns whether the latest roll has completed without its driver, as when the last reboot ended the CLI.
fn acknowledge_latest(session: &Session) -> Result<bool, CodedError> {
    let rolls = session.client.list::<api::Roll>().wait()?.items;
    let latest = rolls
        .iter()
        .filter(|roll| !roll.upgrade)
        .max_by_key(|roll| roll.revision);
    let Some(roll) =
        latest.filter(|roll| roll.ended.is_some() && roll.failure.is_none() && !roll.acknowledged)
    else {
        return Ok(false);
    };
    let report = ReportRoll {
        driver: roll.driver,
        report: RollReport::Acknowledge,
    };
    session.client.report_roll(&roll.id, &report).wait()?;
    Ok(true)
}

fn no_roll() -> CodedError {
    CodedError::new(ErrorCode::WrongState, "no roll is in progress")
}

fn in_use(node: &Node) -> CodedError {
    let text = format!(
        "another roll is running or has stopped, and has not completed node {}",
        node.name
    );
    CodedError::new(ErrorCode::InUse, text)
        .with_fix("wait for it; if it has stopped, continue it with --resume or use --abort")
}

fn taken_over() -> CodedError {
    CodedError::new(
        ErrorCode::Conflict,
        "another operator has started, resumed or aborted the roll",
    )
}

fn with_resume_hint(mut error: CodedError) -> CodedError {
    if error.code() != ErrorCode::Conflict {
        let first = error.fix.take().map(|fix| format!("{fix}; then "));
        error.fix = Some(format!("{}{RESUME}", first.unwrap_or_default()));
    }
    error
}
