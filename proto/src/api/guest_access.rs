//! Requests that get an administrator into a VM: through its guest agent, or with a rescue system.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::is_false;

/// `POST /v1/guests/{guest}/exec`: runs a command in the guest, as the agent's user and without a shell.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ExecInGuest {
    /// The executable and its arguments.
    pub command: Vec<String>,
    /// The standard input, in Base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input: Option<String>,
    /// How long to wait for the command, 1 to 86,400. The default is 60.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u32>,
}

impl ExecInGuest {
    /// The default of `timeout_seconds`.
    pub const DEFAULT_TIMEOUT_SECONDS: u32 = 60;
    /// The maximum of `timeout_seconds`.
    pub const MAX_TIMEOUT_SECONDS: u32 = 86_400;
    /// The most input that fits in a request.
    pub const MAX_INPUT_BYTES: usize = 32 << 10;
}

impl fmt::Debug for ExecInGuest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExecInGuest").finish_non_exhaustive()
    }
}

/// The result of a command in a guest. All of it is the guest's claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ExecResult {
    /// Its process ID in the guest.
    pub pid: u64,
    /// Whether it was still running at the timeout. It is not killed, and its output is not available.
    #[serde(default, skip_serializing_if = "is_false")]
    pub timed_out: bool,
    /// Its exit code, if it has exited normally.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i64>,
    /// The signal that has killed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signal: Option<i64>,
    /// The first 2 MiB of its standard output, in Base64.
    pub stdout: String,
    /// The first 2 MiB of its standard error, in Base64.
    pub stderr: String,
    /// Whether it wrote more than that.
    #[serde(default, skip_serializing_if = "is_false")]
    pub truncated: bool,
}

/// `PUT /v1/guests/{guest}/password`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetGuestPassword {
    /// An existing user of the guest.
    pub user: String,
    /// The new password: one line of up to 1,024 bytes.
    pub password: String,
}

impl fmt::Debug for SetGuestPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SetGuestPassword")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// `POST /v1/guests/{guest}/ssh-keys`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AddGuestSshKeys {
    /// An existing user of the guest.
    pub user: String,
    /// Public keys in OpenSSH's format. Each text may have several lines.
    pub keys: Vec<String>,
    /// Whether to remove the user's other keys.
    #[serde(default)]
    pub replace: bool,
}

/// The user of a guest whose credentials were changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestUser {
    /// The user's name.
    pub user: String,
}

/// A file that was written in a guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestFile {
    /// Its path, as the guest reports it.
    pub path: String,
    /// Its size.
    pub size_bytes: u64,
}

/// `POST /v1/guests/{guest}/rescue`: makes a stopped VM boot an ISO image at its next start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RescueGuest {
    /// The name or ID of a volume with the ISO image.
    pub volume: String,
    /// Whether to delete that volume when the rescue boot ends.
    #[serde(default)]
    pub delete_volume: bool,
    /// The firmware. The default is the VM's own, or else UEFI.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<RescueFirmware>,
}

keywords! {
    /// The firmware of a rescue boot.
    pub enum RescueFirmware {
        /// The node's UEFI firmware.
        Uefi = "uefi",
        /// The node's SeaBIOS.
        Bios = "bios",
    }
}
