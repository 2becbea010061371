//! Recent proposals of this node, to avoid repeating them all the time.

use std::time::Duration;

use godwit_proto::cluster::{Command, GuestCommand, MigrationCommand, ObservedState};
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
    Other,
}

/// Proposals in flight. Bounded, because each guest of the node has only a few.
#[derive(Clone, Debug, Default)]
pub(super) struct Proposals {
    made: Vec<(Subject, Duration)>,
}

impl Proposals {
    /// Forgets the proposals that may be repeated, so that the deadline does not stay in the past.
    pub(super) fn expire(&mut self, now: Duration) {
        self.made.retain(|(_, at)| now < *at + RETRY);
    }

    /// Whether to propose `command` now.
    pub(super) fn begin(&mut self, command: &Command, now: Duration) -> bool {
        let subject = subject(command);
        let is_new = self.made.iter().all(|(made, _)| *made != subject);
        if is_new {
            self.made.push((subject, now));
        }
        is_new
    }

    /// When the first proposal may be repeated.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.made.iter().map(|(_, at)| *at + RETRY).min()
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
