//! Runs the `godwit` program, and reads its JSON output.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::schema::Kind;
use crate::value::{is_known, items, text};

/// From docs/reference/exit-codes.md.
const NOT_FOUND: i32 = 60;
const DEFAULT_PROJECT: &str = "default";
/// How long a command may continue after an interruption. Most finish, so that their result reaches the state.
const GRACE: Duration = Duration::from_secs(5);
const MAX_OUTPUT_BYTES: u64 = 256 << 20;
const OPTIONS: [&str; 6] = [
    "api",
    "socket",
    "context",
    "project",
    "token_file",
    "identity",
];

/// When OpenTofu asked the provider to stop. Until then, the program's own timeouts apply.
static STOPPED: OnceLock<Instant> = OnceLock::new();

/// An error or a warning, as OpenTofu shows it.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) message: String,
    pub(crate) detail: String,
    exit_code: Option<i32>,
}

/// A configured connection. It has no `Debug`, because of the token.
pub(crate) struct Godwit {
    program: String,
    options: Vec<String>,
    token: Option<String>,
    /// The project of all VMs, volumes and images.
    pub(crate) project: String,
}

pub(crate) fn stop() {
    STOPPED.get_or_init(Instant::now);
}

impl Failure {
    pub(crate) fn new(message: impl Into<String>, fix: &str) -> Self {
        Self {
            message: message.into(),
            detail: format!("Fix: {fix}"),
            exit_code: None,
        }
    }

    pub(crate) fn with_note(mut self, note: &str) -> Self {
        self.detail = format!("{}\n{note}", self.detail).trim().into();
        self
    }

    fn reported(status: ExitStatus, output: &str) -> Self {
        let lines = output.lines().rev().map(serde_json::from_str::<Value>);
        let error = lines.flatten().find(|line| line["event"] == "error");
        let Some(error) = error else {
            let start: String = output.chars().take(2000).collect();
            let fix = "use a `godwit` program of the provider's version";
            return Self::new(format!("godwit failed with {status}"), fix).with_note(&start);
        };
        // The user never sees the manifest, so a line in it means nothing.
        let plain = |part: &Value| {
            let placed = text(part).strip_prefix("stdin:");
            let rest = placed.and_then(|rest| rest.split_once(": "));
            rest.map_or(text(part), |(_, rest)| rest).to_owned()
        };
        let causes = items(&error["causes"]).iter();
        let causes = causes.map(|cause| format!("Cause: {}", plain(cause)));
        let fix = error["fix"].as_str().map(|fix| format!("Fix: {fix}"));
        Self {
            message: plain(&error["message"]),
            detail: causes.chain(fix).collect::<Vec<_>>().join("\n"),
            exit_code: status.code(),
        }
    }
}

impl Godwit {
    pub(crate) fn connect(config: &Value) -> Result<Self, Failure> {
        // A default in place of an unknown value could be another cluster.
        if !is_known(config) {
            let fix = "do not derive them from resources that do not exist yet";
            return Err(Failure::new("the provider's settings are not known", fix));
        }
        let is_set = |name: &&str| !config[name].is_null();
        if is_set(&"token") && ["context", "token_file", "identity"].iter().any(is_set) {
            let message = "token cannot be combined with context, token_file or identity";
            return Err(Failure::new(message, "use only one of them"));
        }
        // The program ignores an empty variable, and on a socket would then have all rights.
        if is_set(&"token") && text(&config["token"]).trim().is_empty() {
            return Err(Failure::new("token is empty", "set it, or omit it"));
        }
        let option = |name: &str| format!("--{}={}", name.replace('_', "-"), text(&config[name]));
        let mut godwit = Self {
            program: config["program"].as_str().unwrap_or("godwit").into(),
            options: OPTIONS.into_iter().filter(is_set).map(option).collect(),
            token: config["token"]
                .as_str()
                .map(|token| token.trim_end().into()),
            project: DEFAULT_PROJECT.into(),
        };
        if let Some(project) = godwit.run(&["whoami"], &[])?["project"].as_str() {
            godwit.project = project.into();
        }
        Ok(godwit)
    }

    /// Runs a command. No operand is taken for an option.
    pub(crate) fn run(&self, command: &[&str], operands: &[&str]) -> Result<Value, Failure> {
        self.run_with_input(command, operands, "")
    }

    pub(crate) fn apply(&self, manifest: &Value) -> Result<Value, Failure> {
        self.run_with_input(&["apply", "--file=-"], &[], &manifest.to_string())
    }

