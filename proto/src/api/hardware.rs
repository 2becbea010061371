//! A VM's optional hardware, pending changes, and the requests for everyday operations.

use serde::{Deserialize, Serialize};

use super::Pc;
use crate::hardware::HardwareOptions;
use crate::process::DeviceStats;
use crate::settings::Values;

/// A VM's optional hardware. In a request, omitted fields are unchanged. A running VM gets a new `min_memory_bytes` at once,
/// and the rest at its next start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Hardware {
    /// Whether disks, NICs, vCPUs and memory can be added and removed while the VM runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hot_plug: Option<bool>,
    /// The most vCPUs without a restart. In a request, 0 means four times the number at the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_vcpus: Option<u32>,
    /// The most memory without a restart. In a request, 0 means four times the size at the start, but at most 32 GiB more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_memory_bytes: Option<u64>,
    /// Whether the VM has a virtio balloon, through which the guest returns free memory to its host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balloon: Option<bool>,
    /// The size to which a node that is short of memory may shrink the VM. In a request, 0 means that it may not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_memory_bytes: Option<u64>,
    /// Whether the VM has a watchdog, which the guest can start, and a device that reports kernel panics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watchdog: Option<bool>,
    /// The system UUID that the guest sees. Defaults to the VM's ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    /// In requests only. Responses have `pc` beside `hardware`, in which older clients accept no new field.
    #[serde(default, skip_serializing_if = "Pc::is_empty")]
    pub pc: Pc,
}

impl Hardware {
    /// Whether no field is present.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// `current` with the requested changes. `None` if the UUID is invalid.
    #[must_use]
    pub fn over(&self, current: HardwareOptions) -> Option<HardwareOptions> {
        Some(HardwareOptions {
            hot_plug: self.hot_plug.unwrap_or(current.hot_plug),
            max_vcpus: self.max_vcpus.unwrap_or(current.max_vcpus),
            max_memory_bytes: self.max_memory_bytes.unwrap_or(current.max_memory_bytes),
            balloon: self.balloon.unwrap_or(current.balloon),
            min_memory_bytes: self.min_memory_bytes.unwrap_or(current.min_memory_bytes),
            watchdog: self.watchdog.unwrap_or(current.watchdog),
            uuid: match &self.uuid {
                Some(text) => Some(text.to_ascii_lowercase().parse().ok()?),
                None => current.uuid,
            },
            headroom: None,
            generation_id: None,
            pc: self.pc.over(current.pc),
        })
    }
}

/// The request that gives a new VM the same options.
impl From<HardwareOptions> for Hardware {
    fn from(options: HardwareOptions) -> Self {
        Self {
            hot_plug: Some(options.hot_plug),
            max_vcpus: Some(options.max_vcpus).filter(|most| *most > 0),
            max_memory_bytes: Some(options.max_memory_bytes).filter(|most| *most > 0),
            balloon: Some(options.balloon),
            min_memory_bytes: Some(options.min_memory_bytes).filter(|least| *least > 0),
            watchdog: Some(options.watchdog),
            uuid: options.uuid.map(|uuid| uuid.to_string()),
            pc: options.pc.into(),
        }
    }
}

/// A change of a VM's hardware that is not in effect. It takes effect at the VM's next start at the latest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PendingChange {
    /// Why it is not in effect.
    pub status: PendingStatus,
    /// The same as a sentence.
    pub reason: String,
    /// What will change, one phrase each.
    pub changes: Vec<String>,
    /// The number of vCPUs afterwards.
    pub vcpus: u32,
    /// The memory size afterwards, in bytes.
    pub memory_bytes: u64,
    /// The IDs of the disks and NICs that will be removed.
    pub remove: Vec<String>,
    /// The number of queues afterwards, if that setting changes; 0 means one per vCPU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u16>,
    /// Whether the VM has a channel for the guest agent afterwards, if that changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest_agent: Option<bool>,
    /// The options that change, as in the request that sets them.
    #[serde(default, skip_serializing_if = "Hardware::is_empty")]
    pub hardware: Hardware,
    /// The same for the machine type and its devices.
    #[serde(default, skip_serializing_if = "Pc::is_empty")]
    pub pc: Pc,
    /// The NICs whose filters change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<PendingNic>,
    /// All settings that change, with their new values.
    #[serde(default, skip_serializing_if = "Values::is_empty")]
    pub settings: Values,
}

/// The filters of a NIC after a pending change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PendingNic {
    /// The ID of the NIC.
    pub id: String,
    /// Whether anti-spoofing is on.
    pub anti_spoofing: bool,
    /// Whether host isolation is on.
    pub host_isolation: bool,
}

/// Why a change of a VM's hardware is not in effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum PendingStatus {
    /// The VM's node is applying it. Migrations and jobs wait meanwhile.
    Applying,
    /// The guest has not done its part, and may still do it.
    AwaitsGuest,
    /// It needs a restart.
    NeedsRestart,
    /// The VM's node could not apply it. A device that could not be added is not added later.
    Failed,
}

/// `POST /v1/guests/{guest}/remove-device`: removes a disk, a CD-ROM or a NIC. A volume is kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RemoveDevice {
    /// The device name, such as `disk1` or `net1`.
    pub id: String,
}

/// `PUT /v1/guests/{guest}/name`: renames a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RenameGuest {
    /// The new name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewNameInProject"))]
    pub name: String,
}

/// `PUT /v1/guests/{guest}/delete-protection`: sets whether a VM can be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetDeleteProtection {
    /// Whether the VM cannot be deleted.
    pub enabled: bool,
}

/// A part of a VM's serial output. The log begins again when the VM starts or migrates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SerialLog {
    /// The output, which comes from the guest and may contain control characters.
    pub text: String,
    /// Identifies the log. Pass it with `offset` to read on.
    pub epoch: u64,
    /// The position after `text`.
    pub offset: u64,
    /// When the log ended, if the VM has stopped, crashed or migrated since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<super::Time>,
}

/// A guest's memory, as its balloon driver reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestMemory {
    /// The memory that the guest has, in bytes.
    pub total_bytes: u64,
    /// How much of that it could use without swapping.
    pub available_bytes: u64,
    /// How much it has given up because its node is short of memory.
    pub balloon_bytes: u64,
}

impl GuestMemory {
    /// The values of the balloon among a VM's `devices`. `None` until its driver has reported.
    #[must_use]
    pub fn of(devices: &[DeviceStats]) -> Option<Self> {
        let mut reports = devices.iter().map(|device| Self {
            total_bytes: device.counter(DeviceStats::GUEST_TOTAL),
            available_bytes: device.counter(DeviceStats::GUEST_AVAILABLE),
            balloon_bytes: device.counter(DeviceStats::BALLOON_ACTUAL),
        });
        reports.find(|memory| memory.total_bytes > 0)
    }
}
