//! The tasks of the agent, which brings this node to its desired state.
//!
//! Two tasks share the [`Agent`](agent::Agent): one sends heartbeats to the leader and receives the desired
//! state, the other acts on it. Guest processes get new proofs as soon as the lease is renewed.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use godwit_control_plane::agent::{Action, Agent, MigrationPeers};
use godwit_control_plane::grace;
use godwit_control_plane::lease::ClockBound;
use godwit_control_plane::state::State;
use godwit_control_plane::volumes::is_independent_of_files;
use godwit_proto::cluster::{
    Command, GuestCommand, GuestControl, GuestFact, GuestNote, LeaseAnswer, MigrationCommand, Role,
    Standby, StandbyChange, Window, released_text,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, MigrationId, NodeId, Revision};
use godwit_proto::process::StandbyRequest;
use tokio::sync::Notify;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use crate::consensus::cluster_log::ClusterLog;
use crate::consensus::outage::Outage;
use crate::host::clock::boot_time;
use crate::membership::joining::Joining;
use crate::storage::space_guard::SpaceGuard;
use crate::storage::volumes::Volumes;
use crate::threads::locked;
use crate::vms::lease_renewals::LeaseRenewals;
use crate::vms::ledger::{LedgerFile, LedgerWriter};
use crate::vms::migration_tokens::MigrationTokens;
use crate::vms::migrations;
use crate::vms::processes::Guests;
use crate::vms::standby_arbiter::StandbyArbiter;

/// The pause between heartbeats while no leader answers.
const UNHEARD: Duration = Duration::from_millis(200);

/// The pause before the next heartbeat when this node has received a new desired state, or has no lease. Without
/// a lease the pause grows each time.
const SOON: Duration = Duration::from_millis(5);

/// The pause between heartbeats while a guest waits for the switch of its migration.
const WORD: Duration = Duration::from_millis(20);

/// How often the lease is renewed from its extension: half of the shortest lease.
const EXTENSION_INTERVAL: Duration = Duration::from_millis(500);

/// How often the taps of guests are checked for their bridges.
const REPLUG: Duration = Duration::from_secs(2);

/// The shortest pause between two decisions when no event arrives.
const LEAST_PAUSE: Duration = Duration::from_millis(100);

/// How long this node's replica may take to learn of a migration.
const LEARN_TIME: Duration = Duration::from_secs(2);

/// How long the actions that do not depend on the ledger wait for it.
const LEDGER_TIMEOUT: Duration = Duration::from_secs(1);

/// This node's agent.
pub(crate) struct AgentLoop {
    me: NodeId,
    agent: Mutex<Agent>,
    ledger: Mutex<LedgerWriter>,
    guests: Arc<Guests>,
    /// The leader says that there is a new desired state.
    woken: Notify,
    /// The agent has something new to act on.
    learned: Notify,
    renewals: LeaseRenewals,
    /// Checks free space before a migration is admitted. Set before the agent acts.
    pub(crate) space: OnceLock<Arc<SpaceGuard>>,
    /// Set before the agent acts.
    pub(crate) arbiter: OnceLock<Arc<StandbyArbiter>>,
    pub(crate) tokens: Arc<MigrationTokens>,
    /// The volumes in the desired state.
    pub(crate) volumes: tokio::sync::watch::Sender<Vec<godwit_proto::cluster::DesiredVolume>>,
}

impl AgentLoop {
    /// Creates the agent from its ledger.
    ///
    /// # Errors
    /// The ledger is damaged or cannot be read.
    pub(crate) fn new(
        me: NodeId,
        ledger: LedgerFile,
        guests: Arc<Guests>,
    ) -> Result<Arc<Self>, CodedError> {
        let agent = Agent::new(me, ClockBound::DEFAULT, &ledger.load()?);
        Ok(Arc::new(Self {
            me,
            agent: Mutex::new(agent),
            ledger: Mutex::new(LedgerWriter::new(ledger)),
            guests,
            woken: Notify::new(),
            learned: Notify::new(),
            renewals: LeaseRenewals::default(),
            space: OnceLock::new(),
            arbiter: OnceLock::new(),
            tokens: Arc::new(MigrationTokens::new(me)),
            volumes: Default::default(),
        }))
    }

    /// How punctually this node's lease is renewed.
    pub(crate) fn renewals(&self) -> &LeaseRenewals {
        &self.renewals
    }

    /// Sends the next heartbeat now, because the leader has a new desired state.
    pub(crate) fn wake(&self) {
        self.woken.notify_one();
    }

