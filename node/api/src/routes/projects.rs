//! Projects and their quotas.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::{self, CreateProject};
use godwit_proto::cluster::{AccessCommand, Command, Project, Quota, ResourceCommand};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{FeatureLevel, InUse, WrongState};
use godwit_proto::id::ProjectId;
use godwit_system::random;

use crate::access::Scoped;
use crate::collection::{Collection, Deletable};
use crate::error::ApiError;
use crate::extract::{Json, NoQuery};
use crate::idempotency::Requester;
use crate::object_request::Update;
use crate::openapi::{Routes, changes, creates};
use crate::service::{Api, Decision};

/// The project `default`, unless it is stored.
fn implicit(state: &Scoped<'_>) -> Option<&'static Project> {
    static DEFAULT: std::sync::LazyLock<Project> = std::sync::LazyLock::new(Project::implicit);
    Some(&*DEFAULT)
        .filter(|project| state.object::<Project>(project.id).is_none() && state.sees(*project))
}

impl Collection for Project {
    fn view(&self, state: &Scoped<'_>) -> api::Project {
        api::Project {
            id: self.id.to_string(),
            name: self.meta.name.clone(),
            revision: self.meta.revision.get(),
            created: self.meta.created.into(),
            quota: self.quota,
            used: state.used_by(&self.meta.name),
            address_limit: self.address_limit,
            addresses_used: Some(state.addresses_used_by(&self.meta.name)).filter(|used| *used > 0),
        }
    }

    fn find<'a>(state: &'a Scoped<'_>, name: &str) -> Result<&'a Self, CodedError> {
        let implicit = implicit(state)
            .filter(|project| name == project.meta.name || name == project.id.to_string());
        implicit.map_or_else(|| state.resolve(name), Ok)
    }

    fn all<'a>(state: &'a Scoped<'_>) -> impl Iterator<Item = &'a Self> {
        let implicit: Option<&'a Self> = implicit(state);
        implicit.into_iter().chain(
            state
                .visible::<Self>()
                .map(|project| -> &'a Self { project }),
        )
    }
}

impl Deletable for Project {
    fn delete_command(&self) -> Command {
        Command::Access(AccessCommand::DeleteProject(self.id))
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .list_objects::<Project>("Lists projects.")
        .show_object::<Project>("Shows a project, its quota and what it uses.")
        .delete_object::<Project>("Deletes a project that has no VMs, volumes, images, security groups or members.")
        .note("Its backups are kept.")
        .fails(&[InUse, WrongState, FeatureLevel])
        .post(
            "/v1/projects",
            create,
            creates::<api::Project>("createProject", "Creates a project."),
        )
        .fails(&[FeatureLevel])
        .put(
            "/v1/projects/{project}/quota",
            set_quota,
            changes::<api::Project>("setQuota", "Replaces the quota of a project."),
        )
        .note("A limit that is omitted is removed. A limit below the current use stops nothing, but prevents growth.")
        .fails(&[FeatureLevel])
        .put(
            "/v1/projects/{project}/address-limit",
            set_address_limit,
            changes::<api::Project>("setAddressLimit", "Replaces a project's quota for LAN addresses."),
        )
        .fails(&[FeatureLevel])
}

async fn set_address_limit(
    api: Api,
    Update(name, asked, request): Update<api::SetAddressLimit>,
) -> Result<Response, ApiError> {
    api.change_object::<Project>(&asked, |state| {
        let set = ResourceCommand::LimitAddresses(Project::find(state, &name)?.id, request.limit);
        Ok(Decision::again(Command::Resource(set)))
    })
    .await
}

async fn create(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<CreateProject>,
) -> Result<Response, ApiError> {
    let id = ProjectId::from_bytes(random::id()?);
    api.access.concerns(Some(&request.name), &request.name);
    let command = Command::Access(AccessCommand::CreateProject {
        id,
        name: request.name.clone(),
        quota: request.quota,
    });
    let asked = requester.request(&request);
    let decide = |_: &Scoped<'_>| Ok(Decision::again(command.clone()));
    api.create_object::<Project>(&asked, decide).await
}

async fn set_quota(
    api: Api,
    Update(name, asked, quota): Update<Quota>,
) -> Result<Response, ApiError> {
    let decide = |state: &Scoped<'_>| {
        let set = AccessCommand::SetQuota(Project::find(state, &name)?.id, quota);
        Ok(Decision::again(Command::Access(set)))
    };
    let applied = api.commit(&asked, 0, decide).await?;
    let warn = |state: &Scoped<'_>, project: &Project| {
        let used = state.used_by(&project.meta.name);
        let limits = [
            ("VMs", quota.vms, used.vms),
            ("vCPUs", quota.vcpus, used.vcpus),
            ("memory", quota.memory_bytes, used.memory_bytes),
            ("disk space", quota.disk_bytes, used.disk_bytes),
        ];
        let exceeded = limits
            .into_iter()
            .filter(|(_, limit, used)| limit.is_some_and(|limit| *used > limit));
        exceeded
            .map(|(what, ..)| {
                format!(
                    "project {} is above its quota for {what}; nothing is stopped, but it cannot get more",
                    project.meta.name
                )
            })
            .collect()
    };
    Ok(api.written_object_with(StatusCode::OK, applied, warn).await)
}
