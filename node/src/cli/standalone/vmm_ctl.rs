//! `godwit vmm-ctl`: sends one request to a guest process.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;

use clap::{Args, Subcommand};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::{ConsoleKind, GuestState, GuestStats};
use serde_json::{Value, json};

use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_guest::guest_process::exit;
use godwit_system::signals::Signals;

use super::guest_args::GuestArgs;
use super::restore::RestoreArgs;
use crate::cli::common::error::usage;
use crate::cli::common::format::Format;
use crate::cli::common::output::{Output, snapshot_json};

const EXAMPLES: &str = "\
Examples:
  godwit vmm --socket g.sock &
  godwit vmm-ctl --socket g.sock create --serial null --memory 1G
  godwit vmm-ctl --socket g.sock start
  godwit vmm-ctl --socket g.sock console
  godwit vmm-ctl --socket g.sock snapshot snap
  godwit vmm-ctl --socket g.sock stop";

/// Control a VM process through its socket
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct VmmCtl {
    /// Control socket of the VM process
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
    #[command(subcommand)]
    request: Request,
}

#[derive(Debug, Subcommand)]
enum Request {
    /// Show the protocol version in use
    Hello,
    /// Create a VM without starting it
    Create(Box<GuestArgs>),
    /// Restore a VM from a snapshot without starting it
    Restore {
        /// Snapshot directory
        dir: PathBuf,
        #[command(flatten)]
        options: RestoreArgs,
    },
    /// Start a newly created VM
    Start,
    /// Pause a running VM
    Pause,
    /// Resume a paused VM
    Resume,
    /// Write the state of a paused VM, excluding memory, to a file
    Save {
        /// Output file, or `-` for stdout
        file: PathBuf,
    },
    /// Write a snapshot to a new directory
    Snapshot {
        /// Directory to create
        dir: PathBuf,
    },
    /// Show the VM's counters
    Stats {
        /// Output format
        #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Format::Table)]
        output: Format,
    },
    /// Attach stdin and stdout to a console until it closes
    Console {
        /// Use the virtio console instead of the serial port
        #[arg(long)]
        r#virtio: bool,
    },
    /// Press the power button
    PowerButton,
    /// Reset the VM
    Reset,
    /// Stop the VM and its process
    Stop,
}

impl VmmCtl {
    pub(crate) fn execute(&self) -> ExitCode {
        let output = Output::default();
        output.finish(self.run(output))
    }

    fn run(&self, output: Output) -> Result<(), CodedError> {
        let mut client = connect(&self.socket)?;
        let done = match &self.request {
            Request::Hello => {
                return print(&format!("protocol version {}", client.version()));
            }
            Request::Create(guest) => {
                guest.check_disks()?;
                let mut spec = guest.spec();
                super::run_uuid::assign(&mut spec, None)?;
                guest.assign_queues(&mut spec);
                guest.assign_slots(&mut spec)?;
                client.create(&spec)
            }
            Request::Restore { dir, options } => {
                options.check_disks()?;
                client.restore(&text(dir)?, options.lazy(), options.overrides())
            }
            Request::Start => client.start(),
            Request::Pause => client.pause(),
            Request::Resume => client.resume(),
            Request::PowerButton => client.press_power_button(),
            Request::Reset => client.reset(),
            Request::Save { file } => {
                let state = client.save().map_err(|error| error.coded())?;
                return write_file(file, &state);
            }
            Request::Snapshot { dir } => {
                // If this process were killed meanwhile, half a snapshot could be left behind.
                let signals = Signals::install();
                let signals = signals.map_err(|e| CodedError::from_error(ErrorCode::Other, &e))?;
                let report = client
                    .snapshot_unless(&text(dir)?, Some(signals.as_fd()))
                    .map_err(|error| error.coded())?;
                return print(&snapshot_json(dir, &report).to_string());
            }
            Request::Stats { output } => {
                let stats = client.stats().map_err(|error| error.coded())?;
                return print(&match output.is_for_people() {
                    true => stats_text(&stats),
                    false => output.one_of_many(&stats_json(&stats)),
                });
            }
            Request::Console { r#virtio } => {
                let which = match r#virtio {
                    true => ConsoleKind::Virtio,
                    false => ConsoleKind::Serial,
                };
                return console(client, which);
            }
            Request::Stop => client
                .stop()
                .map(|reason| output.say(&exit::describe(&reason))),
        };
        done.map_err(|error: ClientError| error.coded())
    }
}

/// A path that a process with another working directory can use.
fn text(path: &Path) -> Result<String, CodedError> {
    let absolute = std::path::absolute(path)
        .ok()
        .and_then(|path| path.into_os_string().into_string().ok());
    absolute.ok_or_else(|| {
        let message = format!("path {path:?} is not valid UTF-8");
        usage(message, "use another name")
    })
}

