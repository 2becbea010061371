//! `godwit audit`.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::SystemTime;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use godwit_backup::calendar::TimeZone;
use godwit_proto::api::{AuditOutcome, AuditPage, AuditQuery, AuditRecord, Time};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, Timestamp};
use jiff::civil::{Date, DateTime};

use crate::cli::backup::local_time;
use crate::cli::common::format::Format;
use crate::cli::common::session::{Reach, Session, print};
use crate::cli::common::table::Table;
use crate::cli::common::text::{parse_span, sign};

const EXAMPLES: &str = "\
Examples:
  godwit audit --since 24h --outcome denied
  godwit audit --actor 'identity red/ci'
  godwit audit --since 2027-01-01 --until 2027-02-01 --export > january.jsonl";

/// Show who has changed what, which requests were denied, and who has opened consoles
///
/// Each node keeps the records of the requests that it has received. The administrator of a project sees that project's.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Audit {
    /// Start at this local date or time, such as 2027-01-05 or "2027-01-05 14:30", or this long ago, such as 24h
    /// [default: show the latest records]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Time>,
    /// Show only records before this time, in the same forms as --since
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<Time>,
    /// Show only the records of this caller, as in the ACTOR column
    #[arg(long, value_name = "ACTOR")]
    actor: Option<String>,
    /// Show only records with this outcome
    #[arg(long, value_name = "OUTCOME", value_parser = outcome())]
    outcome: Option<AuditOutcome>,
    /// Maximum number of records, 1 to 1000
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
    /// Write all matching records as JSON lines, oldest first; fails if the records of a node are missing
    #[arg(long, conflicts_with = "limit")]
    export: bool,
    #[command(flatten)]
    reach: Reach,
}

impl Audit {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.run(|session| self.run(session))
    }

    fn run(&self, session: &Session) -> Result<(), CodedError> {
        let mut query = AuditQuery {
            since: self.since,
            until: self.until,
            actor: self.actor.clone(),
            project: None,
            outcome: self.outcome,
            limit: Some(self.limit.into()),
        };
        let fetch =
            |query: &AuditQuery| session.client.audit(query).wait().map_err(CodedError::from);
        if self.export {
            query.limit = Some(AuditQuery::MAX_RECORDS);
            let write = |record: &AuditRecord| print(&Format::Json.one_of_many(record));
            return export(query, fetch, write, || worker_name(session));
        }
        let page = fetch(&query)?;
        if !page.unreachable.is_empty() {
            let (text, ..) = explain_missing(&page.unreachable, worker_name(session).as_deref());
            session.warn(&[text]);
        }
        if page.items.len() >= usize::from(self.limit) && session.output.is_for_people() {
            session.say("there may be more records; use --limit or --export");
        }
        session.done(&page, &table(&page.items))
    }
}

/// The name of the responding node, if it is a worker.
fn worker_name(session: &Session) -> Option<String> {
    let node = session.fetch(session.client.cluster_status()).ok()?.node;
    let id: NodeId = node.id.parse().ok()?;
    id.is_worker().then_some(node.name)
}

/// Why the records of `nodes` are missing, with an error code and a fix. The API does not give the cause, but all other
/// nodes refuse a `worker` (WRK-03).
fn explain_missing(nodes: &[String], worker: Option<&str>) -> (String, ErrorCode, &'static str) {
    let (cause, code, fix) = match worker {
        Some(own) if nodes.iter().any(|node| node != own) => (
            format!("node {own} is a worker, and may read only its own"),
            ErrorCode::Denied,
            "run the command on a node that is not a worker",
        ),
        _ => (
            "they did not respond, or cannot provide them".to_owned(),
            ErrorCode::NodeNotReady,
            "export again when they are up",
        ),
    };
    let nodes = nodes.join(", ");
    let text = format!("the records of these nodes are missing: {nodes}; {cause}");
    (text, code, fix)
}

/// Passes every record to `write` once, in pages of the query's limit.
fn export(
    mut query: AuditQuery,
    mut fetch: impl FnMut(&AuditQuery) -> Result<AuditPage, CodedError>,
    mut write: impl FnMut(&AuditRecord) -> Result<(), CodedError>,
    worker: impl FnOnce() -> Option<String>,
) -> Result<(), CodedError> {
    // Without a start, the API returns the latest records.
    query.since = query.since.or(Some(Time(Timestamp::from_millis(0))));
    let mut unreachable = BTreeSet::new();
    loop {
        let page = fetch(&query)?;
        unreachable.extend(page.unreachable);
        let is_full = Some(page.items.len()) >= query.limit;
        // A full page may end within a millisecond, so the next one starts with all records of that.
        let next = page.items.last().map(|last| last.at).filter(|_| is_full);
        let is_complete = |record: &&AuditRecord| next.is_none_or(|next| record.at < next);
        page.items
            .iter()
            .take_while(is_complete)
            .try_for_each(&mut write)?;
        match next {
            None => break,
            Some(time) if next <= query.since => {
                let text =
                    format!("the export is incomplete: too many records have the time {time}");
                return Err(CodedError::new(ErrorCode::LimitReached, text)
                    .with_fix("export each --actor or --outcome separately"));
            }
            Some(_) => query.since = next,
        }
    }
    if unreachable.is_empty() {
        return Ok(());
    }
    let (text, code, fix) = explain_missing(&Vec::from_iter(unreachable), worker().as_deref());
    Err(CodedError::new(code, text).with_fix(fix))
}

