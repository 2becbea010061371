//! `godwit operation`.

pub(super) mod job;

use std::process::ExitCode;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use godwit_client::{Document, Subject, parse};
use godwit_proto::api::{Guest, Job, Named, Node, OperationRecord, OperationStatus, Resource};
use godwit_proto::cluster::{FeatureLevel, OperationType};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::{Value, json};

use crate::cli::common::find::Purpose;
use crate::cli::common::session::{Reach, Session};
use crate::cli::common::table::{Facts, Table};
use crate::cli::common::text::{age, sign};
use crate::cli::common::waiting::{describe_step, outcome};

/// How long `cancel` waits for the operation to end.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(30);

type Record = Document<OperationRecord>;

/// List, follow and cancel long-running operations of any kind
#[derive(Args, Debug)]
pub(super) struct OperationArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the operations in progress, oldest first
    #[command(visible_alias = "ls")]
    List(List),
    /// Show an operation, what it is waiting for, and the operations that it has started
    Show(Name),
    /// Wait until an operation has ended, and exit with its error code
    Wait {
        #[command(flatten)]
        name: Name,
        /// Stop waiting after this many seconds; the operation continues
        #[arg(long, value_name = "SECONDS")]
        timeout: Option<u64>,
    },
    /// Cancel an operation
    Cancel {
        /// Operation ID, or a name that only one running operation has
        operation: String,
    },
}

#[derive(Args, Debug)]
struct Name {
    /// Operation ID, or a name such as backup-web for the latest operation with that name
    operation: String,
}

#[derive(Args, Debug)]
struct List {
    /// Include operations that have ended
    #[arg(short, long)]
    all: bool,
    /// List only operations of this kind
    #[arg(long, value_parser = PossibleValuesParser::new(OperationType::ALL.iter().map(|kind| kind.name())))]
    kind: Option<String>,
    /// List only operations that concern this VM
    #[arg(long)]
    vm: Option<String>,
    /// List only operations that concern this node
    #[arg(long)]
    node: Option<String>,
}

impl OperationArgs {
    pub(super) fn execute(&self) -> ExitCode {
        self.reach.run(|session| {
            self.run(session)
                .map_err(|error| explain_old_daemon(session, error))
        })
    }

    fn run(&self, session: &Session) -> Result<(), CodedError> {
        let find = |name: &str, purpose| session.find::<OperationRecord>(name, purpose);
        match &self.command {
            Command::List(list) => list.run(session),
            Command::Show(name) => show(session, &find(&name.operation, Purpose::Use)?),
            Command::Wait { name, timeout } => {
                let limit = timeout.map_or(Duration::MAX, Duration::from_secs);
                let record = follow(session, &find(&name.operation, Purpose::Use)?, limit)?;
                check_success(&record)?;
                show_notes(session, &record)?;
                session.done(&record, &format!("operation {} has succeeded", record.name))
            }
            Command::Cancel { operation } => cancel(session, &find(operation, Purpose::End)?),
        }
    }
}

impl List {
    fn run(&self, session: &Session) -> Result<(), CodedError> {
        let wanted = [
            id_of::<Guest>(session, self.vm.as_deref())?,
            id_of::<Node>(session, self.node.as_deref())?,
        ];
        let (mut page, mut records) = fetch_all(session)?;
        records.retain(|record| {
            let concerns = |id: &String| record.objects.iter().any(|object| object.id == *id);
            (self.all || record.ended.is_none())
                && self.kind.as_ref().is_none_or(|kind| *kind == record.kind)
                && wanted.iter().flatten().all(concerns)
        });
        page["items"] = json!(records);
        session.done(&page, &table(&records))
    }
}

/// Shows an operation's progress until it has ended or `limit` has passed.
pub(super) fn follow(session: &Session, name: &str, limit: Duration) -> Result<Record, CodedError> {
    // The hint needs the ID, because the name may pass to a later operation.
    let found: Named = session.poll(&session.client.show::<OperationRecord>(name).parse_as())?;
    session.follow(Subject::Record(&found.id), limit, &hint(&found.id))
}

/// Fails with the operation's error, or with a timeout if it is still running.
pub(super) fn check_success(record: &OperationRecord) -> Result<(), CodedError> {
    outcome(record, &hint(&record.id))
}

fn hint(id: &str) -> String {
    format!("`godwit operation wait {id}` follows it")
}