fn print(text: &str) -> Result<(), CodedError> {
    writeln!(io::stdout(), "{text}").map_err(|error| broken("stdout", &error))
}

fn broken(what: &str, error: &io::Error) -> CodedError {
    CodedError::new(ErrorCode::Other, format!("cannot write to {what}: {error}"))
        .with_fix("check that its reader is still running, or that its disk has free space")
}

fn write_file(path: &Path, bytes: &[u8]) -> Result<(), CodedError> {
    let written = match path.as_os_str() == "-" {
        true => io::stdout().write_all(bytes),
        false => std::fs::write(path, bytes),
    };
    written.map_err(|error| broken(&path.display().to_string(), &error))
}

/// Copies bytes both ways until the guest's side closes. After the end of stdin, output continues.
fn console(client: Client, which: ConsoleKind) -> Result<(), CodedError> {
    let failed = |error: io::Error| broken("the console", &error);
    let console = client
        .attach_console(which)
        .map_err(|error| error.coded())?;
    let mut input = console.stream.try_clone().map_err(failed)?;
    thread::spawn(move || {
        let copied = io::copy(&mut io::stdin(), &mut input);
        if copied.is_err() {
            // The other direction then fails too, and reports it.
            let _ = input.shutdown(Shutdown::Both);
        }
    });
    let mut stream = &console.stream;
    let mut stdout = io::stdout();
    stdout
        .write_all(&console.received)
        .and_then(|()| stdout.flush())
        .map_err(failed)?;
    let mut chunk = [0; 4096];
    loop {
        match stream.read(&mut chunk) {
            Ok(0) => return Ok(()),
            Ok(length) => {
                let written = stdout.write_all(&chunk[..length]);
                written
                    .and_then(|()| stdout.flush())
                    .map_err(|error| broken("stdout", &error))?;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(()),
            Err(error) => return Err(failed(error)),
        }
    }
}

fn state_name(state: GuestState) -> &'static str {
    match state {
        GuestState::Created => "created",
        GuestState::Running => "running",
        GuestState::Paused => "paused",
        GuestState::Stopped => "stopped",
    }
}

fn stats_json(stats: &GuestStats) -> Value {
    let devices: serde_json::Map<String, Value> = stats
        .devices
        .iter()
        .map(|device| {
            let counters = device.counters.iter();
            let counters: serde_json::Map<String, Value> =
                counters.map(|c| (c.name.clone(), c.value.into())).collect();
            (device.id.clone(), counters.into())
        })
        .collect();
    json!({
        "state": state_name(stats.state),
        "memory_bytes": stats.memory_bytes,
        "resident_bytes": stats.resident_bytes,
        "dirty_pages_per_second": stats.dirty_pages_per_second,
        "uptime_ns": stats.uptime_ns,
        "vcpus": stats.vcpus.iter().map(|vcpu| json!({"exits": vcpu.exits})).collect::<Vec<_>>(),
        "devices": devices,
    })
}

fn stats_text(stats: &GuestStats) -> String {
    let mut lines = vec![
        format!("state     {}", state_name(stats.state)),
        format!("uptime    {:.1} s", stats.uptime_ns as f64 / 1e9),
        format!(
            "memory    {} MiB, {} MiB resident",
            stats.memory_bytes >> 20,
            stats.resident_bytes >> 20
        ),
    ];
    for (index, vcpu) in stats.vcpus.iter().enumerate() {
        lines.push(format!("vcpu {index:<4} {} exits", vcpu.exits));
    }
    for device in &stats.devices {
        let counters = device
            .counters
            .iter()
            .map(|c| format!("{} {}", c.name, c.value));
        lines.push(format!(
            "{:<9} {}",
            device.id,
            counters.collect::<Vec<_>>().join(", ")
        ));
    }
    lines.join("\n")
}

/// Connects to a VM process that a user started. The advice would be wrong for a VM in a cluster.
pub(crate) fn connect(socket: &Path) -> Result<Client, CodedError> {
    Client::connect(socket).map_err(|error| match &error {
        ClientError::Connect { .. } => error
            .coded()
            .with_fix("start one with `godwit vmm`, or `godwit run --socket`"),
        _ => error.coded(),
    })
}

#[cfg(test)]
mod tests {
    use super::{Client, connect};

    #[test]
    fn only_standalone_commands_advise_starting_a_vm_process() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("guest.sock");
        let standalone = connect(&socket).unwrap_err();
        assert!(standalone.fix.unwrap().contains("godwit vmm"));
        let general = Client::connect(&socket).unwrap_err().coded();
        assert!(!general.fix.unwrap().contains("godwit vmm"));
    }
}
