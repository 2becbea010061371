//! The declarations of the settings of VMs and of the cluster (`docs/spec/settings.md`).
//!
//! The API, the CLI, `godwit apply`, the OpenTofu provider, the dashboard and the reference all read these tables.

mod cluster;
mod config;
mod field;
mod kind;
mod shown;
mod values;
mod vm;

use serde::Serialize;

pub use self::cluster::CLUSTER;
pub use self::config::GuestConfig;
pub use self::kind::{Choice, Kind, Unit};
pub use self::shown::Shown;
pub use self::values::Values;
pub use self::vm::{VM, VmSetting};

/// The declaration of a setting.
#[derive(Clone, Copy, Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Setting {
    /// Its field in documents. A dot separates an object from a field in it.
    pub name: &'static str,
    /// Its option on the command line, without the dashes.
    pub option: &'static str,
    /// Its label in forms.
    pub title: &'static str,
    /// The heading under which forms and help texts list it.
    pub group: &'static str,
    /// What it does, without a final period.
    pub help: &'static str,
    /// Its type and its valid values.
    pub kind: Kind,
    /// Its default, as it is typed on the command line. Empty if it has no value by default.
    pub default: &'static str,
    /// Who may change it.
    pub role: Role,
    /// When a change takes effect.
    pub effect: Effect,
    /// The feature level that a change requires.
    pub level: u16,
}

/// Who may change a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "SettingRole")
)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// An operator of the VM's project. Values that affect other projects still need an operator of the cluster.
    Member,
    /// An operator of the cluster.
    Operator,
    /// An administrator of the cluster.
    Admin,
}

/// When the change of a setting takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "SettingEffect")
)]
#[serde(rename_all = "kebab-case")]
pub enum Effect {
    /// Immediately.
    Now,
    /// Immediately if the VM's hardware allows it, and otherwise at its next start.
    HotPlug,
    /// At a VM's next start.
    NextStart,
    /// It can be changed only while the VM is stopped.
    Stopped,
    /// When a node gets a new lease, after its current one has expired.
    NextLease,
}

impl Setting {
    /// What a declaration has unless it says otherwise.
    const BASE: Self = Self {
        name: "",
        option: "",
        title: "",
        group: "",
        help: "",
        kind: Kind::Switch,
        default: "",
        role: Role::Member,
        effect: Effect::Now,
        level: 3,
    };

    /// The declarations of [`VM`].
    pub fn of_vms() -> impl Iterator<Item = &'static Self> + Clone {
        VM.iter().map(|VmSetting(setting, _)| setting)
    }

    /// Whether documents have it only through its declaration. Older settings also have fields in the released types.
    #[must_use]
    pub fn is_declared_only(&self) -> bool {
        // Released versions could set these, but not change them.
        self.level >= 5 && !matches!(self.name, "firmware" | "node_selector")
    }

    /// Its default as a value in a document.
    #[must_use]
    pub fn default_value(&self) -> serde_json::Value {
        let parsed = (!self.default.is_empty()).then(|| self.kind.parse(self.default).ok());
        parsed.flatten().unwrap_or_default()
    }

    /// Its help with its valid values.
    #[must_use]
    pub fn description(&self) -> String {
        match self.kind {
            Kind::Number { .. } => format!("{}: {}", self.help, self.kind.expected()),
            _ => self.help.into(),
        }
    }
}

impl Effect {
    /// Completes "a change takes effect".
    #[must_use]
    pub const fn phrase(self) -> &'static str {
        match self {
            Self::Now => "immediately",
            Self::HotPlug => "immediately or at the next start",
            Self::NextStart => "at the next start",
            Self::Stopped => "only while the VM is stopped",
            Self::NextLease => "when a node's current lease has expired",
        }
    }
}
