//! Tests of the router with a fake cluster.

mod access;
mod audit;
mod bad_input;
mod controls;
mod credentials;
mod described;
mod drains;
mod dry_runs;
mod fake;
mod firmware;
mod freshness;
mod guards;
mod guests;
mod hardware;
mod images;
mod isolation;
mod members;
mod metrics;
mod node_loss;
mod oidc;
mod operation_records;
mod paths;
mod pc;
mod problems;
mod progress;
mod reads;
mod replicas;
mod resources;
mod restores;
mod schema;
mod secured;
mod security_groups;
mod served;
mod settings;
mod slots;
mod standby;
mod teams;
mod under_way;
mod usage;
mod watching;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use http_body_util::BodyExt;
use hyper_util::service::TowerToHyperService;
use serde_json::Value;

use super::router;
use super::serve::Limits;
use crate as api;
use fake::Fake;

/// Limits that tests reach with few connections.
fn few() -> Limits {
    Limits {
        connections: 128,
        streams: 96,
        ..Limits::default()
    }
}

/// A response.
#[derive(Debug)]
struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    body: Value,
}

impl Answer {
    fn code(&self) -> u64 {
        self.body["code"].as_u64().unwrap_or(0)
    }

    /// The whole error.
    fn error(&self) -> String {
        self.body.to_string()
    }

    #[track_caller]
    fn ok(self) -> Value {
        assert!(self.status.is_success(), "{self:?}");
        self.body
    }

    #[track_caller]
    fn refused(self, status: u16, code: u64) -> Self {
        assert_eq!(
            (self.status.as_u16(), self.code()),
            (status, code),
            "{self:?}"
        );
        self
    }
}

/// A router over a fake cluster.
#[derive(Clone)]
struct World {
    fake: Arc<Fake>,
    router: Router,
}

impl World {
    /// Two nodes, `a` and `b`, of 8 GiB and 8 processors.
    fn new() -> Self {
        Self::over(Fake::with_nodes(&["a", "b"]))
    }

    fn over(fake: Fake) -> Self {
        let fake = Arc::new(fake);
        let router = router(fake.clone(), fake::options());
        Self { fake, router }
    }

    async fn send(&self, request: Request) -> Answer {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let answer = self.send_unchecked(request).await;
        let (status, headers) = (answer.status, &answer.headers);
        described::check_answer(method.as_str(), uri.path(), status, headers, &answer.body);
        answer
    }

    /// Does not compare the response with the OpenAPI document.
    async fn send_unchecked(&self, request: Request) -> Answer {
        let service = TowerToHyperService::new(self.router.clone());
        let response = hyper::service::Service::call(&service, request)
            .await
            .unwrap();
        let (parts, body) = response.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        let body = serde_json::from_slice(&bytes);
        Answer {
            status: parts.status,
            headers: parts.headers,
            body: body.unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into()),
        }
    }

    async fn get(&self, path: &str) -> Answer {
        self.send(Request::get(path).body(Body::empty()).unwrap())
            .await
    }

    async fn delete(&self, path: &str) -> Answer {
        self.send(Request::delete(path).body(Body::empty()).unwrap())
            .await
    }

    async fn post(&self, path: &str, body: Value) -> Answer {
        self.post_with_key(path, body, None).await
    }

    async fn put(&self, path: &str, body: Value) -> Answer {
        self.with_body("PUT", path, &body.to_string(), None).await
    }

    async fn post_with_key(&self, path: &str, body: Value, key: Option<&str>) -> Answer {
        self.with_body("POST", path, &body.to_string(), key).await
    }

    async fn with_body(&self, method: &str, path: &str, body: &str, key: Option<&str>) -> Answer {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", "application/json");
        let request = match key {
            Some(key) => request.header("idempotency-key", key),
            None => request,
        };
        let request = request.body(Body::from(body.to_owned())).unwrap();
        let answer = self.send(request).await;
        if answer.status.is_success() {
            described::check_request(method, path, body);
        }
        answer
    }
}
