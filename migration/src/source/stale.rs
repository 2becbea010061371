//! Before the source pauses a guest for post-copy, the target gives up the stale pages: pages of which
//! it has an old copy (MIG-45). The kernel needs time to discard each page; done after the pause, that
//! would be blackout.
//!
//! Meanwhile the guest writes to other pages. They are announced in further turns, until so few are
//! left that they add next to nothing to the blackout, or until they stop becoming fewer.

use std::time::Duration;

use godwit_proto::migrate::{FromSource, FromTarget, SwitchKind};

use super::api::{Command, Event};
use super::core::Core;
use super::state_machine::Phase;
use super::switch::Switching;
use crate::PageSet;

/// So few pages can be given up during the blackout: it takes some tenths of a millisecond.
const FEW_PAGES: u64 = 256;
/// The most turns in which stale pages are announced.
const MAX_TURNS: u32 = 8;

/// The target is giving up pages, or the dirty log is being collected.
#[derive(Debug)]
pub(super) struct GivingUp {
    /// All pages that will be missing at the switch.
    pending: PageSet,
    /// The number of pages in the last announcement.
    announced: u64,
    turns: u32,
    since: Duration,
    collecting: bool,
}

impl GivingUp {
    /// Begins with `pending`. If nothing was copied to the target, the guest is paused at once.
    pub(super) fn begin(mut pending: PageSet, core: &mut Core) -> Phase {
        if !core.dirty_log {
            return Switching::begin(SwitchKind::PostCopy, pending, Duration::ZERO, core);
        }
        pending.widen(core.options.unit_pages);
        let announced = announce(&pending, core);
        Phase::GivingUp(Self {
            pending,
            announced,
            turns: 1,
            since: core.now,
            collecting: false,
        })
    }

    /// When the target has taken too long to give up pages.
    pub(super) fn deadline(&self, core: &Core) -> Duration {
        self.since + core.options.switch_timeout
    }

    pub(super) fn handle(mut self, event: Event, core: &mut Core) -> Phase {
        match event {
            Event::Control(FromTarget::GaveUp) if !self.collecting => {
                self.collecting = true;
                core.out.push(Command::CollectDirty);
            }
            Event::Dirty(mut new) if self.collecting => {
                new.widen(core.options.unit_pages);
                new.subtract(&self.pending);
                let left = new.count();
                if left <= FEW_PAGES || left * 4 > self.announced * 3 || self.turns == MAX_TURNS {
                    // The switch collects the dirty log once more, so new writes are not lost.
                    self.pending.union(&new);
                    let pending = self.pending;
                    return Switching::begin(SwitchKind::PostCopy, pending, Duration::ZERO, core);
                }
                self.announced = announce(&new, core);
                self.pending.union(&new);
                self.turns += 1;
                self.collecting = false;
                self.since = core.now;
            }
            Event::Control(_) => {
                return core.protocol("an unexpected message while discarding stale pages");
            }
            Event::Tick if core.now >= self.deadline(core) => {
                return core.timed_out("timed out waiting for the target to discard stale pages");
            }
            _ => {}
        }
        Phase::GivingUp(self)
    }
}

/// Announces stale pages to the target; returns how many.
fn announce(pages: &PageSet, core: &mut Core) -> u64 {
    core.send_runs(pages, |runs, last| FromSource::Stale { runs, last });
    pages.count()
}
