//! Follows a roll or an upgrade that the cluster carries out, across the outages that it causes.

use std::ops::ControlFlow;
use std::time::Duration;

use godwit_client::{Client, Subject};
use godwit_proto::api::{Roll, StartRoll};
use godwit_proto::cluster::{FeatureLevel, RollStep};
use godwit_proto::codes::CodedError;

use crate::cli::common::session::Session;

/// Whether the cluster can carry out rolls and upgrades.
pub(crate) fn is_supported(client: &Client) -> Result<bool, CodedError> {
    Ok(client.cluster_status().wait()?.feature_level >= Some(FeatureLevel::OPERATIONS.0))
}

/// The roll or upgrade that is running or has stopped.
pub(crate) fn unfinished(client: &Client) -> Result<Option<Roll>, CodedError> {
    Ok(client
        .list::<Roll>()
        .wait()?
        .items
        .into_iter()
        .find(|roll| roll.ended.is_none()))
}

/// Starts a roll or an upgrade, and returns its ID.
pub(crate) fn start(
    client: &Client,
    request: &StartRoll,
    warn: impl Fn(&[String]),
) -> Result<String, CodedError> {
    // An earlier attempt may have succeeded without a response.
    let is_same = |roll: &Roll| (roll.upgrade, roll.driver) == (request.upgrade, request.driver);
    let timeout = Duration::from_secs(request.timeout_seconds.into());
    client
        .follower()
        .tolerating(timeout)
        .retry(|| match unfinished(client)?.filter(is_same) {
            Some(roll) => Ok(roll.id),
            None => {
                let started = client.create(request).wait()?;
                warn(&started.warnings);
                Ok(started.id)
            }
        })
}

/// Shows the steps of a roll or an upgrade, and passes each reading to `act` until that breaks or the roll has ended.
/// `timeout` limits each outage.
pub(crate) fn follow(
    session: &Session,
    id: &str,
    timeout: Duration,
    mut act: impl FnMut(&Roll) -> Result<ControlFlow<()>, CodedError>,
) -> Result<(), CodedError> {
    let follower = session.client.follower().tolerating(timeout);
    let mut shown = None;
    let mut step = || {
        let roll: Roll = follower.read(&session.client.show(id))?;
        show_changes(session, &roll, shown.as_ref());
        act(shown.insert(roll))
    };
    let record = follower.follow(Subject::Record(id), |_| step())?;
    if record.is_running() {
        return Ok(());
    }
    step().and_then(|_| record.result())
}

fn show_changes(session: &Session, roll: &Roll, shown: Option<&Roll>) {
    let is_new = |node: &&_| shown.is_none_or(|shown| !shown.nodes.contains(node));
    for node in roll.nodes.iter().filter(is_new) {
        let name = &node.node.name;
        session.say(&match node.step {
            RollStep::Draining => format!("{name}: draining"),
            RollStep::Restoring => format!("{name}: migrating VMs back"),
            RollStep::Done if roll.upgrade => format!("restarted the daemon of node {name}"),
            RollStep::Done => format!("{name}: done"),
            _ => continue,
        });
    }
    // While a command runs, the cluster waits for this process.
    let mut steps = roll.nodes.iter().map(|node| node.step);
    if let Some(reason) = roll.waits_for.first()
        && shown.is_none_or(|shown| shown.waits_for.first() != Some(reason))
        && !steps.any(|step| step == RollStep::CommandGranted)
    {
        session.say(&format!("waiting: {reason}"));
    }
}
