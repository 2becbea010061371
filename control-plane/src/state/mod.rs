//! The cluster's state, and the only function that changes it.
//!
//! ```text
//! log entry: now, actor, key, command ──> State::apply ──> Response (done at a revision, or refused)
//!                                             |
//!                                             +──> objects, inventory, changes for watchers, events
//! ```
//!
//! [`State::apply`] is total (no entry makes it panic), deterministic (the same entries in the same
//! order give the same state on every member, to the byte), bounded (see `proto::cluster::limits`)
//! and atomic (a refused entry changes nothing). It uses no clock and no randomness: ids and times
//! come with the entry. The state's time goes back only with `SetTimeBack`.
//!
//! It refuses commands that are based on outdated facts: a stale revision, a node that has filled
//! up since, an epoch that is over. It also checks the roles of the entry's identity, and the
//! quotas of projects.
//!
//! The invariants are listed in [`invariants`](crate::invariants).

mod access;
mod admission;
mod backup;
mod certificates;
mod check;
mod cluster;
mod cluster_time;
mod command;
mod configure;
mod cpu;
mod disk_copy;
mod drain_plan;
mod dry_run;
mod exposure;
mod feature_level;
mod fencing;
mod guest;
mod guest_control;
mod ha_pause;
mod hardware_change;
mod health;
mod image;
mod in_place;
mod index;
mod journal;
mod lan_access;
mod migration;
mod migration_resize;
mod nat_addresses;
mod networks;
mod node;
mod node_name;
mod notify;
mod objects;
mod offline_migration;
mod operations;
mod ownership;
mod parking;
mod pending_change;
mod pool_options;
mod preparation;
mod queries;
mod rbd;
mod rebalance;
mod recovery;
mod refusal;
mod released_text;
mod replica_commands;
mod replica_queries;
mod replica_removal;
mod replication;
mod rescue;
mod resize;
mod resource;
mod restore_list;
mod retention;
mod roll;
mod security_group;
mod sharing;
mod single_baseline;
mod snapshot;
mod standby;
mod table;
#[cfg(test)]
pub(crate) mod tests;
mod tuning;
mod volume_content;
mod witness;
mod workers;
mod writes;

use std::collections::BTreeMap;

use godwit_proto::cluster::{
    AdmittedMachine, Applied, Command, CpuBaseline, DoneRequest, DrainPlan, Entry, FeatureLevel,
    FormerNode, Guest, Image, Lease, Meta, Migration, Network, Node, ObservedState, Operation,
    Pool, Reign, Response, RestoreList, Settings, Volume,
};
use godwit_proto::id::{BaselineId, IdentityId, NodeId, Revision, Timestamp};

use index::Index;
use journal::Journal;
use table::{AnyTable, Table};

pub use access::{OidcClaims, denied};
pub use admission::TIME_TO_JOIN;
pub(crate) use admission::report_of;
pub use backup::{BackupHealth, ClonePlan, JobPlace, VolumeSource};
pub use disk_copy::CopiedDisks;
pub use dry_run::DryRun;
pub use guest::check_new_guest;
pub use image::check_image_name;
pub use journal::Watch;
pub use migration::truncate_error;
pub use node::check_identity;
pub(crate) use operations::resyncing;
pub use operations::{Activity, Cancellation, Conflict, Progress, VmAction};
pub(crate) use ownership::as_restarted;
pub(crate) use pending_change::controls_violation;
pub use pool_options::check_pool_size;
pub use preparation::{Readiness, prepare_drain};
pub use rebalance::rebalance_migration_id;
pub use refusal::{JOIN_ANEW, Refusal};
pub use rescue::check_not_in_rescue;
pub use resource::check_volume_name;
pub use roll::upgrade_migration_id;
pub use snapshot::{Frozen, Restore, RestoreError};
pub use table::not_found;
pub(crate) use volume_content::may_be_created_blank;

/// The cluster's state.
#[derive(Clone, Debug)]
pub struct State {
    revision: Revision,
    now: Timestamp,
    reign: Option<Reign>,
    feature_level: FeatureLevel,
    settings: Settings,
    nodes: Table<Node>,
    guests: Table<Guest>,
    pools: Table<Pool>,
    volumes: Table<Volume>,
    images: Table<Image>,
    networks: Table<Network>,
    migrations: Table<Migration>,
    operations: Table<Operation>,
    /// The tables of all other kinds. A kind has a field only if many commands use its table.
    other_tables: Vec<Box<dyn AnyTable>>,
    leases: BTreeMap<NodeId, Lease>,
    former_nodes: BTreeMap<NodeId, FormerNode>,
    admitted: BTreeMap<NodeId, AdmittedMachine>,
    drain_plans: BTreeMap<NodeId, DrainPlan>,
    restore_lists: BTreeMap<NodeId, RestoreList>,
    backup_records: backup::Records,
    baselines: BTreeMap<BaselineId, CpuBaseline>,
    last_baseline: BaselineId,
    journal: Journal,
    index: Index,
}

