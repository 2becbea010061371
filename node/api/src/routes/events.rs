//! Events: the latest ones, or a watch.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::{Event, Page};
use godwit_proto::cluster;
use godwit_proto::id::Revision;
use schemars::JsonSchema;
use serde::Deserialize;

use super::super::connection::Connection;
use super::super::error::ApiError;
use super::super::extract::Query;
use super::super::find;
use super::super::lines::respond;
use super::super::response::{as_of, json};
use super::super::service::Api;
use super::super::watch::{Watch, visible_objects};

/// The most events in a response.
const MAX_EVENTS: usize = 1000;
/// The number of events in a response by default.
const DEFAULT_EVENTS: usize = 100;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in super::super) struct EventsQuery {
    /// Allow stale data: read the local state of the responding node, even without quorum.
    #[serde(default)]
    stale: bool,
    /// Maximum number of events to return, 1 to 1000. Defaults to 100.
    limit: Option<usize>,
    /// Stream new events indefinitely.
    #[serde(default)]
    watch: bool,
    /// Return the events after this revision. If omitted, a list returns the latest events and a watch returns only new
    /// events.
    from: Option<u64>,
    /// Return only events for this object, given by ID or in the form `guest/web` (lists only). A VM's events include
    /// those of its migrations.
    object: Option<String>,
    /// Also report which objects change (watches only).
    #[serde(default)]
    changes: bool,
}

pub(in super::super) async fn list(
    api: Api,
    connection: Connection,
    Query(query): Query<EventsQuery>,
) -> Result<Response, ApiError> {
    api.refresh(query.stale).await?;
    if query.watch {
        if query.limit.is_some() || query.object.is_some() {
            return Err(ApiError::invalid(
                "limit and object cannot be used with watch=true; omit them, or omit watch",
            ));
        }
        connection.stream()?;
        return Ok(watch(&api, connection, &query));
    }
    if query.changes {
        return Err(ApiError::invalid("changes requires watch=true"));
    }
    let limit = query.limit.unwrap_or(DEFAULT_EVENTS);
    if !(1..=MAX_EVENTS).contains(&limit) {
        let message = format!("limit must be between 1 and {MAX_EVENTS}");
        return Err(ApiError::invalid(message));
    }
    let (revision, items) = api.look(|state| {
        let about = query.object.as_deref();
        let about = about.map(|name| find::events_about(state, name));
        let items = about.transpose().map(|about| {
            let is_about = |event: &&cluster::Event| {
                about.as_ref().is_none_or(|is| is(event)) && state.sees_event(event)
            };
            match query.from {
                Some(from) => after(state.events().filter(is_about), from, limit),
                None => latest(state.events().filter(is_about), limit),
            }
        });
        (state.revision(), items)
    });
    let items: Vec<_> = items?
        .into_iter()
        .map(|event| api.access.redacted(event))
        .collect();
    let page = Page {
        revision: revision.get(),
        stale: query.stale,
        items,
        next: None,
    };
    Ok(as_of(json(StatusCode::OK, &page), revision, query.stale))
}

/// The last `limit` events.
fn latest<'a>(
    events: impl DoubleEndedIterator<Item = &'a cluster::Event>,
    limit: usize,
) -> Vec<Event> {
    let mut latest: Vec<Event> = events.rev().take(limit).map(Event::from).collect();
    latest.reverse();
    latest
}

/// The first `limit` events after a revision, and all others of the last one's revision: the next part begins after it.
fn after<'a>(
    events: impl Iterator<Item = &'a cluster::Event>,
    from: u64,
    limit: usize,
) -> Vec<Event> {
    let mut found: Vec<Event> = Vec::new();
    for event in events.filter(|event| event.revision.get() > from) {
        let is_full = found.len() >= limit;
        if is_full && found.last().map(|last| last.revision) != Some(event.revision.get()) {
            break;
        }
        found.push(event.into());
    }
    found
}

fn watch(api: &Api, connection: Connection, query: &EventsQuery) -> Response {
    let (now, known) = api.look(|state| (state.revision(), visible_objects(state)));
    let watch = Watch {
        api: api.clone(),
        since: query.from.map_or(now, Revision::new),
        with_changes: query.changes,
        changes: api.cluster.changes(),
        connection,
        began: false,
        known,
    };
    as_of(respond(watch), now, query.stale)
}
