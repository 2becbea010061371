//! The routes that all kinds of objects share: list, show and delete, each with its entry in the OpenAPI document.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::Resource;
use godwit_proto::cluster::{Applied, Command, Object};
use godwit_proto::codes::CodedError;
use schemars::JsonSchema;

use super::error::ApiError;
use super::extract::{Name, Query};
use super::idempotency::ChangeRequest;
use super::list::ListQuery;
use super::object_request::Action;
use super::openapi::{Routes, changes, lists, shows};
use super::service::{Api, Decision, ReadQuery};
use crate::access::Scoped;

/// A kind of object that the API serves.
pub(super) trait Collection: Object<Document: JsonSchema + Send> {
    /// The object as the API shows it.
    fn view(&self, state: &Scoped<'_>) -> Self::Document;

    /// The object that a path names.
    fn find<'a>(state: &'a Scoped<'_>, name: &str) -> Result<&'a Self, CodedError> {
        state.resolve(name)
    }

    /// The objects of its list, by ID.
    fn all<'a>(state: &'a Scoped<'_>) -> impl Iterator<Item = &'a Self> {
        state.visible::<Self>().map(|object| -> &'a Self { object })
    }
}

/// A kind of object that is deleted by one command without options.
pub(super) trait Deletable: Collection {
    fn delete_command(&self) -> Command;
}

impl Routes {
    /// Adds `GET /v1/COLLECTION`.
    pub(super) fn list_objects<T: Collection>(self, summary: &'static str) -> Self {
        let collection = T::Document::COLLECTION;
        let about = lists::<T::Document>(&operation_id("list", collection), summary);
        self.get(
            &format!("/v1/{collection}"),
            list::<T>,
            about.without("node"),
        )
    }

    /// Adds `GET /v1/COLLECTION/{KIND}`.
    pub(super) fn show_object<T: Collection>(self, summary: &'static str) -> Self {
        let about = shows::<T::Document>(&operation_id("show", T::Document::KIND), summary);
        self.get(&object_path::<T::Document>(), show::<T>, about)
    }

    /// Adds `DELETE /v1/COLLECTION/{KIND}`.
    pub(super) fn delete_object<T: Deletable>(self, summary: &'static str) -> Self {
        let about = changes::<T::Document>(&operation_id("delete", T::Document::KIND), summary);
        self.delete(&object_path::<T::Document>(), delete::<T>, about)
    }
}

impl Api {
    /// Commits the only command of a request, and responds with the `T` that it has changed.
    pub(super) async fn change_object<T: Collection>(
        &self,
        asked: &ChangeRequest,
        decide: impl Fn(&Scoped<'_>) -> Result<Decision, CodedError> + Sync,
    ) -> Result<Response, ApiError> {
        let applied = self.commit(asked, 0, decide).await?;
        Ok(self.written_object::<T>(StatusCode::OK, applied).await)
    }

    /// The same for a command that creates a `T`.
    pub(super) async fn create_object<T: Collection>(
        &self,
        asked: &ChangeRequest,
        decide: impl Fn(&Scoped<'_>) -> Result<Decision, CodedError> + Sync,
    ) -> Result<Response, ApiError> {
        let applied = self.commit(asked, 0, decide).await?;
        Ok(self.written_object::<T>(StatusCode::CREATED, applied).await)
    }

    /// Responds to a committed change of a `T`.
    pub(super) async fn written_object<T: Collection>(
        &self,
        status: StatusCode,
        applied: Applied,
    ) -> Response {
        self.written_object_with(status, applied, |_, _: &T| Vec::new())
            .await
    }

    /// The same with warnings about the changed object.
    pub(super) async fn written_object_with<T: Collection>(
        &self,
        status: StatusCode,
        applied: Applied,
        warnings: impl FnOnce(&Scoped<'_>, &T) -> Vec<String>,
    ) -> Response {
        let view = |state: &Scoped<'_>| {
            let object = state.object::<T>(applied.object.id_of::<T>()?)?;
            Some((object.view(state), warnings(state, object)))
        };
        self.written_with_warnings(status, applied, view).await
    }
}

async fn list<T: Collection>(
    api: Api,
    Query(query): Query<ListQuery>,
) -> Result<Response, ApiError> {
    query.without_node()?;
    api.list::<T::Id, T::Document>(&query, |state, part| {
        Ok(part.take(T::all(state), |object| object.view(state)))
    })
    .await
}

async fn show<T: Collection>(
    api: Api,
    Query(query): Query<ReadQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    api.show(query, |state| Ok(T::find(state, &name)?.view(state)))
        .await
}

async fn delete<T: Deletable>(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    let decide = |state: &Scoped<'_>| Ok(Decision::again(T::find(state, &name)?.delete_command()));
    api.change_object::<T>(&asked, decide).await
}

fn object_path<R: Resource>() -> String {
    format!("/v1/{}/{{{}}}", R::COLLECTION, R::KIND)
}

/// The name of an operation in the OpenAPI document: `showSshKey` for `show` and `ssh-key`.
fn operation_id(verb: &str, kind: &str) -> String {
    let mut id = String::from(verb);
    for word in kind.split('-') {
        let mut letters = word.chars();
        id.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        id.extend(letters);
    }
    id
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_id_is_in_camel_case() {
        assert_eq!(operation_id("list", "pools"), "listPools");
        assert_eq!(operation_id("show", "ssh-key"), "showSshKey");
    }
}