/// The context in which an entry is applied.
#[derive(Clone, Copy, Debug)]
struct Context<'a> {
    /// The revision that the entry creates.
    revision: Revision,
    now: Timestamp,
    actor: &'a str,
    identity: Option<IdentityId>,
}

impl Context<'_> {
    /// The metadata of an object that begins now, at generation 0. It gets its revision when it is stored.
    fn meta(&self, name: String) -> Meta {
        Meta {
            name,
            created: self.now,
            ..Meta::default()
        }
    }
}

impl State {
    /// Creates the state of a cluster without members.
    #[must_use]
    pub fn new(name: &str) -> Self {
        let mut settings = Settings::default();
        settings.meta.name = name.into();
        Self {
            revision: Revision::new(0),
            now: Timestamp::from_millis(0),
            reign: None,
            feature_level: FeatureLevel::INITIAL,
            nodes: Table::new(),
            guests: Table::new(),
            pools: Table::new(),
            volumes: Table::new(),
            images: Table::new(),
            networks: Table::new(),
            migrations: Table::new(),
            operations: Table::new(),
            other_tables: resource::other_tables(),
            leases: BTreeMap::new(),
            former_nodes: BTreeMap::new(),
            admitted: BTreeMap::new(),
            drain_plans: BTreeMap::new(),
            restore_lists: BTreeMap::new(),
            backup_records: BTreeMap::new(),
            baselines: BTreeMap::new(),
            last_baseline: BaselineId::new(0),
            journal: Journal::new(Revision::new(0)),
            index: Index::empty(&settings, Revision::new(0)),
            settings,
        }
    }

    /// Applies a log entry, and returns the result or the refusal.
    pub fn apply(&mut self, entry: &Entry) -> Response {
        match self.try_apply(entry) {
            Ok(applied) => Response::Applied(applied),
            Err(refusal) => Response::Refused(refusal.to_coded_error()),
        }
    }

    /// Applies a log entry.
    ///
    /// # Errors
    /// The entry was refused, and has changed nothing.
    pub fn try_apply(&mut self, entry: &Entry) -> Result<Applied, Refusal> {
        let header = &entry.header;
        check::text("actor", &header.actor)?;
        let digest = match header.request {
            None => 0,
            Some(_) => digest(&entry.command)?,
        };
        if let Some(id) = header.request
            && let Some(applied) = self.journal.repeated(id, digest)?
        {
            return Ok(applied);
        }
        let context = Context {
            revision: self.revision.next(),
            now: self.time_of(entry),
            actor: &header.actor,
            identity: header.identity,
        };
        self.check_access(&context, &entry.command)?;
        let opened = self.opened_by(&entry.command);
        let object = self.apply_command(&context, &entry.command)?;
        self.record_opened(&context, &opened);
        self.resize_migrated_vms(&context);
        self.settle_preparations(&context);
        self.settle_standbys(&context);
        self.track_operations(&context);
        self.revision = context.revision;
        self.now = context.now;
        let applied = Applied {
            revision: self.revision,
            object,
        };
        if let Some(id) = header.request {
            self.journal.done(DoneRequest {
                id,
                digest,
                applied,
            });
        }
        Ok(applied)
    }
}

/// A digest that distinguishes commands.
fn digest(command: &Command) -> Result<u64, Refusal> {
    let bytes = command.encode();
    let bytes = bytes.map_err(|error| Refusal::invalid("command", error.to_string()))?;
    Ok(xxhash_rust::xxh3::xxh3_64(&bytes))
}

/// Whether a VM is reported as running or paused.
pub(crate) const fn is_active(observed: &ObservedState) -> bool {
    matches!(observed, ObservedState::Running | ObservedState::Paused)
}

/// The milliseconds from `earlier` to `later`; 0 if `later` is not later.
pub(crate) const fn millis_between(earlier: Timestamp, later: Timestamp) -> u64 {
    later.as_millis().saturating_sub(earlier.as_millis())
}
