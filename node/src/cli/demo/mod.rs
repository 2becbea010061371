//! `godwit demo` shows a cluster at work on one machine: three nodes form a cluster, a disk hangs, VMs are placed,
//! one migrates under load and one with its disk, a node is drained, nodes die, and a crowded node is rebalanced.
//! Meanwhile the demo checks what must hold.
//!
//! Everything is real: three daemons with their own directories, certificates and ports on loopback, and
//! guests that are created over the API. So the code is also an example of how to use the API.

mod cluster;
mod crowd;
mod hang;
mod ledger;
mod report;
mod standby;
mod steps;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use godwit_chaos::canary::Canaries;
use godwit_chaos::journal::Journal;
use godwit_chaos::observer::Observer;
use godwit_proto::codes::{CodedError, ErrorCode};

use cluster::Cluster;
use report::Report;

use crate::cli::common::format::FormatArgs;
use crate::cli::common::output::Output;
use crate::cli::common::processor::ProcessorArg;
use crate::cli::monitoring::ui::Background;

/// Run a demo on this host: create a cluster, migrate VMs, kill nodes, and verify the results
///
/// Starts three nodes on the loopback interface in a dedicated directory, and removes them afterward. Takes less than a
/// minute and needs about 1 GiB of free memory.
#[derive(Args, Debug)]
pub(super) struct Demo {
    /// Leave the cluster running, and print commands for using it
    #[arg(long)]
    keep: bool,
    /// Show the demo in a web browser. The demo continues once the dashboard is open, and the cluster runs until Ctrl-C
    #[arg(long, conflicts_with_all = ["keep", "json", "output"])]
    ui: bool,
    #[command(flatten)]
    format: FormatArgs,
    /// Working directory; as root, use one that no other user can write to [default: a new temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    processor: ProcessorArg,
}

impl Demo {
    pub(super) fn execute(&self) -> ExitCode {
        let output = self.format.output();
        match self.run(output) {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(error) => output.fail(&error),
        }
    }

    fn run(&self, output: Output) -> Result<bool, CodedError> {
        let processor = self.processor.for_lab(output)?;
        let journal = Arc::new(Journal::new(false));
        let canaries = Canaries::new(journal.clone());
        let mut cluster = Cluster::new(self.dir.as_deref(), processor, canaries.clone())?;
        let mut report = Report::new(output.format);
        let observer = Observer::start(cluster.lab.data_dirs(), canaries.clone());
        let told = steps::form(&mut cluster, &mut report);
        let dashboard = told.and_then(|()| self.ui.then(|| show(&cluster, &report)).transpose());
        let told = dashboard.and_then(|dashboard| {
            steps::after_forming(&mut cluster, &mut report)?;
            Ok(dashboard)
        });
        let samples = observer.finish();
        // The last step has seen all guests run.
        let missing = match told {
            Ok(_) => Vec::new(),
            Err(_) => cluster.missing(),
        };
        report.invariants(&journal.violations(), &canaries.total(), samples, &missing);
        if let Err(error) = &told {
            report.failed(error);
        }
        let ok = report.end();
        match &told {
            Ok(Some(_dashboard)) => {
                println!("\nThe cluster and dashboard keep running until you press Ctrl-C.");
                while cluster.lab.sleep(Duration::from_secs(3600)).is_ok() {}
            }
            Ok(None) if self.keep => {
                cluster.lab.keep_running();
                match output.is_for_people() {
                    true => println!("{}", cluster.how_to_continue()),
                    // Programs must find only one document on stdout.
                    false => eprintln!("{}", cluster.how_to_continue()),
                }
            }
            Err(error) if error.code() == ErrorCode::Cancelled => {}
            _ if ok => {}
            _ => {
                cluster.lab.keep_files();
                eprintln!(
                    "the nodes' files were kept in {}",
                    cluster.lab.dir().display()
                );
            }
        }
        Ok(ok)
    }
}

/// Serves the dashboard, and waits until it is open in a browser.
fn show(cluster: &Cluster, report: &Report) -> Result<Background, CodedError> {
    let dashboard = Background::start(cluster.endpoints())?;
    report.say(&format!(
        "Open the dashboard to continue the demo:\n{}",
        dashboard.address
    ));
    crate::cli::common::browser::open(&dashboard.address);
    cluster.until("a browser opens the dashboard", |_| {
        Ok(dashboard.is_open().then_some(()))
    })?;
    Ok(dashboard)
}
