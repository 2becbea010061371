//! Runs a command in a guest (GA-03).

use std::time::Duration;

use data_encoding::BASE64;
use godwit_proto::api::ExecResult;
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{Agent, FIRST_PAUSE, MAX_PAUSE};

const MAX_OUTPUT_BYTES: usize = 2 << 20;
/// A script may sync a large file.
const SCRIPT_TIMEOUT: Duration = Duration::from_mins(10);
const MAX_ERROR_CHARACTERS: usize = 300;

impl Agent {
    /// `command` is not empty.
    pub(crate) async fn exec(
        &self,
        command: &[&str],
        input: &[u8],
        timeout: Duration,
    ) -> Result<ExecResult, CodedError> {
        let mut arguments =
            json!({"path": command[0], "arg": command[1..], "capture-output": true});
        if !input.is_empty() {
            arguments["input-data"] = BASE64.encode(input).into();
        }
        let pid = self.number(&self.once("guest-exec", arguments).await?["pid"])?;
        let (deadline, mut pause) = (Instant::now() + timeout, FIRST_PAUSE);
        let unknown = |error: CodedError| {
            error.causing(format!(
                "the command was started as process {pid}, but its result is unknown"
            ))
        };
        loop {
            sleep(pause).await;
            pause = MAX_PAUSE.min(pause * 2);
            let status = self
                .call("guest-exec-status", json!({"pid": pid}))
                .await
                .map_err(unknown)?;
            if status["exited"] != true {
                match Instant::now() < deadline {
                    true => continue,
                    false => {
                        return Ok(ExecResult {
                            pid,
                            timed_out: true,
                            ..ExecResult::default()
                        });
                    }
                }
            }
            let (exit_code, signal) = (status["exitcode"].as_i64(), status["signal"].as_i64());
            if exit_code.or(signal).is_none() {
                return Err(unknown(self.lost()));
            }
            let mut truncated = false;
            let mut output = |name: &str| {
                let bytes = self
                    .bytes(&status[format!("{name}-data")])
                    .map_err(unknown)?;
                truncated |=
                    bytes.len() > MAX_OUTPUT_BYTES || status[format!("{name}-truncated")] == true;
                Ok::<_, CodedError>(BASE64.encode(&bytes[..bytes.len().min(MAX_OUTPUT_BYTES)]))
            };
            let (stdout, stderr) = (output("out")?, output("err")?);
            return Ok(ExecResult {
                pid,
                timed_out: false,
                exit_code,
                signal,
                stdout,
                stderr,
                truncated,
            });
        }
    }

    /// Runs a shell script, to which the `arguments` are only data. Returns its output.
    pub(super) async fn script(
        &self,
        script: &str,
        arguments: &[&str],
    ) -> Result<String, CodedError> {
        let command = [&["/bin/sh", "-ec", script, "sh"], arguments].concat();
        let result = self.exec(&command, &[], SCRIPT_TIMEOUT).await?;
        let text = |output: String| {
            Ok::<_, CodedError>(String::from_utf8_lossy(&self.bytes(&output.into())?).into_owned())
        };
        if result.exit_code == Some(0) {
            return text(result.stdout);
        }
        let reason = match result.timed_out {
            true => "its command has not finished in time".into(),
            false => text(result.stderr)?.trim().replace(char::is_control, " "),
        };
        let reason: String = reason.chars().take(MAX_ERROR_CHARACTERS).collect();
        Err(CodedError::new(
            ErrorCode::RequestInvalid,
            format!("the guest of VM {} reports: {reason}", self.vm),
        ))
    }
}
