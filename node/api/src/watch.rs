//! Watches: events as they happen, line by line.
//!
//! A watch creates its next lines when the connection has room for them. Only a revision is kept for
//! each watcher, so a slow one costs no more than a fast one. A watcher that falls too far behind is
//! told to read everything again. [`WriteTimeout`](super::write_timeout) closes the connection of one that reads
//! nothing.

use std::collections::BTreeSet;

use godwit_control_plane::state::Watch as Changes;
use godwit_proto::api::{Event, WatchLine};
use godwit_proto::cluster::{
    Change, Guest, Image, Job, Migration, Object, ObjectRef, OperationRecord, RetainedCopy,
    SecurityGroup, VmSnapshot, Volume, limits,
};
use godwit_proto::id::Revision;
use hyper::body::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::connection::Connection;
use super::lines::{Lines, write_line};
use super::service::Api;
use super::view::named_node;
use crate::access::Scoped;

/// About how many changes are sent in one piece.
const BATCH: usize = 256;

/// A watch that continues from a revision.
pub(super) struct Watch {
    pub(super) api: Api,
    /// The revision up to which everything was sent.
    pub(super) since: Revision,
    /// Whether changes are sent besides events.
    pub(super) with_changes: bool,
    pub(super) changes: watch::Receiver<Revision>,
    pub(super) connection: Connection,
    /// Whether anything was sent.
    pub(super) began: bool,
    /// For a member of projects, the objects that it has seen. The state no longer has the project of a deleted one.
    pub(super) known: BTreeSet<ObjectRef>,
}

impl Lines for Watch {
    /// The next lines, or a heartbeat if there are none for a while.
    async fn next(mut self) -> (Option<Bytes>, Self) {
        let heartbeat = Instant::now() + self.api.options.heartbeat;
        loop {
            if !self.api.access.is_current() {
                return (None, self);
            }
            // Marked as seen first, so that `changed` below notices every later change.
            self.changes.borrow_and_update();
            let (mut lines, next) = self
                .api
                .look(|state| lines(state, self.since, self.with_changes, &mut self.known));
            self.since = next;
            // A heartbeat says that everything up to `next` was sent, even if the last change has no line.
            let is_behind = |line| revision_of(line) < next.get();
            if lines.last().is_some_and(is_behind) {
                lines.push(self.heartbeat());
            }
            if !lines.is_empty() {
                return (Some(self.told(&lines)), self);
            }
            // A batch of other projects' changes has no line, and more may follow.
            if next < self.api.look(|state| state.revision()) && self.began {
                tokio::task::yield_now().await;
                continue;
            }
            // The first line is sent at once, because it has the revision at which the watch
            // begins.
            if !self.began {
                let heartbeat = self.heartbeat();
                return (Some(self.told(&[heartbeat])), self);
            }
            tokio::select! {
                changed = self.changes.changed() => if changed.is_err() {
                    return (None, self);
                },
                () = self.connection.stopped() => return (None, self),
                () = sleep_until(heartbeat) => {
                    let heartbeat = self.heartbeat();
                    return (Some(self.told(&[heartbeat])), self);
                }
            }
        }
    }
}

impl Watch {
    fn heartbeat(&self) -> WatchLine {
        let status = self.api.cluster.status();
        let name = |leader| self.api.look(|state| named_node(state, leader));
        WatchLine::Heartbeat {
            revision: self.since.get(),
            quorum: Some(status.quorum),
            leader: status.leader.map(name),
        }
    }

    fn told(&mut self, lines: &[WatchLine]) -> Bytes {
        self.began = true;
        let mut text = Vec::new();
        for line in lines {
            write_line(line, &mut text);
        }
        text.into()
    }
}

/// The first value of [`Watch::known`].
pub(super) fn visible_objects(state: &Scoped<'_>) -> BTreeSet<ObjectRef> {
    fn add<T: Object>(state: &Scoped<'_>, known: &mut BTreeSet<ObjectRef>) {
        known.extend(
            state
                .visible::<T>()
                .map(|object| T::REFERENCE(object.public_id())),
        );
    }
    let mut known = BTreeSet::new();
    if state.access.is_member() {
        for add in [
            add::<Guest>,
            add::<Volume>,
            add::<RetainedCopy>,
            add::<Image>,
            add::<VmSnapshot>,
            add::<Job>,
            add::<Migration>,
            add::<OperationRecord>,
            add::<SecurityGroup>,
        ] {
            add(state, &mut known);
        }
    }
    known
}

/// The lines after `since`, or the first part of them, and the revision up to which they go.
fn lines(
    state: &Scoped<'_>,
    since: Revision,
    with_changes: bool,
    known: &mut BTreeSet<ObjectRef>,
) -> (Vec<WatchLine>, Revision) {
    let resync = |next: Revision| {
        let revision = next.get();
        (vec![WatchLine::Resync { revision }], next)
    };
    let (changes, next) = match state.changes_since(since, BATCH) {
        Changes::Changes { changes, next } => (changes, next),
        Changes::Resync { next } => return resync(next),
    };
    if next == since {
        return (Vec::new(), next);
    }
    let all = state.events();
    let forgot_some = all.len() == limits::MAX_EVENTS;
    let oldest = state.events().next().map(|event| event.revision);
    if forgot_some && oldest.is_some_and(|oldest| oldest > since) {
        return resync(state.revision());
    }
    let mut events: Vec<Event> = all
        .rev()
        .skip_while(|event| event.revision > next)
        .take_while(|event| event.revision > since)
        .filter(|event| state.sees_event(event) || known.contains(&event.object))
        .map(|event| state.access.redacted(Event::from(event)))
        .collect();
    events.reverse();
    let mut lines = Vec::new();
    let mut events = events.into_iter().peekable();
    let mut is_seen = |change: &&Change| {
        let is_seen = state.sees_reference(change.object);
        if is_seen && state.access.is_member() && state.project_of(change.object).is_some() {
            known.insert(change.object);
        }
        is_seen || change.deleted && known.remove(&change.object)
    };
    for change in changes
        .iter()
        // The change of a volume that was rolled back is listed under both of its IDs.
        .filter(|change| change.deleted || state.public_reference(change.object) == change.object)
        .filter(|change| is_seen(change) && with_changes)
    {
        let revision = change.revision.get();
        while let Some(event) = events.next_if(|event| event.revision < revision) {
            lines.push(WatchLine::Event(event));
        }
        lines.push(WatchLine::Change {
            revision,
            object: change.object.into(),
            deleted: change.deleted,
        });
    }
    lines.extend(events.map(WatchLine::Event));
    (lines, next)
}

const fn revision_of(line: &WatchLine) -> u64 {
    match line {
        WatchLine::Event(event) => event.revision,
        WatchLine::Change { revision, .. }
        | WatchLine::Heartbeat { revision, .. }
        | WatchLine::Resync { revision } => *revision,
    }
}
