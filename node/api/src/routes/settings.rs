//! Shows and changes a VM's settings. The routes that change only a few are views of the same change.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::feature_level::Requirement;
use godwit_proto::api::{
    self, GuestSettings, Hardware, SetDeleteProtection, SetGuestAgent, SetPolicy, SetSize,
    SettingDeclarations, Tuning, labels,
};
use godwit_proto::cluster::{self, AccessRole};
use godwit_proto::codes::ErrorCode::{
    Conflict, FeatureLevel, InUse, NoRoomForNodeLoss, NodeNotReady, QuotaExceeded, Unschedulable,
    WrongState,
};
use godwit_proto::device::Queues;
use godwit_proto::settings::{Effect, GuestConfig, Role};

use super::hardware::PENDING;
use super::standby;
use crate::configure::{Change, Part};
use crate::error::ApiError;
use crate::extract::{Json, Name, NoQuery, Query};
use crate::idempotency::Requester;
use crate::object_request::Update;
use crate::openapi::{Routes, answers, changes, shows};
use crate::response::json;
use crate::service::{Api, ForceQuery, ReadQuery};
use crate::{find, new_hardware};

pub(super) fn routes(routes: Routes) -> Routes {
    let about = |id, summary| {
        changes::<api::Guest>(id, summary).note(PENDING).fails(&[
            Conflict,
            WrongState,
            FeatureLevel,
            NodeNotReady,
            InUse,
            Unschedulable,
            NoRoomForNodeLoss,
            QuotaExceeded,
        ])
    };
    let older = |id, summary| {
        about(id, summary).note("`PATCH /v1/guests/{guest}/settings` does this and more.")
    };
    routes
        .get(
            "/v1/setting-declarations",
            declarations,
            answers::<SettingDeclarations>(
                200,
                "showSettingDeclarations",
                "Describes the settings of VMs and of the cluster.",
            ),
        )
        .get(
            "/v1/guests/{guest}/settings",
            show,
            shows::<GuestSettings>(
                "showGuestSettings",
                "Shows all settings of a VM, as of its next start.",
            ),
        )
        .patch(
            "/v1/guests/{guest}/settings",
            change,
            about(
                "changeGuestSettings",
                "Changes any set of a VM's settings, or none if one is rejected.",
            ),
        )
        .put(
            "/v1/guests/{guest}/size",
            set_size,
            older(
                "setGuestSize",
                "Changes a VM's vCPU count, memory size or queues.",
            ),
        )
        .put(
            "/v1/guests/{guest}/hardware",
            set_options,
            older(
                "setGuestHardware",
                "Changes a VM's machine type, optional devices or system UUID.",
            ),
        )
        .put(
            "/v1/guests/{guest}/agent",
            set_agent,
            older(
                "setGuestAgent",
                "Adds or removes a VM's guest agent channel.",
            ),
        )
        .put(
            "/v1/guests/{guest}/policy",
            set_policy,
            older(
                "setGuestPolicy",
                "Replaces all labels of a VM, or changes its failover policy.",
            ),
        )
        .put(
            "/v1/guests/{guest}/tuning",
            set_tuning,
            older(
                "setGuestTuning",
                "Changes a VM's limits, start priority or pinning.",
            ),
        )
        .put(
            "/v1/guests/{guest}/delete-protection",
            protect,
            older("setDeleteProtection", "Sets whether a VM can be deleted."),
        )
}

async fn declarations(_: NoQuery) -> Response {
    json(StatusCode::OK, &SettingDeclarations::default())
}

async fn show(
    api: Api,
    Query(query): Query<ReadQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    api.show(query, |state| {
        let guest = find::guest(state, &name)?;
        let all = GuestConfig::of(guest).values();
        Ok(GuestSettings {
            revision: Some(guest.meta.revision.get()),
            values: all.only(|setting| all.get(setting.name).is_some_and(|one| !one.is_null())),
        })
    })
    .await
}

