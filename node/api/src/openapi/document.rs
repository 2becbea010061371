//! The document as a whole.

use axum::http::StatusCode;
use godwit_proto::api::Failure;
use godwit_proto::codes::ErrorCode;
use serde_json::{Map, Value, json};

use super::request::Request;
use super::schemas::Schemas;
use super::{Operation, about::Errors};

/// What holds for all requests.
const ABOUT: &str = "\
Every node serves the whole API, on its Unix socket and over TLS to clients that have an API token or a certificate \
issued by the cluster.

VMs, volumes, images, snapshots and security groups belong to projects. Their names have the form `PROJECT/NAME`, with `%2F` for the slash in \
a path, or `NAME` in the project `default`. The header `Godwit-Project` confines a request to one project, in which names \
without a project are then looked up.

A request that takes the last security group from a VM gets a warning. With the header `Godwit-Allow-Open: false`, it is \
rejected with status 409 if the VM has a NIC. Unless the header is `true`, such a VM is then listed as a problem.

VMs are called `guest` in paths and schemas. Path parameters such as `{guest}` accept a name or an ID. Fields omitted \
from a `PUT` or `PATCH` request are unchanged. A `revision` in a request is the object revision that the client last \
read. If the object has changed since then, the request is rejected with status 409.

A read returns data that is at least as recent as the request. With `stale=true`, it returns the local state of the \
responding node instead. A stale read works without quorum, does not wait for other nodes and does not include `usage`.

The body of an error response is a `Failure`. Requests that fail with status 429 or 503 can be retried after the delay \
in `Retry-After`.";

/// The document for these operations.
pub(super) fn of(operations: &[Operation]) -> Value {
    let mut schemas = Schemas::new();
    let failure = schemas.of_answer::<Failure>();
    let mut paths = Map::new();
    for operation in operations {
        let path = paths
            .entry(operation.path.as_str())
            .or_insert_with(|| json!({}));
        path[operation.method] = operation.to_json(&mut schemas, &failure);
    }
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Godwit",
            "version": env!("CARGO_PKG_VERSION"),
            "description": ABOUT,
            "license": {"name": "Apache-2.0 OR MIT", "identifier": "Apache-2.0 OR MIT"},
        },
        "servers": [{"url": "/", "description": "Any node."}],
        "security": [{}, {"certificate": []}, {"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer", "description": "An API token from `godwit identity create`."},
                "certificate": {
                    "type": "mutualTLS",
                    "description": "A client certificate from `godwit identity create` or `godwit cluster client`. Not required on the Unix socket.",
                },
            },
        },
    });
    schemas.complete(&mut document);
    document
}

impl Operation {
    fn to_json(&self, schemas: &mut Schemas, failure: &Value) -> Value {
        let about = &self.about;
        let mut request = Request::default();
        (self.takes)(&mut request, schemas);
        let mut parameters: Vec<Value> = names_in(&self.path).map(name).collect();
        let query = request.parameters.into_iter();
        parameters.extend(query.filter(|one| about.without.is_none_or(|name| one["name"] != name)));
        parameters.extend(about.headers.iter().map(|(name, value)| {
            let schema = json!({"type": "string", "const": value});
            json!({"name": name, "in": "header", "required": true, "schema": schema})
        }));
        let mut responses = Map::new();
        for answer in &about.answers {
            responses.insert(answer.status.to_string(), answer.to_json(schemas));
        }
        request.errors.extend(&about.errors);
        request.errors.add(401, ErrorCode::Unauthenticated);
        request.errors.add(403, ErrorCode::Denied);
        request.errors.add(429, ErrorCode::Busy);
        // Any request can name a project that does not exist, or have an identity that cannot be checked without a quorum.
        request.errors.add(404, ErrorCode::NotFound);
        request.errors.add(503, ErrorCode::NoQuorum);
        if matches!(self.method, "post" | "put") {
            request.errors.add(403, ErrorCode::QuotaExceeded);
        }
        for (status, answer) in failures(&request.errors, failure) {
            match responses.get_mut(&status) {
                // The route has a document of its own for this status.
                Some(own) => {
                    let schema = &mut own["content"]["application/json"]["schema"];
                    *schema = json!({"anyOf": [schema.clone(), failure]});
                }
                None => drop(responses.insert(status, answer)),
            }
        }
        let mut operation = json!({
            "operationId": about.id,
            "tags": [tag(&self.path)],
            "summary": about.summary,
            "responses": responses,
        });
        if !about.description.is_empty() {
            operation["description"] = about.description.into();
        }
        if let Some(successor) = self.successor {
            let text = format!(
                "{} Deprecated: from feature level 4, use `{successor}`.",
                about.description
            );
            operation["description"] = text.trim_start().into();
            operation["deprecated"] = true.into();
        }
        if !parameters.is_empty() {
            operation["parameters"] = parameters.into();
        }
        if let Some(body) = request.body {
            operation["requestBody"] = body;
        }
        operation
    }
}

fn failures(errors: &Errors, failure: &Value) -> impl Iterator<Item = (String, Value)> {
    errors.answers().map(move |(status, meanings, codes)| {
        let mut answer = json!({
            "description": meanings,
            "content": {"application/json": {"schema": failure}},
            "x-codes": codes,
        });
        let later = [
            StatusCode::TOO_MANY_REQUESTS,
            StatusCode::SERVICE_UNAVAILABLE,
        ];
        if later.iter().any(|later| later.as_u16() == status) {
            answer["headers"] = json!({
                "retry-after": {"description": "Seconds to wait before retrying.", "schema": {"type": "integer"}},
            });
        }
        (status.to_string(), answer)
    })
}

/// The names in braces in a path.
fn names_in(path: &str) -> impl Iterator<Item = &str> {
    let parts = path.split('/');
    parts.filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
}

fn name(of: &str) -> Value {
    json!({
        "name": of,
        "in": "path",
        "required": true,
        "description": format!("The {of}, by name or ID."),
        "schema": {"type": "string"},
    })
}

/// The kind of object that a path is about.
fn tag(path: &str) -> &str {
    let path = path.strip_prefix("/v1/");
    path.and_then(|path| path.split('/').next())
        .filter(|first| !first.contains('.'))
        .unwrap_or("node")
}
