//! `godwit receive`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use godwit_migration::fault::Side;
use godwit_migration::transport::Addresses;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::SerialSpec;

use godwit_guest::migrate::{self, Door, Here};
use godwit_system::address;
use godwit_system::signals::Signals;

use super::chaos;
use super::guest_args::{SerialArg, check_replaced};
use super::restore::{disk_override, net_override};
use super::run::{ForegroundArgs, KEYS};
use crate::cli::common::args::Assignment;
use crate::own_addresses::Reached;

const EXAMPLES: &str = "\
Examples:
  godwit receive --listen 192.0.2.7:7401
      print a token for one migration and the command to run on the source, then
      run the received VM in the foreground
  godwit receive --listen 192.0.2.7:7401 --listen 198.51.100.7:7401
      the same, using two networks in parallel
  godwit receive --listen 127.0.0.1:0 --serial null --token-file token

See `godwit --help` for exit codes.";

/// The consequence for guests that come here, where they would run on the software processor.
const IN_SOFTWARE: &str = "; VMs whose CPU model exceeds x86-64-v2 are rejected";
/// The most addresses of this host that its user is shown to choose from.
const MOST_CHOICES: usize = 8;

/// Receive a migrating VM and run it in the foreground
#[derive(Args, Debug)]
#[command(after_help = format!("{KEYS}\n\n{EXAMPLES}"))]
pub(crate) struct Receive {
    /// Address to listen on (UDP); port 0 picks a free port. Repeatable up to 8 times: memory arrives on all addresses
    /// that the source can reach, other traffic on the first of them
    #[arg(
        long,
        value_name = "ADDRESS:PORT",
        required = true,
        value_delimiter = ',',
        value_parser = address::to_listen
    )]
    listen: Vec<SocketAddr>,
    /// Also write the comma-separated addresses and the token to this file, on separate lines
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// How long to wait for the VM, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 3600)]
    patience: u64,
    /// How long to wait for the source to reconnect after the handover, in seconds. After that, memory not yet
    /// transferred is lost and the VM exits with code 50 [default: set by the source]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=604_800))]
    recovery_window: Option<u64>,
    /// Override the path of a disk; repeatable
    #[arg(long = "disk", value_name = "ID=PATH")]
    disks: Vec<Assignment>,
    /// Override the tap interface of a NIC; repeatable
    #[arg(long = "net", value_name = "ID=TAP")]
    nets: Vec<Assignment>,
    /// Override the serial port backend: stdio, null, file:PATH or socket:PATH
    #[arg(long, value_name = "BACKEND")]
    serial: Option<SerialArg>,
    /// Accept the VM even if it may need more memory than is free on this host
    #[arg(long)]
    overcommit: bool,
    /// Inject a fault at a migration step on the target; repeatable
    #[arg(long, value_name = "STEP[@N]=FAULT", requires = "chaos")]
    #[arg(help_heading = chaos::HEADING, long_help = chaos::inject_help(Side::Target))]
    inject: Vec<String>,
    /// Receive the VMs from `godwit bench migrate` one at a time with the same token, and stop each on arrival. Exits
    /// when no VM has arrived for --patience seconds
    #[arg(long, conflicts_with_all = ["inject", "serial"])]
    bench: bool,
    #[command(flatten)]
    foreground: ForegroundArgs,
}

impl Receive {
    pub(crate) fn execute(&self) -> ExitCode {
        let here = Here {
            disks: self.disks.iter().map(disk_override).collect(),
            nets: self.nets.iter().map(net_override).collect(),
            serial: match self.bench {
                true => Some(SerialSpec::Null),
                false => self.serial.as_ref().map(|end| end.0.clone()),
            },
            overcommit: self.overcommit,
            retains_memory: false,
            processor: self.foreground.processor(),
        };
        let listen = match Addresses::new(self.listen.clone()) {
            Ok(listen) => listen,
            Err(error) => {
                let error = CodedError::from_error(ErrorCode::Usage, &error);
                return self.foreground.begin().fail(&error);
            }
        };
        let door = Door {
            listen,
            patience: Duration::from_secs(self.patience),
            recovery_window: self.recovery_window.map(Duration::from_secs),
            guest: None,
        };
        if self.bench {
            return self.bench(&door, &here);
        }
        let mut rest = None;
        let code = self.foreground.execute(None, |machine, signals| {
            check_replaced(&self.disks)?;
            // Before a token is offered.
            self.foreground.announce_processor(IN_SOFTWARE)?;
            let faults = migrate::fault::plan(&self.inject, Side::Target)?;
            let invite = |to: &Addresses, token: &str| self.invite(to, token);
            rest = Some(migrate::receive_guest(
                machine, &door, here, faults, signals, invite,
            )?);
            Ok(())
        });
        if let Some(rest) = rest {
            rest.settle();
        }
        code
    }

    fn bench(&self, door: &Door, here: &Here) -> ExitCode {
        let output = self.foreground.begin();
        let invite = |at: &Addresses, token: &str| {
            let what = "waiting for test guests; measure with\n  godwit bench migrate";
            self.tell(what, at, token);
        };
        let taken = self
            .foreground
            .announce_processor(IN_SOFTWARE)
            .and_then(|()| {
                Signals::install().map_err(|error| CodedError::from_error(ErrorCode::Other, &error))
            })
            .and_then(|signals| migrate::receive_for_bench(door, here, signals, invite));
        match taken {
            Ok(taken) => {
                output.say(&format!("received {taken} VMs"));
                ExitCode::SUCCESS
            }
            Err(error) => output.fail(&error),
        }
    }

    /// Tells how a guest is moved here.
    fn invite(&self, at: &Addresses, token: &str) {
        let what = "waiting for a VM; migrate one here with\n  godwit migrate --from SOCKET";
        self.tell(what, at, token);
    }

    /// Tells the token and the command that it is for: on stderr, for stdout is the guest's.
    fn tell(&self, what: &str, at: &Addresses, token: &str) {
        let Reached { to, choices } = Reached::at(at.as_slice());
        let is_known = choices.is_empty();
        let bound = at.to_string();
        self.write_token(if is_known { &to } else { &bound }, token);
        eprintln!(
            "godwit: {what} --to {to} --token -\nand enter this token when prompted\n  {token}"
        );
        if !is_known {
            let choices = choices.iter().take(MOST_CHOICES);
            let choices: Vec<_> = choices.map(ToString::to_string).collect();
            let choices = choices.join(", ");
            eprintln!(
                "replace HOST with an address of this host that the source can reach: {choices}"
            );
        }
    }

    fn write_token(&self, to: &str, token: &str) {
        if let Some(path) = &self.token_file
            && let Err(error) = write_whole(path, &format!("{to}\n{token}\n"))
        {
            tracing::error!(%error, path = %path.display(), "cannot write the token file");
        }
    }
}

/// Writes a file so that no reader sees it incomplete.
fn write_whole(path: &std::path::Path, text: &str) -> std::io::Result<()> {
    use std::os::unix::fs::OpenOptionsExt;
    let partial = path.with_extension("partial");
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    std::io::Write::write_all(&mut options.open(&partial)?, text.as_bytes())?;
    std::fs::rename(&partial, path)
}
