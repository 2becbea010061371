//! Recent proposals of this node, to avoid repeating them all the time.

use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use godwit_proto::cluster::{
    Command, GuestCommand, GuestControl, MigrationCommand, ObservedState, StandbyChange,
};
use godwit_proto::id::{Epoch, Generation, GuestId, MigrationId};

/// How long a proposal may take before it is repeated, because it may have been lost.
const RETRY: Duration = Duration::from_secs(1);

/// The subject of a proposal. Proposals with the same subject are duplicates.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Subject {
    Report(GuestId, Epoch, ObservedState, Generation),
    TargetReady(MigrationId),
    OpenWindow(MigrationId),
    Complete(MigrationId),
    Abort(MigrationId),
    MemoryArrived(MigrationId),
    Standby(GuestId, Epoch, Discriminant<StandbyChange>),
    Other,
}

/// Proposals in flight. Bounded, because each guest of the node has only a few.
#[derive(Clone, Debug, Default)]
pub(super) struct Proposals {
    /// Each with the time at which it may be repeated.
    made: Vec<(Subject, Duration)>,
}

impl Proposals {
    /// Forgets the proposals that may be repeated, so that the deadline does not stay in the past.
    pub(super) fn expire(&mut self, now: Duration) {
        self.made.retain(|(_, at)| now < *at);
    }

    /// Whether to propose `command` now.
    pub(super) fn begin(&mut self, command: &Command, now: Duration) -> bool {
        self.begin_until(command, now + RETRY)
    }

    /// The same for a proposal that may be repeated at `retry_at`.
    pub(super) fn begin_until(&mut self, command: &Command, retry_at: Duration) -> bool {
        let subject = subject(command);
        let is_new = self.made.iter().all(|(made, _)| *made != subject);
        if is_new {
            self.made.push((subject, retry_at));
        }
        is_new
    }

    /// When the first proposal may be repeated.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.made.iter().map(|(_, at)| *at).min()
    }
}

fn subject(command: &Command) -> Subject {
    match command {
        Command::Guest(GuestCommand::Report(report)) => Subject::Report(
            report.guest,
            report.epoch,
            report.state.clone(),
            report.generation,
        ),
        Command::Guest(GuestCommand::Control { guest, control, .. }) => match &**control {
            GuestControl::Standby(it) => {
                Subject::Standby(*guest, it.epoch, discriminant(&it.change))
            }
            _ => Subject::Other,
        },
        Command::Migration(command) => match command {
            MigrationCommand::TargetReady { migration, .. } => Subject::TargetReady(*migration),
            MigrationCommand::OpenWindow { migration } => Subject::OpenWindow(*migration),
            MigrationCommand::Complete { migration, .. } => Subject::Complete(*migration),
            MigrationCommand::Abort { migration, .. } => Subject::Abort(*migration),
            MigrationCommand::MemoryArrived { migration } => Subject::MemoryArrived(*migration),
            MigrationCommand::Prepare { .. }
            | MigrationCommand::PrepareWithVolumes { .. }
            | MigrationCommand::PrepareOffline { .. }
            | MigrationCommand::PrepareWithSize { .. }
            | MigrationCommand::PrepareInPlace { .. }
            | MigrationCommand::NoteReceipt { .. } => Subject::Other,
        },
        _ => Subject::Other,
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::cluster::Ledger;
    use godwit_proto::id::NodeId;

    use super::*;
    use crate::agent::Agent;
    use crate::lease::ClockBound;

    #[test]
    fn a_proposal_that_needs_no_retry_stops_waking_the_agent() {
        let mut agent = Agent::new(
            NodeId::from_bytes([1; 16]),
            ClockBound::DEFAULT,
            &Ledger::default(),
        );
        let migration = MigrationId::from_bytes([2; 16]);
        let command = Command::Migration(MigrationCommand::OpenWindow { migration });
        assert!(agent.proposals.begin(&command, Duration::ZERO));
        agent.decide(RETRY / 2, &[]);
        assert_eq!(agent.next_wake(), Some(RETRY));
        agent.decide(RETRY, &[]);
        assert_eq!(agent.next_wake(), None);
    }
}
