//! What every request passes before its route: the login, the route's role, and the audit log.

use std::sync::Arc;

use axum::extract::{MatchedPath, Request, State as Of};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use godwit_proto::api::{ALLOW_OPEN, AuditOutcome, AuditRecord, FEATURE_LEVEL, PROJECT};
use godwit_proto::cluster::{AccessRole, FeatureLevel, Project, project_name};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::dashboard::LoginRoute;
use super::login::{Failures, log_in};
use super::policy::{self, Need};
use super::{Access, lock, redact};
use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::error::ApiError;
use crate::service::{look, now};

/// The most characters of a client's text in an audit record.
const MAX_RECORDED: usize = 200;

/// What [`admit`] keeps between requests.
#[derive(Clone)]
pub(crate) struct Gate {
    cluster: Arc<dyn Cluster>,
    failures: Arc<Failures>,
    is_worker: bool,
}

impl Gate {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Self {
        Self {
            is_worker: cluster.status().node.is_worker(),
            cluster,
            failures: Arc::default(),
        }
    }
}

pub(crate) async fn admit(
    Of(gate): Of<Gate>,
    mut connection: Connection,
    mut request: Request,
    next: Next,
) -> Response {
    let route = request
        .extensions()
        .get::<MatchedPath>()
        .map(MatchedPath::as_str);
    let need = policy::need(request.method(), route);
    let is_served = !gate.is_worker
        || route.is_none_or(|route| policy::is_served_by_worker(request.method(), route));
    let is_audited = route.is_some_and(|route| policy::is_audited(request.method(), route));
    let (is_audited, method, uri) = match request.extensions().get::<LoginRoute>() {
        Some(LoginRoute(method, uri)) => (true, method.clone(), uri.clone()),
        None => (is_audited, request.method().clone(), request.uri().clone()),
    };
    let source = connection.caller.source.clone();
    let record = |actor: String, outcome| AuditRecord {
        at: now().into(),
        node: String::new(),
        actor,
        source: source.clone(),
        method: shorten(Method::as_str(&method)),
        path: shorten(uri.path()),
        project: None,
        object: None,
        destination: None,
        roles: None,
        outcome,
        code: None,
        revision: None,
    };

    let headers = request.headers();
    let login = match log_in(&gate.cluster, &gate.failures, &connection.caller, headers).await {
        Ok(login) => login,
        Err(rejected) => {
            let mut response = rejected.error.into_response();
            if !rejected.is_limited {
                let actor = rejected.name.unwrap_or_else(|| "unknown".into());
                gate.cluster.audit(AuditRecord {
                    code: code_of(&response).map(ErrorCode::exit_code),
                    ..record(actor, AuditOutcome::Denied)
                });
            }
            // Otherwise it would keep one of the limited connections.
            response
                .headers_mut()
                .insert(header::CONNECTION, HeaderValue::from_static("close"));
            return response;
        }
    };
    connection.settle();

    let mut access = Access::none(gate.cluster.clone());
    (access.basis, access.grants, access.role) = (login.basis, login.grants, need.role());
    access.knows_level_4 = client_level(request.headers()) >= Some(FeatureLevel::OPERATIONS);
    access.knows_level_5 = client_level(request.headers()) >= Some(FeatureLevel::HEALTH);
    access.allows_open = request
        .headers()
        .get(ALLOW_OPEN)
        .map(|value| value == "true");
    let named = request
        .headers()
        .get(PROJECT)
        .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let admitted = confine(&mut access, named)
        .await
        .and_then(|()| check(&access, need))
        .and_then(|()| is_served.then_some(()).ok_or_else(not_on_worker));
    let own_project = access.project.clone().filter(|_| access.is_member());
    let record = |outcome| AuditRecord {
        project: own_project.clone(),
        ..record(login.name.clone(), outcome)
    };
    *lock(&access.record) = is_audited.then(|| record(AuditOutcome::Interrupted));
    let access = Arc::new(access);
    let mut response = match admitted {
        Ok(()) => {
            connection.caller.name.clone_from(&login.name);
            connection.access = Some(access.clone());
            request.extensions_mut().insert(connection);
            request.extensions_mut().insert(access.clone());
            next.run(request).await
        }
        Err(error) => ApiError::from(error).into_response(),
    };

    let code = code_of(&response);
    let outcome = match code {
        None => AuditOutcome::Succeeded,
        Some(ErrorCode::Denied | ErrorCode::Unauthenticated) => AuditOutcome::Denied,
        Some(_) => AuditOutcome::Failed,
    };
    // A session that did not open has read nothing, and `vm ssh` tries several times a second while a VM boots.
    let is_failed_session = outcome == AuditOutcome::Failed && method == Method::GET;
    // An attempt to read a guest's file shows whether that exists.
    let begun = lock(&access.record).take();
    let begun = begun.filter(|record| !is_failed_session || record.destination.is_some());
    if let Some(begun) =
        begun.or_else(|| (outcome == AuditOutcome::Denied).then(|| record(outcome)))
    {
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            *lock(&access.record) = Some(AuditRecord {
                outcome: AuditOutcome::Closed,
                ..begun.clone()
            });
        }
        access.audit(AuditRecord {
            at: now().into(),
            outcome,
            code: code.map(ErrorCode::exit_code),
            ..begun
        });
    }
    let error = response.extensions().get::<CodedError>();
    if let Some(error) = error.filter(|_| access.is_member()) {
        let shown = redact::error(error.clone());
        if shown != *error {
            tracing::info!(actor = login.name, %error, "a request of a project member failed");
            response = ApiError::with_status(response.status(), shown).into_response();
        }
    }
    response
}

