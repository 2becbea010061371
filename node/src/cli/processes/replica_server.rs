//! `godwit replica`: the process that serves one replica of a volume.

use std::error::Error;
use std::fs::File;
use std::net::{IpAddr, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

use clap::Parser;
use godwit_mirror::{ReplicaProcess, control, idle};
use godwit_system::log::GuestLog;
use godwit_system::signals::Signals;
use godwit_system::socket::Socket;
use godwit_system::wait::{self, Watched};
use tracing::level_filters::LevelFilter;

use crate::cli::common::output::log_to;

/// Holds QUIC's whole window while the process waits for its disk.
const SOCKET_BUFFER_BYTES: usize = 8 << 20;

/// Serve one replica of a volume; the node daemon starts this and sends it the files
#[derive(Parser, Debug)]
pub(crate) struct ReplicaServer {
    /// Directory for the control socket; the process exits when it is deleted
    #[arg(long)]
    dir: PathBuf,
    /// ID of the replica
    #[arg(long)]
    id: u64,
    /// IP address to listen on
    #[arg(long)]
    address: IpAddr,
    /// Enter a jail with this user ID
    #[arg(long)]
    user: Option<u32>,
}

impl ReplicaServer {
    /// Parses this process's arguments if they are a server's. Building the parser of all commands would cost each server
    /// 1.5 MiB for the rest of its life.
    pub(crate) fn of_process() -> Option<Self> {
        let mut arguments = std::env::args_os().skip(1).peekable();
        arguments.peek().filter(|name| *name == "replica")?;
        Self::try_parse_from(arguments).ok()
    }

    pub(crate) fn execute(&self) -> ExitCode {
        super::exit_code(self.run())
    }

    fn run(&self) -> Result<(), Box<dyn Error>> {
        let log = Arc::new(GuestLog::of_process(None)?);
        log_to(LevelFilter::INFO, Some(log.clone()));
        crate::priority::usual();
        rustix::process::setsid()?;
        let udp = UdpSocket::bind((self.address, 0))?;
        godwit_migration::transport::enlarge_buffers(&udp, SOCKET_BUFFER_BYTES);
        // An open directory would lead out of the jail.
        let marker = File::create(self.dir.join("running"))?;
        let socket = Socket::bind(&self.dir.join(control::SOCKET))?;
        super::confine(&self.dir, self.user);
        log.write_behind()?;
        let signals = Signals::install()?;
        let process = ReplicaProcess::start(self.id, udp)?;
        control::serve(socket.listener().try_clone()?, move |order, files| {
            process.handle(order, files)
        })?;
        while marker.metadata()?.nlink() > 0 {
            if wait::ready(
                [Watched::readable(&signals)],
                Some(Instant::now() + idle::CHECK_INTERVAL),
            )?[0]
            {
                break;
            }
        }
        Ok(())
    }
}
