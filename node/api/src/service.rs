//! Functions that every route uses: read a state that is new enough, and commit changes.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use godwit_control_plane::state::State;
use godwit_proto::api::{Read, Written};
use godwit_proto::cluster::{AccessRole, Applied, Command};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Revision, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::access::{Access, Scoped};
use super::cluster::Cluster;
use super::error::ApiError;
use super::idempotency::ChangeRequest;
use super::metrics::Metrics;
use super::node_loss::KnownSurvival;
use super::placing::Turns;
use super::response::{as_of, json};
use super::uploads::Uploads;
use super::usage::UsageReadings;

/// How often a change is decided again because the state has changed meanwhile.
const MAX_DECISIONS: u32 = 8;

/// Time limits of the API.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// How long a request may take. Watches and consoles are not limited.
    pub request_time: Duration,
    /// How long to wait until a committed change is applied on this node, to return its object.
    pub apply_time: Duration,
    /// Time between two heartbeats of a watch without events.
    pub heartbeat: Duration,
    /// Time between two readings of what nodes and guests use.
    pub usage_period: Duration,
    /// How long a client may pause while it sends an image.
    pub upload_pause: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            request_time: Duration::from_secs(30),
            apply_time: Duration::from_secs(5),
            heartbeat: Duration::from_secs(5),
            usage_period: Duration::from_secs(5),
            upload_pause: Duration::from_secs(60),
        }
    }
}

/// The API of a node.
#[derive(Clone)]
pub(super) struct Api {
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) options: Options,
    pub(super) uploads: Uploads,
    pub(super) pulls: super::pulls::Pulls,
    pub(super) dry_runs: super::dry_run::DryRuns,
    pub(super) turns: Turns,
    pub(super) survival: KnownSurvival,
    pub(super) usage: Arc<UsageReadings>,
    /// The rights of the request's caller.
    pub(super) access: Arc<Access>,
}

/// Lets a handler take the API as an argument.
impl FromRequestParts<Self> for Api {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, api: &Self) -> Result<Self, Infallible> {
        // The router's own value has no rights.
        let access = parts
            .extensions
            .get::<Arc<Access>>()
            .unwrap_or(&api.access)
            .clone();
        Ok(Self {
            access,
            ..api.clone()
        })
    }
}

/// Query parameters for a read.
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ReadQuery {
    /// Allow stale data: read the local state of the responding node, even without quorum.
    #[serde(default)]
    pub(super) stale: bool,
}

/// Query parameters for a change that is rejected if it leaves too little failover capacity (N+1).
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ForceQuery {
    /// Apply the change even if it leaves too little failover capacity (N+1).
    #[serde(default)]
    pub(super) force: bool,
}

impl ForceQuery {
    /// Denies `force` to members of projects, before any part of the request takes effect.
    pub(super) fn check(self, api: &Api) -> Result<(), CodedError> {
        match self.force {
            true => api.access.require(
                "using the capacity that is reserved for failover",
                AccessRole::Operator,
                None,
            ),
            false => Ok(()),
        }
    }

    /// The command as the user wants it.
    pub(super) fn apply(self, command: Command) -> Command {
        match self.force {
            true => command.forced(),
            false => command,
        }
    }
}

/// A command, and whether to decide again if the state changes before it is applied.
pub(super) struct Decision {
    pub(super) command: Command,
    pub(super) again: bool,
}

impl Decision {
    /// A command that is based on a state that the client has read.
    pub(super) const fn once(command: Command) -> Self {
        Self {
            command,
            again: false,
        }
    }

    /// A command that follows from the present state.
    pub(super) const fn again(command: Command) -> Self {
        Self {
            command,
            again: true,
        }
    }
}

