//! Images that this node downloads (`docs/spec/api.md#image-pulls`).

use std::sync::Arc;

use axum::http::{StatusCode, Uri};
use axum::response::Response;
use godwit_control_plane::state::check_image_name;
use godwit_proto::api::{ImageCatalog, ImagePull, ImagePulls, Provisioning, PullImage};
use godwit_proto::cluster::{AccessRole, FeatureLevel, project_name};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::ImageId;
use godwit_system::random;

use super::images::{check_new, create};
use crate::error::ApiError;
use crate::extract::{Json, Name, NoBody, NoQuery};
use crate::idempotency::{ChangeRequest, Requester};
use crate::openapi::{Routes, answers};
use crate::pulls::Pull;
use crate::response::json;
use crate::service::Api;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/image-catalog",
            show_catalog,
            answers::<ImageCatalog>(
                200,
                "showImageCatalog",
                "Lists the images that can be pulled by name.",
            ),
        )
        .get(
            "/v1/image-pulls",
            list,
            answers::<ImagePulls>(
                200,
                "listImagePulls",
                "Lists this node's running and recent image pulls.",
            ),
        )
        .post(
            "/v1/image-pulls",
            start,
            answers::<ImagePull>(
                202,
                "pullImage",
                "Starts to download an image on this node.",
            )
            .reads(),
        )
        .note(
            "If the same pull is running, it is returned. Its `phase` shows when it has finished.",
        )
        .fails(&[
            ErrorCode::NotFound,
            ErrorCode::AlreadyExists,
            ErrorCode::Busy,
            ErrorCode::QuotaExceeded,
        ])
        .delete(
            "/v1/image-pulls/{pull}",
            cancel,
            answers::<ImagePull>(202, "cancelImagePull", "Cancels a running image pull."),
        )
        .fails(&[ErrorCode::NotFound])
}

fn catalog(api: &Api) -> ImageCatalog {
    api.look(|state| ImageCatalog::built_in(&state.settings().image_mirror))
}

async fn show_catalog(api: Api, _: NoQuery) -> Response {
    json(StatusCode::OK, &catalog(&api))
}

/// The pull as the caller may see it, if it may.
fn view(api: &Api, pull: &Pull) -> Option<ImagePull> {
    let mut status = pull.status();
    if !pull.is_canceled() {
        status.error = api.access.redacted(status.error);
    }
    api.access
        .sees_project(project_name::project(&status.name))
        .then_some(status)
}

async fn list(api: Api, _: NoQuery) -> Response {
    let pulls = api.pulls.all();
    let items = pulls.iter().filter_map(|pull| view(&api, pull)).collect();
    json(StatusCode::OK, &ImagePulls { items })
}

async fn cancel(api: Api, Name(given): Name, _: NoQuery, _: NoBody) -> Result<Response, ApiError> {
    let running = || {
        let pulls = api.pulls.all().into_iter().rev();
        pulls
            .filter_map(|pull| Some((view(&api, &pull)?, pull)))
            .filter(|(status, _)| status.phase.is_running())
    };
    let found = match running().find(|(status, _)| status.id == given) {
        Some(found) => Some(found),
        None => {
            let name = api.access.new_name(&given)?;
            running().find(|(status, _)| status.name == name)
        }
    };
    let (status, pull) = found.ok_or_else(|| {
        CodedError::new(ErrorCode::NotFound, "this node is not pulling that image")
            .with_fix("check the name, and use the node that started the pull")
    })?;
    let project = project_name::project(&status.name);
    api.access.enter(project)?;
    api.access.concerns(Some(project), &status.name);
    pull.cancel();
    Ok(json(StatusCode::ACCEPTED, &status))
}

