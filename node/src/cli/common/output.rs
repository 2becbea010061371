//! Messages to the user on stderr, as lines for people or for programs.

use std::io::{IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use godwit_proto::codes::CodedError;
use godwit_proto::process::{ExitReason, SnapshotReport};
use serde_json::{Value, json};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::Registry;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::DefaultFields;
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::fmt::{FormatEvent, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use godwit_guest::guest_process::exit;
use godwit_system::log::{Gated, GuestLog, RecentWarnings};

use super::format::Format;

/// Writes messages, in the format of the command's results.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Output {
    /// The format.
    pub format: Format,
}

impl Output {
    /// Whether people read the messages, and not programs.
    #[must_use]
    pub(crate) fn is_for_people(self) -> bool {
        self.format.is_for_people()
    }

    /// Prints a message.
    pub(crate) fn say(self, text: &str) {
        match self.is_for_people() {
            false => self.write(&json!({"event": "message", "text": text})),
            true => text
                .lines()
                .for_each(|line| write_line(&format!("godwit: {line}"))),
        }
    }

    /// Prints a warning.
    pub(crate) fn warn(self, text: &str) {
        self.say(&format!("warning: {text}"));
    }

    /// Writes a document for programs.
    fn write(self, document: &Value) {
        write_line(&self.format.one_of_many(document));
    }

    /// Whether to show progress in a line that changes.
    #[must_use]
    pub(crate) fn shows_progress(self) -> bool {
        self.is_for_people() && std::io::stderr().is_terminal()
    }

    /// Replaces the line that shows progress. An empty text erases it.
    pub(crate) fn progress(self, text: &str) {
        if self.shows_progress() {
            let text = text.replace(char::is_control, " ");
            let _ = write!(std::io::stderr(), "\r\x1b[K{text}");
        }
    }

    /// Prints an error.
    pub(crate) fn error(self, error: &CodedError) {
        match self.is_for_people() {
            false => self.write(&error_json(error)),
            true => write_line(&format!("error: {error}")),
        }
    }

    /// Prints an error and returns its exit code.
    pub(crate) fn fail(self, error: &CodedError) -> ExitCode {
        self.error(error);
        ExitCode::from(error.exit_code())
    }

    /// Prints the error of a command, if any, and returns its exit code.
    pub(crate) fn finish(self, result: Result<(), CodedError>) -> ExitCode {
        result.map_or_else(|error| self.fail(&error), |()| ExitCode::SUCCESS)
    }

    /// Reports a snapshot.
    pub(crate) fn snapshot(self, dir: &Path, report: &SnapshotReport) {
        if !self.is_for_people() {
            return self.write(&snapshot_json(dir, report));
        }
        self.say(&format!(
            "snapshot written to {} ({} MiB, VM paused for {} ms)",
            dir.display(),
            report.bytes_written >> 20,
            report.pause_ns / 1_000_000
        ));
    }

    /// Prints how the guest ended and returns the exit code for it.
    pub(crate) fn exit(self, reason: &ExitReason) -> ExitCode {
        let code = reason.exit_code();
        let registers = exit::registers(reason);
        if !self.is_for_people() {
            self.write(&json!({
                "event": "exit",
                "reason": exit::name(reason),
                "text": exit::describe(reason),
                "registers": registers,
                "exit_code": code,
            }));
            return ExitCode::from(code);
        }
        match code {
            0 => self.say(&exit::describe(reason)),
            _ => write_line(&format!("error: {}", exit::describe(reason))),
        }
        for line in registers.unwrap_or_default().lines() {
            write_line(&format!("  {line}"));
        }
        ExitCode::from(code)
    }
}

/// A snapshot's report as JSON.
#[must_use]
pub(crate) fn snapshot_json(dir: &Path, report: &SnapshotReport) -> Value {
    json!({
        "event": "snapshot",
        "dir": dir.to_string_lossy(),
        "bytes_written": report.bytes_written,
        "pause_ns": report.pause_ns,
        "total_ns": report.total_ns,
    })
}

fn error_json(error: &CodedError) -> Value {
    json!({
        "event": "error",
        "code": error.exit_code(),
        "name": format!("{:?}", error.code()),
        "message": error.message,
        "causes": error.causes,
        "fix": error.fix,
    })
}

/// Writes a line in one call, so that lines of several threads do not mix. If stderr is closed, the
/// error cannot be reported.
fn write_line(line: &str) {
    let _ = std::io::stderr().write_all(format!("{line}\n").as_bytes());
}

/// Starts logging to stderr, in colour if it is a terminal that supports it. A process that runs a guest passes the
/// guest's log as `guest`, because messages that the guest can cause again and again are limited there.
pub(crate) fn log_to(level: LevelFilter, guest: Option<Arc<GuestLog>>) {
    let format = tracing_subscriber::fmt::format().with_target(false);
    match guest {
        Some(log) => {
            let is_terminal = log.is_terminal();
            log_by(level, Gated::new(format), is_terminal, log);
        }
        None => log_by(
            level,
            format,
            std::io::stderr().is_terminal(),
            std::io::stderr,
        ),
    }
}

/// Starts the daemon's log on stderr, which may lead to a disk that hangs.
///
/// # Errors
/// There is no stderr, or a thread cannot be created.
pub(crate) fn log_behind(level: LevelFilter) -> std::io::Result<()> {
    let log = Arc::new(GuestLog::to_stderr()?);
    log.write_behind()?;
    let format = tracing_subscriber::fmt::format().with_target(false);
    let warnings = (|| RecentWarnings).with_max_level(tracing::Level::WARN);
    log_by(level, format, log.is_terminal(), log.and(warnings));
    Ok(())
}

fn log_by<F, W>(level: LevelFilter, format: F, is_terminal: bool, writer: W)
where
    F: FormatEvent<Registry, DefaultFields> + Send + Sync + 'static,
    W: for<'writer> MakeWriter<'writer> + Send + Sync + 'static,
{
    let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    // Only the filter decides. By default the builder leaves out all messages below INFO.
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(LevelFilter::TRACE)
        .with_ansi(is_terminal && !plain)
        // Otherwise the loss of a message is told to stderr, and ends the program if that was closed.
        .log_internal_errors(false)
        .event_format(format)
        .with_writer(writer)
        .finish();
    // This fails only if logging was started before, and then that continues.
    let _ = subscriber.with(filter(level)).try_init();
}

/// Godwit's messages at `level`. Libraries log only errors, unless `level` is TRACE. openraft logs an error for every
/// message that an absent node misses, so it is silent below DEBUG; the daemon reports its fatal errors.
fn filter(level: LevelFilter) -> Targets {
    let libraries = match level {
        LevelFilter::TRACE => LevelFilter::TRACE,
        level => level.min(LevelFilter::ERROR),
    };
    let raft = match level >= LevelFilter::DEBUG {
        true => libraries,
        false => LevelFilter::OFF,
    };
    Targets::new()
        .with_default(level)
        .with_target("openraft", raft)
        .with_targets(["quinn", "rustls", "hyper"].map(|name| (name, libraries)))
}
