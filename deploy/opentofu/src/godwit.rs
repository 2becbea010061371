//! The configured connection, and the `godwit` program, which converts and uploads images.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::Duration;

use godwit_client::{CodedError, ErrorCode};
use godwit_connect::{Connection, Settings};
use serde_json::Value;

use crate::failure::Failure;
use crate::interrupt;
use crate::value::{is_known, items, text};

const DEFAULT_PROJECT: &str = "default";
const MAX_OUTPUT_BYTES: u64 = 16 << 20;

/// It has no `Debug`, because of the token.
pub(crate) struct Godwit {
    program: String,
    pub(crate) connection: Connection,
    /// The only project that requests can name, if there is one.
    pub(crate) confined: Option<String>,
}

impl Godwit {
    pub(crate) fn connect(config: &Value) -> Result<Self, Failure> {
        // A default in place of an unknown value could be another cluster.
        if !is_known(config) {
            let fix = "do not derive them from resources that do not exist yet";
            return Err(Failure::new("the provider's settings are not known", fix));
        }
        let setting = |name: &str| config[name].as_str();
        let mut settings = Settings {
            api: setting("api").map(String::from),
            socket: setting("socket").map(PathBuf::from),
            identity: setting("identity").map(PathBuf::from),
            token_file: setting("token_file").map(PathBuf::from),
            project: setting("project").map(String::from),
            token: None,
        };
        if let Some(token) = setting("token").map(str::trim) {
            if ["context", "token_file", "identity"]
                .into_iter()
                .any(|name| setting(name).is_some())
            {
                let message = "token cannot be combined with context, token_file or identity";
                return Err(Failure::new(message, "use only one of them"));
            }
            if token.is_empty() {
                return Err(Failure::new("token is empty", "set it, or omit it"));
            }
            settings = settings.with_token(token);
        }
        for (one, other) in [("api", "socket"), ("token_file", "identity")] {
            if setting(one).and(setting(other)).is_some() {
                let message = format!("{one} cannot be combined with {other}");
                return Err(Failure::new(message, "use only one of them"));
            }
        }
        let connection = Connection::choose(settings, setting("context"), true)?;
        let caller = connection.client()?.who_am_i().wait()?;
        Ok(Self {
            program: setting("program").unwrap_or("godwit").into(),
            confined: connection.project.clone().or(caller.project),
            connection,
        })
    }

    /// The project of all VMs, volumes and images.
    pub(crate) fn project(&self) -> &str {
        self.confined.as_deref().unwrap_or(DEFAULT_PROJECT)
    }

    /// Runs `godwit image` on a file, and returns its JSON output.
    pub(crate) fn image(&self, words: &[&str], file: &str) -> Result<Value, Failure> {
        interrupt::check()?;
        let mut command = Command::new(&self.program);
        command
            .arg("image")
            .args(words)
            .args(["--output=json", "--", file]);
        command.envs(self.connection.variables());
        let (status, output, errors) = execute(&mut command).map_err(|error| {
            let fix = "install godwit in PATH, or set the provider's `program`";
            Failure::new(format!("cannot run {}: {error}", self.program), fix)
        })?;
        if !status.success() {
            interrupt::check()?;
            return Err(reported(status, &format!("{output}\n{errors}")));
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

/// A name or a reference without its project.
pub(crate) fn local(name: &Value) -> &str {
    split(text(name)).1
}

fn reported(status: ExitStatus, output: &str) -> Failure {
    let lines = output.lines().rev().map(serde_json::from_str::<Value>);
    let Some(line) = lines.flatten().find(|line| line["event"] == "error") else {
        let start: String = output.chars().take(2000).collect();
        let fix = "use a `godwit` program of the provider's version";
        return Failure::new(format!("godwit failed with {status}"), fix).with_note(&start);
    };
    let mut error = CodedError::new(ErrorCode::Other, text(&line["message"]));
    error.causes = items(&line["causes"])
        .iter()
        .map(|cause| text(cause).into())
        .collect();
    error.fix = line["fix"].as_str().map(String::from);
    error.with_number(status.code().unwrap_or(1) as u8).into()
}

/// Returns the exit status, stdout and stderr.
fn execute(command: &mut Command) -> io::Result<(ExitStatus, String, String)> {
    let (output, errors) = (tempfile::tempfile()?, tempfile::tempfile()?);
    command
        .stdout(output.try_clone()?)
        .stderr(errors.try_clone()?);
    // In its own group, Ctrl-C does not end it between a write and the report of that write.
    let mut child = command.stdin(Stdio::null()).process_group(0).spawn()?;
    while child.try_wait()?.is_none() {
        if interrupt::check().is_err() {
            child.kill()?;
        }
        thread::sleep(Duration::from_millis(10));
    }
    Ok((child.wait()?, read(output)?, read(errors)?))
}

fn read(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into())
}
