//! `godwit node`: the daemon.

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;

use clap::Args;
use godwit_peers::identity::Credentials;
use godwit_proto::cluster::FeatureLevel;
use godwit_proto::codes::{CodedError, ErrorCode};
use tokio::signal::unix::{SignalKind, signal};
use tracing::level_filters::LevelFilter;

use godwit_daemon::Options;
use godwit_daemon::config::{DataDir, NodeConfig};
use godwit_daemon::host::{boot_wait, not_running, restart};
use godwit_guest::guest_process::spawn::GuestProgram;
use godwit_system::address;

use super::dashboard_args::DashboardArgs;
use super::group::Group;
use crate::cli::common::args::DATA_DIR;
use crate::cli::common::output::{Output, log_behind};
use crate::cli::common::processor::ProcessorArg;
use crate::priority;

/// Options of the daemon.
#[derive(Args, Debug)]
#[command(next_help_heading = "Running the node daemon")]
pub(crate) struct Daemon {
    /// Data directory of the node, created by `godwit cluster init` or `godwit cluster join`
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    /// Group that can also use the API socket, which gives its members full control of the cluster
    #[arg(long, value_name = "GROUP")]
    socket_group: Option<Group>,
    /// Also serve the API over TLS on this address (TCP); overrides the node's config.json
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = address::to_listen)]
    listen_api: Option<SocketAddr>,
    #[command(flatten)]
    dashboard: DashboardArgs,
    /// Allowed paths for the pools, kernels and initrds that API clients specify; overrides the node's config.json
    /// [default: all except system and hidden directories]
    #[arg(long, value_name = "DIR", value_delimiter = ',')]
    guest_files: Option<Vec<PathBuf>>,
    /// Lower the CPU baseline of all hosts of this vendor to this host's features, so that VMs started afterward can migrate
    /// here. For an older x86-64 level, this sets `--cpu-grouping vendor`
    #[arg(long)]
    lower_cpu_baseline: bool,
    #[command(flatten)]
    processor: ProcessorArg,
    /// Start VM processes without a jail, to check whether the jail is causing a problem
    #[arg(long)]
    no_jail: bool,
    /// Let new VM processes use TCP, which migrations with `--transport tcp` require. This weakens their jail
    #[arg(long)]
    allow_tcp_migration: bool,
    /// Start VM processes with --chaos
    #[arg(long, hide = true)]
    chaos: bool,
    /// Log level: off, error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    log: LevelFilter,
    /// Only check that this binary could take over from a daemon with these options, in a cluster at this feature level
    #[arg(long, value_name = "LEVEL", hide = true)]
    check_restart: Option<u16>,
}

impl Daemon {
    /// Runs until it is told to end; the API is at `socket`.
    pub(crate) fn execute(&self, socket: &Path) -> ExitCode {
        if let Some(level) = self.check_restart {
            return Output::default().finish(self.check(FeatureLevel(level)));
        }
        match self.run(socket) {
            Ok(()) => {
                not_running::forget(socket);
                ExitCode::SUCCESS
            }
            Err(error) => {
                not_running::note(socket, &error);
                Output::default().fail(&error)
            }
        }
    }

    fn check(&self, level: FeatureLevel) -> Result<(), CodedError> {
        level
            .check_supported()
            .map_err(|error| CodedError::from_error(ErrorCode::FeatureLevel, &error))?;
        let data = DataDir::existing(&self.data_dir)?;
        if !NodeConfig::load(&data)?.witness {
            self.processor.notice()?;
        }
        self.dashboard.server(&data)?;
        Credentials::load(&data.identity()).map_err(|error| error.coded())?;
        writeln!(std::io::stderr(), "{}", restart::CHECK_PASSED)
            .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))
    }

    fn run(&self, socket: &Path) -> Result<(), CodedError> {
        let failed = |error: std::io::Error| CodedError::from_error(ErrorCode::Other, &error);
        priority::first();
        log_behind(self.log).map_err(failed)?;
        // A witness needs no accelerator. An unreadable configuration is reported later.
        let config = DataDir::existing(&self.data_dir).and_then(|data| NodeConfig::load(&data));
        if !config.is_ok_and(|config| config.witness) {
            self.processor.announce(Output::default())?;
        }
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()
            .map_err(failed)?;
        runtime.block_on(async {
            let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
            let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
            let mut stop = pin!(async {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                }
            });
            tokio::select! {
                () = &mut stop => return Ok(()),
                there = boot_wait::until_there(&self.data_dir, self.listen_api, self.dashboard.listen(), socket) => there?,
            }
            let options = Options {
                data: DataDir::existing(&self.data_dir)?,
                socket: socket.to_owned(),
                socket_group: self.socket_group.map(|group| group.0),
                listen_api: self.listen_api,
                dashboard: self.dashboard.server(&DataDir::existing(&self.data_dir)?)?,
                guest_files: self.guest_files.clone(),
                lower_cpu_baseline: self.lower_cpu_baseline,
                program: GuestProgram {
                    path: std::env::current_exe().map_err(failed)?,
                    processor: self.processor.choice(),
                    jail: !self.no_jail,
                    allows_tcp: self.allow_tcp_migration,
                    chaos: self.chaos,
                },
            };
            godwit_daemon::run(options, stop).await
        })?;
        // Threads may be waiting for guest processes, which continue.
        runtime.shutdown_background();
        Ok(())
    }
}