async fn start(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<PullImage>,
) -> Result<Response, ApiError> {
    api.refresh(false).await?;
    let pull = Arc::new(resolve(&api, &request)?);
    let name = pull.name();
    // The size is checked against the quota when it is known.
    check_new(&api, &name, 1).map_err(|error| match error.code() {
        ErrorCode::AlreadyExists => already_exists(&name),
        _ => error,
    })?;
    let is_admin = api.access.role_in(None) >= Some(AccessRole::Admin);
    if let Some(running) = api.pulls.add(&pull, is_admin)? {
        return Ok(json(StatusCode::ACCEPTED, &view(&api, &running)));
    }
    let (status, asked) = (pull.status(), requester.request(&request));
    tokio::spawn(async move { pull.finish(run(&api, &asked, &pull).await) });
    Ok(json(StatusCode::ACCEPTED, &status))
}

/// Users repeat a pull to follow it, and it may have finished by then.
fn already_exists(name: &str) -> CodedError {
    let text = format!("image {name} already exists");
    let fix = format!(
        "use it as it is; to get a newer one, pull with another --name, or first run `godwit image delete {name}`"
    );
    CodedError::new(ErrorCode::AlreadyExists, text).with_fix(fix)
}

/// Checks a request, and finds its locations.
fn resolve(api: &Api, request: &PullImage) -> Result<Pull, CodedError> {
    let invalid =
        |text: &str, fix: &str| CodedError::new(ErrorCode::RequestInvalid, text).with_fix(fix);
    let PullImage {
        source,
        name,
        checksum,
    } = request;
    let is_url = source.contains("://");
    // The node can reach addresses that the caller cannot.
    if is_url || checksum.is_some() {
        api.access
            .require("pulling with a URL or a checksum", AccessRole::Admin, None)?;
    }
    if is_url && name.is_none() {
        return Err(invalid(
            "an image from a URL needs a name",
            "specify one (--name)",
        ));
    }
    let name = api.access.new_name(name.as_ref().unwrap_or(source))?;
    let (shown, url, published) = if is_url {
        let url = source
            .parse::<Uri>()
            .ok()
            .filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        let url = url.ok_or_else(|| {
            invalid(
                "the image's URL is invalid",
                "use an https:// or http:// URL",
            )
        })?;
        // The other parts may have credentials.
        let file = url.path().rsplit('/').next().unwrap_or_default();
        (file.to_owned(), source.clone(), None)
    } else {
        let catalog = catalog(api);
        let found = catalog.find(source).ok_or_else(|| {
            let names: Vec<_> = catalog
                .items
                .iter()
                .map(|image| image.name.as_str())
                .collect();
            CodedError::new(
                ErrorCode::NotFound,
                "the catalog has no image with that name",
            )
            .with_fix(format!("use a URL, or one of {}", names.join(", ")))
        })?;
        (
            source.clone(),
            found.url.clone(),
            Some(found.checksum_url.clone()),
        )
    };
    let checksum = checksum.clone().or(published).ok_or_else(|| {
        invalid(
            "an image from a URL needs a checksum",
            "specify its SHA-256 or SHA-512 digest, or the URL of a checksum file (--checksum)",
        )
    })?;
    check_image_name(&name)?;
    Ok(Pull::new(
        ImageId::from_bytes(random::id()?),
        name,
        &shown,
        url,
        checksum,
    ))
}

/// Returns the warnings.
async fn run(
    api: &Api,
    asked: &ChangeRequest,
    pull: &Arc<Pull>,
) -> Result<Vec<String>, CodedError> {
    let mut stored = api.cluster.pull_image(pull.clone()).await?;
    let mut warnings = Vec::new();
    if !stored.provisioning.is_empty()
        && api.look(|state| state.feature_level()) < FeatureLevel::COMMITTED
    {
        warnings.push(
            "the image's provisioner and default user are not recorded below feature level 3"
                .into(),
        );
        stored.provisioning = Provisioning::default();
    }
    create(api, asked, pull.image, &pull.name(), &stored, &mut warnings).await?;
    Ok(warnings)
}
