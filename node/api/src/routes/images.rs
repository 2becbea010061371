//! Disk images: import, list, show, delete.

use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::Response;
use godwit_control_plane::state::check_image_name;
use godwit_proto::api;
use godwit_proto::cluster::{Applied, Command, Image, ImageCommand, ObjectRef, Resources};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::ImageId;
use http_body_util::BodyExt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::super::collection::{Collection, Deletable};
use super::super::connection::Connection;
use super::super::error::ApiError;
use super::super::extract::Query;
use super::super::idempotency::{ChangeRequest, Requester};
use super::super::images::{StoredImage, has_created};
use super::super::openapi::{Routes, creates};
use super::super::service::{Api, Decision};
use super::super::time_limit::TimeLimit;
use super::super::view;
use crate::access::Scoped;
use godwit_system::random;

/// The type of the body of an import. Browsers let no web page send it without permission.
pub(in super::super) const CONTENT: &str = "application/octet-stream";
/// Parts of a body that wait to be written.
const QUEUED: usize = 16;
/// How long the rest of a refused body is read, so that the client gets to read the refusal.
const FAREWELL: Duration = Duration::from_secs(5);

impl Collection for Image {
    fn view(&self, state: &Scoped<'_>) -> api::Image {
        view::image(state, self)
    }
}

impl Deletable for Image {
    fn delete_command(&self) -> Command {
        Command::Image(ImageCommand::Delete { id: self.id })
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .list_objects::<Image>("Lists disk images.")
        .show_object::<Image>("Shows a disk image.")
        .delete_object::<Image>("Deletes a disk image.")
        .note("Volumes created from the image are not affected.")
        .post(
            "/v1/images",
            import,
            creates::<api::Image>("importImage", "Imports a raw disk image."),
        )
        .note(
            "The body is a raw disk image of `size_bytes` bytes. The request does not time out as \
             long as the client keeps sending data.",
        )
        .fails(&[
            ErrorCode::NotFound,
            ErrorCode::Busy,
            ErrorCode::Disk,
            ErrorCode::FeatureLevel,
        ])
}

/// Query parameters for importing an image.
#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Import {
    /// The image name.
    name: String,
    /// The length of the request body, in bytes.
    size_bytes: u64,
    /// How VMs boot from the image, if no Linux kernel can be extracted from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    startup: Option<api::Startup>,
    /// The program in the image that reads the seed volume. Requires feature level 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    provisioner: Option<api::Provisioner>,
    /// The image's default user. Requires feature level 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    default_user: Option<String>,
}

/// Takes the raw content of an image as the body of the request.
async fn import(
    api: Api,
    connection: Connection,
    time: TimeLimit,
    requester: Requester,
    Query(mut import): Query<Import>,
    headers: HeaderMap,
    mut body: Body,
) -> Result<Response, ApiError> {
    let imported = async {
        import.name = api.access.new_name(&import.name)?;
        check(&import, &headers, &body)?;
        let asked = requester.request(&import);
        take(&api, &connection, &time, &asked, &import, &mut body).await
    };
    let imported = imported.await;
    if imported.is_err() {
        tokio::spawn(async move {
            let rest = async { while let Some(Ok(_)) = body.frame().await {} };
            // A client that goes on sending loses its connection.
            let _ = timeout(FAREWELL, rest).await;
        });
    }
    imported
}

async fn take(
    api: &Api,
    connection: &Connection,
    time: &TimeLimit,
    asked: &ChangeRequest,
    import: &Import,
    body: &mut Body,
) -> Result<Response, ApiError> {
    let size = import.size_bytes;
    if let Some(applied) = api.look(|state| asked.done(0, state))? {
        return Ok(written(api, applied, Vec::new()).await);
    }
    api.refresh(false).await?;
    check_new(api, &import.name, size)?;
    let _upload = api.uploads.begin(&connection.caller.name)?;
    let warning = api.cluster.image_room(size)?;
    // Whoever sends an image may take long, and each pause is limited.
    time.lift();
    let id = ImageId::from_bytes(random::id()?);
    let (sender, content) = mpsc::channel(QUEUED);
    let (sent, received) = tokio::join!(
        pass_on(body, sender, api.options.upload_pause),
        api.cluster.receive_image(id, size, content)
    );
    // If the client fails, that is why the content is incomplete.
    sent?;
    let digest = received?;
    let stored = StoredImage {
        size_bytes: size,
        digest,
        startup: import.startup,
        provisioning: api::Provisioning {
            provisioner: import.provisioner,
            default_user: import.default_user.clone(),
        },
    };
    let mut warnings = Vec::from_iter(warning);
    let applied = create(api, asked, id, &import.name, &stored, &mut warnings).await?;
    Ok(written(api, applied, warnings).await)
}

