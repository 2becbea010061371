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
    /// Whether to propose `command` now.
    pub(super) fn begin(&mut self, command: &Command, now: Duration) -> bool {
        self.made.retain(|(_, at)| now < *at + RETRY);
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
            | MigrationCommand::NoteReceipt { .. } => Subject::Other,
        },
        _ => Subject::Other,
    }
}
