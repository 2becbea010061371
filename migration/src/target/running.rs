//! The guest runs at the target, and missing pages still arrive (MIG-52 to MIG-54).

use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::{FromTarget, MAX_BITMAP_WORDS, Offer, ResumeTimes};

use super::absent::Absent;
use super::api::{Command, Event, Outcome, Step};
use super::state_machine::{Core, Finished, Phase, recovers};
use crate::PageSet;

#[derive(Debug)]
pub(super) struct Running {
    offer: Box<Offer>,
    absent: Absent,
    times: ResumeTimes,
    /// Whether requests can be sent: the source has sent a message on the current connection.
    synced: bool,
    deadline: Option<Duration>,
}

impl Running {
    pub(super) fn begin(
        offer: Box<Offer>,
        absent: Absent,
        times: ResumeTimes,
        recovered: bool,
        core: &mut Core,
    ) -> Phase {
        core.out.push(Command::AnnounceNetwork);
        let mut running = Self {
            absent,
            offer,
            times,
            synced: core.link_up,
            deadline: None,
        };
        running.expect_source(core);
        if recovered {
            running.recover(core);
        } else {
            core.send(FromTarget::Resumed(times));
        }
        running.go_on(core)
    }

    /// When the target gives up waiting for the missing pages; `None` if none is missing.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.deadline
    }

    pub(super) fn handle(mut self, event: Event, core: &mut Core) -> Phase {
        match event {
            Event::Fault(run) => self.absent.fault(run, self.synced, &mut core.out),
            Event::PagesInstalled(run) => {
                self.absent.installed(run);
                self.expect_source(core);
            }
            Event::LinkLost => {
                self.synced = false;
                self.expect_source(core);
            }
            _ if recovers(&event, &self.offer) => self.recover(core),
            Event::Failed {
                step: Step::InstallPages,
                error,
            } => return self.lost(error, core),
            Event::Tick if self.deadline.is_some_and(|deadline| core.now >= deadline) => {
                let error = "the source is no longer reachable";
                let error = CodedError::new(ErrorCode::PagesLost, error);
                return self.lost(error, core);
            }
            _ => {}
        }
        self.go_on(core)
    }

    /// Ends the migration once no memory is awaited any more (MIG-37, MIG-44).
    fn go_on(self, core: &mut Core) -> Phase {
        if self.absent.left() > 0 && !core.guest_ended {
            return Phase::Running(self);
        }
        core.out.push(Command::MemoryWhole);
        core.send(FromTarget::Complete);
        core.out.push(Command::Finish(Outcome::Completed));
        Phase::Finished(Finished::Ran {
            offer: self.offer,
            times: self.times,
            complete: true,
        })
    }

    /// Gives the source another recovery window, as long as pages are missing.
    fn expect_source(&mut self, core: &Core) {
        let needed = self.absent.left() > 0;
        self.deadline = needed.then(|| core.now + core.recovery_window);
    }

    /// Answers a source that redialled: the guest runs, and these pages have arrived.
    fn recover(&mut self, core: &mut Core) {
        self.synced = true;
        self.expect_source(core);
        core.send(FromTarget::Resumed(self.times));
        if self.absent.left() == 0 {
            return;
        }
        let mut received = PageSet::full(self.offer.pages);
        received.subtract(self.absent.missing());
        let step = MAX_BITMAP_WORDS as u64 * 64;
        for first in (0..self.offer.pages).step_by(step as usize) {
            core.send(FromTarget::Received {
                first,
                words: received.words(first, step),
                last: first + step >= self.offer.pages,
            });
        }
        self.absent.ask_again(&mut core.out);
    }

    fn lost(self, error: CodedError, core: &mut Core) -> Phase {
        let pages = self.absent.left();
        core.out
            .push(Command::Finish(Outcome::PagesLost { pages, error }));
        Phase::Finished(Finished::Ran {
            offer: self.offer,
            times: self.times,
            complete: false,
        })
    }
}
