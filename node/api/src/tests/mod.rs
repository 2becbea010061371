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
mod history;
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
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use godwit_control_plane::workload::{Size, Workload};
use godwit_proto::cluster::{Command, FeatureLevel, NodeCommand, ObservedState};
use godwit_proto::id::{NodeId, PoolId};
use http_body_util::BodyExt;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};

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

/// A cluster of one host and a worker that claims the host's pool, with the IDs of the three.
pub(crate) fn with_worker() -> (Workload, NodeId, NodeId, PoolId) {
    let size = Size {
        nodes: 1,
        guests: 0,
        services: 0,
    };
    let mut workload = Workload::new(size, 1);
    let host = workload.state.nodes().next().unwrap().id;
    let node = NodeId::from_bytes([0; 16]).for_worker();
    let mut report = Box::new(workload.node(1));
    report.id = node;
    // All generated nodes have the first pool.
    let pool = report.pools[0];
    let join = NodeCommand::Join {
        report,
        lower_baseline: true,
    };
    for command in [join, NodeCommand::GrantLease { node }] {
        workload.apply(Command::Node(command)).unwrap();
    }
    (workload, host, node, pool)
}

fn vm_path(vm: &str, rest: &str) -> String {
    format!("/v1/guests/{}/{rest}", vm.replace('/', "%2F"))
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

    /// Asserts that the error contains `part`.
    #[track_caller]
    fn says(&self, part: &str) -> &Self {
        assert!(self.error().contains(part), "no {part:?} in {self:?}");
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

    /// The same, at the newest feature level.
    fn current() -> Self {
        Self::at_level(FeatureLevel::SUPPORTED)
    }

    fn at_level(level: FeatureLevel) -> Self {
        let world = Self::new();
        if level >= FeatureLevel::COMMITTED {
            world.fake.raise_level_to(level);
        }
        world
    }

    fn over(fake: Fake) -> Self {
        let fake = Arc::new(fake);
        let router = router(fake.clone(), fake::options());
        Self { fake, router }
    }

    /// The same cluster, with another time limit for requests.
    fn with_request_time(self, request_time: Duration) -> Self {
        let options = api::Options {
            request_time,
            ..fake::options()
        };
        let router = router(self.fake.clone(), options);
        Self { router, ..self }
    }

    /// Creates an object, and returns the response.
    async fn create(&self, collection: &str, body: Value) -> Value {
        self.post(&format!("/v1/{collection}"), body).await.ok()
    }

    /// Creates a VM that runs on node `a`.
    async fn running(&self, name: &str) {
        let vm = json!({"name": name, "node": "a"});
        self.post("/v1/guests", vm).await.ok();
        self.fake.report(name, ObservedState::Running);
    }

    async fn stopped(&self, name: &str) {
        let vm = json!({"name": name, "start": false});
        self.post("/v1/guests", vm).await.ok();
    }

    /// Creates a volume of 1 MiB in the pool `shared` for each name.
    async fn volumes(&self, names: &[&str]) {
        for name in names {
            let volume = json!({"name": name, "pool": "shared", "size_bytes": 1 << 20});
            self.post("/v1/volumes", volume).await.ok();
        }
    }

    /// Sends `POST /v1/guests/VM/ACTION`.
    async fn act(&self, vm: &str, action: &str, body: Value) -> Answer {
        self.post(&vm_path(vm, action), body).await
    }

    /// Sends `PUT /v1/guests/VM/PART`.
    async fn set(&self, vm: &str, part: &str, body: Value) -> Answer {
        self.put(&vm_path(vm, part), body).await
    }

    /// Asks to migrate a VM to the node that the scheduler chooses.
    async fn migrate(&self, vm: &str) -> Answer {
        self.act(vm, "migrate", json!({})).await
    }

    async fn migrate_to(&self, vm: &str, target: &str) -> Answer {
        self.act(vm, "migrate", json!({"target": target})).await
    }

    async fn set_labels(&self, vm: &str, labels: &Value) -> Answer {
        self.set(vm, "policy", json!({"labels": labels})).await
    }

    async fn change_settings(&self, body: Value) -> Answer {
        self.patch("/v1/cluster/settings", body).await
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

    async fn post_empty(&self, path: &str) -> Answer {
        self.with_body("POST", path, "", None).await
    }

    async fn patch(&self, path: &str, body: Value) -> Answer {
        self.with_body("PATCH", path, &body.to_string(), None).await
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
