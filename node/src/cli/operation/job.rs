//! `godwit job`, and how other commands wait for the jobs that they queue.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use godwit_client::{Call, Document, Subject};
use godwit_proto::api::{Consistency, Job, JobResult, JobState, Written};
use godwit_proto::codes::CodedError;
use godwit_system::size::bytes;

use crate::cli::common::find::Purpose;
use crate::cli::common::session::{Reach, Session};
use crate::cli::common::table::{Facts, Table};
use crate::cli::common::text::{age, sign};
use crate::cli::common::waiting::{Wait, describe_step, outcome};

/// Carry out one job for the daemon
#[derive(Args, Debug)]
pub(crate) struct JobWorker {}

/// List, follow and cancel snapshots, clones, backups and restores that are in progress
#[derive(Args, Debug)]
pub(crate) struct JobArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List current and recent jobs, oldest first
    #[command(visible_alias = "ls")]
    List,
    /// Show a job
    Show(Name),
    /// Show a job's progress until it has finished
    Wait(Name),
    /// Cancel a job, and delete what it has written
    Cancel(Name),
}

#[derive(Args, Debug)]
struct Name {
    /// Job ID, or a name such as backup-web for the latest job with that name
    job: String,
}

impl JobArgs {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.run(|session| match &self.command {
            Command::List => session.show(session.client.list::<Job>(), |page| table(&page.items)),
            Command::Show(name) => {
                let job = session.find::<Job>(&name.job, Purpose::Use)?;
                session.show(session.client.show(&job), facts)
            }
            Command::Wait(name) => {
                let job = session.lookup::<Job>(&name.job, Purpose::Use)?;
                let job = follow(session, &job.id, Duration::MAX)?;
                session.done(&job, &format!("job {} has succeeded", job.name))
            }
            Command::Cancel(name) => {
                let job = session.find::<Job>(&name.job, Purpose::End)?;
                let line = format!("canceled job {job}");
                session.submit(session.client.cancel_job(&job), &line)
            }
        })
    }
}

/// Queues a job, waits unless the user has detached, and reports it. `line` describes its success.
pub(crate) fn run(
    session: &Session,
    call: Call<Written<Job>>,
    wait: Wait,
    line: impl FnOnce(&JobResult) -> String,
) -> Result<(), CodedError> {
    run_then(session, call, wait, |result| Ok(line(result)))
}

/// As [`run`], for a command that has more to wait for after its job. `finish` does that, and describes the success.
pub(crate) fn run_then(
    session: &Session,
    call: Call<Written<Job>>,
    wait: Wait,
    finish: impl FnOnce(&JobResult) -> Result<String, CodedError>,
) -> Result<(), CodedError> {
    let queued = session.written(call)?;
    if wait.is_detached() {
        return session.done(
            &session.object::<Job>(&queued)?,
            &format!(
                "queued job {0}; follow it with `godwit job wait {0}`",
                queued.id
            ),
        );
    }
    let job = follow(session, &queued.id, wait.limit(Duration::MAX))?;
    session.done(&job, &finish(&job.result.clone().unwrap_or_default())?)
}

/// Queues a job, and waits until it has succeeded.
pub(crate) fn complete(
    session: &Session,
    call: Call<Written<Job>>,
) -> Result<Document<Job>, CodedError> {
    let queued = session.written(call)?;
    follow(session, &queued.id, Duration::MAX)
}

fn follow(session: &Session, id: &str, limit: Duration) -> Result<Document<Job>, CodedError> {
    let hint =
        format!("`godwit job wait {id}` follows it, and `godwit job cancel {id}` cancels it");
    outcome(&*session.follow(Subject::Job(id), limit, &hint)?, &hint)?;
    // A verification or a prune is a job of `default`, whatever the current project.
    let job = session.poll(&session.client.with_project(None).show::<Job>(id).document())?;
    for note in job.result.iter().flat_map(|result| &result.notes) {
        session.say(note);
    }
    Ok(job)
}

/// How consistent a copy is, and how long its VM was paused.
pub(crate) fn quality(result: &JobResult) -> String {
    let consistency = match result.consistency {
        Some(Consistency::Crash) => "crash-consistent",
        Some(Consistency::FileSystem) => "file systems were frozen",
        Some(Consistency::Stopped) => "VM was stopped",
        Some(Consistency::Memory) => "with memory",
        None => "",
    };
    match result.pause_us {
        Some(pause) => format!("{consistency}, paused for {:.1} ms", pause as f64 / 1e3),
        None => consistency.into(),
    }
}

fn state(job: &Job) -> String {
    match (job.state, job.attempts) {
        (JobState::Queued, 1..) => "queued again".into(),
        (JobState::Running, attempt @ 2..) => format!("running (attempt {attempt})"),
        (state, _) => sign(&state),
    }
}

fn node(job: &Job) -> String {
    job.node
        .as_ref()
        .map_or_else(String::new, |node| node.name.clone())
}

fn table(jobs: &[Job]) -> String {
    let mut jobs = Vec::from_iter(jobs);
    jobs.sort_by_key(|job| job.created.0);
    let mut table = Table::new(&["ID", "NAME", "STATE", "NODE", "AGE", "ERROR"]);
    for job in jobs {
        let error = job
            .failure
            .as_ref()
            .map_or_else(String::new, |failure| failure.message.clone());
        table.row(vec![
            job.id.chars().take(8).collect(),
            job.name.clone(),
            state(job),
            node(job),
            age(job.created),
            error,
        ]);
    }
    table.to_string()
}

fn facts(job: &Job) -> String {
    let result = job.result.clone().unwrap_or_default();
    let size = |size: u64| (size > 0).then(|| bytes(size));
    let stored = if job.kind == "prune" {
        "freed"
    } else {
        "stored"
    };
    let facts = Facts::default()
        .add("name", &job.name)
        .add("id", &job.id)
        .add("state", state(job))
        .add("node", node(job))
        .add_some("progress", job.progress.as_ref().map(describe_step))
        .add_some("error", job.failure.clone().map(CodedError::from))
        .add("consistency", quality(&result))
        .add_some("read", size(result.read_bytes))
        .add_some(stored, size(result.stored_bytes))
        .add_some("backup", result.backup)
        .add("notes", result.notes.join("\n"))
        .add("created", job.created.to_string());
    facts.to_string()
}
