//! Dry runs (API-44): a second router serves requests from a copy of the state, so they pass the real validation.

mod copy;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use godwit_proto::api::DryRun;
use godwit_proto::cluster::Grant;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::RequestId;
use godwit_system::random;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use self::copy::ClusterCopy;
use crate::access::Access;
use crate::connection::Connection;
use crate::error::ApiError;
use crate::extract::{Name, NoBody, NoQuery, Query};
use crate::openapi::{Routes, answers};
use crate::response::json;
use crate::router::router;
use crate::service::{Api, ReadQuery};

const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_AGE: Duration = Duration::from_secs(1800);
/// The limit for members of projects together, and again for the other callers, so that members cannot lock those out.
const MAX_OPEN: usize = 16;
const MAX_PER_PROJECT: usize = 4;
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// The other collections need more than the state.
const COLLECTIONS: [&str; 12] = [
    "cluster",
    "guests",
    "images",
    "migrations",
    "networks",
    "nodes",
    "pools",
    "projects",
    "rules",
    "security-groups",
    "volumes",
    "whoami",
];

/// The open dry runs of a node, by ID.
#[derive(Clone, Default)]
pub(crate) struct DryRuns(Arc<Mutex<BTreeMap<String, Open>>>);

struct Open {
    router: Router,
    /// The copy has the roles from when it was taken, so it is closed to a caller whose roles have changed.
    owner: (Vec<u8>, Vec<Grant>),
    /// The project whose limit it counts against, if its owner is a member.
    project: Option<String>,
    last_used: Instant,
}

/// The request to try. Its headers and body are those of the enclosing request.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Target {
    /// The HTTP method.
    method: String,
    /// The path and query, for example `/v1/guests?force=true`.
    path: String,
}

pub(crate) fn routes(routes: Routes) -> Routes {
    routes
        .post(
            "/v1/dry-runs",
            create,
            answers::<DryRun>(
                201,
                "createDryRun",
                "Copies the cluster's state, so that requests can be tried on it.",
            )
            .reads(),
        )
        .note("The copy exists only on this node. It expires after 60 seconds without a request.")
        .post(
            "/v1/dry-runs/{dry-run}/requests",
            send,
            answers::<Value>(200, "tryRequest", "Executes a request on the copy of a dry run."),
        )
        .note("The body, the status and the response are those of that request. Starts, stops and migrations finish instantly.")
        .fails(&[ErrorCode::TimedOut])
        .delete(
            "/v1/dry-runs/{dry-run}",
            delete,
            answers::<DryRun>(200, "deleteDryRun", "Discards a dry run."),
        )
        .fails(&[ErrorCode::TimedOut])
}

async fn create(api: Api, Query(query): Query<ReadQuery>, _: NoBody) -> Result<Response, ApiError> {
    api.refresh(query.stale).await?;
    let access = &api.access;
    let grant = access.grants.first().filter(|_| access.is_member());
    let project = grant.and_then(|grant| grant.project.clone());
    let id = RequestId::from_bytes(random::id()?).to_string();
    let mut all = api.dry_runs.lock();
    let alike = all
        .values()
        .filter(|open| open.project.is_some() == project.is_some());
    let own = alike
        .clone()
        .filter(|open| project.is_some() && open.project == project);
    if alike.count() >= MAX_OPEN || own.count() >= MAX_PER_PROJECT {
        let error = CodedError::new(ErrorCode::Busy, "too many dry runs are open");
        return Err(error
            .with_fix("try again in a minute, or use another node")
            .into());
    }
    let open = Open {
        router: router(Arc::new(ClusterCopy::of(&api.cluster)), api.options),
        owner: (access.principal(), access.grants.clone()),
        project,
        last_used: Instant::now(),
    };
    all.insert(id.clone(), open);
    tokio::spawn(api.dry_runs.clone().expire(id.clone()));
    Ok(json(StatusCode::CREATED, &DryRun { id }))
}

async fn send(
    api: Api,
    connection: Connection,
    Name(id): Name,
    Query(target): Query<Target>,
    request: Request,
) -> Result<Response, ApiError> {
    let router = api.dry_runs.router(&id, &api.access)?;
    let (Ok(method), Ok(uri)) = (target.method.parse(), target.path.parse::<Uri>()) else {
        return Err(ApiError::invalid("method or path is invalid"));
    };
    let collection = uri
        .path()
        .strip_prefix("/v1/")
        .and_then(|path| path.split('/').next());
    if !collection.is_some_and(|collection| COLLECTIONS.contains(&collection)) {
        return Err(copy::unsupported().into());
    }
    let (parts, body) = request.into_parts();
    let mut inner = Request::new(body);
    *inner.method_mut() = method;
    *inner.uri_mut() = uri;
    *inner.headers_mut() = parts.headers;
    inner.extensions_mut().insert(connection);
    let called = TowerToHyperService::new(router).call(inner);
    let Ok(response) = called.await;
    // Read within the request's time limit, so that a watch cannot keep the copy alive.
    let (parts, body) = response.into_parts();
    let body = to_bytes(body, MAX_RESPONSE_BYTES)
        .await
        .map_err(|_| copy::unsupported())?;
    Ok(Response::from_parts(parts, body.into()))
}

async fn delete(api: Api, Name(id): Name, _: NoQuery, _: NoBody) -> Result<Response, ApiError> {
    let _owned = api.dry_runs.router(&id, &api.access)?;
    api.dry_runs.lock().remove(&id);
    Ok(json(StatusCode::OK, &DryRun { id }))
}

impl DryRuns {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Open>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn router(&self, id: &str, access: &Access) -> Result<Router, CodedError> {
        let mut all = self.lock();
        let found = all
            .get_mut(id)
            .filter(|open| open.owner.0 == access.principal() && open.owner.1 == access.grants);
        // `NotFound` would pass for the result of the request that is tried.
        let open = found.ok_or_else(|| {
            CodedError::new(
                ErrorCode::TimedOut,
                "the dry run has expired, or is on another node",
            )
            .with_fix("create another one, and send all of its requests to the same node")
        })?;
        open.last_used = Instant::now();
        Ok(open.router.clone())
    }

    async fn expire(self, id: String) {
        let latest = Instant::now() + MAX_AGE;
        let deadline = || Some(latest.min(self.lock().get(&id)?.last_used + IDLE_TIMEOUT));
        while let Some(deadline) = deadline().filter(|deadline| *deadline > Instant::now()) {
            sleep_until(deadline).await;
        }
        self.lock().remove(&id);
    }
}
