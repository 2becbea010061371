//! The state that feature levels 1 to 3 keep in text. Nothing else parses that text, and it must not change.
//!
//! | field | below level 4 |
//! |---|---|
//! | the grace period of a stop request | a suffix of an event's actor: `root, grace period 300 s` |
//! | why a VM was forced off | a suffix of an event's actor: `node a, forced off after 30 s` |
//! | a VM's stall | the messages of its events |
//! | the cause of a cordon | its reason |
//! | that a worker has proposed a cordon | the actor |
//!
//! The state is converted when the level rises. From then on the text is still written, for people and older clients.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{CordonCause, Event, EventKind, Forced, GuestPreferences, GuestStall, Node, ObjectRef};
use crate::api::{self, StallReason};
use crate::id::GuestId;

const REQUESTED: &str = ", grace period ";
const FORCED: &str = ", forced off ";
const RESUMED: &str = "is no longer stalled";

/// The actor of a stop request that has its own grace period.
#[must_use]
pub fn actor_with_grace(actor: &str, grace: Duration) -> String {
    format!("{actor}{REQUESTED}{} s", grace.as_secs())
}

/// Reads what [`actor_with_grace`] wrote.
#[must_use]
pub fn grace_in(actor: &str) -> Option<Duration> {
    seconds(actor.rsplit_once(REQUESTED)?.1)
}

/// The grace period of the request by which a VM is being stopped. The oldest event comes first.
pub fn requested_grace<'a>(
    events: impl DoubleEndedIterator<Item = &'a Event>,
    guest: GuestId,
) -> Option<Duration> {
    events
        .rev()
        .filter(|event| event.object == ObjectRef::Guest(guest))
        .take_while(|event| event.kind == EventKind::Updated)
        .find_map(|event| grace_in(&event.actor))
}

/// The actor of the report that a VM has stopped.
#[must_use]
pub fn actor_with_forced(actor: &str, forced: Option<Forced>) -> String {
    match forced {
        None => actor.into(),
        Some(Forced::OnRequest) => format!("{actor}{FORCED}on request"),
        Some(Forced::After(grace)) => format!("{actor}{FORCED}after {} s", grace.as_secs()),
    }
}

/// Reads what [`actor_with_forced`] wrote.
#[must_use]
pub fn forced_in(actor: &str) -> Option<Forced> {
    match actor.rsplit_once(FORCED)?.1 {
        "on request" => Some(Forced::OnRequest),
        after => seconds(after.strip_prefix("after ")?).map(Forced::After),
    }
}

/// The message of the event for the start of a stall.
#[must_use]
pub fn stall_began(name: &str, reason: StallReason, details: &str) -> String {
    format!("VM {name} {}{details}", headline(reason))
}

/// The message of the event for the end of a stall.
#[must_use]
pub fn stall_ended(name: &str) -> String {
    format!("VM {name} {RESUMED}")
}

/// The stalls whose start is among the events, and whose end is not. The oldest event comes first.
pub fn stalls<'a>(events: impl Iterator<Item = &'a Event>) -> BTreeMap<GuestId, GuestStall> {
    let mut stalls = BTreeMap::new();
    for event in events {
        let ObjectRef::Guest(guest) = event.object else {
            continue;
        };
        if event.kind != EventKind::Updated {
            // Any other event starts or ends the VM's process.
            stalls.remove(&guest);
            continue;
        }
        let named = event.message.strip_prefix("VM ");
        let Some((_, text)) = named.and_then(|text| text.split_once(' ')) else {
            continue;
        };
        if text == RESUMED {
            stalls.remove(&guest);
        }
        for reason in StallReason::ALL {
            if let Some(details) = text.strip_prefix(headline(reason)) {
                let stall = GuestStall {
                    reason,
                    details: details.into(),
                    since: event.at,
                };
                stalls.insert(guest, stall);
            }
        }
    }
    stalls
}

/// The reason that is shown for a cordon, unless a user gives one.
#[must_use]
pub const fn cordon_reason(cause: CordonCause) -> &'static str {
    match cause {
        CordonCause::Requested => "",
        CordonCause::Drained => "drained",
        CordonCause::DrainAborted => "its drain was aborted",
        CordonCause::HostShutdown => "host shutdown",
    }
}

/// The cause of a cordon that has only a reason.
#[must_use]
pub fn cordon_cause(reason: &str) -> CordonCause {
    [
        CordonCause::Drained,
        CordonCause::DrainAborted,
        CordonCause::HostShutdown,
    ]
    .into_iter()
    .find(|cause| cordon_reason(*cause) == reason)
    .unwrap_or(CordonCause::Requested)
}

/// Whether `node` is a worker, and has proposed the entry that has this actor.
#[must_use]
pub fn is_by_worker(actor: &str, node: &Node) -> bool {
    node.id.is_worker() && actor.strip_prefix("node ") == Some(node.meta.name.as_str())
}

/// The preferences of a VM, which the API shows as labels.
#[must_use]
pub fn preferences(guest: &api::Guest) -> GuestPreferences {
    GuestPreferences::split(api::labels(&guest.labels)).1
}

fn seconds(text: &str) -> Option<Duration> {
    GuestPreferences::parse_grace(text.strip_suffix(" s")?)
}

const fn headline(reason: StallReason) -> &'static str {
    match reason {
        StallReason::NoSpace => "is paused, out of disk space: ",
        StallReason::PostCopy => "is stalled, waiting for memory: ",
    }
}
