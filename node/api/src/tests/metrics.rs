//! Metrics, and the port from which Prometheus reads them.

use std::net::{Ipv4Addr, SocketAddr};

use godwit_proto::cluster::{AbortCause, Command, MigrationCommand, ObservedState};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::super::{MonitoringSocket, monitoring, serve};
use super::World;

/// Asserts that the metrics have these lines.
#[track_caller]
fn assert_lines(text: &str, lines: &[impl AsRef<str>]) {
    for line in lines.iter().map(AsRef::as_ref) {
        assert!(text.lines().any(|found| found == line), "{line}\n{text}");
    }
}

pub(super) async fn metrics(world: &World) -> String {
    let text = world.get("/metrics").await.ok();
    text.as_str().unwrap().to_owned()
}

#[tokio::test]
async fn metrics_count_objects_and_requests_and_have_the_daemons() {
    let world = World::new();
    world.create("guests", json!({"name": "web"})).await;
    world.get("/v1/guests/nobody").await.refused(404, 60);
    world.get("/v1/nowhere").await.refused(404, 60);
    let text = world.get("/metrics").await;
    let kind = text.headers["content-type"].to_str().unwrap();
    assert!(kind.starts_with("application/openmetrics-text"), "{kind}");
    let text = text.body.as_str().unwrap();
    let lines = [
        "godwit_guests{state=\"starting\"} 1",
        "godwit_guests{state=\"running\"} 0",
        "godwit_nodes{state=\"ready\"} 2",
        "godwit_raft_term 3",
        "godwit_raft_is_leader 1",
        "godwit_of_the_daemon 7",
        "godwit_http_requests_total{method=\"POST\",route=\"/v1/guests\",status=\"201\"} 1",
        "godwit_http_requests_total{method=\"GET\",route=\"/v1/guests/{guest}\",status=\"404\"} 1",
        "godwit_http_requests_total{method=\"GET\",route=\"none\",status=\"404\"} 1",
        "# EOF",
    ];
    assert_lines(text, &lines);
}

#[tokio::test]
async fn metrics_tell_of_guests_that_do_not_run_as_they_should_and_would_not_after_a_loss() {
    let world = World::new();
    for name in ["web", "db", "cache"] {
        let guest = json!({"name": name, "node": "a", "failover": {"restart": {"priority": 1}}});
        world.create("guests", guest).await;
        world.fake.report(name, ObservedState::Running);
    }
    let healthy = [
        "godwit_guests_not_running 0",
        "godwit_node_loss_unplaced_guests 0",
    ];
    assert_lines(&metrics(&world).await, &healthy);
    world.fake.report("db", ObservedState::Paused);
    let stop = "/v1/guests/cache/stop?force=true";
    world.post_empty(stop).await.ok();
    world.fake.lose(1);
    let lines = [
        "godwit_guests_not_running 1",
        "godwit_node_loss_unplaced_guests 2",
    ];
    assert_lines(&metrics(&world).await, &lines);
}

#[tokio::test]
async fn migrations_that_ended_are_counted_once_by_their_result() {
    let world = World::new();
    let counts = |completed, failed, cancelled| {
        let line =
            |result, count| format!("godwit_migrations_ended_total{{result=\"{result}\"}} {count}");
        [
            line("completed", completed),
            line("failed", failed),
            line("cancelled", cancelled),
        ]
    };
    for (name, end) in [
        ("web", "completed"),
        ("db", "failed"),
        ("cache", "cancelled"),
    ] {
        world.running(name).await;
        if name == "web" {
            assert_lines(&metrics(&world).await, &counts(0, 0, 0));
        }
        let begun = world.migrate(name).await.ok();
        let id = begun["id"].as_str().unwrap();
        match end {
            "completed" => world.fake.complete(id.parse().unwrap(), "{}"),
            "failed" => {
                let abort = MigrationCommand::Abort {
                    migration: id.parse().unwrap(),
                    cause: AbortCause::SourceKept,
                    error: CodedError::new(ErrorCode::Other, "the link was cut"),
                };
                world.fake.apply(Command::Migration(abort)).unwrap();
            }
            _ => {
                let path = format!("/v1/migrations/{id}/cancel");
                world.post_empty(&path).await.ok();
            }
        }
    }
    for _ in 0..2 {
        assert_lines(&metrics(&world).await, &counts(1, 1, 1));
    }
}

#[tokio::test]
async fn the_port_for_monitoring_has_metrics_and_health_and_nothing_else() {
    let world = World::new();
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let socket = MonitoringSocket::bind(any).await.unwrap();
    let address = socket.address().unwrap();
    let (_stop, stopped) = watch::channel(false);
    tokio::spawn(serve(monitoring(world.router.clone()), socket, stopped));
    for (request, status) in [
        ("GET /metrics", 200),
        ("GET /healthz", 200),
        ("GET /readyz", 200),
        ("GET /v1/guests", 403),
        ("GET /v1/../metrics", 403),
        ("GET /metrics/", 403),
        ("POST /metrics", 403),
        ("POST /v1/guests", 403),
        ("GET /nowhere", 403),
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let text = format!("{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status} ")),
            "{request}: {answer}"
        );
    }
    assert_eq!(world.fake.state().guests().len(), 0);
}
