//! The API operations on dry runs.

use godwit_proto::api::DryRun;
use hyper::Method;

use crate::{Call, Client};

impl Client {
    /// Has the node copy the cluster's state, for [`Client::in_dry_run`]. Accepts [`Call::stale`].
    pub fn create_dry_run(&self) -> Call<DryRun> {
        self.call(Method::POST, &["dry-runs"])
    }

    /// Discards a dry run. The node also does that after a minute without a request.
    pub fn delete_dry_run(&self, id: &str) -> Call<DryRun> {
        self.call(Method::DELETE, &["dry-runs", id])
            .idempotency_key(None)
    }

    /// The same client, whose [`Call`]s read and change only the copy of this dry run.
    #[must_use]
    pub fn in_dry_run(&self, id: &str) -> Self {
        let mut client = self.clone();
        client.dry_run = Some(id.into());
        client
    }

    /// Whether it is the result of [`Client::in_dry_run`].
    #[must_use]
    pub const fn is_dry_run(&self) -> bool {
        self.dry_run.is_some()
    }
}
