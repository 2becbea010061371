//! Shell commands with which an operator controls a node's host.

use std::fs;
use std::io;
use std::process::{self, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use super::session::LOOK_EVERY;

/// The exit code of ssh when the host closes the connection, as one that reboots may.
const SSH_DISCONNECTED: i32 = 255;

/// A shell command to run for each node.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Command {
    pub(crate) text: String,
    pub(crate) reboots: bool,
}

/// How a command ended that did not fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Succeeded,
    /// It reboots the node, and lost its connection.
    Disconnected,
}

/// Kills a process and its descendants. They share this process's group, so that they get Ctrl-C and can prompt for passwords.
fn kill_tree(pid: Pid) {
    // Stopped first, so that it starts no further process and reaps none, whose ID could then be reused.
    let _ = kill_process(pid, Signal::STOP);
    let threads = fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero()));
    for thread in threads.into_iter().flatten().flatten() {
        let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        let children = children.split_whitespace();
        children
            .filter_map(|child| Pid::from_raw(child.parse().ok()?))
            .for_each(kill_tree);
    }
    let _ = kill_process(pid, Signal::KILL);
}

impl Command {
    /// The command line for a node. The name comes from the cluster, and must not become shell syntax or an option, in whatever
    /// quotes `{node}` stands.
    fn for_node(&self, name: &str) -> Result<String, CodedError> {
        let is_plain = name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        if !is_plain {
            let text = format!("the cluster reports the invalid node name {name:?}");
            return Err(CodedError::new(ErrorCode::PeerProtocol, text));
        }
        Ok(self.text.replace("{node}", name))
    }

    /// Runs the command for node `name`. Its output goes to stderr, which keeps stdout parsable.
    pub(crate) fn run(&self, name: &str, timeout: Duration) -> Result<Outcome, CodedError> {
        let line = self.for_node(name)?;
        let run = || -> io::Result<Option<ExitStatus>> {
            let mut child = process::Command::new("sh")
                .args(["-c", &line])
                .stdin(Stdio::null())
                .stdout(io::stderr())
                .spawn()?;
            let deadline = Instant::now() + timeout;
            loop {
                if let Some(status) = child.try_wait()? {
                    return Ok(Some(status));
                }
                if Instant::now() >= deadline {
                    kill_tree(Pid::from_child(&child));
                    return child.wait().map(|_| None);
                }
                std::thread::sleep(LOOK_EVERY);
            }
        };
        let failed = |code, how: String| CodedError::new(code, format!("`{line}` {how}"));
        match run() {
            Ok(Some(status)) if status.success() => Ok(Outcome::Succeeded),
            Ok(Some(status)) if self.reboots && status.code() == Some(SSH_DISCONNECTED) => {
                Ok(Outcome::Disconnected)
            }
            Ok(Some(status)) => Err(failed(ErrorCode::Other, format!("failed ({status})"))),
            Ok(None) => {
                let how = format!("was killed after {} s", timeout.as_secs());
                Err(failed(ErrorCode::TimedOut, how))
            }
            Err(error) => Err(failed(ErrorCode::Other, format!("cannot be run: {error}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_name_cannot_inject_commands_or_options() {
        let command = Command {
            text: "ssh {node} \"echo {node}\"".into(),
            reboots: false,
        };
        assert_eq!(command.for_node("db-1").unwrap(), "ssh db-1 \"echo db-1\"");
        for name in ["", "-oProxyCommand", "a;b", "$(a)", "a b"] {
            command.for_node(name).unwrap_err();
        }
    }
}