    pub(crate) fn validate(&self, manifest: &Value) -> Result<Value, Failure> {
        let command = ["apply", "--file=-", "--dry-run"];
        self.run_with_input(&command, &[], &manifest.to_string())
    }

    /// The object with this ID or name. `None` means that the cluster has none, never that it is out of sight.
    pub(crate) fn find(&self, kind: Kind, reference: &str) -> Result<Option<Value>, Failure> {
        if kind == Kind::Network {
            let list = self.run(&["network", "list"], &[])?;
            let mut networks = items(&list["items"]).iter();
            let found = networks.find(|one| one["id"] == reference || one["name"] == reference);
            return Ok(found.cloned());
        }
        match self.run(&[kind.command(), "show"], &[reference]) {
            Ok(object) => {
                self.check_project(kind, reference, split(text(&object["name"])).0)?;
                Ok(Some(object))
            }
            // The API answers the same for a project that is missing or hidden from the caller.
            Err(failure) if failure.exit_code == Some(NOT_FOUND) => {
                self.run(&["project", "show"], &[&self.project])?;
                Ok(None)
            }
            Err(failure) => Err(failure),
        }
    }

    /// The object that a state describes.
    pub(crate) fn tracked(&self, kind: Kind, state: &Value) -> Result<Option<Value>, Failure> {
        if let Some(project) = state["project"].as_str() {
            self.check_project(kind, text(&state["name"]), project)?;
        }
        let found = self.find(kind, text(&state["id"]))?;
        Ok(found.filter(|object| object["id"] == state["id"] && object["deleting"] != true))
    }

    /// The same, if it has to exist.
    pub(crate) fn existing(&self, kind: Kind, state: &Value) -> Result<Value, Failure> {
        self.tracked(kind, state)?.ok_or_else(|| {
            let message = format!("{} was deleted", kind.title(text(&state["name"])));
            Failure::new(message, "plan again, with a refresh")
        })
    }

    fn check_project(&self, kind: Kind, name: &str, project: &str) -> Result<(), Failure> {
        if project == self.project {
            return Ok(());
        }
        let (title, own) = (kind.title(name), &self.project);
        Err(Failure::new(
            format!("{title} is in project {project}, but the provider works in {own}"),
            "set the provider's project; objects cannot move between projects",
        ))
    }

    fn run_with_input(
        &self,
        words: &[&str],
        operands: &[&str],
        input: &str,
    ) -> Result<Value, Failure> {
        let mut command = Command::new(&self.program);
        command.args(words).args(&self.options).arg("--output=json");
        command.arg("--").args(operands);
        command.envs(self.token.iter().map(|token| ("GODWIT_TOKEN", token)));
        let (status, output, errors) = execute(&mut command, input).map_err(|error| {
            let fix = match error.kind() {
                io::ErrorKind::Interrupted => {
                    "apply again; the cluster may finish what it has begun"
                }
                _ => "install godwit in PATH, or set the provider's `program`",
            };
            Failure::new(format!("cannot run {}: {error}", self.program), fix)
        })?;
        if !status.success() {
            return Err(Failure::reported(status, &format!("{output}\n{errors}")));
        }
        // Progress may come before the result.
        let values = serde_json::Deserializer::from_str(&output).into_iter();
        values.last().and_then(Result::ok).ok_or_else(|| {
            let message = format!("{} did not print JSON", self.program);
            Failure::new(message, "set the provider's `program` to godwit")
        })
    }
}

/// The project in a stored name, and the rest.
pub(crate) fn split(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or((DEFAULT_PROJECT, name))
}

/// Returns the exit status, stdout and stderr.
fn execute(command: &mut Command, input: &str) -> io::Result<(ExitStatus, String, String)> {
    let (output, errors) = (tempfile::tempfile()?, tempfile::tempfile()?);
    command
        .stdout(output.try_clone()?)
        .stderr(errors.try_clone()?);
    // In its own group, Ctrl-C does not end it between a write and the report of that write.
    let mut child = command.stdin(Stdio::piped()).process_group(0).spawn()?;
    let (stdin, start) = (child.stdin.take(), Instant::now());
    let status = thread::scope(|scope| {
        // A program that does not read its input says why in its exit status.
        scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(input.as_bytes())));
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(status);
            }
            if STOPPED
                .get()
                .is_some_and(|at| start.max(*at).elapsed() > GRACE)
            {
                child.kill()?;
                child.wait()?;
                return Err(io::Error::from(io::ErrorKind::Interrupted));
            }
            thread::sleep(Duration::from_millis(10));
        }
    })?;
    Ok((status, read(output)?, read(errors)?))
}

fn read(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into())
}
