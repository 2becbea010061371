//! `godwit forwarder`: the process that carries the NAT network's frames between nodes.

use std::error::Error;
use std::fs::File;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use godwit_network::forwarder::control;
use godwit_system::log::GuestLog;
use godwit_system::signals::Signals;
use godwit_system::socket::Socket;
use tracing::level_filters::LevelFilter;

use crate::cli::common::output::log_to;

/// Forward the NAT network's traffic between nodes; the node daemon starts this and sends it the files
#[derive(Args, Debug)]
pub(crate) struct Forwarder {
    /// Directory for the control socket; the process exits when it is deleted
    #[arg(long)]
    dir: PathBuf,
    /// Enter a jail with this user ID
    #[arg(long)]
    user: Option<u32>,
}

impl Forwarder {
    pub(crate) fn execute(&self) -> ExitCode {
        super::exit_code(self.run())
    }

    fn run(&self) -> Result<(), Box<dyn Error>> {
        let log = Arc::new(GuestLog::of_process(None)?);
        log_to(LevelFilter::INFO, Some(log.clone()));
        rustix::thread::set_name(c"godwit-forward")?;
        rustix::process::setsid()?;
        // Busy VMs must not delay each other's packets.
        crate::priority::first();
        // An open directory would lead out of the jail.
        let marker = File::create(self.dir.join("running"))?;
        let socket = Socket::bind(&self.dir.join(control::SOCKET))?;
        super::confine(&self.dir, self.user);
        log.write_behind()?;
        Ok(control::serve(
            socket.listener(),
            &Signals::install()?,
            &marker,
        )?)
    }
}
