//! `godwit event`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use godwit_client::{EventFilter, parse};
use godwit_proto::api::{Event, WatchLine};
use godwit_proto::codes::CodedError;

use crate::cli::common::session::{Reach, Session, print};
use crate::cli::common::table::Table;

/// List and watch cluster events
#[derive(Args, Debug)]
pub(crate) struct EventArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the latest events, oldest first
    #[command(visible_alias = "ls")]
    List {
        /// List only the events of this object: an ID, or KIND/NAME such as vm/web or node/a
        object: Option<String>,
        /// Number of events, 1 to 1000
        #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=1000))]
        limit: u16,
        /// List the first events after this revision instead
        #[arg(long, value_name = "REVISION")]
        from: Option<u64>,
    },
    /// Print new events as they occur, one per line
    Watch {
        /// Start with the events after this revision
        #[arg(long, value_name = "REVISION")]
        from: Option<u64>,
        /// Also print which objects changed
        #[arg(long)]
        changes: bool,
    },
}

impl EventArgs {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.run(|session| match &self.command {
            Command::List {
                object,
                limit,
                from,
            } => {
                let filter = EventFilter {
                    object: object.as_deref(),
                    from: *from,
                    limit: Some(usize::from(*limit)),
                };
                session.show(session.client.events(filter), |page| table(&page.items))
            }
            Command::Watch { from, changes } => watch(session, *from, *changes),
        })
    }
}

fn table(events: &[Event]) -> String {
    let mut table = Table::new(&["TIME", "REVISION", "ACTOR", "EVENT"]);
    for event in events {
        table.row(vec![
            event.at.to_string(),
            event.revision.to_string(),
            event.actor.clone(),
            event.message.clone(),
        ]);
    }
    table.to_string()
}

fn watch(session: &mut Session, from: Option<u64>, changes: bool) -> Result<(), CodedError> {
    let output = session.output;
    let lines = session.client.watch_events(from, changes);
    lines.stale(session.stale).raw().try_for_each(|line| {
        let line = line?;
        if !output.is_for_people() {
            return print(&output.format.one_of_many(&line));
        }
        match parse(line)? {
            WatchLine::Event(event) => print(&told(&event)),
            WatchLine::Change {
                revision,
                object,
                deleted,
            } => {
                let id = object.id.unwrap_or_default();
                let what = if deleted { "deleted" } else { "changed" };
                print(&format!("{revision}  {} {id} {what}", object.kind))
            }
            WatchLine::Heartbeat { .. } => Ok(()),
            WatchLine::Resync { revision } => {
                output.say(&format!(
                    "some events before revision {revision} are no longer available"
                ));
                Ok(())
            }
        }
    })
}

fn told(event: &Event) -> String {
    let message = event.message.replace(char::is_control, " ");
    format!(
        "{}  {}  {}  ({})",
        event.at, event.revision, message, event.actor
    )
}
