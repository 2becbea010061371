//! The link: delay, bandwidth, order within a stream, cuts.

use std::time::Duration;

use super::{DETECTION, Happening, REDIAL, World};
use crate::{source, target};

impl World {
    /// Makes `sent` happen at its `arrival`, unless the link is cut before.
    pub(super) fn transmit(&mut self, arrival: Duration, sent: Happening) {
        if self.link_up {
            self.at(arrival, Happening::OverLink(self.connection, sent.into()));
        }
    }

    pub(super) fn cut(&mut self) {
        if std::mem::replace(&mut self.link_up, false) {
            let connection = self.connection;
            let later = Duration::from_millis(self.random.below(200));
            let seen = |lost: Happening| Happening::AfterCut(connection, lost.into());
            let at = self.now + DETECTION;
            self.at(at, seen(Happening::Source(source::Event::LinkLost)));
            self.at(at - later, seen(Happening::Target(target::Event::LinkLost)));
        }
    }

    pub(super) fn connected(&mut self) {
        if self.for_good || self.source.is_none() || self.target.is_none() {
            return;
        }
        // The link was cut, or the source dropped a working connection.
        self.target_event(target::Event::LinkLost);
        self.connection += 1;
        self.link_up = true;
        self.bulk_free = self.now;
        self.target_event(target::Event::LinkRestored);
        self.source_event(source::Event::LinkRestored);
    }

    /// The time at which bytes that are sent now arrive, in order with other control messages.
    pub(super) fn control_arrival(&mut self, way: usize, bytes: u64) -> Duration {
        let jitter = Duration::from_micros(self.random.below(100));
        let wire = Duration::from_nanos(bytes * 1_000_000_000 / self.setup.bandwidth);
        let arrival = self.now + self.setup.delay + wire + jitter;
        self.control_last[way] = self.control_last[way].max(arrival);
        self.control_last[way]
    }

    /// The time at which pages that are sent now arrive over a bulk stream; streams overtake one
    /// another.
    pub(super) fn bulk_arrival(&mut self, stream: Option<u16>, pages: u64) -> Duration {
        let wire = Duration::from_nanos(pages * 4096 * 1_000_000_000 / self.setup.bandwidth);
        self.bulk_free = self.bulk_free.max(self.now) + wire;
        let jitter = Duration::from_micros(self.random.below(2000));
        let arrival = self.bulk_free + self.setup.delay + jitter;
        let last = &mut self.stream_last[usize::from(stream.unwrap_or(0))];
        *last = (*last).max(arrival);
        *last
    }

    pub(super) fn redial(&mut self) {
        // Dropping the connection loses everything in flight on it.
        if self.link_up {
            self.connection += 1;
        }
        self.at(self.now + REDIAL, Happening::Connected);
    }
}
