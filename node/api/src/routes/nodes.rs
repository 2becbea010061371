//! Nodes: show, cordon, uncordon, label, remove.

use axum::response::Response;
use godwit_control_plane::plan::rebalance::ROLL_LABEL;
use godwit_proto::api::{self, Cordon, ReplaceLabels, labels};
use godwit_proto::cluster::{
    Command, CordonCause, Node, NodeCommand, ObjectRef, OwnCordon, released_text,
};
use godwit_proto::id::Revision;
use schemars::JsonSchema;
use serde::Deserialize;

use super::super::collection::Collection;
use super::super::error::ApiError;
use super::super::extract::{Json, Name, NoBody, Query};
use super::super::idempotency::Requester;
use super::super::object_request::{Action, Update};
use super::super::service::{Api, Decision, ReadQuery, shown};
use super::super::{find, view};
use crate::access::Scoped;

impl Collection for Node {
    fn view(&self, state: &Scoped<'_>) -> api::Node {
        let mut node = view::node(state, self);
        node.unconfirmed_since = state.access.freshness().of_node(state, self.id);
        // They can name host paths, and the VMs and networks of any project.
        node.conditions.retain(|_| !state.access.is_member());
        node.networks.retain(|network| {
            network
                .id
                .parse()
                .is_ok_and(|id| state.sees_reference(ObjectRef::Network(id)))
        });
        node
    }
}

pub(in super::super) async fn show(
    api: Api,
    Query(query): Query<ReadQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    let find = |state: &Scoped<'_>| {
        let node = find::node(state, &name)?;
        let mut document = node.view(state);
        if state.holds_lease(node.id) && !node.is_witness() && !state.access.is_member() {
            let summary = api.survival.summary_of(state, node.id);
            document.failover = Some(state.access.freshness().qualify(state, summary));
        }
        Ok((node.id, document))
    };
    let (revision, (id, mut node)) = api.read(query, find).await?;
    // A read of old data must not wait for other nodes.
    if !query.stale {
        node.usage = api.cluster.node_usage(id).await;
        if let Some(usage) = node.usage.as_mut().filter(|_| api.access.is_member()) {
            (usage.unexplained_files, usage.jail_lacks) = (Vec::new(), None);
            usage.nat_paths.clear();
        }
    }
    Ok(shown(query, revision, node))
}

/// Query parameters for cordoning a node.
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in super::super) struct CordonQuery {
    /// Apply the change even if it leaves too little failover capacity (N+1).
    #[serde(default)]
    force: bool,
    /// Set by `godwit node prepare-shutdown`: the node may lift this cordon itself. Implies `force`, and replaces the reason.
    #[serde(default)]
    host_shutdown: bool,
}

pub(in super::super) async fn cordon(
    api: Api,
    Name(name): Name,
    requester: Requester,
    Query(query): Query<CordonQuery>,
    Json(request): Json<Cordon>,
) -> Result<Response, ApiError> {
    api.change_object::<Node>(&requester.request(&request), |state| {
        let node = find::node(state, &name)?.id;
        let cordon = match (query.host_shutdown, state.has_level_4()) {
            (false, _) => NodeCommand::Cordon {
                node,
                reason: request.reason.clone(),
                use_reserve: query.force,
            },
            (true, true) => NodeCommand::OwnCordon {
                node,
                change: Box::new(OwnCordon::HostShutdown),
            },
            (true, false) => NodeCommand::Cordon {
                node,
                reason: released_text::cordon_reason(CordonCause::HostShutdown).into(),
                use_reserve: true,
            },
        };
        Ok(Decision::again(Command::Node(cordon)))
    })
    .await
}

pub(in super::super) async fn uncordon(
    api: Api,
    Action(name, asked): Action,
) -> Result<Response, ApiError> {
    api.change_object::<Node>(&asked, |state| {
        let uncordon = NodeCommand::Uncordon {
            node: find::node(state, &name)?.id,
            plan: None,
        };
        Ok(Decision::again(Command::Node(uncordon)))
    })
    .await
}

/// Query parameters for removing a node.
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in super::super) struct RemoveQuery {
    /// Remove the node even if it has VMs. By setting this, you confirm that the node is powered off and will stay off.
    #[serde(default)]
    force: bool,
}

pub(in super::super) async fn remove(
    api: Api,
    Query(query): Query<RemoveQuery>,
    Name(name): Name,
    requester: Requester,
    _: NoBody,
) -> Result<Response, ApiError> {
    if let Ok(node) = api.look(|state| find::node(state, &name).map(|node| node.id))
        && let Some(warning) = api.cluster.prepare_removal(node).await
    {
        api.access.warn(warning);
    }
    api.change_object::<Node>(&requester.request(&query.force), |state| {
        let node = find::node_or_admitted(state, &name)?;
        Ok(Decision::again(state.removal(node, query.force)))
    })
    .await
}

pub(in super::super) async fn replace_labels(
    api: Api,
    Update(name, asked, request): Update<ReplaceLabels>,
) -> Result<Response, ApiError> {
    api.change_object::<Node>(&asked, |state| {
        let node = find::node(state, &name)?;
        let mut wanted = request.labels.clone();
        if let Some(shown) = state.roll_label(node.id) {
            if wanted.get(ROLL_LABEL) == Some(&shown) {
                wanted.remove(ROLL_LABEL);
            } else if request.revision.is_some() && labels(&wanted) == node.meta.labels {
                // A released CLI aborts a roll by removing its label, and must not report success.
                state
                    .check_no_roll()
                    .map_err(|refusal| refusal.to_coded_error())?;
            }
        }
        let command = NodeCommand::SetLabels {
            node: node.id,
            labels: labels(&wanted),
            expected: request.revision.map(Revision::new),
        };
        Ok(Decision::once(Command::Node(command)))
    })
    .await
}