impl Api {
    /// Calls `look` with the state of this node's replica, as the caller may see it.
    pub(super) fn look<R>(&self, look: impl FnOnce(&Scoped<'_>) -> R) -> R {
        self::look(&self.cluster, |state| {
            look(&Scoped::new(state, &self.access))
        })
    }

    /// Waits until this node's replica is at least as new as the request, unless old data is
    /// acceptable.
    pub(super) async fn refresh(&self, stale: bool) -> Result<(), CodedError> {
        let refreshed = match stale {
            true => Ok(()),
            false => self
                .cluster
                .linearize()
                .await
                .map_err(|error| match error.code() {
                    ErrorCode::NoQuorum => {
                        let fix = error.fix.as_deref();
                        let fix = fix.unwrap_or("bring a majority of the voters back online");
                        let fix = format!(
                            "{fix}; to read this node's local state, use stale=true (--stale)"
                        );
                        error.with_fix(fix)
                    }
                    _ => error,
                }),
        };
        // The caller was admitted by an older state.
        refreshed.and_then(|()| self.access.check_current())
    }

    /// Responds with one object.
    pub(super) async fn show<T: Serialize>(
        &self,
        query: ReadQuery,
        find: impl FnOnce(&Scoped<'_>) -> Result<T, CodedError>,
    ) -> Result<Response, ApiError> {
        let (revision, object) = self.read(query, find).await?;
        Ok(shown(query, revision, object))
    }

    /// Reads one object, and the revision at which it was read.
    pub(super) async fn read<T>(
        &self,
        query: ReadQuery,
        find: impl FnOnce(&Scoped<'_>) -> Result<T, CodedError>,
    ) -> Result<(Revision, T), CodedError> {
        self.refresh(query.stale).await?;
        let (revision, found) = self.look(|state| (state.revision(), find(state)));
        Ok((revision, found?))
    }

    /// Commits command number `step` of a request, which `decide` derives from the state. If the
    /// state changes before the command is applied, `decide` is called again, a few times.
    pub(super) async fn commit(
        &self,
        asked: &ChangeRequest,
        step: u8,
        decide: impl Fn(&Scoped<'_>) -> Result<Decision, CodedError> + Sync,
    ) -> Result<Applied, CodedError> {
        self.commit_dyn(asked, step, &decide).await
    }

    /// Not generic, so that it is compiled once instead of for each route.
    async fn commit_dyn(
        &self,
        asked: &ChangeRequest,
        step: u8,
        decide: &(dyn Fn(&Scoped<'_>) -> Result<Decision, CodedError> + Sync),
    ) -> Result<Applied, CodedError> {
        let mut decisions = 0;
        loop {
            self.cluster.linearize().await?;
            if let Some(applied) = self.look(|state| asked.done(step, state))? {
                return Ok(applied);
            }
            self.access.check_current()?;
            let Decision { command, again } = self.look(decide)?;
            decisions += 1;
            let id = asked.id(step);
            self.look(|state| {
                state.note_for_audit(&command);
                // The state checks this again. Here it keeps denied commands out of the log.
                let allowed = state.authorize(&self.access.grants, &command);
                allowed.map_err(|refusal| refusal.to_coded_error())?;
                state.check_exposure(&command)
            })?;
            let identity = self.look(|state| self.access.identity_for(state, &command));
            let confirmation = self.look(|state| state.confirmation_of(&command));
            let proposed = self
                .cluster
                .propose(command, asked.actor.clone(), identity, id);
            let refused = match proposed.await {
                Ok(applied) => {
                    self.access.committed(applied.revision);
                    if let Some(confirm) = confirmation
                        && let Err(error) = self
                            .cluster
                            .propose(confirm, asked.actor.clone(), identity, None)
                            .await
                    {
                        self.access.warn(format!(
                            "the open VMs were not confirmed: {error}; run `godwit vm set NAME --allow-open`"
                        ));
                    }
                    return Ok(applied);
                }
                Err(refused) => refused,
            };
            let is_outdated = match refused.code() {
                ErrorCode::Conflict | ErrorCode::Unschedulable => again,
                // The same request was sent twice at once, and the other one was carried out
                // meanwhile.
                ErrorCode::KeyReused => true,
                _ => false,
            };
            if !is_outdated || decisions >= MAX_DECISIONS {
                return Err(refused);
            }
        }
    }

    /// Responds to a committed change, with its object if the change is applied on this node in
    /// time.
    pub(super) async fn written<T: Serialize>(
        &self,
        status: StatusCode,
        applied: Applied,
        view: impl FnOnce(&Scoped<'_>) -> Option<T>,
    ) -> Response {
        let view = |state: &Scoped<'_>| Some((view(state)?, Vec::new()));
        self.written_with_warnings(status, applied, view).await
    }

    /// The same with warnings, which `view` finds in the state after the change.
    pub(super) async fn written_with_warnings<T: Serialize>(
        &self,
        status: StatusCode,
        applied: Applied,
        view: impl FnOnce(&Scoped<'_>) -> Option<(T, Vec<String>)>,
    ) -> Response {
        let written = |seen: Option<(T, Vec<String>)>| {
            let (object, warnings) = seen.unzip();
            // These are about the whole cluster, and name the VMs of any project.
            let mut warnings = warnings
                .filter(|_| !self.access.is_member())
                .unwrap_or_default();
            self.look(|state| warnings.extend(state.notices()));
            Written {
                revision: applied.revision.get(),
                id: self
                    .look(|state| state.public_reference(applied.object))
                    .id()
                    .unwrap_or_else(|| applied.object.kind().into()),
                object,
                warnings,
            }
        };
        if !self.has_applied(applied.revision).await {
            return json(StatusCode::ACCEPTED, &written(None));
        }
        let (revision, seen) = self.look(|state| (state.revision(), view(state)));
        as_of(json(status, &written(seen)), revision, false)
    }

    /// Waits for a limited time until `revision` is applied on this node.
    async fn has_applied(&self, revision: Revision) -> bool {
        let mut changes = self.cluster.changes();
        let applied = changes.wait_for(|applied| *applied >= revision);
        let waited = tokio::time::timeout(self.options.apply_time, applied).await;
        waited.is_ok_and(|applied| applied.is_ok())
    }
}

/// Calls `look` with the state of this node's replica.
pub(super) fn look<R>(cluster: &Arc<dyn Cluster>, look: impl FnOnce(&State) -> R) -> R {
    let (mut look, mut seen) = (Some(look), None);
    cluster.read(&mut |state| seen = look.take().map(|look| look(state)));
    seen.expect("a cluster shows its state before it returns")
}

/// Locks `mutex` even if a request has panicked with it.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The time by this node's clock.
pub(super) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    Timestamp::from_millis(since.map_or(0, |since| since.as_millis() as u64))
}

/// The response for an object that was read.
pub(super) fn shown<T: Serialize>(query: ReadQuery, revision: Revision, object: T) -> Response {
    let stale = query.stale;
    let read = Read { object, stale };
    as_of(json(StatusCode::OK, &read), revision, stale)
}
