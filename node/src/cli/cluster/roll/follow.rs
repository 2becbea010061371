//! Follows a roll or an upgrade that the cluster carries out, across the outages that it causes.

use std::time::{Duration, Instant};

use godwit_client::{Client, is_transient};
use godwit_proto::api::{Roll, StartRoll};
use godwit_proto::cluster::{FeatureLevel, RollStep};
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::common::session::{LOOK_EVERY, Session};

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
pub(crate) fn start(client: &Client, request: &StartRoll) -> Result<String, CodedError> {
    // An earlier attempt may have succeeded without a response.
    let is_same = |roll: &Roll| (roll.upgrade, roll.driver) == (request.upgrade, request.driver);
    retry(
        Duration::from_secs(request.timeout_seconds.into()),
        || match unfinished(client)?.filter(is_same) {
            Some(roll) => Ok(roll.id),
            None => Ok(client.create(request).wait()?.id),
        },
    )
}

/// Whether a reboot of the leader or of the responding node explains `error`. Timeouts count as busy.
pub(super) fn is_temporary(error: &CodedError) -> bool {
    is_transient(error) || error.code() == ErrorCode::Busy
}

/// Repeats `call` while the cluster has no leader or the daemon restarts.
pub(crate) fn retry<T>(
    timeout: Duration,
    mut call: impl FnMut() -> Result<T, CodedError>,
) -> Result<T, CodedError> {
    let deadline = Instant::now() + timeout;
    loop {
        match call() {
            Err(error) if is_temporary(&error) && Instant::now() < deadline => {
                std::thread::sleep(LOOK_EVERY);
            }
            result => return result,
        }
    }
}

pub(crate) struct Follower<'a> {
    session: &'a Session,
    id: &'a str,
    timeout: Duration,
    shown: Option<Roll>,
}

impl<'a> Follower<'a> {
    pub(crate) const fn new(session: &'a Session, id: &'a str, timeout: Duration) -> Self {
        Self {
            session,
            id,
            timeout,
            shown: None,
        }
    }

    /// Reads the roll, and shows the nodes' new steps.
    pub(crate) fn poll(&mut self) -> Result<Roll, CodedError> {
        let (session, shown) = (self.session, self.shown.as_ref());
        let roll: Roll = retry(self.timeout, || Ok(session.client.show(self.id).wait()?))?;
        for node in roll
            .nodes
            .iter()
            .filter(|node| shown.is_none_or(|shown| !shown.nodes.contains(node)))
        {
            let name = &node.node.name;
            session.output.say(&match node.step {
                RollStep::Draining => format!("{name}: draining"),
                RollStep::Restoring => format!("{name}: migrating VMs back"),
                RollStep::Done if roll.upgrade => format!("restarted the daemon of node {name}"),
                RollStep::Done => format!("{name}: done"),
                _ => continue,
            });
        }
        // While a command runs, the cluster waits for this process.
        if let Some(reason) = roll.waits_for.first()
            && shown.is_none_or(|shown| shown.waits_for.first() != Some(reason))
            && !roll
                .nodes
                .iter()
                .any(|node| node.step == RollStep::CommandGranted)
        {
            session.output.say(&format!("waiting: {reason}"));
        }
        self.shown = Some(roll.clone());
        Ok(roll)
    }
}
