//! `godwit cluster upgrade`: makes daemons and running VMs use the installed binary.
//!
//! The cluster carries out the upgrade. This process starts and follows it.

mod by_client;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use godwit_control_plane::feature_level::list;
use godwit_control_plane::plan::rebalance::ROLL_LABEL;
use godwit_control_plane::plan::roll::{LEVEL_TIMEOUT, upgrade_result};
use godwit_proto::api::{Guest, GuestState, Named, Node, StartRoll};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde::Serialize;

use super::roll::follow;
use crate::cli::common::confirm::Confirm;
use crate::cli::common::session::{Reach, Session, print};

/// Make daemons and running VMs use the binary that is installed on their nodes
///
/// Install the new binary first. This restarts the daemons one at a time, waits for the feature level to rise, and moves
/// each VM to a new process on its node, which pauses it for a few milliseconds. Run it again to continue after a failure.
#[derive(Args, Debug)]
pub(crate) struct Upgrade {
    #[command(flatten)]
    reach: Reach,
    /// Show what runs an old version, without changing anything
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// Time limit for each node and each VM
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    timeout: u32,
    #[command(flatten)]
    confirm: Confirm,
}

/// What runs an old version.
#[derive(Debug, Default, Serialize)]
struct Outdated {
    nodes: Vec<Named>,
    guests: Vec<Named>,
    /// The nodes that are down, or whose daemons cannot restart themselves.
    unreachable: Vec<Named>,
    /// The names of the nodes that run their installed binary, by its version.
    #[serde(skip)]
    current: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    nodes: Vec<Named>,
    guests: Vec<Upgraded>,
}

#[derive(Debug, Serialize)]
struct Upgraded {
    guest: Named,
    downtime_ms: Option<f64>,
}

impl Upgrade {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.without_project().run(|session| {
            session.stale = false;
            let run = Run {
                session,
                timeout: Duration::from_secs(self.timeout.into()),
            };
            let outdated = run.outdated()?;
            session.warn(outdated.version_mismatch().as_slice());
            if self.plan {
                return session.done(&outdated, &outdated.describe());
            }
            run.check_no_roll()?;
            if !outdated.nodes.is_empty() || !outdated.guests.is_empty() {
                if session.output.is_for_people() {
                    print(&outdated.describe())?;
                }
                self.confirm
                    .ask("Upgrade them? Once the feature level has risen, you cannot downgrade.")?;
            }
            let report = run.upgrade(outdated, self.timeout)?;
            let line = format!(
                "the upgrade is complete; daemons restarted: {}, VMs upgraded: {}",
                report.nodes.len(),
                report.guests.len()
            );
            session.done(&report, &line)
        })
    }
}

impl Outdated {
    /// A daemon knows only its own host's binary, so it is not outdated before that is replaced.
    fn version_mismatch(&self) -> Option<String> {
        let groups = self.current.iter();
        let groups = groups.map(|(version, nodes)| format!("{version} on {}", nodes.join(", ")));
        let groups = Vec::from_iter(groups).join("; ");
        (self.current.len() > 1).then(|| {
            format!(
                "different versions are installed ({groups}); install the same one on every host"
            )
        })
    }

    fn describe(&self) -> String {
        let parts = [
            ("daemons to restart", &self.nodes),
            ("VMs to upgrade", &self.guests),
            ("nodes that cannot be upgraded", &self.unreachable),
        ];
        let lines = parts
            .into_iter()
            .filter(|(_, all)| !all.is_empty())
            .map(|(title, all)| format!("{title}: {}", list(&names(all))));
        let text = lines.collect::<Vec<_>>().join("\n");
        if text.is_empty() {
            "all daemons and VMs run the installed binary".into()
        } else {
            text
        }
    }
}

struct Run<'a> {
    session: &'a Session,
    timeout: Duration,
}

