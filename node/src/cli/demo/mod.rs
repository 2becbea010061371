//! `godwit demo` shows a cluster at work on one machine: three nodes form a cluster, guests are placed,
//! one is moved under load, a node is drained, and nodes die. Meanwhile the demo checks what must hold.
//!
//! Everything is real: three daemons with their own directories, certificates and ports on loopback, and
//! guests that are created over the API. So the code is also an example of how to use the API.

mod lab;
mod report;
mod steps;
mod witness;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::format::FormatArgs;
use super::output::Output;
use super::processor::ProcessorArg;
use super::ui::{Background, open_browser};
use lab::Lab;
use report::Report;
use witness::Witness;

/// Show a cluster at work on this machine: form it, move guests, kill nodes, and check
///
/// Starts three nodes on loopback in a directory of its own, and removes them at the end. Takes less than
/// a minute and needs about 1 GiB of free memory.
#[derive(Args, Debug)]
pub(super) struct Demo {
    /// Leave the cluster running, and print commands to use it
    #[arg(long)]
    keep: bool,
    /// Show it in a web browser: the demo goes on when its dashboard is open there, and the cluster runs until Ctrl-C
    #[arg(long, conflicts_with_all = ["keep", "json", "output"])]
    ui: bool,
    #[command(flatten)]
    format: FormatArgs,
    /// Directory to work in [default: a new one in the system's directory for temporary files]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    processor: ProcessorArg,
}

impl Demo {
    pub(super) fn execute(&self) -> ExitCode {
        let format = self.format.format();
        let output = Output { format };
        match self.run(output) {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(error) => output.fail(&error),
        }
    }

    fn run(&self, output: Output) -> Result<bool, CodedError> {
        self.processor.announce(output)?;
        let mut lab = Lab::new(self.dir.as_deref(), self.processor.choice())?;
        let mut report = Report::new(output.format);
        let witness = Witness::start(lab.guest_directories())?;
        let told = steps::form(&mut lab, &mut report);
        let dashboard = told.and_then(|()| self.ui.then(|| show(&lab, &report)).transpose());
        let told = dashboard.and_then(|dashboard| {
            steps::after_forming(&mut lab, &mut report)?;
            Ok(dashboard)
        });
        let seen = witness.end();
        // The last step has seen all guests run.
        let missing = match told {
            Ok(_) => Vec::new(),
            Err(_) => lab.missing(),
        };
        report.invariants(&seen, &missing);
        if let Err(error) = &told {
            report.failed(error);
        }
        if let Ok(Some(_dashboard)) = &told {
            let ok = report.end();
            println!("\nThe cluster and its dashboard run until Ctrl-C.");
            lab.until_interrupted();
            lab.clean_up(false);
            return Ok(ok);
        }
        let keep = self.keep && told.is_ok();
        match &told {
            _ if keep => lab.keep(),
            Err(error) => lab.clean_up(error.code() != ErrorCode::Cancelled),
            Ok(_) => lab.clean_up(false),
        }
        let ok = report.end();
        match (keep, output.is_for_people()) {
            (false, _) => {}
            // Programs must find only one document on stdout.
            (true, false) => eprintln!("{}", lab.how_to_go_on()),
            (true, true) => println!("{}", lab.how_to_go_on()),
        }
        Ok(ok)
    }
}

/// Serves the dashboard, and waits until it is open in a browser.
fn show(lab: &Lab, report: &Report) -> Result<Background, CodedError> {
    let dashboard = Background::start(lab.endpoints())?;
    report.say(&format!(
        "The demo goes on when you have opened its dashboard:\n{}",
        dashboard.address
    ));
    open_browser(&dashboard.address);
    lab.until("a browser opens the dashboard", |_| {
        Ok(dashboard.is_open().then_some(()))
    })?;
    Ok(dashboard)
}
