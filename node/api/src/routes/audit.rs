//! The audit log.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::{AuditPage, AuditQuery};
use godwit_proto::cluster::AccessRole;

use crate::error::ApiError;
use crate::extract::Query;
use crate::openapi::{Routes, answers};
use crate::response::json;
use crate::service::Api;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/audit",
            list,
            answers::<AuditPage>(
                200,
                "listAudit",
                "Lists changes, denied requests and sessions.",
            ),
        )
        .note("Each node keeps the records of the requests that it has received. The administrator of a project sees that project's.")
}

async fn list(api: Api, Query(mut query): Query<AuditQuery>) -> Result<Response, ApiError> {
    let most = AuditQuery::MAX_RECORDS;
    if query
        .limit
        .is_some_and(|limit| !(1..=most).contains(&limit))
    {
        return Err(ApiError::invalid(format!(
            "limit must be between 1 and {most}"
        )));
    }
    query.project = query.project.or_else(|| api.access.project.clone());
    api.access.require(
        "reading the audit log",
        AccessRole::Admin,
        query.project.as_deref(),
    )?;
    Ok(json(StatusCode::OK, &api.cluster.read_audit(query).await))
}
