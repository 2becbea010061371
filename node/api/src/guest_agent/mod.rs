//! Commands, files and credentials in a guest, through `qemu-guest-agent` (`docs/spec/guest-access.md`).
//!
//! The node that has received the request sends one command at a time, each to the VM's current process. So a migration
//! falls between two commands, and there is no session to move.

mod exec;
pub(crate) mod files;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use godwit_proto::cluster::Guest;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;
use godwit_proto::process::AgentReply;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster::BoxFuture;
use crate::service::Api;

/// How long a command waits for a VM that is paused, or for an agent that is in use or does not respond.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 15 });
const FIRST_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// Delivers a command in JSON.
pub(crate) type Transport =
    dyn Fn(String) -> BoxFuture<'static, Result<AgentReply, CodedError>> + Send + Sync;

/// The agent of one VM.
#[derive(Clone)]
pub(crate) struct Agent {
    /// The VM's name.
    pub(crate) vm: String,
    pub(crate) transport: Arc<Transport>,
    /// The request for which commands are sent, and its VM. A long copy ends when its caller's role does.
    pub(crate) request: Option<(Api, GuestId)>,
}

impl Agent {
    /// For closing and deleting what a request has left, also after its caller has lost the role.
    fn for_cleanup(&self) -> Self {
        Self {
            request: None,
            ..self.clone()
        }
    }

    /// Sends a command at most once. `None` if it is unknown whether the agent has carried it out.
    async fn attempt(&self, command: &str, arguments: Value) -> Result<Option<Value>, CodedError> {
        let request = json!({"execute": command, "arguments": arguments}).to_string();
        let (started, mut pause, vm) = (Instant::now(), FIRST_PAUSE, &self.vm);
        let mut was_unresponsive = false;
        loop {
            if let Some((api, _)) = &self.request {
                api.access.check_current()?;
            }
            let (text, fix) = match (self.transport)(request.clone()).await? {
                AgentReply::Returned(value) => return Ok(Some(value)),
                AgentReply::Lost => return Ok(None),
                AgentReply::Rejected(reason) => return Err(self.rejected(&reason)),
                AgentReply::Absent => {
                    let text = format!("qemu-guest-agent is not running in VM {vm}");
                    let fix = "install and start it in the guest, or wait until the guest has booted; without it, use \
                               `godwit vm console` or `godwit vm rescue`";
                    return Err(CodedError::new(ErrorCode::WrongState, text).with_fix(fix));
                }
                // Requests that wait for an unresponsive agent find it in use by each other.
                AgentReply::NotSent if !was_unresponsive => (
                    format!(
                        "VM {vm} is starting or stalled, or another request is waiting for its guest agent"
                    ),
                    "check the VM with `godwit vm show` and the guest with `godwit vm console`, and try again",
                ),
                AgentReply::NotSent | AgentReply::Unresponsive => {
                    was_unresponsive = true;
                    (
                        format!("the guest agent of VM {vm} does not respond"),
                        "check the guest with `godwit vm console`, or boot a rescue system with `godwit vm rescue`",
                    )
                }
            };
            if started.elapsed() >= UNAVAILABLE_TIMEOUT {
                if let Some((api, guest)) = &self.request {
                    api.look(|state| state.guest(*guest).map_or(Ok(()), check_reachable))?;
                }
                return Err(CodedError::new(ErrorCode::WrongState, text).with_fix(fix));
            }
            sleep(pause).await;
            pause = MAX_PAUSE.min(pause * 2);
        }
    }

    /// Sends a command that must not be repeated.
    async fn once(&self, command: &str, arguments: Value) -> Result<Value, CodedError> {
        self.attempt(command, arguments)
            .await?
            .ok_or_else(|| self.lost())
    }

    /// Sends a command that has the same effect if it is repeated.
    pub(crate) async fn call(&self, command: &str, arguments: Value) -> Result<Value, CodedError> {
        match self.attempt(command, arguments.clone()).await? {
            Some(value) => Ok(value),
            None => self.once(command, arguments).await,
        }
    }

    fn rejected(&self, reason: &str) -> CodedError {
        let text = format!("the guest agent of VM {} reports: {reason}", self.vm);
        let error = CodedError::new(ErrorCode::RequestInvalid, text);
        if reason.contains("frozen") {
            error.with_fix("try again when the snapshot or backup has thawed the file systems")
        } else if reason.contains("has been disabled") {
            error.with_fix(
                "allow the command in the agent's configuration, such as /etc/sysconfig/qemu-ga",
            )
        } else {
            error
        }
    }

    fn lost(&self) -> CodedError {
        let text = format!(
            "the response of the guest agent of VM {} was lost or invalid",
            self.vm
        );
        CodedError::new(ErrorCode::WrongState, text)
            .with_fix("check whether the request took effect before you repeat it")
    }

    fn number(&self, value: &Value) -> Result<u64, CodedError> {
        value.as_u64().ok_or_else(|| self.lost())
    }

    /// An absent value is empty.
    fn bytes(&self, value: &Value) -> Result<Vec<u8>, CodedError> {
        let text = value.as_str().unwrap_or_default();
        data_encoding::BASE64
            .decode(text.as_bytes())
            .map_err(|_| self.lost())
    }
}

/// Fails if the VM's configuration or state keeps its agent from responding.
pub(crate) fn check_reachable(guest: &Guest) -> Result<(), CodedError> {
    let name = &guest.meta.name;
    let (found, fix) = if guest.ownership.hosts().next().is_none() {
        (
            "is not running",
            format!("start it with `godwit vm start {name}`"),
        )
    } else if !guest.template.guest_agent {
        (
            "has no channel for a guest agent",
            format!(
                "run `godwit vm set {name} --guest-agent on`, and then `godwit vm reboot {name}`"
            ),
        )
    } else if guest.controls.is_paused {
        (
            "is paused",
            format!("resume it with `godwit vm resume {name}`"),
        )
    } else {
        return Ok(());
    };
    Err(CodedError::new(ErrorCode::WrongState, format!("VM {name} {found}")).with_fix(fix))
}
