//! Retained copies of volumes: list, show, restore, delete.

use axum::response::Response;
use godwit_proto::api::{self, RestoreRetainedCopy};
use godwit_proto::cluster::{
    Command, ResourceCommand, RetainedCopy, RetentionChange, RetentionPhase, Volume,
};
use godwit_proto::codes::ErrorCode::{InUse, NodeNotReady, NotFound};
use godwit_proto::id::VolumeId;
use godwit_system::random;

use crate::access::Scoped;
use crate::collection::{Collection, Deletable};
use crate::error::ApiError;
use crate::object_request::Update;
use crate::openapi::{Routes, creates};
use crate::service::{Api, Decision};
use crate::view::{named_node, named_pool, named_volume};

impl Collection for RetainedCopy {
    fn view(&self, state: &Scoped<'_>) -> api::RetainedCopy {
        api::RetainedCopy {
            id: self.id.to_string(),
            name: self.meta.name.clone(),
            revision: self.meta.revision.get(),
            created: self.meta.created.into(),
            expires: self.expires().map(Into::into),
            volume: named_volume(state, self.volume),
            file_id: self.file.to_string(),
            pool: named_pool(state, self.pool),
            node: self.node.map(|node| named_node(state, node)),
            size_bytes: self.size_bytes,
            reason: self.reason,
            restoring: match self.phase {
                RetentionPhase::Restoring(volume) => Some(named_volume(state, volume)),
                _ => None,
            },
            deleting: self.phase == RetentionPhase::Deleting,
            damaged: self.damage.is_some(),
        }
    }
}

impl Deletable for RetainedCopy {
    fn delete_command(&self) -> Command {
        command(self, RetentionChange::Delete)
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .list_objects::<RetainedCopy>("Lists the retained copies of volumes.")
        .show_object::<RetainedCopy>("Shows a retained copy.")
        .delete_object::<RetainedCopy>("Deletes a retained copy.")
        .note("The copy is `deleting` until its node has removed the file.")
        .post(
            "/v1/retained-copies/{retained-copy}/restore",
            restore,
            creates::<api::Volume>(
                "restoreRetainedCopy",
                "Turns a retained copy into a new volume.",
            ),
        )
        .note("The volume has a `holder` until it is ready, and is deleted if the file is gone.")
        .fails(&[NotFound, InUse, NodeNotReady])
}

async fn restore(
    api: Api,
    Update(name, asked, request): Update<RestoreRetainedCopy>,
) -> Result<Response, ApiError> {
    let id = VolumeId::from_bytes(random::id()?);
    api.create_object::<Volume>(&asked, |state| {
        let copy = state.resolve::<RetainedCopy>(&name)?;
        let name = state
            .access
            .new_name_beside(&copy.meta.name, &request.name)?;
        let restore = command(copy, RetentionChange::Restore(id, name));
        Ok(Decision::again(restore))
    })
    .await
}

fn command(copy: &RetainedCopy, change: RetentionChange) -> Command {
    Command::Resource(ResourceCommand::ChangeRetained(copy.id, Box::new(change)))
}
