//! Creates the projects of canaries that are named `PROJECT/NAME`.

use godwit_client::Client;
use godwit_proto::api::CreateProject;
use godwit_proto::cluster::{Quota, project_name};
use godwit_proto::codes::ErrorCode;

use crate::workload::Failure;

/// Creates the project of a VM, unless it exists.
pub(crate) fn create_for(api: &Client, vm: &str) -> Result<(), Failure> {
    let request = CreateProject {
        name: project_name::project(vm).into(),
        quota: Quota::default(),
    };
    if request.name == project_name::DEFAULT {
        return Ok(());
    }
    match api.create(&request).wait() {
        Err(error) if !error.is_rejected_with(ErrorCode::AlreadyExists) => Err(error.into()),
        _ => Ok(()),
    }
}
