//! How a VM is stopped, backed up and logged in to, and the spelling of that as labels.
//!
//! Requests, commands, selectors, backups and the state below feature level 4 use the labels.

use std::borrow::Cow;
use std::time::Duration;

use rkyv::{Archive, Deserialize, Serialize};

use super::Labels;

/// How a VM is stopped, backed up and logged in to.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct GuestPreferences {
    /// How long it may take to shut down before it is forced off; `None` for the default.
    pub stop_grace: Option<Duration>,
    /// Whether backup schedules skip it.
    pub no_backup: bool,
    /// The user to log in as.
    pub ssh_user: Option<String>,
}

impl GuestPreferences {
    /// The label with [`GuestPreferences::stop_grace`] in seconds.
    pub const GRACE_LABEL: &str = "stop-grace";
    /// The label that sets [`GuestPreferences::no_backup`], whatever its value.
    pub const NO_BACKUP_LABEL: &str = "no-backup";
    /// The label with [`GuestPreferences::ssh_user`].
    pub const SSH_USER_LABEL: &str = "ssh-user";
    /// The longest grace period.
    pub const MAX_GRACE: Duration = Duration::from_secs(86_400);

    /// Parses a grace period in seconds.
    #[must_use]
    pub fn parse_grace(seconds: &str) -> Option<Duration> {
        Some(Duration::from_secs(seconds.parse().ok()?)).filter(|grace| *grace <= Self::MAX_GRACE)
    }

    /// Moves the preferences out of the labels. An unusual spelling, such as `no-backup=yes`, also stays a label, so that
    /// [`GuestPreferences::with_labels`] returns what the user wrote.
    #[must_use]
    pub fn split(labels: Labels) -> (Labels, Self) {
        let this = Self {
            stop_grace: labels.value(Self::GRACE_LABEL).and_then(Self::parse_grace),
            no_backup: labels.value(Self::NO_BACKUP_LABEL).is_some(),
            ssh_user: labels.value(Self::SSH_USER_LABEL).map(Into::into),
        };
        if this == Self::default() {
            return (labels, this);
        }
        let usual = this.labels();
        let others = labels
            .iter()
            .filter(|(key, value)| usual.value(key) != Some(*value));
        (others.collect(), this)
    }

    /// `labels`, plus a label for each preference that they lack.
    #[must_use]
    pub fn with_labels<'a>(&self, labels: Cow<'a, Labels>) -> Cow<'a, Labels> {
        if *self == Self::default() {
            return labels;
        }
        Cow::Owned(self.labels().iter().chain(labels.iter()).collect())
    }

    fn labels(&self) -> Labels {
        let grace = self.stop_grace.map(|grace| grace.as_secs().to_string());
        [
            (Self::GRACE_LABEL, grace.as_deref()),
            (Self::NO_BACKUP_LABEL, self.no_backup.then_some("true")),
            (Self::SSH_USER_LABEL, self.ssh_user.as_deref()),
        ]
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)))
        .collect()
    }
}
