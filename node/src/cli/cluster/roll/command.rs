//! The operator's commands.

use std::io::{self, BufRead};
use std::time::Duration;

use godwit_proto::cluster::HostCommand;
use godwit_proto::codes::{CodedError, ErrorCode};
use serde::Serialize;

use super::Reboots;
use crate::cli::common::error::usage;
use crate::cli::common::host_command::{Command, Outcome};
use crate::cli::common::session::Session;

/// The commands, in order.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Commands(pub(super) Vec<Command>);

impl Commands {
    pub(super) fn new(texts: &[String], reboots: Reboots) -> Result<Self, CodedError> {
        if texts.iter().any(|text| text.trim().is_empty()) {
            return Err(usage(
                "--run has an empty command",
                "omit --run to maintain each node manually",
            ));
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

/// Runs a command for the drained node `name`.
pub(super) fn run(command: &Command, name: &str, timeout: Duration) -> Result<Outcome, CodedError> {
    command.run(name, timeout).map_err(|cause| {
        let text = format!("node {name} stays drained: {}", cause.message);
        let error = CodedError::new(cause.code(), text);
        match cause.code() {
            ErrorCode::TimedOut => error.with_fix(
                "check that nothing it started is still running on the node, and raise --timeout if necessary",
            ),
            _ => error,
        }
    })
}

/// Waits for the operator of a roll without commands.
pub(super) fn wait_for_done(session: &Session) -> Result<(), CodedError> {
    // Not just Enter, which may have been pressed during the drain.
    session.say("type `done` when the maintenance is complete and the nodes are up");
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
    fn a_step_is_resumed_only_after_the_same_commands() {
        let digest = commands(&["one", "tow"]).digest(1);
        assert!(commands(&["one", "two"]).begin_with(1, digest));
        assert!(!commands(&["zero", "one", "two"]).begin_with(1, digest));
        assert!(!commands(&[]).begin_with(1, digest));
    }
}
