//! The cluster as a whole: its state and its settings.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::{
    ClusterStatus, Configure, Counts, GuestState, Named, NodeState, OFFERS, Processor, Replication,
    SlowLink, Survival, Time, Unconfirmed, Voter,
};
use godwit_proto::cluster::{ClusterCommand, Command, Guest, Migration, ObjectRef, Volume};
use godwit_proto::id::{NodeId, Revision};

use super::super::error::ApiError;
use super::super::extract::{Json, NoBody, NoQuery, Query};
use super::super::idempotency::Requester;
use super::super::node_loss::KnownSurvival;
use super::super::response::{as_of, json};
use super::super::service::{Api, Decision, ReadQuery};
use super::super::view::{self, named_node};
use crate::access::Scoped;

/// The objects that the status lists for each problem. Dashboards read it after every change.
const MAX_AFFECTED: usize = 10;

/// Begins to take this node out of the cluster, which continues by itself. Responds with the node's
/// state.
pub(in super::super) async fn leave(api: Api, _: NoQuery, _: NoBody) -> Result<Response, ApiError> {
    api.cluster.leave().await?;
    let mut response = status(api).await;
    *response.status_mut() = StatusCode::ACCEPTED;
    Ok(response)
}

/// Responds with what this node knows, without asking others, because it must work when they are
/// gone.
pub(in super::super) async fn status(api: Api) -> Response {
    let status = api.cluster.status();
    let document = api.look(|state| {
        let named = |ids: &[NodeId]| -> Vec<Named> {
            ids.iter().map(|id| named_node(state, *id)).collect()
        };
        let voters = status.voters.iter().map(|(id, reachable)| {
            let Named { id, name } = named_node(state, *id);
            Voter {
                id,
                name,
                reachable: *reachable,
            }
        });
        let slow_links = status.slow_links.iter().map(|(id, round_trip)| SlowLink {
            node: named_node(state, *id),
            round_trip_ms: round_trip.as_millis() as u64,
        });
        let volumes: Vec<_> = state
            .visible::<Volume>()
            .filter_map(|volume| view::replication(state, volume))
            .collect();
        let unprotected = api
            .survival
            .unprotected(state)
            .into_iter()
            .filter(|id| state.sees_reference(ObjectRef::Guest(*id)));
        let sees_hosts = !state.access.is_member();
        ClusterStatus {
            name: state.settings().meta.name.clone(),
            node: Named {
                id: status.node.to_string(),
                name: status.name.clone(),
            },
            version: status.version.clone(),
            feature_level: Some(state.feature_level().0),
            supported_feature_level: Some(godwit_proto::cluster::FeatureLevel::SUPPORTED.0),
            offers: OFFERS.iter().map(|name| (*name).into()).collect(),
            data_dir: sees_hosts.then(|| status.data_dir.clone()),
            leader: status.leader.map(|leader| named_node(state, leader)),
            term: status.term,
            voters: voters.collect(),
            voters_changing: status.voters_changing,
            slow_links: slow_links.collect(),
            learners: named(&status.learners),
            revision: status.revision.get(),
            quorum: status.quorum,
            nodes: count(state.nodes().map(|node| NodeState::from(node.state).name())),
            unconfirmed: unconfirmed(state, &volumes),
            admitted: state
                .admitted()
                .filter(|_| sees_hosts)
                .map(view::admitted)
                .collect(),
            witnesses: state
                .witnesses()
                .map(|node| named_node(state, node.id))
                .collect(),
            without_kvm: state
                .hosts()
                .filter(|node| Processor::from(node.cpu.processor) == Processor::Software)
                .map(|node| named_node(state, node.id))
                .collect(),
            guests: count(
                state
                    .visible::<Guest>()
                    .map(|guest| GuestState::from(&guest.observed.state).name()),
            ),
            volumes: count(volumes.iter().map(|found| found.state.name())),
            resync_percent: volumes.iter().filter_map(Replication::resync_percent).min(),
            unprotected: unprotected.map(|id| view::named_guest(state, id)).collect(),
            conflicting_volumes: volumes_with(
                state,
                godwit_proto::cluster::Replication::has_dispute,
            ),
            damaged_volumes: volumes_with(state, |found| found.damage.is_some()),
            migrations: state
                .visible::<Migration>()
                .filter(|migration| !migration.phase.is_finished())
                .count() as u64,
            survival: sees_hosts.then(|| Survival {
                summary: Some(
                    state
                        .access
                        .freshness()
                        .qualify(state, api.survival.summary(state)),
                ),
                ..view::survival(state, &api.survival.of(state))
            }),
            keep_room_for_node_loss: state.keeps_room_for_node_loss(),
            standing: status.standing,
            held_up: status.held_up.clone().filter(|_| sees_hosts),
            fault: status.fault.clone().filter(|_| sees_hosts),
            problems: Some(crate::problems::visible(&api, state, &status, MAX_AFFECTED)),
            ha_pause: view::ha_pause(state),
        }
    });
    as_of(json(StatusCode::OK, &document), status.revision, true)
}

