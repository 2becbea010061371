//! The outcome of a command for the guest agent.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The response to [`Request::AgentCommand`](super::Request::AgentCommand).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentReply {
    /// The agent has carried out the command, and claims this result.
    Returned(Value),
    /// The agent has rejected it, with this printable text.
    Rejected(String),
    /// It was not sent, because the VM does not run in this process at the moment, or the agent is in use.
    NotSent,
    /// It was not sent, because no process in the guest has opened the channel.
    Absent,
    /// It was not sent, because the agent does not respond.
    Unresponsive,
    /// It was sent, and its response was lost, invalid or late.
    Lost,
}

impl AgentReply {
    /// Strings in a result are truncated to this length, which is that of 2 MiB and two bytes in Base64.
    pub const MAX_STRING_BYTES: usize = (2_usize << 20).div_ceil(3) * 4 + 4;
}