/// Checks that this node may create an image of this name and size.
pub(super) fn check_new(api: &Api, name: &str, size: u64) -> Result<(), CodedError> {
    if let Some(id) = api.look(|state| state.image_named(name).map(|image| image.id)) {
        let text = format!("the name {name:?} is already used by image {id}");
        let error = CodedError::new(ErrorCode::AlreadyExists, text);
        return Err(error.with_fix("choose another name"));
    }
    let home = api.cluster.status().node;
    api.look(|state| {
        state
            .check_not_witness(home)
            .and_then(|()| state.check_quota(name, Resources::disk(size)))
    })
    .map_err(|refusal| refusal.to_coded_error())
}

/// Commits an image whose content this node has stored.
pub(super) async fn create(
    api: &Api,
    asked: &ChangeRequest,
    id: ImageId,
    name: &str,
    stored: &StoredImage,
    warnings: &mut Vec<String>,
) -> Result<Applied, CodedError> {
    let home = api.cluster.status().node;
    // Older versions need a second command for the boot method.
    let is_atomic = api.look(|state| state.has_level_4());
    let applied = api.commit(asked, 0, |_| {
        let create = ImageCommand::Create {
            id,
            name: name.into(),
            size_bytes: stored.size_bytes,
            digest: stored.digest,
            home,
            provisioning: stored.provisioning.clone(),
            startup: stored.startup.filter(|_| is_atomic),
        };
        Ok(Decision::again(Command::Image(create)))
    });
    let applied = applied.await;
    if let Some(created) = has_created(&applied, ObjectRef::Image(id)) {
        api.cluster.settle_image(id, created).await;
    }
    let applied = applied?;
    if !is_atomic && let (Some(startup), ObjectRef::Image(id)) = (stored.startup, applied.object) {
        let set = api.commit(asked, 1, |_| {
            let set = ImageCommand::SetStartup { id, startup };
            Ok(Decision::again(Command::Image(set)))
        });
        // The image is there, and can be used without that.
        if let Err(error) = set.await {
            let text = "cannot record how VMs boot from this image";
            warnings.push(format!("{text}: {error}"));
        }
    }
    Ok(applied)
}

/// Checks what is known of an image before its content.
fn check(import: &Import, headers: &HeaderMap, body: &Body) -> Result<(), ApiError> {
    let kind = headers.get(header::CONTENT_TYPE);
    if kind.is_none_or(|kind| kind != CONTENT) {
        let text = "the request body must be the raw image data";
        let fix = format!("send it with the header Content-Type: {CONTENT}");
        let error = CodedError::new(ErrorCode::RequestInvalid, text).with_fix(fix);
        return Err(ApiError::with_status(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            error,
        ));
    }
    check_image_name(&import.name)?;
    let size = import.size_bytes;
    if size == 0 {
        return Err(ApiError::invalid("size_bytes must not be 0"));
    }
    match body.size_hint().exact() {
        Some(length) if length != size => Err(ApiError::invalid(format!(
            "the request body is {length} bytes, but size_bytes is {size}"
        ))),
        _ => Ok(()),
    }
}

/// Passes a body on as it comes.
async fn pass_on(
    body: &mut Body,
    to: mpsc::Sender<Bytes>,
    pause: Duration,
) -> Result<(), CodedError> {
    let invalid = |text: String| CodedError::new(ErrorCode::RequestInvalid, text);
    loop {
        let frame = tokio::select! {
            frame = timeout(pause, body.frame()) => frame,
            // The receiver knows why it has ended.
            () = to.closed() => return Ok(()),
        };
        let frame = frame.map_err(|_| {
            let text = format!(
                "upload timed out: no data received for {} s",
                pause.as_secs_f32()
            );
            invalid(text).with_fix("import the image again")
        })?;
        let Some(frame) = frame else { return Ok(()) };
        let frame = frame.map_err(|error| invalid(format!("upload interrupted: {error}")))?;
        if let Ok(data) = frame.into_data()
            && to.send(data).await.is_err()
        {
            return Ok(());
        }
    }
}

async fn written(api: &Api, applied: Applied, warnings: Vec<String>) -> Response {
    api.written_object_with(StatusCode::CREATED, applied, |_, _: &Image| warnings)
        .await
}
