//! Creates and changes networks.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_network::{BRIDGE, Range};
use godwit_proto::api::{self, ChangeNetwork, NewNetwork};
use godwit_proto::cluster::{
    AddressRange, Command, NatOptions, NatScope, Network, ResourceCommand,
};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{FeatureLevel, RequestInvalid, WrongState};
use godwit_proto::id::NetworkId;
use godwit_system::random;

use super::resources::{GIVEN, make_way};
use crate::access::Scoped;
use crate::error::ApiError;
use crate::extract::{Json, NoQuery};
use crate::idempotency::Requester;
use crate::object_request::Update;
use crate::openapi::{Routes, changes};
use crate::service::{Api, Decision};

pub(super) fn routes(routes: Routes) -> Routes {
    let about = changes::<api::Network>(
        "changeNetwork",
        "Changes the bridge or the VLAN of a bridged network, or the MTU of a NAT network.",
    );
    routes
        .put("/v1/networks/{network}", change, about)
        .note("No VM on a bridged network may be running. NAT networks with the same subnet get the same MTU.")
        .fails(&[WrongState, FeatureLevel])
}

pub(super) async fn create(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<NewNetwork>,
) -> Result<Response, ApiError> {
    api.access.concerns(None, &request.name);
    let id = NetworkId::from_bytes(random::id()?);
    let range = request
        .subnet
        .as_deref()
        .map(str::parse::<Range>)
        .transpose();
    let range = range.map_err(|error| ApiError::invalid(error.to_string()))?;
    if request.bridge != BRIDGE && (range.is_some() || request.private || request.mtu.is_some()) {
        return Err(ApiError::invalid(
            "only a NAT network has a subnet or an MTU, or can be private",
        ));
    }
    // No error, because the other hosts may differ.
    if let Some(range) = range
        && let Some(overlap) = api.cluster.subnet_overlap(range).await
    {
        api.access.warn(format!("{overlap}; VMs of the network cannot run on such a host, so create it again with another subnet"));
    }
    let asked = requester.request(&request);
    make_way(&api, &asked, |state| {
        let given = state.resolve::<Network>(GIVEN).ok()?;
        let is_asked = request.name == GIVEN && request.bridge != BRIDGE;
        let mut cards = state.guests().flat_map(|guest| &guest.template.networks);
        let is_used = cards.any(|card| card.network == given.id);
        let is_given = given.bridge == BRIDGE && !is_used;
        (is_asked && is_given).then_some(ResourceCommand::DeleteNetwork { id: given.id })
    })
    .await?;
    api.create_object::<Network>(&asked, |state| {
        let (scope, subnet) = match request.bridge == BRIDGE {
            true => choose_subnet(state, &request, range)?,
            false => (NatScope::Shared, None),
        };
        let create = ResourceCommand::CreateNetwork {
            subnet,
            vlan: request.vlan,
            id,
            name: request.name.clone(),
            bridge: request.bridge.clone(),
            nat: NatOptions {
                scope,
                mtu: request.mtu.filter(|mtu| *mtu != NatOptions::DEFAULT_MTU),
            },
        };
        Ok(Decision::again(Command::Resource(create)))
    })
    .await
}

/// The scope of a new NAT network, and its stored subnet.
fn choose_subnet(
    state: &Scoped<'_>,
    request: &NewNetwork,
    range: Option<Range>,
) -> Result<(NatScope, Option<String>), CodedError> {
    let mut shared = state
        .networks()
        .filter(|other| other.nat_scope() == Some(NatScope::Shared));
    let (first, common) = (shared.next(), Range::of(state.networks()));
    Ok(match (request.private, range) {
        (true, Some(range)) => (NatScope::Private, Some(range.to_string())),
        (true, None) => (NatScope::Private, Some(free_subnet(state)?)),
        (false, Some(range)) if first.is_some() && range != common => {
            (NatScope::Separate, Some(range.to_string()))
        }
        (false, _) => {
            if let Some(other) = first {
                state.access.warn(format!(
                    "network {} is not separate: it shares the subnet {common} with network {}, whose VMs can reach it; \
                     for a separate one, give it another subnet, or make it private",
                    request.name, other.meta.name
                ));
            }
            (NatScope::Shared, range.unwrap_or(common).to_stored())
        }
    })
}

/// A subnet next to the default one.
fn free_subnet(state: &Scoped<'_>) -> Result<String, CodedError> {
    let nat = state.networks().filter(|other| other.nat_scope().is_some());
    let taken = Vec::from_iter(nat.map(|other| AddressRange::of_subnet(other.subnet.as_deref())));
    let mut candidates = (0..=u8::MAX)
        .step_by(4)
        .map(|third| format!("10.87.{third}.0/22"));
    let free = candidates.find(|text| {
        !taken
            .iter()
            .any(|other| other.overlaps(&AddressRange::of_subnet(Some(text))))
    });
    free.ok_or_else(|| {
        CodedError::new(RequestInvalid, "no subnet in 10.87.0.0/16 is free").with_fix("specify one")
    })
}

async fn change(
    api: Api,
    Update(name, asked, request): Update<ChangeNetwork>,
) -> Result<Response, ApiError> {
    let applied = api.commit(&asked, 0, |state| {
        let network = state.resolve::<Network>(&name)?;
        let bridge = request.bridge.as_ref().unwrap_or(&network.bridge);
        let change = match request.mtu {
            Some(mtu) if (bridge, request.vlan) == (&network.bridge, network.vlan) || request.bridge.is_none() && request.vlan.is_none() => {
                ResourceCommand::SetNetworkMtu(network.id, mtu)
            }
            Some(_) => {
                let text = "only a NAT network has an MTU, and only a bridged one can change its bridge or VLAN";
                return Err(CodedError::new(RequestInvalid, text));
            }
            None => ResourceCommand::ChangeNetwork(network.id, Box::new((bridge.clone(), request.vlan))),
        };
        Ok(Decision::again(Command::Resource(change)))
    });
    let warn = |state: &Scoped<'_>, network: &Network| {
        let mut running = state
            .guests()
            .filter(|vm| vm.ownership.hosts().next().is_some());
        let is_used = running.any(|vm| {
            vm.template
                .networks
                .iter()
                .any(|nic| nic.network == network.id)
        });
        Vec::from_iter(
            (is_used && request.mtu.is_some())
                .then(|| "running VMs get the new MTU at their next start".into()),
        )
    };
    Ok(api
        .written_object_with(StatusCode::OK, applied.await?, warn)
        .await)
}
