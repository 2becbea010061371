//! Security groups: create, list, show, change, delete.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_network::tap_filter::{MAX_SERVICE_PORTS, is_enforced, service_ports};
use godwit_proto::api::{self, CreateSecurityGroup, SetSecurityGroup, labels};
use godwit_proto::cluster::{
    Applied, Command, InboundRule, SecurityGroup, SecurityGroupCommand, Traffic, TrafficSource,
};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{Conflict, FeatureLevel, InUse, NotFound, RequestInvalid};
use godwit_proto::id::{Revision, SecurityGroupId};
use godwit_system::random;

use crate::access::Scoped;
use crate::collection::{Collection, Deletable};
use crate::error::ApiError;
use crate::extract::{Json, NoQuery};
use crate::idempotency::Requester;
use crate::object_request::Update;
use crate::openapi::{Routes, changes, creates};
use crate::service::{Api, Decision};

impl Collection for SecurityGroup {
    fn view(&self, _: &Scoped<'_>) -> api::SecurityGroup {
        self.into()
    }
}

impl Deletable for SecurityGroup {
    fn delete_command(&self) -> Command {
        Command::SecurityGroup(SecurityGroupCommand::Delete(self.id))
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .list_objects::<SecurityGroup>("Lists security groups.")
        .show_object::<SecurityGroup>("Shows a security group.")
        .delete_object::<SecurityGroup>("Deletes a security group.")
        .note("If it is the last group of a VM, the response has a warning. The header `Godwit-Allow-Open: false` makes that an error.")
        .fails(&[InUse, FeatureLevel])
        .post(
            "/v1/security-groups",
            create,
            creates::<api::SecurityGroup>("createSecurityGroup", "Creates a security group."),
        )
        .note("It also applies to VMs that are already running.")
        .fails(&[NotFound, FeatureLevel])
        .put(
            "/v1/security-groups/{security-group}",
            set,
            changes::<api::SecurityGroup>(
                "setSecurityGroup",
                "Replaces the rules of a security group, or the labels that select its VMs.",
            ),
        )
        .fails(&[Conflict, InUse, FeatureLevel])
}

async fn create(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(mut request): Json<CreateSecurityGroup>,
) -> Result<Response, ApiError> {
    request.name = api.access.new_name(&request.name)?;
    let command = Command::SecurityGroup(SecurityGroupCommand::Create {
        id: SecurityGroupId::from_bytes(random::id()?),
        name: request.name.clone(),
        guests: labels(&request.guests),
        rules: parse_rules(&request.rules)?,
    });
    let asked = requester.request(&request);
    let applied = api.commit(&asked, 0, |_| Ok(Decision::again(command.clone())));
    Ok(written(&api, StatusCode::CREATED, applied.await?).await)
}

async fn set(
    api: Api,
    Update(name, asked, request): Update<SetSecurityGroup>,
) -> Result<Response, ApiError> {
    let applied = api.commit(&asked, 0, |state| {
        let update = SecurityGroupCommand::Update {
            id: state.resolve::<SecurityGroup>(&name)?.id,
            guests: request.guests.as_ref().map(labels),
            rules: request.rules.as_deref().map(parse_rules).transpose()?,
            expected: request.revision.map(Revision::new),
        };
        Ok(Decision::once(Command::SecurityGroup(update)))
    });
    Ok(written(&api, StatusCode::OK, applied.await?).await)
}

/// Responds with a warning for each rule whose source does not keep others out (FWL-10).
async fn written(api: &Api, status: StatusCode, applied: Applied) -> Response {
    let warn = |state: &Scoped<'_>, group: &SecurityGroup| {
        for rule in group
            .rules
            .iter()
            .filter(|rule| rule.source != TrafficSource::Any)
        {
            let Traffic::Udp(first, last) = rule.traffic else {
                continue;
            };
            // Where flows are tracked, only the ports of DHCP clients stay open.
            if state.has_level_5() && ![68, 546].iter().any(|port| (first..=last).contains(port)) {
                continue;
            }
            if !is_enforced(first, last) {
                state.access.warn(format!(
                    "rule {rule} does not keep other sources from UDP ports 68, 546, or 32768 and above, where replies arrive; \
                     to protect a service on a high port, name at most {MAX_SERVICE_PORTS} such ports in a rule"
                ));
            } else if service_ports(first, last).is_some() && !state.has_level_4() {
                state.access.warn(format!(
                    "nodes that have not been upgraded do not enforce rule {rule} on ports 32768 and above"
                ));
            }
        }
        Vec::new()
    };
    api.written_object_with(status, applied, warn).await
}

fn parse_rules(texts: &[String]) -> Result<Vec<InboundRule>, CodedError> {
    let rules = texts.iter().enumerate().map(|(index, text)| {
        text.parse::<InboundRule>().map_err(|error| {
            let message = format!("rule {} is invalid: {}", index + 1, error.cause);
            CodedError::new(RequestInvalid, message).with_fix(error.fix)
        })
    });
    rules.collect()
}
