//! What the step `expect` can assert.

use super::parse::choice;

/// What has become of a VM since the latest fault began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// As `Continues`, and its process has never paused it.
    KeepsRunning,
    /// It runs, and has neither booted nor left its node.
    Continues,
    /// It makes no progress, and has neither booted nor left its node.
    Stalls,
    /// As `Stalls`, and its process has paused it.
    Pauses,
    /// It runs on another node after a migration, without a boot.
    Migrates,
    /// It runs on another node, without a migration or a boot.
    SwitchesOver,
    BootsElsewhere,
    BootsInPlace,
    /// The webhook has a critical problem that names it.
    Alerts,
}

impl Outcome {
    const NAMES: [(&str, Self); 9] = [
        ("keeps-running", Self::KeepsRunning),
        ("continues", Self::Continues),
        ("stalls", Self::Stalls),
        ("pauses", Self::Pauses),
        ("migrates", Self::Migrates),
        ("switches-over", Self::SwitchesOver),
        ("boots-elsewhere", Self::BootsElsewhere),
        ("boots-in-place", Self::BootsInPlace),
        ("alerts", Self::Alerts),
    ];

    /// Reads alternatives, such as `continues|migrates`.
    pub(super) fn parse_any(text: &str) -> Result<Vec<Self>, String> {
        let parse = |name| choice("outcome", name, &Self::NAMES);
        text.split('|').map(parse).collect()
    }

    pub(crate) fn name(self) -> &'static str {
        let found = Self::NAMES.iter().find(|(_, outcome)| *outcome == self);
        found.map_or("", |(name, _)| name)
    }
}
