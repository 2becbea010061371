//! The operator's commands.

use std::fs;
use std::io::{self, BufRead};
use std::process::{self, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use godwit_proto::cluster::HostCommand;
use godwit_proto::codes::{CodedError, ErrorCode};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use super::super::session::{LOOK_EVERY, Session};
use super::Reboots;

/// The exit code of ssh when the host closes the connection, as one that reboots may.
const SSH_DISCONNECTED: i32 = 255;

/// A shell command to run for each node.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Command {
    pub(super) text: String,
    pub(super) reboots: bool,
}

/// How a command ended that did not fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Succeeded,
    /// It reboots the node, and lost its connection.
    Disconnected,
}

/// The commands, in order.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Commands(pub(super) Vec<Command>);

impl Commands {
    pub(super) fn new(texts: &[String], reboots: Reboots) -> Result<Self, CodedError> {
        if texts.iter().any(|text| text.trim().is_empty()) {
            let error = CodedError::new(ErrorCode::Usage, "--run has an empty command");
            return Err(error.with_fix("omit --run to maintain each node manually"));
        }
        let commands = texts.iter().enumerate().map(|(index, text)| Command {
            text: text.clone(),
            reboots: match reboots {
                Reboots::Auto => mentions_reboot(text),
                Reboots::Last => index + 1 == texts.len(),
                Reboots::None => false,
            },
        });
        Ok(Self(commands.collect()))
    }

    /// Identifies the commands before `index` (FNV-1a, which stays the same across versions).
    pub(super) fn digest(&self, index: usize) -> u32 {
        let earlier = self.0.iter().take(index);
        let bytes = earlier.flat_map(|command| command.text.bytes().chain([0]));
        bytes.fold(0x811c_9dc5, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
        })
    }

    /// Whether the first `count` commands have this digest.
    pub(super) fn begin_with(&self, count: usize, digest: u32) -> bool {
        count <= self.0.len() && digest == self.digest(count)
    }

    /// What the cluster learns about the commands.
    pub(super) fn for_cluster(&self) -> Vec<HostCommand> {
        (1..)
            .zip(&self.0)
            .map(|(count, command)| HostCommand {
                digest: self.digest(count),
                reboots: command.reboots,
            })
            .collect()
    }
}

/// Waits for the operator of a roll without commands.
pub(super) fn wait_for_done(session: &Session) -> Result<(), CodedError> {
    // Not just Enter, which may have been pressed during the drain.
    session
        .output
        .say("type `done` when the maintenance is complete and the nodes are up");
    let mut lines = io::stdin().lock().lines().map_while(Result::ok);
    if lines.any(|line| line.trim() == "done") {
        return Ok(());
    }
    let text = "the roll is waiting for the operator, but its input has ended";
    Err(CodedError::new(ErrorCode::Cancelled, text).with_fix("maintain the drained nodes"))
}

/// Errs toward yes: waiting for a reboot in vain only stops the roll, whereas missing one returns VMs to a host that goes down.
fn mentions_reboot(text: &str) -> bool {
    let text = text
        .replace("reboot-required", "")
        .replace("kexec-tools", "");
    let signs = [
        "reboot",
        "kexec",
        "shutdown",
        "poweroff",
        "init 6",
        "power cycle",
        "power reset",
    ];
    signs.iter().any(|sign| text.contains(sign))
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
    pub(super) fn run(&self, name: &str, timeout: Duration) -> Result<Outcome, CodedError> {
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
        let failed = |code, how: String| {
            CodedError::new(code, format!("node {name} stays drained: `{line}` {how}"))
        };
        match run() {
            Ok(Some(status)) if status.success() => Ok(Outcome::Succeeded),
            Ok(Some(status)) if self.reboots && status.code() == Some(SSH_DISCONNECTED) => {
                Ok(Outcome::Disconnected)
            }
            Ok(Some(status)) => Err(failed(ErrorCode::Other, format!("failed ({status})"))),
            Ok(None) => {
                let how = format!("was killed after {} s", timeout.as_secs());
                Err(failed(ErrorCode::TimedOut, how)
                    .with_fix("check that nothing it started is still running on the node, and raise --timeout if necessary"))
            }
            Err(error) => Err(failed(ErrorCode::Other, format!("cannot be run: {error}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commands(texts: &[&str]) -> Commands {
        let texts: Vec<_> = texts.iter().copied().map(String::from).collect();
        Commands::new(&texts, Reboots::Auto).unwrap()
    }

    #[test]
    fn common_ways_to_reboot_are_recognized() {
        for text in [
            "ssh {node} reboot",
            "ssh {node} shutdown -r now",
            "./reboot.sh {node}",
            "ssh {node} 'sync;/sbin/reboot'",
            "ssh {node} systemctl kexec",
        ] {
            assert!(mentions_reboot(text), "{text}");
        }
        for text in [
            "apt install kexec-tools",
            "cat /run/reboot-required",
            "apt-get -y upgrade",
        ] {
            assert!(!mentions_reboot(text), "{text}");
        }
    }

    #[test]
    fn a_node_name_cannot_inject_commands_or_options() {
        let command = &commands(&["ssh {node} \"echo {node}\""]).0[0];
        assert_eq!(command.for_node("db-1").unwrap(), "ssh db-1 \"echo db-1\"");
        for name in ["", "-oProxyCommand", "a;b", "$(a)", "a b"] {
            command.for_node(name).unwrap_err();
        }
    }

    #[test]
    fn a_step_is_resumed_only_after_the_same_commands() {
        let digest = commands(&["one", "tow"]).digest(1);
        assert!(commands(&["one", "two"]).begin_with(1, digest));
        assert!(!commands(&["zero", "one", "two"]).begin_with(1, digest));
        assert!(!commands(&[]).begin_with(1, digest));
    }
}
