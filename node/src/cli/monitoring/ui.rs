//! `godwit ui`: serves the dashboard to the browser on this machine.

use std::io;
use std::process::ExitCode;
use std::thread;

use clap::Args;
use godwit_client::{Client, Endpoint};
use godwit_dashboard::Dashboard;
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::cli::common::browser;
use crate::cli::common::session::{Reach, Session};

/// Open the web dashboard to view and manage the cluster
///
/// Serves the dashboard on localhost only, until Ctrl-C. The dashboard has the permissions of the user who runs this
/// command. Only the first browser to open the printed URL gets access.
#[derive(Args, Debug)]
pub(crate) struct Ui {
    #[command(flatten)]
    reach: Reach,
    /// Port on 127.0.0.1 [default: any free port]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Print the URL without opening a browser
    #[arg(long)]
    no_browser: bool,
}

impl Ui {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.run(|session| self.serve(session))
    }

    fn serve(&self, session: &mut Session) -> Result<(), CodedError> {
        // A wrong address or identity is told here, and not on an empty page.
        let cluster = session.fetch(session.client.cluster_status())?;
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| failed(&error))?;
        runtime.block_on(async {
            let dashboard = Dashboard::bind(self.port.unwrap_or(0), self.reach.client()?).await?;
            let address = dashboard.address();
            let text = format!(
                "The dashboard for cluster {} is at\n  {address}\nThe link works in one browser only. Press Ctrl-C to stop.",
                cluster.name
            );
            session.done(&json!({"address": address}), &text)?;
            if !self.no_browser {
                browser::open(address);
            }
            let stop = on_signal().map_err(|error| failed(&error))?;
            dashboard.serve(stop).await;
            Ok(())
        })
    }
}

fn failed(error: &io::Error) -> CodedError {
    CodedError::from_error(ErrorCode::Other, error)
}

/// A dashboard that a thread of its own serves until this is dropped.
pub(crate) struct Background {
    pub(crate) address: String,
    opened: watch::Receiver<bool>,
    _stop: watch::Sender<bool>,
}

impl Background {
    /// Serves the dashboard of a cluster through the first node that answers.
    pub(crate) fn start(nodes: Vec<Endpoint>) -> Result<Self, CodedError> {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| failed(&error))?;
        let dashboard = runtime.block_on(Dashboard::bind(0, Client::any_of(nodes)))?;
        let (stop, stopped) = watch::channel(false);
        let started = Self {
            address: dashboard.address().to_owned(),
            opened: dashboard.opened(),
            _stop: stop,
        };
        thread::spawn(move || runtime.block_on(dashboard.serve(stopped)));
        Ok(started)
    }

    /// Whether a browser has been let in.
    pub(crate) fn is_open(&self) -> bool {
        *self.opened.borrow()
    }
}

/// Becomes true when the user or the system asks the program to end.
fn on_signal() -> io::Result<watch::Receiver<bool>> {
    let (stop, stopped) = watch::channel(false);
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ] {
        let mut signals = signal(kind)?;
        let stop = stop.clone();
        tokio::spawn(async move {
            signals.recv().await;
            stop.send_replace(true);
        });
    }
    Ok(stopped)
}
