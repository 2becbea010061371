//! The `godwit volume` commands about replicas.

use std::ops::ControlFlow;
use std::time::Duration;

use clap::Subcommand;
use godwit_client::{Document, Subject};
use godwit_proto::api::{
    Node, OperationRecord, OperationStatus, Pool, PoolKind, RecoverVolume, Replication, Volume,
};
use godwit_proto::cluster::{self, FeatureLevel};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::size::bytes;

use super::replica_text::{damage, damage_fix, describe, facts, summary};
use crate::cli::common::confirm::Confirm;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::{LOOK_EVERY, Session};
use crate::cli::common::waiting::{Wait, outcome};

/// How long an operation may be blocked in total before a command gives up waiting. The cluster retries after errors.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub(crate) enum ReplicaCommand {
    /// Show a volume and its replicas
    Show {
        /// Volume name or ID
        volume: String,
    },
    /// Change the number of replicas of a local volume, even while it is in use
    Set {
        /// Volume name or ID
        volume: String,
        /// Number of replicas, 1 to 3, each on a different node
        #[arg(long, value_name = "N")]
        replicas: u8,
    },
    /// Move a volume and its replicas to another local pool, even while it is in use
    ///
    /// To cancel a move, move the volume to its previous pool.
    Move {
        /// Volume name or ID
        volume: String,
        /// Target pool (name or ID)
        #[arg(long, value_name = "POOL")]
        pool: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Check a volume for damage, and repair it from an intact replica
    Scrub {
        /// Volume name or ID
        volume: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Stop reporting a volume as damaged, after you have restored or verified its data
    ///
    /// This changes no data. The next scrub reports a damaged region again unless it has been written since.
    ClearDamage {
        /// Volume name or ID
        volume: String,
    },
    /// Delete one replica of a volume; the cluster replaces it with a new copy
    DiscardReplica {
        /// Volume name or ID
        volume: String,
        /// Node of the replica (name or ID)
        #[arg(long, value_name = "NODE")]
        node: String,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Use a stale replica after all in-sync replicas were lost
    ///
    /// Without --force, this reports the age of the replica's data and changes nothing.
    Recover {
        /// Volume name or ID
        volume: String,
        /// Node of the replica (name or ID)
        #[arg(long, value_name = "NODE")]
        node: String,
        /// Accept the permanent loss of all newer writes
        #[arg(long)]
        force: bool,
    },
}

impl ReplicaCommand {
    pub(crate) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let client = &session.client;
        let find = |volume: &str, purpose| session.find::<Volume>(volume, purpose);
        match self {
            Self::Show { volume } => {
                let volume = find(volume, Purpose::Use)?;
                // An older daemon lacks the route.
                let usage = || client.volume_usage(&volume).wait().ok();
                session.show(client.show(&volume), |found: &Volume| {
                    facts(
                        found,
                        found.replication.as_ref().and_then(|_| usage()).as_ref(),
                    )
                })
            }
            Self::Set { volume, replicas } => {
                let volume = find(volume, Purpose::End)?;
                let line = format!(
                    "set the replicas of volume {volume} to {replicas}; `godwit volume show {volume}` shows the progress"
                );
                session.submit(client.set_volume_replicas(&volume, *replicas), &line)
            }
            Self::Move { volume, pool, wait } => {
                let volume = session.get(&find(volume, Purpose::Use)?)?;
                let pool = session.lookup::<Pool>(pool, Purpose::Use)?;
                move_to(session, &volume, &pool, *wait)
            }
            Self::Scrub { volume, wait } => scrub(session, &find(volume, Purpose::Use)?, *wait),
            Self::ClearDamage { volume } => {
                let volume = find(volume, Purpose::End)?;
                let call = client.clear_volume_damage(&volume);
                session.submit(
                    call,
                    &format!("volume {volume} is no longer marked as damaged"),
                )
            }
            Self::DiscardReplica {
                volume,
                node,
                confirm,
            } => {
                let volume = find(volume, Purpose::End)?;
                let node = session.find::<Node>(node, Purpose::End)?;
                let replica = format!("the replica of volume {volume} on node {node}");
                confirm.ask(&format!("Delete {replica}?"))?;
                let call = client.discard_replica(&volume, &node);
                session.submit(call, &format!("discarded {replica}"))
            }
            Self::Recover {
                volume,
                node,
                force,
            } => {
                let volume = find(volume, Purpose::End)?;
                let node = session.find::<Node>(node, Purpose::End)?;
                let line = format!(
                    "recovered volume {volume} from its replica on node {node}; newer writes are lost, so check its file systems"
                );
                let request = RecoverVolume {
                    node,
                    force: *force,
                };
                session.submit(client.recover_volume(&volume, &request), &line)
            }
        }
    }
}

/// Rejects an impossible number of replicas before a command copies data, which can take long.
pub(crate) fn check_count(session: &Session, pool: &Pool, wanted: u8) -> Result<(), CodedError> {
    let (name, nodes, most) = (
        &pool.name,
        pool.nodes.len(),
        cluster::Replication::MAX_WANTED,
    );
    let (text, fix) = if pool.kind != PoolKind::Local {
        (
            format!("replicas are only possible in a local pool, and pool {name} is not local"),
            "omit --replicas",
        )
    } else if !(1..=most).contains(&wanted) {
        (format!("replicas must be 1 to {most}"), "change --replicas")
    } else if usize::from(wanted) > nodes.max(1) {
        (
            format!(
                "replicas need one node each: {wanted} are required, and pool {name} is available on {nodes}"
            ),
            "add a node, or use fewer replicas; failover needs two",
        )
    } else if wanted > 1 && session.feature_level()? < FeatureLevel::COMMITTED {
        let text = format!(
            "replicas, and failover with local disks, require feature level {}",
            FeatureLevel::COMMITTED
        );
        return Err(CodedError::new(ErrorCode::FeatureLevel, text).with_fix("upgrade all nodes"));
    } else {
        return Ok(());
    };
    Err(CodedError::new(ErrorCode::RequestInvalid, text).with_fix(fix))
}

fn move_to(session: &Session, volume: &Volume, pool: &Pool, wait: Wait) -> Result<(), CodedError> {
    let (name, target) = (&volume.name, &pool.name);
    let is_moving =
        |found: &Replication| found.moving_to.as_ref().is_some_and(|to| to.id == pool.id);
    // Repeating the command follows the move.
    if !volume.replication.as_ref().is_some_and(is_moving) {
        session.change(session.client.move_volume(&volume.id, &pool.id))?;
    }
    let how = format!(
        "`godwit volume show {name}` shows the progress, and `godwit volume move {name} --pool {}` cancels the move",
        volume.pool.name
    );
    let subject = Subject::VolumeMove(volume, &pool.id);
    let (record, moved) = follow(session, subject, volume, wait, &how, |found| {
        let mut failed = found.replicas.iter().filter(|one| one.message.is_some());
        let failed = failed.find(|one| one.primary || one.pool.id == pool.id);
        failed.map(describe)
    })?;
    if wait.is_detached() {
        return session.done(&moved, &format!("moving volume {name} to pool {target}"));
    }
    if record.state == OperationStatus::Canceled {
        let text = format!("another request canceled the move of volume {name} to pool {target}");
        return Err(CodedError::new(ErrorCode::Cancelled, text));
    }
    session.done(&moved, &format!("moved volume {name} to pool {target}"))
}

fn scrub(session: &Session, name: &str, wait: Wait) -> Result<(), CodedError> {
    let before = &session.get::<Volume>(name)?;
    session.change(session.client.scrub_volume(name))?;
    let (project, local) = cluster::project_name::split(&before.name);
    let operation = cluster::project_name::join(project, &format!("scrub-{local}"));
    let how = format!(
        "`godwit volume show {name}` shows the result, and `godwit operation cancel {operation}` cancels it"
    );
    let subject = Subject::Scrub(before);
    let (record, volume) = follow(session, subject, before, wait, &how, |found| {
        match found.in_sync_nodes() {
            0 => Some("no replica is available".into()),
            1 if found.replicas.len() > 1 => Some("a scrub needs two replicas in sync".into()),
            _ => None,
        }
    })?;
    let finished = volume.replication.as_ref().filter(|found| !found.scrubbing);
    if record.state == OperationStatus::Canceled {
        let text = format!("the scrub of volume {name} was canceled");
        return Err(CodedError::new(ErrorCode::Cancelled, text).with_fix(
            "run the command again, which starts a new scrub or says what prevents one",
        ));
    }
    if let Some(count @ 1..) = finished.map(|found| found.scrub_conflict_bytes) {
        let text = format!(
            "the replicas of volume {name} differ in {}, and no majority shows which is right; each keeps its version",
            bytes(count)
        );
        return Err(CodedError::new(ErrorCode::Disk, text).with_fix(
            "find the damaged replica, and remove it with `godwit volume discard-replica`; if it is the primary, migrate the VM to the other replica's node first",
        ));
    }
    if let Some((found, place)) = finished.zip(finished.and_then(damage)) {
        let text = match found.scrub_damage_found == found.scrubbed {
            true => format!("volume {name} is damaged {place}, and no replica has an intact copy"),
            false => format!(
                "volume {name} may still be damaged {place}; this scrub found no new damage, but cannot check data that was written or copied since"
            ),
        };
        return Err(CodedError::new(ErrorCode::Disk, text).with_fix(damage_fix(&volume)));
    }
    // The volume no longer shows the findings if someone has begun another scrub, or cleared the damage.
    if !record.is_running() {
        record.result()?;
    }
    if let Some(found) = finished.filter(|found| found.scrub_digests_unsaved) {
        let line = format!(
            "scrubbed volume {name} and repaired {}, but could not store digests for the next scrub; check the pool's free space, and scrub again",
            bytes(found.scrub_repaired_bytes)
        );
        return session.done(&volume, &line);
    }
    let line = match finished.map(|found| found.scrub_repaired_bytes) {
        None => format!("scrubbing volume {name}"),
        Some(0) if let Some(found) = finished.filter(|found| found.replicas.len() == 1) => format!(
            "scrubbed volume {name}: verified {} against stored digests, and recorded new ones for the next scrub",
            bytes(found.scrub_verified_bytes)
        ),
        Some(0) => format!(
            "scrubbed volume {name}: its in-sync replicas are identical; verified {} against stored digests",
            bytes(finished.map_or(0, |found| found.scrub_verified_bytes))
        ),
        Some(count) => format!(
            "scrubbed volume {name}: repaired {}; check the disks of its nodes",
            bytes(count)
        ),
    };
    session.done(&volume, &line)
}

/// Shows an operation on a volume until it has ended, unless the user has detached. Returns its record and the volume.
/// `blocker` finds what keeps it from making progress.
fn follow(
    session: &Session,
    subject: Subject<'_>,
    volume: &Volume,
    wait: Wait,
    hint: &str,
    blocker: impl Fn(&Replication) -> Option<String>,
) -> Result<(Document<OperationRecord>, Document<Volume>), CodedError> {
    let (name, mut blocked) = (&volume.name, Duration::ZERO);
    let show = session.client.show::<Volume>(&volume.id).document();
    let limit = match wait.is_detached() {
        true => Duration::ZERO,
        false => wait.limit(Duration::MAX),
    };
    let record = session.follow_with(subject, limit, hint, |_| {
        if let Some(found) = &session.poll(&show)?.replication {
            match blocker(found) {
                Some(reason) if blocked >= BLOCKED_TIMEOUT => {
                    let text = format!("volume {name} is not making progress: {reason}");
                    let fix = format!("the operation continues when that is resolved; {hint}");
                    return Err(CodedError::new(ErrorCode::Disk, text).with_fix(fix));
                }
                Some(_) => blocked += LOOK_EVERY,
                None => {}
            }
            let line = format!("volume {name}: {}", summary(found));
            session.output.progress(&line);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    let volume = session.poll(&show)?;
    if volume.replication.is_none() {
        let text = format!("volume {name} is being deleted");
        return Err(CodedError::new(ErrorCode::WrongState, text));
    }
    if record.is_running() && !wait.is_detached() {
        outcome(&record, hint)?;
    }
    Ok((record, volume))
}
