//! Metrics for Prometheus: requests, and numbers of the cluster's objects as this node sees them.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::{Family, MetricConstructor};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use self::certificates::Certificates;
use self::cluster_state::ClusterState;
use super::cluster::Cluster;
use super::connection::Connection;
use super::node_loss::KnownSurvival;

mod backups;
mod certificates;
mod cluster_state;

/// Upper limits of the histogram's buckets, in seconds.
const BUCKETS: [f64; 10] = [0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 2.0, 10.0];

/// The labels of a request that was answered. There are few routes, so there are few combinations.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Answered {
    method: &'static str,
    route: String,
    status: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Route {
    method: &'static str,
    route: String,
}

#[derive(Clone, Copy)]
struct Times;

impl MetricConstructor<Histogram> for Times {
    fn new_metric(&self) -> Histogram {
        Histogram::new(BUCKETS)
    }
}

/// All metrics.
pub(super) struct Metrics {
    registry: Registry,
    answered: Family<Answered, Counter>,
    times: Family<Route, Histogram, Times>,
    certificates: Certificates,
}

impl Metrics {
    pub(super) fn new(cluster: &Arc<dyn Cluster>, survival: KnownSurvival) -> Self {
        let mut registry = Registry::with_prefix("godwit");
        let answered = Family::default();
        registry.register(
            "http_requests",
            "API requests, by method, route and status",
            answered.clone(),
        );
        let times = Family::new_with_constructor(Times);
        registry.register(
            "http_request_seconds",
            "API latency until the response starts, by method and route",
            times.clone(),
        );
        let certificates = Certificates::default();
        registry.register_collector(Box::new(certificates.clone()));
        let state = ClusterState::new(Arc::downgrade(cluster), survival);
        registry.register_collector(Box::new(state));
        cluster.register_metrics(&mut registry);
        Self {
            registry,
            answered,
            times,
            certificates,
        }
    }

    /// Notes when the certificate of a caller ends, if the connection has shown one.
    pub(super) fn called_over(&self, connection: Option<&Connection>) {
        if let Some(super::connection::Proof::Client(certificate)) =
            connection.map(|connection| &connection.caller.proof)
        {
            self.certificates.shown(certificate);
        }
    }

    /// Counts a request.
    pub(super) fn answered(
        &self,
        method: &'static str,
        route: &str,
        status: StatusCode,
        time: Duration,
    ) {
        let route = route.to_owned();
        self.times
            .get_or_create(&Route {
                method,
                route: route.clone(),
            })
            .observe(time.as_secs_f64());
        self.answered
            .get_or_create(&Answered {
                method,
                route,
                status: status.as_u16(),
            })
            .inc();
    }

    /// All metrics in the OpenMetrics text format.
    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("a string takes all that is written to it");
        text
    }
}
