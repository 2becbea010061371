//! Problems, and the receivers that are notified of them.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::{self, CreateReceiver, Notification, Problems};
use godwit_proto::cluster::{Command, NotifyCommand, Receiver};
use godwit_proto::codes::ErrorCode::{Disk, FeatureLevel, NotFound, Other};
use godwit_proto::id::ReceiverId;
use godwit_system::random;

use crate::access::Scoped;
use crate::collection::{Collection, Deletable};
use crate::error::ApiError;
use crate::extract::{Json, Name, NoBody, NoQuery, Query};
use crate::idempotency::Requester;
use crate::openapi::{Routes, answers, changes, creates};
use crate::response::{as_of, json};
use crate::service::{Api, Decision, ReadQuery};

impl Collection for Receiver {
    fn view(&self, _: &Scoped<'_>) -> api::Receiver {
        api::Receiver {
            id: self.id.to_string(),
            name: self.meta.name.clone(),
            revision: self.meta.revision.get(),
            created: self.meta.created.into(),
            kind: self.endpoint.kind,
            messages: self.messages,
            error: self.error.clone(),
        }
    }
}

impl Deletable for Receiver {
    fn delete_command(&self) -> Command {
        Command::Notify(NotifyCommand::Delete(self.id))
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    let listed = answers::<Problems>(200, "listProblems", "Lists problems, even without quorum.");
    let created = creates::<api::Receiver>("createReceiver", "Creates a receiver.");
    let tested = answers::<Notification>(200, "testReceiver", "Sends a test message.");
    routes
        .get("/v1/problems", problems, listed.tells_age())
        .list_objects::<Receiver>("Lists the receivers of notifications.")
        .show_object::<Receiver>("Shows a receiver.")
        .delete_object::<Receiver>("Deletes a receiver.")
        .fails(&[FeatureLevel])
        .post("/v1/receivers", create, created)
        .fails(&[Disk, FeatureLevel])
        .patch(
            "/v1/receivers/{receiver}",
            change,
            changes::<api::Receiver>("changeReceiver", "Changes a receiver."),
        )
        .fails(&[Disk, FeatureLevel, Other])
        .post("/v1/receivers/{receiver}/test", test, tested.reads())
        .fails(&[NotFound, Other])
}

async fn problems(api: Api, _: Query<ReadQuery>) -> Response {
    let status = api.cluster.status();
    let items = api.look(|state| crate::problems::visible(&api, state, &status, usize::MAX));
    as_of(
        json(StatusCode::OK, &Problems { items }),
        status.revision,
        true,
    )
}

async fn create(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<CreateReceiver>,
) -> Result<Response, ApiError> {
    // Every replica keeps the request's digest, against which guesses of the secrets could be tested.
    let asked = requester.request(&(&request.name, request.kind));
    let endpoint = api.cluster.seal_receiver(&request)?;
    let id = ReceiverId::from_bytes(random::id()?);
    let command = Command::Notify(NotifyCommand::Create(id, request.name, endpoint));
    let decide = |_: &Scoped<'_>| Ok(Decision::again(command.clone()));
    api.create_object::<Receiver>(&asked, decide).await
}

async fn change(
    api: Api,
    Name(name): Name,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<api::ChangeReceiver>,
) -> Result<Response, ApiError> {
    // Without the secrets, as for a new receiver.
    let asked = requester.request(&(&name, &request.from, &request.to));
    api.refresh(false).await?;
    let receiver = api.look(|state| state.resolve::<Receiver>(&name).cloned())?;
    let (id, replaced) = (receiver.id, receiver.endpoint.key_digest);
    let settings = request.apply(api.cluster.unseal_receiver(receiver).await?);
    let settings = settings.ok_or_else(|| {
        ApiError::invalid("a new URL needs the token or the password again, or an empty one")
    })?;
    let change = Box::new((replaced, api.cluster.seal_receiver(&settings)?));
    let command = Command::Notify(NotifyCommand::Change(id, change));
    api.change_object::<Receiver>(&asked, |_| Ok(Decision::again(command.clone())))
        .await
}

async fn test(api: Api, Name(name): Name, _: NoQuery, _: NoBody) -> Result<Response, ApiError> {
    api.refresh(false).await?;
    let receiver = api.look(|state| state.resolve::<Receiver>(&name).cloned())?;
    let sent = api.cluster.test_receiver(receiver).await?;
    Ok(json(StatusCode::OK, &sent))
}
