//! `godwit migrate`.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use clap::Args;
use godwit_migration::fault::Side;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::MigrateRequest;
use serde_json::Value;

use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_system::address;

use super::chaos;
use crate::cli::common::format::FormatArgs;
use crate::cli::common::output::Output;
use crate::cli::common::terms::Terms;
use crate::cli::common::token::TokenArgs;

/// Time between two requests for the progress.
const PROGRESS_EVERY: Duration = Duration::from_millis(250);

const EXAMPLES: &str = "\
Examples:
  godwit run --socket guest.sock                                 (on one host)
  godwit receive --listen 192.0.2.7:7401                         (on another)
  godwit migrate --from guest.sock --to 192.0.2.7:7401 --token -
  godwit migrate --from guest.sock --to 192.0.2.7:7401 --token - --forecast
      forecast the migration; the token remains valid for the migration itself
  godwit migrate --from guest.sock --to 192.0.2.7:7401 --to 198.51.100.7:7401 --token -
      use two networks in parallel; without --to, use all addresses in the token

The VM keeps running while its memory is copied. If the migration fails before the
handover, the VM stays on this host. Exit code 0 means that the VM is running on
the target. See `godwit --help` for the other exit codes.";

/// Live-migrate a standalone VM to `godwit receive`, usually on another host
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Migrate {
    /// Control socket of the VM process (see `godwit run --socket`)
    #[arg(long, value_name = "SOCKET")]
    from: PathBuf,
    /// Address of `godwit receive`; up to 8, repeated or comma-separated. Memory is sent over all reachable addresses,
    /// other traffic over the first reachable one [default: the addresses in the token]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = address::of_other)]
    to: Vec<String>,
    #[command(flatten)]
    token: TokenArgs,
    #[command(flatten)]
    terms: Terms,
    /// Forecast the migration instead of running it: observe the VM for this many seconds, send memory samples, and show
    /// the expected duration, downtime and outcome. The token remains valid for migrating this VM
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "3", value_parser = clap::value_parser!(u64).range(1..=3600))]
    #[arg(conflicts_with = "receipt")]
    forecast: Option<u64>,
    /// Reason for the migration, shown in the migration report
    #[arg(long, value_name = "TEXT", default_value = "")]
    why: String,
    /// Print the full migration report as a table instead of a one-line summary
    #[arg(long, conflicts_with = "json")]
    receipt: bool,
    #[command(flatten)]
    format: FormatArgs,
    /// Inject a fault at a migration step on the source; repeatable. The VM must have been started with --chaos
    #[arg(long, value_name = "STEP[@N]=FAULT")]
    #[arg(help_heading = chaos::HEADING, long_help = chaos::inject_help(Side::Source))]
    inject: Vec<String>,
}

impl Migrate {
    pub(crate) fn execute(&self) -> ExitCode {
        let output = self.format.output();
        output.finish(self.run(output))
    }

    fn run(&self, output: Output) -> Result<(), CodedError> {
        let format = output.format;
        let token = self.token.read()?;
        let connect = || super::vmm_ctl::connect(&self.from);
        let (mut client, mut watcher) = (connect()?, connect()?);
        let request = MigrateRequest {
            to: self.to.join(","),
            token,
            local: self.local_socket()?,
            asked_by: std::env::var("USER").unwrap_or_default(),
            why: self.why.clone(),
            terms: self.terms.told(),
            replicated_disks: Vec::new(),
        };
        if !self.inject.is_empty() {
            let injected = client.inject_faults(&self.inject);
            injected.map_err(|error| error.coded())?;
        }
        if let Some(seconds) = self.forecast {
            let watch = Duration::from_secs(seconds);
            let forecast = watching(&mut watcher, || client.forecast(request, watch));
            let forecast = forecast.map_err(|error| error.coded())?;
            return match format.is_for_people() {
                true => print(forecast.table.trim_end()),
                false => print(&format.one_of_many(&parse(&forecast.forecast)?)),
            };
        }
        let migrated = watching(&mut watcher, || client.migrate(request));
        let ended = migrated.map_err(|error| lost(&error))?;
        let receipt = parse(&ended.receipt)?;
        if format.is_for_people() {
            warnings(&receipt).for_each(|text| output.warn(text));
        }
        if !format.is_for_people() {
            print(&format.one_of_many(&receipt))?;
        } else if self.receipt {
            print(ended.table.trim_end())?;
        } else {
            print(&summary(&receipt))?;
        }
        if ended.moved {
            Ok(())
        } else {
            Err(stayed(&receipt))
        }
    }

    /// The socket of the guest's process, for a target on the same host.
    fn local_socket(&self) -> Result<Option<String>, CodedError> {
        if !self.terms.is_local() {
            return Ok(None);
        }
        let socket = std::path::absolute(&self.from)
            .map_err(|error| CodedError::from_error(ErrorCode::Usage, &error))?;
        let socket = socket.into_os_string().into_string();
        socket.map(Some).map_err(|_| {
            CodedError::new(
                ErrorCode::Usage,
                "the path of the VM's socket is not valid UTF-8",
            )
        })
    }
}

