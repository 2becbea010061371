//! Changes several parts of a VM's configuration in one log entry (`docs/spec/settings.md`).

use rkyv::{Archive, Deserialize, Serialize};

use super::{
    FailoverPolicy, GuestCommand, GuestControl, GuestOptions, GuestTemplate, GuestTuning, Labels,
};
use crate::field::{self, Required};
use crate::id::{GuestId, Revision};

/// The settings of a VM that are not part of its hardware, policy or tuning. A change of them takes effect immediately.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct GuestDetails {
    /// A note for people.
    #[rkyv(with = Required<{ field::name("vm.description") }, 5>)]
    pub description: String,
    /// An address of the hosts' LAN, which follows the VM.
    #[rkyv(with = Required<{ field::name("vm.address") }, 5>)]
    pub address: Option<std::net::Ipv4Addr>,
    /// Its published ports, besides those that have a [label](GuestOptions).
    #[rkyv(with = Required<{ field::name("vm.mappings") }, 5>)]
    pub ports: Vec<super::PortMapping>,
}

/// A step of [`GuestCommand::Configure`]. Each has the effect of a command of its own.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum GuestEdit {
    /// [`GuestCommand::Update`].
    Template(Box<GuestTemplate>),
    /// [`GuestControl::Change`].
    Hardware {
        /// The whole new configuration.
        wanted: Box<GuestTemplate>,
        /// Whether the capacity that is reserved for failover (N+1) may be used.
        use_reserve: bool,
    },
    /// [`GuestCommand::SetPolicy`], with the labels that users see.
    Policy(Labels, FailoverPolicy),
    /// [`GuestCommand::Tune`].
    Tuning(Box<GuestTuning>),
    /// [`GuestControl::Protect`].
    Protection(bool),
    /// [`GuestControl::Describe`].
    Details(Box<GuestDetails>),
}

impl GuestEdit {
    /// The command that makes only this edit.
    #[must_use]
    pub fn command(self, guest: GuestId, expected: Option<Revision>) -> GuestCommand {
        let control = |control| GuestCommand::Control {
            guest,
            control: Box::new(control),
            expected,
        };
        match self {
            Self::Template(template) => GuestCommand::Update {
                guest,
                template: *template,
                expected,
            },
            Self::Hardware {
                wanted,
                use_reserve,
            } => control(GuestControl::Change {
                wanted,
                use_reserve,
            }),
            Self::Policy(labels, failover) => {
                let (labels, options) = GuestOptions::split(labels);
                GuestCommand::SetPolicy {
                    guest,
                    labels,
                    failover,
                    expected,
                    options,
                }
            }
            Self::Tuning(tuning) => GuestCommand::Tune {
                guest,
                tuning,
                expected,
            },
            Self::Protection(is_on) => control(GuestControl::Protect(is_on)),
            Self::Details(details) => control(GuestControl::Describe(details)),
        }
    }
}

impl super::Command {
    /// The commands that a [`GuestCommand::Configure`] consists of. `None` for other commands.
    #[must_use]
    pub fn steps(&self) -> Option<Vec<Self>> {
        let Self::Guest(GuestCommand::Configure { guest, edits, .. }) = self else {
            return None;
        };
        let step = |edit: &GuestEdit| Self::Guest(edit.clone().command(*guest, None));
        Some(edits.iter().map(step).collect())
    }
}
