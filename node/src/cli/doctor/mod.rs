//! `godwit doctor`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use godwit_doctor::{Daemon, Finding, Report, lines};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;

use crate::cli::common::args::DATA_DIR;
use crate::cli::common::format::Format;
use crate::cli::common::session::{Reach, print};

const EXAMPLES: &str = "\
Each line starts with `ok`, `note` (works, but could be improved) or `problem`
(does not work). The exit code is that of the first problem, or 0 if there is none.
See `godwit --help` for exit codes.

Examples:
  sudo godwit doctor
  sudo godwit doctor -o json
  sudo godwit doctor --self-test
  sudo godwit doctor --report godwit-report.json";

/// Check this host for problems and suggest fixes
///
/// Run this on a new host, before and after it becomes a node. Without --self-test or --report, it changes nothing. Some checks
/// need root.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(super) struct Doctor {
    #[command(flatten)]
    reach: Reach,
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    /// Also boot a small test VM, migrate it to each other node and back, and delete it. Without a daemon, use a
    /// temporary cluster on this host
    #[arg(long, help_heading = None)]
    self_test: bool,
    /// Also run the self-test, and write a new file for a bug report, with the hardware, checks and recent warnings of all
    /// nodes. It has names and addresses, but no keys, labels or guest data
    #[arg(long, value_name = "FILE", help_heading = None)]
    report: Option<PathBuf>,
    /// Same as -o json
    #[arg(long, conflicts_with = "output")]
    json: bool,
}

impl Doctor {
    pub(super) fn execute(&self) -> ExitCode {
        let mut output = self.reach.output();
        if self.json {
            output.format = Format::Json;
        }
        let report = match self.report.as_deref().map(Report::create).transpose() {
            Ok(report) => report,
            Err(error) => return output.fail(&error),
        };
        let reach = self.reach.for_this_host();
        let daemon = Daemon {
            client: reach.client(),
            socket: reach.path(),
            identity: reach.identity(),
            is_absent: reach.has_no_local_daemon(),
        };
        let mut findings = godwit_doctor::check(&daemon, &self.data_dir);
        if self.self_test || report.is_some() {
            findings.extend(godwit_doctor::self_test(&daemon, &|step| {
                if output.is_for_people() {
                    output.say(step);
                }
            }));
        }
        if let Some((report, path)) = report.zip(self.report.as_ref()) {
            findings.push(match report.write(&daemon, &findings) {
                Ok(()) => Finding::ok(
                    "report",
                    format!("wrote {}; read it before you share it", path.display()),
                ),
                Err(error) => Finding::error("report", error),
            });
        }
        let problems: Vec<_> = findings.iter().filter_map(Finding::code).collect();
        let printed = match output.is_for_people() {
            true => print(&lines(&findings)),
            false => print(&output.format.document(&json!({"findings": findings}))),
        };
        let healthy = printed.and_then(|()| match problems[..] {
            [] => Ok(()),
            [first, ..] => {
                let text = match problems.len() {
                    1 => "found 1 problem".to_owned(),
                    count => format!("found {count} problems"),
                };
                Err(CodedError::new(ErrorCode::Other, text).with_number(first))
            }
        });
        output.finish(healthy)
    }
}
