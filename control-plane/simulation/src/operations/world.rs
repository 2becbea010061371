//! The rounds: the leader and the nodes act on the committed state, and then the log commits the proposals that are due.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use godwit_control_plane::controller::{Controller, JobWatch};
use godwit_control_plane::feature_level::requirement;
use godwit_control_plane::lease::ClockBound;
use godwit_control_plane::plan::roll;
use godwit_control_plane::state::State;
use godwit_control_plane::workload::Random;
use godwit_proto::cluster::{ClusterCommand, Command, Entry, EntryHeader, Heartbeat, ReplicaId};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, JobId, MigrationId, NodeId, Timestamp, VolumeId};

use super::checks::Checks;
use super::files::Files;
use super::jobs::Attempt;
use super::setup::{NODES, index};
use super::vms::Process;

#[derive(Clone, Default)]
pub(super) struct Host {
    /// When it lost power, and when it returns; `u64::MAX` for never.
    pub(super) outage: Option<(u64, u64)>,
    pub(super) boots: u8,
    pub(super) files: Files,
    /// Whether its daemon is older than the installed binary.
    pub(super) is_outdated: bool,
    pub(super) outdated_processes: BTreeSet<(GuestId, Epoch)>,
    /// The ledger: no epoch gets a second process.
    pub(super) begun: BTreeSet<(GuestId, Epoch)>,
    pub(super) processes: BTreeMap<(GuestId, Epoch), Process>,
    /// The migrations whose VM it will not hand over.
    pub(super) kept: BTreeSet<MigrationId>,
    pub(super) attempts: BTreeMap<JobId, Attempt>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proposer {
    User,
    Leader,
    Node,
    /// A rejection fails the attempt.
    Job(NodeId, JobId),
}

#[derive(Clone)]
pub(super) struct Proposal {
    due: u64,
    proposer: Proposer,
    pub(super) command: Command,
}

#[derive(Clone)]
pub(super) struct World {
    pub(super) state: Rc<State>,
    /// In seconds.
    pub(super) now: u64,
    /// How far the leader's time of day is ahead, in seconds.
    pub(super) clock_lead: u64,
    pub(super) random: Random,
    pub(super) hosts: [Host; NODES.len()],
    pub(super) leader: Option<(Controller, JobWatch, roll::Memory)>,
    pub(super) proposals: Vec<Proposal>,
    /// The version at which a writer has proposed each admission. Writes wait for the replica while that is current.
    pub(super) admissions: BTreeMap<(VolumeId, ReplicaId), u64>,
    /// The average number of rounds that a copy takes. Above 1, nodes also pause, and proposals are delayed and lost.
    pub(super) slowness: u64,
    /// Whether a node has done anything in this round.
    pub(super) is_busy: bool,
    pub(super) checks: Checks,
    pub(super) is_traced: bool,
}

impl World {
    pub(super) fn host(&mut self, node: NodeId) -> &mut Host {
        &mut self.hosts[index(node)]
    }

    pub(super) const fn is_up(&self, node: NodeId) -> bool {
        self.hosts[index(node)].outage.is_none()
    }

    pub(super) fn nodes_up(&self) -> impl Iterator<Item = NodeId> {
        NODES.into_iter().filter(|node| self.is_up(*node))
    }

    pub(super) const fn is_dead(&self, node: NodeId) -> bool {
        matches!(self.hosts[index(node)].outage, Some((_, u64::MAX)))
    }

    pub(super) fn note(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{:5} {}", self.now, text());
        }
    }

    /// Works on a copy for one round. Returns whether it is complete.
    pub(super) const fn copy_ends(&mut self) -> bool {
        self.is_busy = true;
        self.random.one_in(self.slowness)
    }

    pub(super) const fn is_unlucky(&mut self, one_in: u64) -> bool {
        self.slowness > 1 && self.random.one_in(one_in)
    }