fn client_level(headers: &HeaderMap) -> Option<FeatureLevel> {
    let text = headers.get(FEATURE_LEVEL)?.to_str().ok()?;
    text.parse().ok().map(FeatureLevel)
}

/// Confines a request to the project that it has `named`, or to the only one of its caller.
async fn confine(access: &mut Access, named: Option<String>) -> Result<(), CodedError> {
    let Some(project) = named else {
        let first = access
            .grants
            .first()
            .and_then(|grant| grant.project.clone());
        access.project = first
            .clone()
            .filter(|_| access.grants.iter().all(|grant| grant.project == first));
        return Ok(());
    };
    // First, so that the error does not tell whether the project exists.
    access.require("this request", AccessRole::Viewer, Some(&project))?;
    let exists = || {
        project == project_name::DEFAULT
            || look(&access.cluster, |state| {
                state.object_named::<Project>(&project).is_some()
            })
    };
    if !exists() {
        access.cluster.linearize().await?;
    }
    if !exists() {
        return Err(godwit_control_plane::state::not_found::<Project>(&project)
            .with_fix("without --project, `godwit project list` shows the projects"));
    }
    access.project = Some(project);
    Ok(())
}

fn check(access: &Access, need: Need) -> Result<(), CodedError> {
    match need {
        Need::Login => Ok(()),
        Need::Cluster(role) => access.require("this request", role, None),
        Need::Project(role)
            if access.project.is_none() && access.grants.iter().any(|grant| grant.role >= role) =>
        {
            Ok(())
        }
        Need::Project(role) => access.require("this request", role, access.project.as_deref()),
    }
}

fn not_on_worker() -> CodedError {
    CodedError::new(
        ErrorCode::Denied,
        "this node is a worker, and cannot manage the cluster",
    )
    .with_fix("run the command on a node that is not a worker")
}

fn code_of(response: &Response) -> Option<ErrorCode> {
    response
        .extensions()
        .get::<CodedError>()
        .map(CodedError::code)
}

pub(super) fn shorten(text: &str) -> String {
    text.chars().take(MAX_RECORDED).collect()
}
