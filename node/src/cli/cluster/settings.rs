//! `godwit cluster settings`.

use std::process::ExitCode;

use clap::{Args, ValueEnum};
use godwit_proto::api::{Configure, CpuBaseline, Settings};
use godwit_proto::cluster::LeaseProfile;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::settings::{CLUSTER, Effect, Kind, Setting, Values};

use crate::cli::common::session::{Reach, Session};
use crate::cli::common::setting_args::{Declared, SettingArgs};
use crate::cli::common::table::Facts;

/// Show cluster-wide settings, or change the ones given as options
#[derive(Args, Debug)]
pub(crate) struct SettingsArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(flatten)]
    settings: SettingArgs<Self>,
    /// Set --lease-duration and --lease-renewal from a profile
    #[arg(long, value_enum, value_name = "PROFILE", help_heading = "Failover", conflicts_with_all = ["lease-duration", "lease-renewal"])]
    leases: Option<LeasesArg>,
    /// Set the CPU baselines from the current CPUs of all nodes, for VMs started afterward. Use this to accept a node that
    /// is listed as below its baseline
    #[arg(long, visible_alias = "raise-cpu-baseline", help_heading = "Placement")]
    reset_cpu_baseline: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LeasesArg {
    /// VMs on a failed node restart elsewhere after 10 s
    Default,
    /// VMs on a failed node restart elsewhere after 3 s; only for networks and hosts that never stall for a second
    Fast,
}

impl Declared for SettingsArgs {
    fn settings() -> impl Iterator<Item = &'static Setting> {
        CLUSTER.iter()
    }
}

impl SettingsArgs {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.without_project().run(|session| {
            let changes = self.changes(session)?;
            if changes != Configure::default() {
                session.change(session.client.change_settings(&changes))?;
            }
            if self.reset_cpu_baseline {
                session.client.raise_baseline().raw().wait()?;
            }
            session.show(session.client.settings(), facts)
        })
    }

    fn changes(&self, session: &mut Session) -> Result<Configure, CodedError> {
        let mut values = self.settings.values.clone();
        if let Some(leases) = self.leases {
            let profile = match leases {
                LeasesArg::Default => LeaseProfile::DEFAULT,
                LeasesArg::Fast => LeaseProfile::FAST,
            };
            values.insert("lease.duration_ms", profile.duration_ms.into());
            values.insert("lease.renew_ms", profile.renew_ms.into());
        }
        // The API replaces an object as a whole.
        for Setting { name, .. } in CLUSTER {
            if let Some((object, _)) = name.split_once('.')
                && values.get(object).is_some()
                && values.get(name).is_none()
            {
                let now = Values::of(&session.fetch(session.client.settings())?);
                values.insert(name, now.get(name).cloned().unwrap_or_default());
            }
        }
        serde_json::from_value(values.0.into()).map_err(|error| {
            CodedError::from_error(ErrorCode::Usage, &error).with_fix("--help has the valid values")
        })
    }
}

fn facts(settings: &Settings) -> String {
    let (values, mut facts) = (Values::of(settings), Facts::default());
    for setting in CLUSTER {
        // Older daemons lack some.
        let Some(value) = values.get(setting.name) else {
            continue;
        };
        let mut text = setting.kind.show(value);
        if let Kind::Choice { choices } = setting.kind
            && let Some(choice) = choices.iter().find(|choice| value == choice.word)
        {
            text += &format!(" ({})", choice.help);
        } else if setting.effect == Effect::NextLease {
            text += " s (a node keeps its current lease until that expires)";
        }
        facts = facts.add(setting.option, text);
    }
    facts
        .add("cpu baseline", cpu_baselines(settings))
        .to_string()
}

fn cpu_baselines(settings: &Settings) -> String {
    let text =
        |baseline: &CpuBaseline| format!("{}: {}", baseline.vendor, baseline.features.join(" "));
    if settings.cpu_groups.len() < 2 {
        return settings.cpu_baseline.as_ref().map(text).unwrap_or_default();
    }
    let groups = settings.cpu_groups.iter();
    let lines =
        groups.map(|group| format!("on {}: {}", group.nodes.join(", "), text(&group.baseline)));
    lines.collect::<Vec<_>>().join("\n")
}