    pub(super) fn round(&mut self) {
        self.now += 1;
        self.is_busy = false;
        for host in &mut self.hosts {
            host.outage.take_if(|(_, until)| *until <= self.now);
        }
        self.lead();
        let state = self.state.clone();
        self.drive_roll(&state);
        self.drain_prepared(&state);
        let awake = NODES.map(|node| self.is_up(node) && !self.is_unlucky(10));
        for volume in state.volumes() {
            self.run_writer(volume);
            self.supervise(volume, &awake);
        }
        for node in NODES.into_iter().filter(|node| awake[index(*node)]) {
            self.run_vms(&state, node);
            self.run_jobs(&state, node);
            for volume in state.growing_on(node) {
                self.grow(volume);
            }
        }
        // Otherwise the next commit would copy the state.
        drop(state);
        self.is_busy |= !self.proposals.is_empty();
        let now = self.now;
        for due in Vec::from_iter(self.proposals.extract_if(.., |one| one.due <= now)) {
            if let Err(error) = self.commit(due.proposer, due.command)
                && let Proposer::Job(node, job) = due.proposer
                && let Some(attempt) = self.host(node).attempts.get_mut(&job)
            {
                attempt.rejected(error);
            }
        }
        self.delete_copies();
    }

    /// Skips idle time. The leader keeps its quorum meanwhile, or it would postpone the expiry of leases (OWN-19).
    pub(super) fn skip(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += 1;
            if let Some((controller, ..)) = &mut self.leader {
                controller.confirmed(Duration::from_secs(self.now));
            }
        }
    }

    fn lead(&mut self) {
        let now = Duration::from_secs(self.now);
        let (mut controller, mut jobs, mut rolls) = self.leader.take().unwrap_or_else(|| {
            let up = Vec::from_iter(self.nodes_up());
            let node = self.random.one_of(&up);
            // Raft commits an earlier leader's entries before the new one's first, or never.
            let is_leaders = |one: &mut Proposal| one.proposer == Proposer::Leader;
            for old in Vec::from_iter(self.proposals.extract_if(.., is_leaders)) {
                if self.random.one_in(2) {
                    self.commit(old.proposer, old.command).ok();
                }
            }
            let lead = Command::Cluster(ClusterCommand::Lead { node });
            self.commit(Proposer::Leader, lead).unwrap();
            let controller = Controller::elected(now, ClockBound::DEFAULT, &self.state);
            (controller, JobWatch::default(), roll::Memory::default())
        });
        let state = self.state.clone();
        controller.confirmed(now);
        for lease in state.leases().filter(|lease| self.is_up(lease.node)) {
            let heartbeat = Heartbeat {
                node: lease.node,
                sequence: self.now,
                incarnation: lease.incarnation,
                seen: state.revision(),
                extended: None,
            };
            controller.heard(now, &heartbeat, &state);
        }
        let failures = jobs.failures(now, &state).into_iter().map(Command::Backup);
        for command in controller.tick(now, &state).into_iter().chain(failures) {
            self.propose(Proposer::Leader, command);
        }
        self.remove_test_vms(&state);
        self.lead_roll(&state, &mut rolls);
        self.leader = Some((controller, jobs, rolls));
    }

    /// Proposers repeat a command in each round until they see its effect.
    pub(super) fn propose(&mut self, proposer: Proposer, command: Command) {
        if !self.is_unlucky(20) && self.proposals.iter().all(|one| one.command != command) {
            let delay = if self.is_unlucky(6) {
                1 + self.random.below(3)
            } else {
                0
            };
            self.proposals.push(Proposal {
                due: self.now + delay,
                proposer,
                command,
            });
        }
    }

    pub(super) fn commit(
        &mut self,
        proposer: Proposer,
        command: Command,
    ) -> Result<(), CodedError> {
        if !self.state.has_level_4()
            && !matches!(command, Command::RaiseLevel(_))
            && let Some(needed) = requirement(&self.state, &command)
        {
            return Err(CodedError::new(ErrorCode::WrongState, needed.feature));
        }
        let header = EntryHeader {
            now: Timestamp::from_millis((self.now + self.clock_lead) * 1000),
            actor: "simulation".into(),
            request: None,
            identity: None,
        };
        let entry = Entry { header, command };
        let result = Rc::make_mut(&mut self.state)
            .try_apply(&entry)
            .map(drop)
            .map_err(|refusal| refusal.to_coded_error());
        self.note(|| match &result {
            Ok(()) => format!("{proposer:?}: {:?}", entry.command),
            Err(error) => format!("{proposer:?}: rejected ({error}): {:?}", entry.command),
        });
        result.inspect(|()| self.check_entry(proposer, &entry.command))
    }
}
