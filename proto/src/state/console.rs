//! The state of the virtio console.

use rkyv::{Archive, Deserialize, Serialize};

use crate::record;
use crate::record::Kind;

/// The state of a virtio console besides its rings (virtio 1.2, section 5.3).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsoleState {
    /// The width that the driver sees, in characters; 0: unknown.
    pub columns: u16,
    /// The height that the driver sees, in characters; 0: unknown.
    pub rows: u16,
    /// Input from the backend that the driver has not received yet, oldest first; at most 64 KiB.
    pub input: Vec<u8>,
}
record!(ConsoleState, Kind::VirtioConsole, version = 1);

/// The virtio-serial port of the guest agent.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentPortState {
    /// The events of the control messages that the driver has yet to receive (virtio 1.2, 5.3.6.2).
    pub pending: Vec<u16>,
    /// Whether a program in the guest has the port open.
    pub is_open: bool,
    /// The requests that the driver has yet to receive.
    pub input: Vec<u8>,
}

record!(AgentPortState, Kind::VirtioAgentPort, version = 1);