impl Run<'_> {
    fn outdated(&self) -> Result<Outdated, CodedError> {
        let client = &self.session.client;
        let mut outdated = Outdated::default();
        let leader = client.cluster_status().wait()?.leader;
        let mut nodes = client.list::<Node>().wait()?.items;
        // The leader goes last, so that it changes only once.
        nodes.sort_by_key(|node| {
            (
                leader.as_ref().is_some_and(|leader| leader.id == node.id),
                node.name.clone(),
            )
        });
        for Node { id, name, .. } in nodes {
            let usage = self.with_usage::<Node, _>(&id, |node| node.usage)?;
            match usage.and_then(|usage| Some((usage.outdated?, usage.version))) {
                Some((true, _)) => outdated.nodes.push(Named { id, name }),
                Some((false, Some(version))) => {
                    outdated.current.entry(version).or_default().push(name);
                }
                Some((false, None)) => {}
                None => outdated.unreachable.push(Named { id, name }),
            }
        }
        let is_reachable = |guest: &Guest| {
            guest
                .node
                .as_ref()
                .is_some_and(|node| !outdated.unreachable.contains(node))
        };
        let mut guests = client.list::<Guest>().wait()?.items;
        guests.retain(|guest| {
            is_reachable(guest) && matches!(guest.state, GuestState::Running | GuestState::Paused)
        });
        guests.sort_by(|a, b| a.name.cmp(&b.name));
        for Guest { id, name, .. } in guests {
            if self
                .with_usage::<Guest, _>(&id, |guest| guest.usage)?
                .is_none_or(|usage| usage.outdated)
            {
                outdated.guests.push(Named { id, name });
            }
        }
        Ok(outdated)
    }

    /// A busy node may miss one request for its usage.
    fn with_usage<T: godwit_proto::api::Resource, U>(
        &self,
        id: &str,
        usage: fn(T) -> Option<U>,
    ) -> Result<Option<U>, CodedError> {
        let read = || {
            self.session
                .poll(&self.session.client.show::<T>(id))
                .map(usage)
        };
        read()?.map_or_else(read, |usage| Ok(Some(usage)))
    }

    fn check_no_roll(&self) -> Result<(), CodedError> {
        let nodes = self.session.client.list::<Node>().wait()?.items;
        match nodes
            .iter()
            .any(|node| node.labels.contains_key(ROLL_LABEL))
        {
            true => Err(CodedError::new(ErrorCode::InUse, "a roll is in progress")
                .with_fix("wait for it, or run `godwit cluster roll --abort`")),
            false => Ok(()),
        }
    }

    fn upgrade(&self, outdated: Outdated, timeout_seconds: u32) -> Result<Report, CodedError> {
        let client = &self.session.client;
        let follower = client.follower().tolerating(self.timeout);
        if !follower.retry(|| follow::is_supported(client))? {
            return self.upgrade_by_client(outdated);
        }
        let unfinished = follower.retry(|| follow::unfinished(client))?;
        let id = match unfinished.filter(|roll| roll.upgrade) {
            Some(upgrade) => upgrade.id,
            None if outdated.nodes.is_empty() && outdated.guests.is_empty() => {
                self.await_level(outdated.unreachable.is_empty())?;
                return upgrade_result(&names(&outdated.unreachable), &[])
                    .map(|()| Report::default());
            }
            None => {
                let batches = outdated
                    .nodes
                    .iter()
                    .map(|node| vec![node.id.clone()])
                    .collect();
                let request = StartRoll {
                    upgrade: true,
                    batches,
                    timeout_seconds,
                    ..StartRoll::default()
                };
                match follow::start(client, &request, |_| ()) {
                    // An operator may upgrade VMs, but below feature level 5 only one at a time.
                    Err(error)
                        if error.code() == ErrorCode::Denied && outdated.nodes.is_empty() =>
                    {
                        return self.upgrade_by_client(outdated);
                    }
                    started => started?,
                }
            }
        };
        self.session.say(&format!(
            "the upgrade continues if this command is interrupted; `godwit operation cancel {id}` ends it"
        ));
        self.follow(&id)
    }

    fn follow(&self, id: &str) -> Result<Report, CodedError> {
        let (mut report, mut shown) = (Report::default(), 0);
        follow::follow(self.session, id, self.timeout, |upgrade| {
            for one in upgrade.guests.iter().skip(shown).cloned() {
                shown += 1;
                match one.skipped {
                    Some(reason) => self.skipped(&one.guest, &reason),
                    None => report
                        .guests
                        .push(self.upgraded(one.guest, one.downtime_ms)),
                }
            }
            report.nodes = upgrade.nodes.iter().map(|one| one.node.clone()).collect();
            let failure = upgrade.failure.clone();
            failure.map_or(Ok(ControlFlow::Continue(())), |failure| Err(failure.into()))
        })?;
        self.await_level(false)?;
        Ok(report)
    }

    fn upgraded(&self, guest: Named, downtime_ms: Option<f64>) -> Upgraded {
        let pause =
            downtime_ms.map_or_else(String::new, |ms| format!(" with {ms:.1} ms of downtime"));
        self.session
            .say(&format!("upgraded VM {}{pause}", guest.name));
        Upgraded { guest, downtime_ms }
    }

    fn skipped(&self, guest: &Named, reason: &str) {
        self.session
            .warn(&[format!("VM {} was not upgraded: {reason}", guest.name)]);
    }

    fn await_level(&self, can_rise: bool) -> Result<(), CodedError> {
        let session = self.session;
        let has_risen = session.follower().until(|elapsed| {
            let status = session.poll(&session.client.cluster_status())?;
            let has_risen = status.feature_level >= status.supported_feature_level;
            let is_final = has_risen || !can_rise || elapsed >= LEVEL_TIMEOUT;
            Ok::<_, CodedError>(is_final.then_some(has_risen))
        })?;
        if !has_risen {
            let text = "the feature level has not risen; `godwit doctor` shows what holds it back";
            session.warn(&[text.into()]);
        }
        Ok(())
    }
}

fn names(all: &[Named]) -> Vec<&str> {
    all.iter().map(|one| one.name.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_with_different_installed_versions_are_named() {
        let mut outdated = Outdated::default();
        outdated
            .current
            .insert("0.2.0".into(), vec!["a".into(), "b".into()]);
        assert_eq!(outdated.version_mismatch(), None);
        outdated.current.insert("0.3.0".into(), vec!["c".into()]);
        let warning = outdated.version_mismatch().unwrap();
        assert!(warning.contains("0.2.0 on a, b; 0.3.0 on c"), "{warning}");
    }
}
