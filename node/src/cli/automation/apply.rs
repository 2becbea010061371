//! `godwit apply`: makes the cluster match the objects in YAML or JSON files.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use godwit_apply::{Applier, Change, Event, Object};
use godwit_proto::codes::CodedError;
use serde_json::json;

use crate::cli::common::error::usage;
use crate::cli::common::session::{Reach, Session};

/// Enough for an export of tens of thousands of VMs. A disk image that is named by mistake is not read to its end.
const MAX_FILE_BYTES: u64 = 64 << 20;

const EXAMPLES: &str = "\
Examples:
  godwit apply -f cluster.yaml --dry-run
  godwit apply -f networks.yaml web.yaml
  godwit vm show web -o yaml > web.yaml";

/// Create and change VMs, volumes, networks, security groups, placement rules and projects from YAML or JSON files
///
/// Only differences are applied: a new size is a hot plug, and a new node is a migration. Omitted fields are left alone, and
/// no object is deleted or detached. If the command is interrupted, run it again.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Apply {
    /// Files to apply, or - for stdin
    #[arg(short, long = "file", value_name = "FILE", required = true, num_args = 1..)]
    files: Vec<PathBuf>,
    /// Validate the files and show the differences, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    reach: Reach,
}

impl Apply {
    pub(crate) fn run(&self) -> ExitCode {
        self.reach.run(|session| {
            // Writes must not be planned from old data.
            session.stale &= self.dry_run;
            self.apply(session)
        })
    }

    fn apply(&self, session: &Session) -> Result<(), CodedError> {
        let report = |event: Event<'_>| match event {
            Event::Warning(text) => session.warn(&[text.into()]),
            Event::Progress(text) => session.say(text),
            Event::Applied(change) if session.output.is_for_people() => {
                // A reader that has gone must not end the apply half way.
                let _ = writeln!(io::stdout(), "{change}");
            }
            Event::Applied(_) => {}
        };
        let applier = Applier::new(session.client.clone(), session.confined_to()?, &report)
            .stale(session.stale);
        let objects = self.objects(&applier)?;
        let plan = applier.plan(&objects)?;
        let changes = plan.changes();
        if self.dry_run {
            session.warn(plan.caveats());
            changes.iter().map(Event::Applied).for_each(report);
        } else {
            applier.execute(&plan)?;
        }

        let created = changes.iter().filter(|change| change.is_creation()).count();
        let (updated, unchanged) = (changes.len() - created, objects.len() - changes.len());
        let summary = match self.dry_run {
            true => format!("{created} to create, {updated} to update, {unchanged} unchanged"),
            false => format!("{created} created, {updated} updated, {unchanged} unchanged"),
        };
        let changes: Vec<_> = changes.iter().map(Change::document).collect();
        session.done(
            &json!({"dry_run": self.dry_run, "changes": changes, "unchanged": unchanged}),
            &summary,
        )
    }

    fn objects(&self, applier: &Applier<'_>) -> Result<Vec<Object>, CodedError> {
        let mut objects = Vec::new();
        for path in &self.files {
            let (name, bytes) = match path == Path::new("-") {
                true => ("stdin".into(), read(io::stdin())),
                false => (path.display().to_string(), File::open(path).and_then(read)),
            };
            let bytes = bytes.map_err(|error| {
                usage(
                    format!("cannot read {name}: {error}"),
                    "check the path and its permissions",
                )
            })?;
            // Not an empty list: this is what a failed command before a pipe leaves.
            if bytes.trim_ascii().is_empty() {
                return Err(usage(
                    format!("{name} is empty"),
                    "describe an object in it, as `godwit vm show VM -o yaml` does",
                ));
            }
            objects.extend(applier.parse(&name, &bytes)?);
        }
        Ok(objects)
    }
}

fn read(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match source.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_FILE_BYTES {
        true => Err(io::Error::other(format!(
            "it is larger than {} MiB",
            MAX_FILE_BYTES >> 20
        ))),
        false => Ok(bytes),
    }
}
