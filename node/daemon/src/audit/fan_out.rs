//! Queries the audit logs of all nodes.

use std::sync::Arc;

use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt};
use godwit_peers::peers::Peers;
use godwit_proto::api::{AuditPage, AuditQuery, AuditRecord};
use godwit_proto::codes::CodedError;
use godwit_proto::id::NodeId;
use godwit_proto::peer::{DataRequest, Peer, PeerRequest};
use godwit_raft::Replica;
use tokio::time::timeout;

use super::{AuditLog, TIMEOUT, failed};
use crate::rpc::peer::ask_for_document;

/// The records that `query` selects, from the `log` of the node `me` and from all other members.
pub(crate) async fn read_all(
    log: &Arc<AuditLog>,
    me: NodeId,
    replica: &Replica,
    peers: &Peers,
    query: &AuditQuery,
) -> AuditPage {
    // This node may not be in the state yet.
    let mut nodes = vec![(log.node.clone(), None)];
    replica.with_state(|state| {
        for node in state.nodes().filter(|node| node.id != me) {
            let (id, address) = (node.id, node.address.clone());
            nodes.push((node.meta.name.clone(), Some(Peer { id, address })));
        }
    });
    let responses = FuturesUnordered::new();
    for (name, peer) in nodes {
        responses.push(async move {
            let records = match peer {
                Some(peer) => read_remote(peers, &peer, query).await,
                None => timeout(TIMEOUT, log.read(query.clone()))
                    .await
                    .unwrap_or_else(|error| Err(failed("read", &error))),
            };
            (name, records)
        });
    }
    merge(responses, query).await
}

/// Combines the responses of the nodes, each of which comes with the name of the node that was asked.
pub(super) async fn merge(
    mut responses: impl Stream<Item = (String, Result<Vec<AuditRecord>, CodedError>)> + Unpin,
    query: &AuditQuery,
) -> AuditPage {
    let mut page = AuditPage::default();
    while let Some((name, records)) = responses.next().await {
        match records {
            Ok(mut records) => {
                // A worker must not invent records of other nodes.
                for record in &mut records {
                    record.node.clone_from(&name);
                }
                page.items.extend(records);
                // The order of records with the same time must not depend on which node responds first.
                page.items.sort_by(|a, b| a.node.cmp(&b.node));
                query.trim(&mut page.items);
            }
            Err(error) => {
                tracing::info!(%error, node = name, "an audit query lacks the records of a node");
                page.unreachable.push(name);
            }
        }
    }
    page.unreachable.sort();
    page
}

async fn read_remote(
    peers: &Peers,
    peer: &Peer,
    query: &AuditQuery,
) -> Result<Vec<AuditRecord>, CodedError> {
    let query = serde_json::to_string(query).map_err(|error| failed("query", &error))?;
    let request = PeerRequest::Data(Box::new(DataRequest::Audit(query)));
    ask_for_document(peers, peer, &request, TIMEOUT).await
}
