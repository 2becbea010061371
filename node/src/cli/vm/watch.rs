//! Waits for an object to change.

use std::time::{Duration, Instant};

use godwit_client::{Document, Watch, parse};
use godwit_proto::api::{Guest, Resource, WatchLine};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::status::state;
use crate::cli::common::session::{LOOK_EVERY, Session};
use crate::cli::common::waiting::tell_on_interrupt;

/// The time after which a command reports what it waits for.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a guest may take to start or stop, unless the user says otherwise.
pub(super) const LONGEST: Duration = Duration::from_secs(120);

/// Waits until `wanted` accepts the guest. `hint` is shown if that takes a while.
pub(super) fn wait_for(
    session: &Session,
    id: &str,
    patience: Duration,
    hint: Option<&str>,
    mut wanted: impl FnMut(&Guest) -> bool,
) -> Result<Document<Guest>, CodedError> {
    let (began, mut told) = (Instant::now(), false);
    let how = format!(
        "`godwit vm show {id}` shows the progress, and `godwit vm stop --force {id}` \
         forces the VM off"
    );
    let _words = tell_on_interrupt(session, how);
    let show = session.client.show::<Guest>(id).document();
    loop {
        let guest = session.poll(&show)?;
        if wanted(&guest) {
            return Ok(guest);
        }
        if !told && began.elapsed() >= PATIENCE && session.output.is_for_people() {
            told = true;
            session.say(&format!("VM {} is {}", guest.name, state(&guest)));
            if let Some(hint) = hint {
                session.say(hint);
            }
        }
        if began.elapsed() >= patience {
            let (seconds, name) = (patience.as_secs(), &guest.name);
            let message = format!("after {seconds} s VM {name} is still {}", state(&guest));
            let error = CodedError::new(ErrorCode::Busy, message);
            return Err(error.with_fix("the operation continues; see `godwit vm show`"));
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

/// Waits until `is_done` accepts a VM on which the command has begun an operation.
pub(super) fn guest(
    session: &Session,
    id: &str,
    limit: Duration,
    is_done: impl Fn(&Guest) -> bool,
) -> Result<Document<Guest>, CodedError> {
    let _words = tell_on_interrupt(session, format!("see `godwit vm show {id}`"));
    match until::<Guest>(session, id, limit, |guest| guest.is_none_or(&is_done))? {
        Some(guest) if is_done(&guest) => Ok(guest),
        Some(guest) => {
            Err(timed_out(&guest, limit).with_fix("the operation continues; see `godwit vm show`"))
        }
        None => Err(CodedError::new(
            ErrorCode::NotFound,
            format!("VM {id} was deleted"),
        )),
    }
}

pub(super) fn timed_out(guest: &Guest, limit: Duration) -> CodedError {
    let (seconds, state) = (limit.as_secs(), state(guest));
    let text = format!("after {seconds} s VM {} is still {state}", guest.name);
    CodedError::new(ErrorCode::TimedOut, text)
}

/// Reads an object at each change, until `is_done` accepts it or `limit` has passed. Returns the last reading, which is `None`
/// if the object does not exist. A watch avoids the delay of polling.
pub(super) fn until<T: Resource>(
    session: &Session,
    name: &str,
    limit: Duration,
    is_done: impl Fn(Option<&T>) -> bool,
) -> Result<Option<Document<T>>, CodedError> {
    let (began, mut id) = (Instant::now(), name.to_owned());
    let mut changes: Option<Watch<WatchLine>> = None;
    loop {
        changes = changes.or_else(|| subscribe(session));
        let found = read::<T>(session, &id, changes.is_some())?;
        let left = limit.saturating_sub(began.elapsed());
        if is_done(found.as_deref()) || left.is_zero() {
            return Ok(found);
        }
        // The name may go to another object.
        if let Some(own) = found.as_ref().and_then(|found| found.raw()["id"].as_str()) {
            id = own.to_owned();
        }
        if !changes
            .as_mut()
            .is_some_and(|changes| await_change(changes, &id, left))
        {
            changes = None;
            std::thread::sleep(LOOK_EVERY.min(limit.saturating_sub(began.elapsed())));
        }
    }
}

/// A watch that has begun, so that it reports every change after the next read. `None` if the node cannot serve one now.
fn subscribe(session: &Session) -> Option<Watch<WatchLine>> {
    let mut changes = session.client.watch_events(None, true).stale(session.stale);
    changes.next()?.ok()?;
    Some(changes)
}

/// A node that serves a watch has all that the watch has reported, so it need not ask the leader.
fn read<T: Resource>(
    session: &Session,
    id: &str,
    is_watched: bool,
) -> Result<Option<Document<T>>, CodedError> {
    let show = session.client.show::<T>(id).stale(is_watched).raw();
    let mut raw = match session.poll(&show) {
        Err(error) if error.code() == ErrorCode::NotFound => return Ok(None),
        found => found?,
    };
    if !session.stale
        && let Some(fields) = raw.as_object_mut()
    {
        fields.remove("stale");
    }
    Ok(Some(parse(raw)?))
}

/// Whether the object may have changed. Otherwise `limit` has passed, or the watch has ended.
fn await_change(changes: &mut Watch<WatchLine>, id: &str, limit: Duration) -> bool {
    let began = Instant::now();
    while let Some(left) = limit.checked_sub(began.elapsed()) {
        match changes.next_within(left) {
            Ok(Some(WatchLine::Change { object, .. })) if object.id.as_deref() != Some(id) => {}
            Ok(Some(WatchLine::Event(_))) => {}
            // Also after a heartbeat, because some fields are derived from other objects.
            Ok(Some(_)) => return true,
            Ok(None) | Err(_) => break,
        }
    }
    false
}