async fn change(
    api: Api,
    Name(name): Name,
    requester: Requester,
    Query(force): Query<ForceQuery>,
    Json(request): Json<GuestSettings>,
) -> Result<Response, ApiError> {
    force.check(&api)?;
    let values = &request.values;
    values.check()?;
    api.cluster.linearize().await?;
    let level = api.look(|state| state.feature_level());
    let edit = |config: &mut GuestConfig| {
        let before = config.clone();
        config.apply(values)?;
        let changed = before.differences(config.clone());
        for (setting, ..) in changed
            .iter()
            .filter(|(one, ..)| values.get(one.name).is_some())
        {
            if setting.role != Role::Member {
                api.access.require(
                    "changing a VM's placement, limits or ports",
                    AccessRole::Operator,
                    None,
                )?;
            }
            // Below level 3, the state machine knows which changes are possible.
            if setting.level > level.max(cluster::FeatureLevel::COMMITTED).0 {
                let (level, feature) = (
                    cluster::FeatureLevel(setting.level),
                    format!("changing {}", setting.name).into(),
                );
                return Err(Requirement { level, feature }.error());
            }
        }
        Ok(())
    };
    let is_hardware = values
        .of_vm()
        .any(|(setting, _)| setting.effect == Effect::HotPlug);
    let always = [
        (is_hardware, Part::Template),
        (values.get("labels").is_some(), Part::Policy),
    ];
    let always = Vec::from_iter(
        always
            .into_iter()
            .filter_map(|(is_named, part)| is_named.then_some(part)),
    );
    let change = Change {
        revision: request.revision,
        force,
        ..Change::of(&name, &always, &edit)
    };
    change.commit(&api, &requester.request(&request)).await
}

async fn set_size(
    api: Api,
    Name(name): Name,
    requester: Requester,
    Query(force): Query<ForceQuery>,
    Json(request): Json<SetSize>,
) -> Result<Response, ApiError> {
    let edit = |GuestConfig { template, .. }: &mut GuestConfig| {
        template.vcpus = request.vcpus.unwrap_or(template.vcpus);
        template.memory_bytes = request.memory_bytes.unwrap_or(template.memory_bytes);
        template.queues = request.queues.map_or(template.queues, Queues::requested);
        Ok(())
    };
    let change = Change {
        revision: request.revision,
        force,
        ..Change::of(&name, &[Part::Template], &edit)
    };
    change.commit(&api, &requester.request(&request)).await
}

async fn set_policy(
    api: Api,
    Update(name, asked, request): Update<SetPolicy>,
) -> Result<Response, ApiError> {
    let edit = |config: &mut GuestConfig| {
        if let Some(wanted) = &request.labels {
            config.labels = labels(wanted);
        }
        config.failover = request.failover.map_or(config.failover, Into::into);
        config.tuning.wants_standby = request.standby.unwrap_or(config.tuning.wants_standby);
        standby::check(request.standby == Some(true), config.failover.into())
    };
    let change = Change {
        revision: request.revision,
        ..Change::of(&name, &[Part::Policy], &edit)
    };
    change.commit(&api, &asked).await
}

async fn set_options(
    api: Api,
    Update(name, asked, request): Update<Hardware>,
) -> Result<Response, ApiError> {
    let edit = |config: &mut GuestConfig| {
        config.template.hardware = new_hardware::over(&request, config.template.hardware)?;
        Ok(())
    };
    let change = Change::of(&name, &[Part::Template], &edit);
    change.commit(&api, &asked).await
}

async fn set_agent(
    api: Api,
    Update(name, asked, request): Update<SetGuestAgent>,
) -> Result<Response, ApiError> {
    let edit = |config: &mut GuestConfig| {
        config.template.guest_agent = request.enabled;
        Ok(())
    };
    let change = Change::of(&name, &[Part::Template], &edit);
    change.commit(&api, &asked).await
}

async fn set_tuning(
    api: Api,
    Update(name, asked, request): Update<Tuning>,
) -> Result<Response, ApiError> {
    let edit = |config: &mut GuestConfig| {
        config.tuning = request.over(config.tuning);
        Ok(())
    };
    let change = Change::of(&name, &[Part::Tuning], &edit);
    change.commit(&api, &asked).await
}

async fn protect(
    api: Api,
    Update(name, asked, request): Update<SetDeleteProtection>,
) -> Result<Response, ApiError> {
    let edit = |config: &mut GuestConfig| {
        config.is_protected = request.enabled;
        Ok(())
    };
    let change = Change::of(&name, &[Part::Protection], &edit);
    change.commit(&api, &asked).await
}
