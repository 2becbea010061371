//! A VM's settings in one place, whichever command stores each.

use serde_json::Value;

use super::{Setting, VM, Values, VmSetting};
use crate::cluster::{
    FailoverPolicy, Guest, GuestDetails, GuestTemplate, GuestTuning, Labels, NewGuest,
};
use crate::codes::{CodedError, ErrorCode};
use crate::guest::Kernel;

/// What the settings of a VM read and write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestConfig {
    /// Its hardware.
    pub template: GuestTemplate,
    /// The labels that users see.
    pub labels: Labels,
    /// What happens when its node is lost.
    pub failover: FailoverPolicy,
    /// Its limits. It wants a standby only if it has failover.
    pub tuning: GuestTuning,
    /// Whether it cannot be deleted.
    pub is_protected: bool,
    /// Its other settings.
    pub details: GuestDetails,
}

impl GuestConfig {
    /// The settings that a VM has at its next start.
    #[must_use]
    pub fn of(guest: &Guest) -> Self {
        let change = guest.controls.change.as_ref();
        Self::with(guest, change.map_or(&guest.template, |one| &one.wanted))
    }

    /// The settings of a VM if it had `template`.
    #[must_use]
    pub fn with(guest: &Guest, template: &GuestTemplate) -> Self {
        Self {
            template: template.clone(),
            labels: guest.labels().into_owned(),
            failover: guest.failover,
            tuning: GuestTuning {
                wants_standby: guest.wants_standby(),
                ..guest.tuning
            },
            is_protected: guest.controls.is_protected,
            details: guest.details.clone(),
        }
    }

    /// The settings of a VM that is about to be created.
    #[must_use]
    pub fn of_new(new: &NewGuest) -> Self {
        Self {
            template: new.template.clone(),
            labels: new.options.with_labels(&new.labels).into_owned(),
            failover: new.failover,
            tuning: new.tuning,
            is_protected: false,
            details: new.details.clone(),
        }
    }

    /// The values of all settings.
    #[must_use]
    pub fn values(mut self) -> Values {
        let mut values = Values::default();
        for VmSetting(setting, field) in VM {
            values.insert(setting.name, field(&mut self).value());
        }
        values
    }

    /// The [declared-only](Setting::is_declared_only) settings that are not at their defaults.
    #[must_use]
    pub fn added_values(mut self) -> Values {
        let mut values = Values::default();
        for VmSetting(setting, field) in VM.iter().filter(|one| one.0.is_declared_only()) {
            let value = field(&mut self).value();
            if value != setting.default_value() {
                values.insert(setting.name, value);
            }
        }
        values
    }

    /// The settings that differ in `other`, each with its value here and there.
    #[must_use]
    pub fn differences(mut self, mut other: Self) -> Vec<(&'static Setting, Value, Value)> {
        let pairs = VM.iter().map(|VmSetting(setting, field)| {
            (setting, field(&mut self).value(), field(&mut other).value())
        });
        pairs.filter(|(_, here, there)| here != there).collect()
    }

    /// Changes the settings in `values`, and those that depend on them. `null` means the default.
    ///
    /// # Errors
    /// A setting is unknown or invalid. The cluster checks the rest.
    pub fn apply(&mut self, values: &Values) -> Result<(), CodedError> {
        values.check()?;
        let invalid = |text: String| CodedError::new(ErrorCode::RequestInvalid, text);
        let firmware = self.template.firmware.clone();
        // Firmware takes the place of a kernel.
        if values.get("firmware").and_then(Value::as_str) > Some("") {
            let boot = &mut self.template.boot;
            (boot.kernel, boot.initrd, boot.cmdline) = (Kernel::BuiltIn, None, None);
        }
        for VmSetting(setting, field) in VM {
            let assigned = match values.get(setting.name) {
                None => continue,
                Some(Value::Null) => field(self).assign(&setting.default_value()),
                Some(value) => field(self).assign(value),
            };
            assigned.map_err(|expected| invalid(format!("{} must be {expected}", setting.name)))?;
        }
        self.template.boot.initrd.take_if(|path| path.is_empty());
        if firmware != self.template.firmware || values.get("node_selector").is_some() {
            let selected = GuestTemplate {
                firmware,
                ..self.template.clone()
            };
            self.template.adopt_selector(&selected);
        }
        if self.failover == FailoverPolicy::Never && values.get("standby") == Some(&true.into()) {
            let error = invalid("a standby requires failover".into());
            return Err(error.with_fix("also set failover to restart"));
        }
        Ok(())
    }
}