fn unconfirmed(state: &Scoped<'_>, volumes: &[Replication]) -> Option<Unconfirmed> {
    let freshness = state.access.freshness();
    let (reason, since) = freshness.cause(state)?;
    let shown = |name, since: Option<Time>| since.map_or(name, |_| "unknown");
    let nodes = state.nodes().map(|node| {
        let name = NodeState::from(node.state).name();
        shown(name, freshness.of_node(state, node.id))
    });
    let guests = state.visible::<Guest>().map(|guest| {
        let name = GuestState::from(&guest.observed.state).name();
        shown(name, freshness.of_guest(state, guest))
    });
    let volumes = volumes.iter().cloned().map(|mut volume| {
        freshness.mark_replicas(state, &mut volume);
        shown(volume.state.name(), volume.unconfirmed_since)
    });
    Some(Unconfirmed {
        since,
        reason,
        nodes: count(nodes),
        guests: count(guests),
        volumes: count(volumes),
    })
}

fn count(names: impl Iterator<Item = &'static str>) -> Counts {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for name in names {
        *counts.entry(name).or_default() += 1;
    }
    let counts = counts.into_iter();
    counts.map(|(name, count)| (name.into(), count)).collect()
}

pub(in super::super) async fn settings(
    api: Api,
    Query(query): Query<ReadQuery>,
) -> Result<Response, ApiError> {
    api.show(query, |state| Ok(view::settings(state))).await
}

pub(in super::super) async fn configure(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<Configure>,
) -> Result<Response, ApiError> {
    let asked = requester.request(&request);
    let applied = api.commit(&asked, 0, |state| {
        let settings = state.settings();
        let configure = ClusterCommand::Configure {
            settings: request.over(settings),
            expected: Some(
                request
                    .revision
                    .map_or(settings.meta.revision, Revision::new),
            ),
        };
        Ok(Decision {
            command: Command::Cluster(configure),
            again: request.revision.is_none(),
        })
    });
    let applied = applied.await?;
    let survival = api.survival.clone();
    let view = |state: &Scoped<'_>| {
        let warnings = match request.keep_room_for_node_loss {
            Some(kept) => warnings_about_room(state, &survival, kept),
            None => Vec::new(),
        };
        Some((view::settings(state), warnings))
    };
    Ok(api
        .written_with_warnings(StatusCode::OK, applied, view)
        .await)
}

fn warnings_about_room(state: &Scoped<'_>, survival: &KnownSurvival, kept: bool) -> Vec<String> {
    let survival = survival.of(state);
    let worst = survival
        .worst
        .filter(|_| kept && !survival.homeless.is_empty());
    let warning = worst.map(|worst| {
        format!(
            "the cluster already lacks failover capacity: if node {} failed, {} of its VMs could not be restarted elsewhere; \
             changes that do not worsen the shortfall are still allowed",
            named_node(state, worst).name,
            survival.homeless.len()
        )
    });
    warning.into_iter().collect()
}

/// Promises the features that all members have to guests that are started from now on.
pub(in super::super) async fn raise_baseline(
    api: Api,
    requester: Requester,
    _: NoQuery,
    _: NoBody,
) -> Result<Response, ApiError> {
    let raise = |_: &Scoped<'_>| {
        Ok(Decision::again(Command::Cluster(
            ClusterCommand::RaiseBaseline,
        )))
    };
    let applied = api.commit(&requester.request(&()), 0, raise).await?;
    let view = |state: &Scoped<'_>| Some(view::settings(state));
    Ok(api.written(StatusCode::OK, applied, view).await)
}

fn volumes_with(
    state: &Scoped<'_>,
    has: fn(&godwit_proto::cluster::Replication) -> bool,
) -> Vec<Named> {
    state
        .visible::<Volume>()
        .filter(|volume| !volume.erasing && volume.replication.as_deref().is_some_and(has))
        .map(|volume| view::named_volume(state, volume.id))
        .collect()
}
