//! What all nodes and guests use, read once in a period for all clients together.
//!
//! ```text
//! watchers --> the reading of this period --> each node, at the same time: its load and that of its guests
//! ```
//!
//! Nobody is asked while no client is there. The cluster leaves out nodes that do not answer at once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use axum::body::Bytes;
use godwit_control_plane::state::State;
use godwit_proto::api::{GuestUsage, HostUsage, Usage};
use godwit_proto::cluster::ObjectRef;
use godwit_proto::id::NodeId;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::cluster::Cluster;
use super::connection::Connection;
use super::lines::{Lines, write_line};
use super::service::{Api, now};

/// The latest reading, which all clients share.
#[derive(Default)]
pub(super) struct UsageReadings(Mutex<Option<Reading>>);

#[derive(Clone)]
struct Reading {
    began: Instant,
    /// The document as a line, as soon as the nodes have answered.
    line: Arc<watch::Sender<Option<Bytes>>>,
}

impl Reading {
    /// Begins to ask the nodes. That goes on when the client has gone that wanted it, since others may wait too.
    fn begin(cluster: Arc<dyn Cluster>) -> Self {
        let reading = Self {
            began: Instant::now(),
            line: Arc::default(),
        };
        let line = reading.line.clone();
        tokio::spawn(async move {
            let mut text = Vec::new();
            write_line(&ask_all(cluster).await, &mut text);
            line.send_replace(Some(text.into()));
        });
        reading
    }

    async fn line(&self) -> Bytes {
        let mut line = self.line.subscribe();
        let line = line.wait_for(Option::is_some).await;
        let line = line.expect("the sender is held here");
        line.clone().expect("it was waited for")
    }
}

/// The reading of this period as a line, and when it began.
pub(super) async fn latest(api: &Api) -> (Instant, Bytes) {
    let reading = {
        let mut latest = api.usage.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_recent = |reading: &Reading| reading.began.elapsed() < api.options.usage_period;
        match &*latest {
            Some(reading) if is_recent(reading) => reading.clone(),
            _ => latest.insert(Reading::begin(api.cluster.clone())).clone(),
        }
    };
    (reading.began, visible_part(api, reading.line().await))
}

/// The part of a reading that the request sees.
fn visible_part(api: &Api, line: Bytes) -> Bytes {
    if api.access.sees_all() {
        return line;
    }
    let mut usage: Usage = serde_json::from_slice(&line).expect("this node has written it");
    usage.nodes.retain(|_, _| !api.access.is_member());
    api.look(|state| {
        usage.guests.retain(|id, _| {
            id.parse()
                .is_ok_and(|id| state.sees_reference(ObjectRef::Guest(id)))
        });
    });
    usage.guests = usage
        .guests
        .into_iter()
        .map(|(id, usage)| (id, api.access.redacted(usage)))
        .collect();
    let mut text = Vec::new();
    write_line(&usage, &mut text);
    text.into()
}

/// Asks all nodes concurrently, and returns the usage of those that respond.
pub(super) async fn ask_nodes(cluster: &Arc<dyn Cluster>) -> BTreeMap<NodeId, HostUsage> {
    let mut nodes = Vec::new();
    cluster.read(&mut |state| nodes = state.nodes().map(|node| node.id).collect());
    let mut asked = JoinSet::new();
    for node in nodes {
        let cluster = cluster.clone();
        asked.spawn(async move { (node, cluster.host_usage(node).await) });
    }
    let mut hosts = BTreeMap::new();
    while let Some(answer) = asked.join_next().await {
        if let Ok((node, Some(usage))) = answer {
            hosts.insert(node, usage);
        }
    }
    hosts
}

async fn ask_all(cluster: Arc<dyn Cluster>) -> Usage {
    let at = now().into();
    let hosts = ask_nodes(&cluster).await;
    let mut guests = BTreeMap::new();
    cluster.read(&mut |state| guests = usage_of_guests(state, &hosts));
    let nodes = hosts.into_iter();
    Usage {
        at,
        nodes: nodes
            .map(|(node, usage)| (node.to_string(), usage.node))
            .collect(),
        guests,
    }
}

/// What each guest uses on the node that runs it. A node that was cut off may tell of a copy that others have replaced.
fn usage_of_guests(
    state: &State,
    hosts: &BTreeMap<NodeId, HostUsage>,
) -> BTreeMap<String, GuestUsage> {
    let used = state.guests().filter_map(|guest| {
        let id = guest.id.to_string();
        let runners = guest.ownership.runners();
        // While the guest is handed over both nodes may tell of it; the target does when the guest runs there.
        let usage = runners.filter_map(|(node, _)| hosts.get(&node)?.guests.get(&id));
        Some((usage.last().cloned()?, id))
    });
    used.map(|(usage, id)| (id, usage)).collect()
}

/// A watch: each reading as a line.
pub(super) struct UsageWatch {
    api: Api,
    connection: Connection,
    /// When the next reading may begin.
    due: Instant,
}

impl UsageWatch {
    pub(super) fn new(api: Api, connection: Connection) -> Self {
        Self {
            api,
            connection,
            due: Instant::now(),
        }
    }
}

impl Lines for UsageWatch {
    async fn next(mut self) -> (Option<Bytes>, Self) {
        let reading = async {
            sleep_until(self.due).await;
            latest(&self.api).await
        };
        let (began, line) = tokio::select! {
            reading = reading => reading,
            () = self.connection.stopped() => return (None, self),
        };
        self.due = began + self.api.options.usage_period;
        (Some(line), self)
    }
}
