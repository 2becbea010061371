//! Simulates a whole cluster on a virtual clock, from a seed. The leaders' controllers, the nodes'
//! agents, the guest processes' runners, the state and the leases are production code. The rest is
//! modelled: a replicated log, messages that are lost, delayed or reordered, disks that lose
//! unsynced data, clocks that drift as far as allowed, and processes that crash or are stopped.
//!
//! | module | holds |
//! |---|---|
//! | `world` | true time and the queue of events |
//! | `log` | elections and commits: quorums, terms, entries with an unknown outcome |
//! | `daemon` | a node's daemon: passes messages to the controller and the agent, and acts for them |
//! | `disk` | leases on disks that several nodes share |
//! | `process`, `handover` | guest processes: they run as long as their runner permits, and migrate |
//! | `jobs` | snapshots, rollbacks and backups |
//! | `hot_plug`, `hardware` | pauses, reboots and hardware changes: the daemon's side, and that of the process and its guest |
//! | `projects` | a project with a quota, and the requests of its member |
//! | `standby` | VMs with a standby and a replicated disk, and what their clients see |
//! | `faults` | faults, and the requests of users in the meantime |
//! | `partial_faults` | switch outages, HA pauses, and nodes that report faults |
//! | `upgrade` | a rolling upgrade, and the feature level |
//! | `commands` | the commands that both simulations propose |
//! | `checks` | the properties that must hold, one file each |
//! | `tests` | many seeds; each rule broken on purpose, and detected |
//! | `lost_peer_tests` | a node that dies during a handover and stays down |
//! | `operations` | a second, coarser simulation: every kind of operation on replicated VMs |
//!
//! The log models the guarantees of Raft, not openraft itself: that runs simulated in
//! `godwit-raft`.
//!
//! A run has two parts: a minute of faults, and then time without any, after which the cluster must
//! be in the state that users asked for. The same seed gives the same run. A failure prints the
//! seed and a trace.

#![cfg(test)]

mod boot_tests;
mod checks;
mod commands;
mod daemon;
mod disk;
mod faults;
mod handover;
mod hardware;
mod host;
mod hot_plug;
mod jobs;
mod log;
mod lost_peer_tests;
mod operations;
mod partial_faults;
mod process;
mod projects;
mod standby;
mod tests;
mod upgrade;
mod world;

use std::time::Duration;

use godwit_control_plane::lease::ClockBound;
use godwit_proto::cluster::LeaseProfile;

/// The lease profile under test.
const LEASE: LeaseProfile = LeaseProfile::FAST;
/// How long faults occur.
const FAULTS: Duration = Duration::from_secs(60);
/// How long the cluster then has to recover. Operations that failed repeatedly wait before they are
/// retried.
const HEALING: Duration = Duration::from_secs(180);

/// Which rule to break on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Broken {
    Nothing,
    /// A new leader does not wait for the leases that earlier leaders granted.
    NoWaiting,
    /// A renewal counts from its arrival, not from the request.
    FromArrival,
    /// A command that a deposed leader decided on is committed by its successor as its own.
    ForwardedLapse,
    /// The components assume that clocks never drift.
    Drift,
    /// A restarted daemon has lost its ledger.
    NoLedger,
    /// A process that was stopped does not check the clock before it continues.
    LateClock,
    /// A target runs the guest as soon as it has the complete state.
    NoRelinquish,
    /// A copy that was given up continues even if another node has run the guest since.
    StaleCopy,
    /// A leader believes that it leads without asking a quorum.
    NoQuorum,
    /// A new owner does not wait for the guest's lease on the disk.
    NoDisk,
    /// A restarted daemon does not wait for the processes that it adopts to respond.
    NoAdoptionWait,
    /// The leader writes commands above the cluster's feature level.
    NoLevelGate,
    /// A backup becomes visible without a check that its VM is still in the same process.
    NoSourceCheck,
    /// A process accepts more requests of a generation for which its hardware was reported.
    NoSeal,
    /// A daemon adds the vCPUs that a user wants, instead of those in the template.
    UnadmittedGrowth,
    /// The target of a migration lacks the devices whose removal is pending.
    EarlyRemoval,
    /// A daemon does not repeat its report of a hardware change.
    SingleReport,
    /// A primary does not hold its output.
    UnheldOutput,
    /// A primary releases its output when it gives up, before the log has removed the standby.
    UncommittedDrop,
    /// A standby acknowledges checkpoints after it has asked to take over.
    LateAcknowledgment,
    /// A standby resumes without rewinding its replica.
    NoRewind,
    /// A replica accepts the writes of the old primary.
    NoWriterFence,
    /// Both ends of a broken checkpoint stream propose without asking an arbiter.
    NoArbiter,
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent options")]
struct Setup {
    seed: u64,
    nodes: usize,
    voters: usize,
    broken: Broken,
    /// Whether users also ask for snapshots, rollbacks and backups.
    has_jobs: bool,
    /// Whether the nodes that do not vote are workers. They are honest: the leader does not screen their proposals here.
    has_workers: bool,
    /// Whether there are only two VMs, each with a standby and a replicated disk.
    has_standbys: bool,
    /// Whether to record a trace.
    trace: bool,
}

impl Setup {
    const fn is_worker(&self, host: usize) -> bool {
        self.has_workers && host >= self.voters
    }

    /// The largest clock drift, in millionths.
    const fn drift_ppm(&self) -> u32 {
        match self.broken {
            Broken::Drift => 200_000,
            _ => 20_000,
        }
    }

    /// The bound that the components assume for clocks.
    const fn bound(&self) -> ClockBound {
        ClockBound {
            drift_ppm: match self.broken {
                Broken::Drift => 0,
                _ => self.drift_ppm(),
            },
            margin: MARGIN,
        }
    }
}

/// The longest time from a deadline until the vCPUs have stopped.
const MARGIN: Duration = Duration::from_millis(100);