/// Callers choose much of this text; [`Table`] removes its control characters.
fn table(records: &[AuditRecord]) -> String {
    let mut table = Table::new(&[
        "TIME", "NODE", "ACTOR", "SOURCE", "REQUEST", "OBJECT", "OUTCOME",
    ]);
    for record in records {
        let code = record.code.map(|code| format!(" ({code})"));
        let object = record.object.iter().cloned();
        let destination = record.destination.iter().map(|text| format!("-> {text}"));
        let roles = record.roles.iter().map(|text| format!("(roles: {text})"));
        table.row(vec![
            local_time(record.at),
            record.node.clone(),
            record.actor.clone(),
            record.source.clone(),
            format!("{} {}", record.method, record.path),
            object
                .chain(destination)
                .chain(roles)
                .collect::<Vec<_>>()
                .join(" "),
            format!("{}{}", sign(&record.outcome), code.unwrap_or_default()),
        ]);
    }
    table.to_string()
}

fn outcome() -> impl TypedValueParser<Value = AuditOutcome> {
    PossibleValuesParser::new(["succeeded", "failed", "denied", "interrupted", "closed"])
        .try_map(|name| serde_json::from_value::<AuditOutcome>(serde_json::Value::String(name)))
}

/// The first moment of a date or time, or the moment a span ago.
pub(in crate::cli) fn parse_time(text: &str) -> Result<Time, String> {
    let millis = match parse_span(text) {
        Some(seconds) => {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            Some((now.as_millis() as u64).saturating_sub(seconds.saturating_mul(1000)))
        }
        None => start_of(text.trim()).map(|time| u64::try_from(time.as_millisecond()).unwrap_or(0)),
    };
    millis.map(|millis| Time(Timestamp::from_millis(millis))).ok_or_else(|| {
        "use a date such as 2027-01-05, a time such as \"2027-01-05 14:30\", or a span such as 24h".into()
    })
}

fn start_of(text: &str) -> Option<jiff::Timestamp> {
    if let Ok(time) = text.parse() {
        return Some(time);
    }
    let zone = TimeZone::system();
    let zoned = match text.contains(':') {
        true => text.parse::<DateTime>().ok()?.to_zoned_datetime(zone),
        false => text.parse::<Date>().ok()?.to_zoned_datetime(zone),
    };
    Some(zoned.ok()?.timestamp())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(millis: u64, number: usize) -> AuditRecord {
        AuditRecord {
            at: Time(Timestamp::from_millis(millis)),
            node: "a".into(),
            actor: "root".into(),
            source: "local".into(),
            method: "POST".into(),
            path: format!("/{number}"),
            project: None,
            destination: None,
            roles: None,
            object: Some("web\u{1b}[2J\n".into()),
            outcome: AuditOutcome::Succeeded,
            code: None,
            revision: None,
        }
    }

    /// Exports records with these times in pages of three, and returns whether all were written, once and in order.
    fn exported(times: &[u64], unreachable: &[String]) -> (bool, Option<ErrorCode>) {
        let all = times
            .iter()
            .enumerate()
            .map(|(number, millis)| record(*millis, number));
        let all = Vec::from_iter(all);
        let query = AuditQuery {
            limit: Some(3),
            ..AuditQuery::default()
        };
        let fetch = |query: &AuditQuery| {
            let mut items = all.clone();
            items.retain(|record| query.matches(record));
            query.trim(&mut items);
            let unreachable = unreachable.to_vec();
            Ok(AuditPage { items, unreachable })
        };
        let mut written = Vec::new();
        let write = |record: &AuditRecord| {
            written.push(record.clone());
            Ok(())
        };
        let result = export(query, fetch, write, || None);
        (written == all, result.err().map(|error| error.code()))
    }

    #[test]
    fn an_export_has_each_record_once_or_fails() {
        for times in [&[][..], &[1, 2, 3], &[1, 2, 3, 3, 4, 4, 5, 6, 6]] {
            assert_eq!(exported(times, &[]), (true, None), "{times:?}");
        }
        let crowded = exported(&[1, 2, 2, 2, 2], &[]);
        assert_eq!(crowded, (false, Some(ErrorCode::LimitReached)));
        let partial = exported(&[1, 2, 3, 4], &["b".into()]);
        assert_eq!(partial, (true, Some(ErrorCode::NodeNotReady)));
    }

    #[test]
    fn text_of_callers_cannot_control_the_terminal() {
        let text = table(&[record(1, 1)]);
        assert!(
            !text.contains('\u{1b}') && text.lines().count() == 2,
            "{text:?}"
        );
    }

    #[test]
    fn the_time_of_a_record_selects_that_record() {
        let text = "2027-01-05T14:30:00.250Z";
        assert_eq!(parse_time(text).unwrap().to_string(), text);
        assert!(parse_time("2027-01-05").unwrap() < parse_time("2027-01-05 00:01").unwrap());
        assert!(parse_time("2h").unwrap() < parse_time("1h").unwrap());
        assert!(parse_time("yesterday").is_err());
    }
}