fn parse(document: &str) -> Result<Value, CodedError> {
    let parsed = serde_json::from_str(document);
    parsed.map_err(|error| CodedError::from_error(ErrorCode::PeerProtocol, &error))
}

/// The error for a migration without a receipt. A guest process that died may have given the guest
/// up before.
fn lost(error: &ClientError) -> CodedError {
    match error {
        ClientError::Connection(error) => CodedError::new(
            ErrorCode::Unconfirmed,
            format!("lost the connection to the VM process during the migration: {error}"),
        )
        .with_fix("check whether the VM is running on the target before you start it anywhere"),
        other => other.coded(),
    }
}

/// Runs `work`, and shows the progress of the migration meanwhile.
fn watching<T>(watcher: &mut Client, work: impl FnOnce() -> T) -> T {
    let (over, under_way) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || show_progress(watcher, &under_way));
        let done = work();
        drop(over);
        done
    })
}

/// Shows the progress until the other end of `under_way` is dropped.
fn show_progress(client: &mut Client, under_way: &Receiver<()>) {
    let mut stderr = std::io::stderr();
    let terminal = stderr.is_terminal();
    loop {
        if let Ok(Some(progress)) = client.migration_progress()
            && let Ok(progress) = serde_json::from_str::<Value>(&progress)
            && terminal
        {
            let _ = write!(stderr, "\r\x1b[K{}", line(&progress));
            let _ = stderr.flush();
        }
        if under_way.recv_timeout(PROGRESS_EVERY) != Err(RecvTimeoutError::Timeout) {
            break;
        }
    }
    if terminal {
        let _ = write!(stderr, "\r\x1b[K");
    }
}

pub(crate) fn number(document: &Value, key: &str) -> f64 {
    document.get(key).and_then(Value::as_f64).unwrap_or(0.0)
}

pub(crate) fn text<'a>(document: &'a Value, key: &str) -> &'a str {
    document.get(key).and_then(Value::as_str).unwrap_or("-")
}

pub(crate) fn line(progress: &Value) -> String {
    const MIB: f64 = 1048576.0;
    const PAGE: f64 = 4096.0;
    let round = number(progress, "round");
    // How fast the guest writes is known only after the first round.
    let dirty = match round >= 2.0 {
        true => format!(
            ", dirty {:.0} MiB/s",
            number(progress, "dirty_rate") * PAGE / MIB
        ),
        false => String::new(),
    };
    format!(
        "{} round {round}, {:.0} MiB left, {:.0} MiB/s{dirty}, throttle {} %",
        text(progress, "phase"),
        number(progress, "remaining_pages") * PAGE / MIB,
        number(progress, "link_rate") / MIB,
        number(progress, "throttle_percent"),
    )
}

pub(crate) fn summary(receipt: &Value) -> String {
    let outcome = receipt
        .get("outcome")
        .map_or("-", |outcome| text(outcome, "result"));
    // A migration that failed has none, although it may have paused the VM.
    let downtime = receipt["blackout"]["total_ms"].as_f64();
    let downtime = downtime.map_or_else(String::new, |ms| format!(", downtime {ms:.2} ms"));
    let bytes = receipt
        .get("bytes")
        .and_then(Value::as_object)
        .map_or(0.0, |kinds| kinds.values().filter_map(Value::as_f64).sum());
    let disks = match number(receipt, "disk_bytes") {
        0.0 => String::new(),
        bytes => format!(" and {:.0} MiB of disks", bytes / 1048576.0),
    };
    let from_disk = match number(receipt, "from_disk_bytes") / 1048576.0 {
        ..0.5 => String::new(),
        size => format!("; the target read {size:.0} MiB of the memory from its disks"),
    };
    format!(
        "{outcome} in {:.1} ms{downtime}, {} rounds, {:.1} MiB sent for {:.0} MiB of memory{disks}{from_disk}",
        number(receipt, "total_ms"),
        number(receipt, "rounds_total"),
        bytes / 1048576.0,
        number(receipt, "memory_bytes") / 1048576.0,
    )
}

/// The receipt's warnings.
pub(crate) fn warnings(receipt: &Value) -> impl Iterator<Item = &str> {
    let warnings = receipt.get("warnings").and_then(Value::as_array);
    warnings.into_iter().flatten().filter_map(Value::as_str)
}

/// The error for a guest that was not moved, from its receipt.
fn stayed(receipt: &Value) -> CodedError {
    let outcome = &receipt["outcome"];
    let errors = outcome["errors"].as_array().into_iter().flatten();
    let errors = Vec::from_iter(errors.filter_map(Value::as_str));
    let code = outcome["codes"][0].as_u64();
    let code = code
        .and_then(|code| ErrorCode::from_number(u8::try_from(code).ok()?))
        .unwrap_or(ErrorCode::Other);
    CodedError::new(
        code,
        format!("the VM was not migrated: {}", errors.join("; ")),
    )
}

pub(crate) fn print(text: &str) -> Result<(), CodedError> {
    writeln!(std::io::stdout(), "{text}")
        .map_err(|error| CodedError::from_error(ErrorCode::Console, &error))
}