    /// Sends heartbeats to the leader as long as the daemon runs.
    pub(crate) async fn beat(self: Arc<Self>, log: Arc<ClusterLog>, joining: Arc<Joining>) {
        let (mut sequence, mut told) = (0, Revision::new(0));
        let mut leaseless = SOON;
        let mut outage = Outage::default();
        loop {
            sequence += 1;
            let mut heartbeat = self.agent().heartbeat(sequence);
            let ready = self.targets_are_ready();
            // Guest processes may not have received the newest proofs yet. Until then, report the revision of the
            // last heartbeat for which they had.
            match ready {
                true => told = heartbeat.seen,
                false => heartbeat.seen = told,
            }
            let asked = boot_time();
            let answered = log.heartbeat(&heartbeat).await;
            // A leader that has lost its quorum still responds, but renews nothing.
            let unrenewed = answered.as_ref().is_ok_and(|answer| {
                matches!(
                    answer.lease,
                    LeaseAnswer::Unconfirmed | LeaseAnswer::NotHeld
                )
            });
            let unrenewed =
                unrenewed.then(|| CodedError::new(ErrorCode::NoQuorum, "the leader has no quorum"));
            outage.record(asked, answered.as_ref().err().or(unrenewed.as_ref()));
            let pause = match answered {
                Ok(answer) => {
                    let learned = self.agent().answered(asked, &answer);
                    if let Err(error) = learned {
                        tracing::warn!(%error, "ignoring a desired state received from the leader");
                    }
                    if answer.desired.is_some()
                        && let Some(desired) = self.agent().desired()
                    {
                        self.volumes.send_replace(desired.volumes.clone());
                        self.guests.want_limits(desired);
                        self.guests.want_controls(desired);
                    }
                    self.prove();
                    self.learned.notify_one();
                    if let LeaseAnswer::Renewed { valid_for_ms, .. } = answer.lease {
                        leaseless = SOON;
                        let valid_for = Duration::from_millis(valid_for_ms.into());
                        self.renewals.renewed(asked, boot_time(), valid_for);
                    }
                    let is_member = answer.lease != LeaseAnswer::NotMember;
                    if is_member {
                        joining.accepted();
                    }
                    if !is_member {
                        joining.refused(answer.desired.is_some()).await
                    } else if answer.desired.is_some() {
                        // Confirm the new desired state at once.
                        SOON
                    } else if answer.lease == LeaseAnswer::NotHeld {
                        // The leader wakes this node when it has granted a lease, but that message can get lost.
                        leaseless = (leaseless * 2).min(Duration::from_millis(500));
                        leaseless
                    } else if self.awaits_word() {
                        WORD
                    } else {
                        Duration::from_millis(answer.renew_ms.into())
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot send a heartbeat to the leader; trying again");
                    UNHEARD
                }
            };
            if ready {
                // The leader may wake this node earlier.
                let _ = timeout(pause, self.woken.notified()).await;
            } else {
                sleep(WORD).await;
            }
        }
    }

    /// Keeps HA VMs running during an HA pause. A separate task, because a heartbeat can wait longer than a lease.
    pub(crate) async fn renew_from_extension(self: Arc<Self>) {
        loop {
            sleep(EXTENSION_INTERVAL).await;
            if self.agent().renew_from_extension(boot_time()) {
                self.prove();
            }
        }
    }

    /// Whether each guest process that may take over its guest at any moment has its proof. The source learns
    /// that it may switch when this node confirms the open window (CLU-20).
    fn targets_are_ready(&self) -> bool {
        let agent = self.agent();
        let desired = agent.desired();
        let mut guests = desired.into_iter().flat_map(|desired| &desired.guests);
        guests.all(|guest| match &guest.role {
            Role::Target(moving) if moving.window == Window::Open => {
                let now = boot_time();
                self.guests.may_take_over(guest.id, guest.epoch, now)
            }
            _ => true,
        })
    }

    /// Whether a guest is about to leave, and its source waits for the target's confirmation.
    fn awaits_word(&self) -> bool {
        let agent = self.agent();
        let desired = agent.desired();
        let mut guests = desired.into_iter().flat_map(|desired| &desired.guests);
        guests.any(
            |guest| matches!(&guest.role, Role::Source(moving) if moving.window == Window::Open),
        )
    }

    /// The latest desired state that the agent has accepted.
    pub(crate) fn desired_state(&self) -> Option<godwit_proto::cluster::DesiredState> {
        self.agent().desired().cloned()
    }

    /// Sends each guest process the time until which it may run its guest.
    fn prove(&self) {
        let agent = self.agent();
        for proof in agent.proofs() {
            self.guests.prove(proof.guest, proof.epoch, proof.until);
        }
    }

    /// Carries out the agent's decisions as long as the daemon runs.
    pub(crate) async fn act(self: Arc<Self>, log: Arc<ClusterLog>, volumes: Arc<Volumes>) {
        let changed = self.guests.changed();
        let mut next_replug = boot_time();
        loop {
            // The ledger is synced to disk, which may take long. Other tasks of this thread continue meanwhile.
            while block_in_place(|| self.decide(&log, &volumes)) {}
            if boot_time() >= next_replug {
                next_replug = boot_time() + REPLUG;
                let desired = self.agent().desired().cloned();
                desired.inspect(|desired| self.guests.replug(desired));
            }
            let wake = self.agent().next_wake();
            let wait = wake.map_or(Duration::from_secs(1), |at| at.saturating_sub(boot_time()));
            tokio::select! {
                () = sleep(wait.clamp(LEAST_PAUSE, Duration::from_secs(1))) => {}
                () = changed.notified() => {}
                () = self.learned.notified() => {}
            }
        }
    }

    /// Decides and acts once. Returns whether to decide again at once.
    fn decide(self: &Arc<Self>, log: &Arc<ClusterLog>, volumes: &Arc<Volumes>) -> bool {
        let mut again = self.finish_ledger(Duration::ZERO);
        // Take receipts first: a process and its receipt are forgotten once the process is destroyed.
        for (migration, receipt) in self.guests.take_receipts() {
            tokio::spawn(migrations::commit_receipt(log.clone(), migration, receipt));
        }
        let found = self.guests.found();
        // Checked after the processes: a guest that was found shut down with the host implies that this is true.
        let shutting_down = self.guests.host_is_shutting_down();
        self.agent().set_shutting_down(shutting_down);
        let peers = log.with_state(|state| MigrationPeers::read(state, self.me, &found));
        let (actions, revision) = {
            let mut agent = self.agent();
            agent.set_peers(peers);
            let revision = agent.desired().map(|desired| desired.revision);
            (
                agent.decide(boot_time(), &found),
                revision.unwrap_or_default(),
            )
        };
        for action in actions {
            match action {
                Action::Record(ledger) => {
                    let has_begun = locked(&self.ledger).begin(ledger);
                    again |= has_begun && self.finish_ledger(LEDGER_TIMEOUT);
                }
                action => {
                    if let Err(error) = self.carry_out(log, volumes, revision, action) {
                        tracing::error!(%error, "agent action on a VM process failed");
                    }
                }
            }
        }
        if again {
            self.prove();
        }
        again
    }

    /// Returns whether the agent has learned of a new ledger on disk.
    fn finish_ledger(&self, timeout: Duration) -> bool {
        let written = locked(&self.ledger).finish(timeout);
        written
            .inspect(|ledger| self.agent().recorded(ledger))
            .is_some()
    }

    /// Carries out an action that follows from the desired state of `revision`.
    fn carry_out(
        self: &Arc<Self>,
        log: &Arc<ClusterLog>,
        volumes: &Arc<Volumes>,
        revision: Revision,
        action: Action,
    ) -> std::io::Result<()> {
        tracing::debug!(?action, "the agent carries out an action");
        let guests = &self.guests;
        match action {
            Action::Record(_) => {}
            Action::Start(launch) => {
                guests.start(launch, volumes.preparation(revision, None, false))?;
                self.prove();
            }
            Action::PrepareReceive {
                migration,
                source,
                launch,
            } => {
                let moves = log.with_state(|state| migrations::of_guest(state, launch.guest));
                let preparation =
                    volumes.preparation(revision, Some(migration), guests.is_own(source));
                guests.receive(launch, migration, source, moves, preparation)?;
                self.prove();
            }
            Action::Stop { guest, epoch } => {
                let grace = log.with_state(|state| grace::of_stop(state, guest));
                guests.stop(guest, epoch, grace);
            }
            Action::Destroy { guest, epoch } => guests.destroy(guest, epoch),
            Action::SetLeased {
                guest,
                epoch,
                leased,
            } => guests.set_leased(guest, epoch, leased),
            Action::Revive { guest, from, epoch } => {
                guests.revive(guest, from, epoch);
                self.prove();
            }
            Action::BeginSend {
                migration,
                guest,
                epoch,
                token,
                ..
            } => match log.with_state(|state| migrations::request(state, migration)) {
                Some(request) => {
                    let token = self.tokens.resolve(migration, token);
                    guests.send(guest, epoch, migration, token, request);
                }
                // The terms of the migration are in the cluster's state, which may be behind on this node. The
                // agent decides on this action again.
                None => {
                    tokio::spawn(self.clone().learn_of(log.clone(), migration));
                }
            },
            Action::AllowSwitch { migration, guest } => guests.allow_switch(guest, migration),
            Action::CancelSend { migration, guest } => guests.cancel_send(guest, migration),
            Action::PrepareStandby(launch, standby) => {
                guests.prepare_standby(launch, standby, volumes.standby_preparation(revision))?;
                self.prove();
            }
            Action::Standby {
                guest,
                epoch,
                mut request,
            } => {
                if let StandbyRequest::Protect(standby) = &mut *request {
                    let session = Standby::session(guest, standby.epoch);
                    standby.token = standby
                        .token
                        .take()
                        .map(|token| self.tokens.resolve(session, token));
                }
                if *request == StandbyRequest::TakeOver {
                    // The other task may not have passed on the latest renewal yet.
                    self.prove();
                }
                guests.order_standby(guest, epoch, request);
            }
            Action::Arbitrate(guest, standby) => {
                tokio::spawn(self.clone().arbitrate(guest, standby));
            }
            Action::Propose(command) if is_about_standby(&command) => {
                tokio::spawn(self.clone().propose_standby(log.clone(), command));
            }
            Action::Propose(command) => self.propose(log, volumes, revision, command),
        }
        Ok(())
    }

    /// Decides again when this node's replica knows the migration.
    async fn learn_of(self: Arc<Self>, log: Arc<ClusterLog>, migration: MigrationId) {
        let knows = |state: &State| state.migration(migration).is_some();
        log.learn(LEARN_TIME, knows).await;
        self.learned.notify_one();
    }

    async fn arbitrate(self: Arc<Self>, guest: GuestId, standby: Box<Standby>) {
        let record = |finding| {
            tracing::debug!(%guest, ?finding, "a finding about a broken checkpoint stream");
            self.agent()
                .record_finding(boot_time(), (guest, standby.epoch), finding);
            self.learned.notify_one();
        };
        if let Some(arbiter) = self.arbiter.get() {
            arbiter.ask(guest, &standby, record).await;
        }
    }

    /// A VM's clients may be waiting for this command, and the node that has failed may be the leader.
    async fn propose_standby(self: Arc<Self>, log: Arc<ClusterLog>, mut command: Command) {
        if let Command::Guest(GuestCommand::Control { guest, control, .. }) = &mut command
            && let GuestControl::Standby(standby) = &mut **control
            && standby.change == StandbyChange::Arm
            && log.with_state(State::has_level_5)
            && block_in_place(|| self.guests.outdated().contains(guest))
        {
            standby.change = StandbyChange::ArmOutdated;
        }
        let proposal = async {
            self.tokens.withhold(&log, &mut command).await?;
            log.propose_urgently(command).await?;
            self.wake();
            // The VM's routes follow this node's copy of the log, which a worker fetches rarely.
            log.linearize().await
        };
        if let Err(error) = proposal.await {
            tracing::debug!(%error, "a change of a standby was not confirmed");
        }
    }

    /// Proposes a command as this node. The next desired state shows whether it was committed.
    fn propose(
        &self,
        log: &Arc<ClusterLog>,
        volumes: &Arc<Volumes>,
        revision: Revision,
        mut command: Command,
    ) {
        let mut forced = None;
        if let Command::Guest(GuestCommand::Report(report)) = &mut command {
            forced = self.guests.forced(report.guest, report.epoch);
            if forced.is_some() && log.with_state(State::has_level_4) {
                report.note = Some(GuestNote {
                    message: String::new(),
                    fact: forced.map(GuestFact::ForcedOff),
                });
            }
        }
        let actor = released_text::actor_with_forced(log.actor(), forced);
        let (log, volumes) = (log.clone(), volumes.clone());
        let (space, tokens) = (self.space.get().cloned(), self.tokens.clone());
        let is_final = self
            .agent()
            .desired()
            .is_some_and(|desired| is_independent_of_files(desired, &command));
        tokio::spawn(async move {
            let amended = if is_final {
                Some(command)
            } else {
                volumes.amend(command, revision).await
            };
            let Some(command) = amended else {
                return;
            };
            let mut command = match space {
                Some(space) => space.screen(command).await,
                None => command,
            };
            if let Err(error) = tokens.withhold(&log, &mut command).await {
                tracing::info!(%error, "cannot send the token of a migration to its source; retrying");
                return;
            }
            let shown = match &command {
                // The token admits to the guest's memory, and logs are read by others.
                Command::Migration(MigrationCommand::TargetReady { migration, .. }) => {
                    format!("TargetReady {{ migration: {migration} }}")
                }
                command => format!("{command:?}"),
            };
            if let Err(error) = log.propose_once(command, actor).await {
                // The agent repeats its commands throughout an outage, which is logged once.
                match error.code() {
                    ErrorCode::NoQuorum => {
                        tracing::debug!(%error, command = shown, "agent command was not committed");
                    }
                    _ => tracing::info!(%error, command = shown, "agent command was not committed"),
                }
            }
        });
    }

    fn agent(&self) -> MutexGuard<'_, Agent> {
        locked(&self.agent)
    }
}

fn is_about_standby(command: &Command) -> bool {
    matches!(command, Command::Guest(GuestCommand::Control { control, .. }) if matches!(**control, GuestControl::Standby(_)))
}
