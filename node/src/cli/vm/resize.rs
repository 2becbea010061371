//! Changes a VM's size, after a migration if its node is too small.

use std::time::Duration;

use clap::Args;
use godwit_client::Subject;
use godwit_proto::api::{Guest, MigrateAndResize, MigrateGuest, Named, SetSize};
use godwit_proto::cluster::FeatureLevel;
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::{Value, json};

use crate::cli::common::confirm::agrees;
use crate::cli::common::session::Session;
use crate::cli::common::waiting::{Wait, outcome};
use crate::cli::operation;

/// What to do if there is no capacity for a new size.
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct ResizeArgs {
    /// If the new size does not fit on the VM's node, first migrate the VM to a node where it does
    #[arg(long)]
    pub(super) migrate: bool,
    /// Grow the VM even if this uses capacity reserved for failover (N+1)
    #[arg(long)]
    pub(super) force: bool,
}

impl ResizeArgs {
    /// Returns the response to the change.
    pub(super) fn run(
        self,
        session: &Session,
        guest: &str,
        size: &SetSize,
        wait: Wait,
    ) -> Result<Value, CodedError> {
        let resize = |guest: &str| {
            session.change(session.client.set_guest_size(guest, size).force(self.force))
        };
        let rejected = match resize(guest) {
            Err(error) if error.code() == ErrorCode::Unschedulable => error,
            other => return other,
        };
        let guest: Guest = session.get(guest)?;
        let (node, target) = find_target(session, &guest, size, &rejected)?;
        let (name, from, to) = (&guest.name, &node.name, &target.name);
        let question =
            format!("The new size does not fit on node {from}. Migrate VM {name} to node {to}?");
        if !self.migrate && !agrees(&question) {
            return Err(rejected.with_fix(format!(
                "add --migrate to move the VM to node {to} first, or choose a smaller size"
            )));
        }
        let has_operations = session.feature_level()? >= FeatureLevel::OPERATIONS;
        if session.client.is_dry_run() {
            if has_operations {
                self.begin(session, &guest, &target.id, size)?;
            }
            return Ok(Value::Null);
        }
        session.say(&format!(
            "migrating VM {name} from node {from} to node {to}"
        ));
        if has_operations {
            return self.migrate_with_size(session, &guest, &target.id, size, wait);
        }
        migrate(session, &guest.id, &target.id, wait.limit(Duration::MAX))
            .map_err(|error| error.causing(format!("VM {name} was not resized")))?;
        resize(&guest.id)
    }

    /// Returns the ID of the migration.
    fn begin(
        self,
        session: &Session,
        guest: &Guest,
        target: &str,
        size: &SetSize,
    ) -> Result<String, CodedError> {
        let request = MigrateAndResize {
            target: Some(target.into()),
            size: Some(*size),
            ..MigrateAndResize::default()
        };
        let call = session.client.migrate_and_resize(&guest.id, &request);
        Ok(call.force(self.force).wait()?.id)
    }

    /// The cluster resizes the VM even if this command exits.
    fn migrate_with_size(
        self,
        session: &Session,
        guest: &Guest,
        target: &str,
        size: &SetSize,
        wait: Wait,
    ) -> Result<Value, CodedError> {
        let id = self.begin(session, guest, target, size)?;
        let record = operation::follow(session, &id, wait.limit(Duration::MAX))?;
        let now = session.fetch(session.client.show::<Guest>(&guest.id).document())?;
        // A change that has reached the node is reported like one without a migration.
        let is_pending = now.pending != guest.pending
            && now.pending.as_ref().is_some_and(|pending| {
                size.vcpus.is_none_or(|vcpus| vcpus == pending.vcpus)
                    && size
                        .memory_bytes
                        .is_none_or(|bytes| bytes == pending.memory_bytes)
            });
        if !is_pending {
            operation::check_success(&record)?;
        }
        Ok(json!({"revision": now.revision, "id": now.id, "object": now}))
    }
}

/// Returns the VM's node, which has `rejected` the new size, and a node on which it fits.
pub(super) fn find_target<'a>(
    session: &Session,
    guest: &'a Guest,
    size: &SetSize,
    rejected: &CodedError,
) -> Result<(&'a Named, Named), CodedError> {
    let node = guest.node.as_ref().ok_or_else(|| rejected.clone())?;
    let pending = guest.pending.as_ref();
    let vcpus = size.vcpus.or(pending.map(|pending| pending.vcpus));
    let memory = size
        .memory_bytes
        .or(pending.map(|pending| pending.memory_bytes));
    // The VM arrives with its current size, of which one part may be about to shrink.
    let explain = session.client.explain_guest_with_size(
        &guest.id,
        vcpus.unwrap_or_default().max(guest.vcpus),
        memory.unwrap_or_default().max(guest.memory_bytes),
    );
    let fix =
        "choose a smaller size, or free capacity; no other node can take the VM with that size";
    let target = explain.wait()?.chosen;
    Ok((node, target.ok_or_else(|| rejected.clone().with_fix(fix))?))
}

/// For clusters below feature level 4. Also waits for the end of post-copy, during which the VM cannot change.
fn migrate(
    session: &Session,
    guest: &str,
    target: &str,
    limit: Duration,
) -> Result<(), CodedError> {
    let request = MigrateGuest {
        target: Some(target.into()),
        ..MigrateGuest::default()
    };
    let id = session.client.migrate_guest(guest, &request).wait()?.id;
    let hint =
        format!("`godwit migration watch {id}` follows the migration; resize the VM after it");
    outcome(
        &*session.follow(Subject::Migration(&id), limit, &hint)?,
        &hint,
    )
}
