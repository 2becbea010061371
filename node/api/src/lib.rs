//! The HTTP API of a node, `/v1`: any node answers any request.
//!
//! ```text
//! connection -> serve (bounded) -> router -> a route -> refresh: what is read is new enough
//!                                              |           decide: a command, by the scheduler
//!                                              |           propose: the leader has it committed
//!                                              '-> view: the object as JSON
//! ```
//!
//! `access` authenticates each request, checks its role and audits it. A route sees the state only as its caller may.
//!
//! `route_table` is also the source of the OpenAPI document. `collection` has the routes that all kinds of objects share.
//!
//! The API makes no decisions of its own: the scheduler places guests, and the state machine checks
//! each command again when it is applied. It does not touch guests. [`Cluster`] is its interface to
//! the daemon.
//!
//! Limits apply to connections, heads and bodies of requests, the duration of a request, the
//! objects in a response, and the data that waits for a slow reader. No input of a client makes the
//! API panic. An error names the field that is wrong, and has a code and a fix. The rules are
//! numbered in `docs/spec/api.md`.

mod access;
mod backups;
mod cluster;
mod collection;
mod configure;
mod connection;
mod content;
mod definition;
mod drain_warnings;
mod dry_run;
mod edit;
mod error;
mod extract;
mod find;
mod forecast;
mod freshness;
mod guest_agent;
mod https;
mod idempotency;
mod image_savings;
mod images;
mod lines;
mod list;
mod metrics;
mod monitoring;
mod new_hardware;
mod nics;
mod node_loss;
mod object_request;
mod openapi;
mod placing;
mod pool_space;
mod problems;
mod progress;
mod pulls;
mod rebalancer;
mod replica_space;
mod response;
mod restore;
mod roller;
mod route_table;
mod router;
mod routes;
mod schedule;
mod serve;
mod service;
mod space;
#[cfg(test)]
mod tests;
mod time_limit;
mod tls;
mod unique_keys;
mod unix;
mod uploads;
mod usage;
mod view;
mod watch;
mod write_timeout;

pub use access::creator::check_token_creator;
pub use access::dashboard::{LoginRoute, authenticate};
pub use axum::Router;
pub use backups::Backups;
pub use cluster::{BoxFuture, Cluster, ClusterStatus, StoredHistory, Stream};
pub use connection::{Caller, Certificate, Connection, Proof};
pub use definition::{definition, disk_file_name};
pub use error::ApiError;
pub use freshness::Freshness;
pub use godwit_control_plane::state::OidcClaims;
pub use https::HttpsSocket;
pub use images::{Bytes, Images, StoredImage};
pub use monitoring::{MonitoringSocket, monitoring};
pub use problems::{Notifications, ProblemList};
pub use pulls::Pull;
pub use rebalancer::rebalance_when_leading;
pub use roller::roll_when_leading;
pub use router::router;
pub use schedule::due_run;
pub use serve::{Accept, serve, serve_patiently};
pub use service::Options;
pub use tls::TlsSocket;
pub use unix::UnixSocket;