fn show(session: &Session, name: &str) -> Result<(), CodedError> {
    let record = session.fetch(session.client.show::<OperationRecord>(name).document())?;
    show_notes(session, &record)?;
    let (_, mut children) = fetch_all(session)?;
    children.retain(|child| {
        child
            .parent
            .as_ref()
            .is_some_and(|parent| parent.id == record.id)
    });
    let mut document = record.raw().clone();
    document["children"] = json!(children);
    let mut text = facts(&record);
    if !children.is_empty() {
        text = format!("{}\n\n{}", text.trim_end(), table(&children));
    }
    session.done(&document, &text)
}

/// A restore can succeed with a warning, and so can a job, which has the ID of its operation.
fn show_notes(session: &Session, record: &OperationRecord) -> Result<(), CodedError> {
    session.warn(&record.warnings());
    match session.fetch(session.client.show::<Job>(&record.id)) {
        Ok(job) => {
            for note in job.result.iter().flat_map(|result| &result.notes) {
                session.say(note);
            }
            Ok(())
        }
        Err(error) if error.code() == ErrorCode::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

fn cancel(session: &Session, name: &str) -> Result<(), CodedError> {
    let written = session.written(session.client.cancel_operation_record(name))?;
    let record = follow(session, &written.id, CANCEL_TIMEOUT)?;
    if record.state == OperationStatus::Canceled {
        return session.done(&record, &format!("canceled operation {}", record.name));
    }
    check_success(&record)?;
    let text = format!(
        "operation {} completed before it could be canceled",
        record.name
    );
    Err(CodedError::new(ErrorCode::WrongState, text))
}

/// The response without its items, and the items, oldest first.
fn fetch_all(session: &Session) -> Result<(Value, Vec<Record>), CodedError> {
    let mut page = session.fetch(session.client.list::<OperationRecord>().raw())?;
    let mut records: Vec<Record> =
        parse(page.get_mut("items").map(Value::take).unwrap_or_default())?;
    records.sort_by_key(|record| record.created.0);
    Ok((page, records))
}

fn id_of<T: Resource>(
    session: &Session,
    typed: Option<&str>,
) -> Result<Option<String>, CodedError> {
    let Some(name) = session.find_given::<T>(typed)? else {
        return Ok(None);
    };
    let found: Named = session.fetch(session.client.show::<T>(&name).parse_as())?;
    Ok(Some(found.id))
}

/// An older daemon reports only that the route does not exist.
fn explain_old_daemon(session: &Session, error: CodedError) -> CodedError {
    let needed = FeatureLevel::OPERATIONS;
    if error.code() == ErrorCode::NotFound
        && session.feature_level().is_ok_and(|level| level < needed)
    {
        let text = format!("`godwit operation` requires feature level {needed}");
        return CodedError::new(ErrorCode::FeatureLevel, text)
            .with_fix("upgrade and start all nodes");
    }
    error
}

fn table(records: &[Record]) -> String {
    let mut table = Table::new(&[
        "ID",
        "NAME",
        "STATE",
        "PHASE",
        "AGE",
        "REQUESTER",
        "DETAILS",
    ]);
    for record in records {
        let error = record.failure.as_ref().map(|failure| &failure.message);
        let skipped = record
            .skipped_total
            .map(|total| format!("skipped VMs: {total}"));
        table.row(vec![
            record.id.chars().take(8).collect(),
            record.name.clone(),
            sign(&record.state),
            record.stage(),
            age(record.created),
            record.requester.clone(),
            error
                .or(record.waits_for.first())
                .cloned()
                .or(skipped)
                .unwrap_or_default(),
        ]);
    }
    table.to_string()
}

fn facts(record: &OperationRecord) -> String {
    let objects = record
        .objects
        .iter()
        .map(|object| match object.kind.as_str() {
            Guest::KIND => format!("VM {}", object.name),
            kind => format!("{kind} {}", object.name),
        });
    let parent = record
        .parent
        .as_ref()
        .map(|parent| format!("{} ({})", parent.name, parent.id));
    Facts::default()
        .add("name", &record.name)
        .add("id", &record.id)
        .add("kind", &record.kind)
        .add("state", sign(&record.state))
        .add("phase", record.stage())
        .add_some("progress", record.progress.as_ref().map(describe_step))
        .add("waiting", record.waits_for.join("\n"))
        .add_some("error", record.failure.clone().map(CodedError::from))
        .add("objects", objects.collect::<Vec<_>>().join(", "))
        .add_some("parent", parent)
        .add("requester", &record.requester)
        .add("created", record.created.to_string())
        .add_some("ended", record.ended)
        .to_string()
}
