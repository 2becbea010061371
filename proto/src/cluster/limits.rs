//! Limits on the objects of a cluster. A command that would exceed one is refused with
//! [`ErrorCode::LimitReached`](crate::codes::ErrorCode::LimitReached); nothing is truncated.

/// Members of a cluster.
pub const MAX_NODES: usize = 10_000;
/// Removed nodes that are remembered; the one removed first is forgotten first.
pub const MAX_FORMER_NODES: usize = 10_000;
/// Machines that were admitted and have not joined yet.
pub const MAX_ADMITTED: usize = 1_024;
/// Guests of a cluster, including stopped ones.
pub const MAX_GUESTS: usize = 200_000;
/// Volumes of a cluster.
pub const MAX_VOLUMES: usize = 400_000;
/// Disk images of a cluster.
pub const MAX_IMAGES: usize = 4_096;
/// Pools of a cluster.
pub const MAX_POOLS: usize = 1_024;
/// Networks of a cluster.
pub const MAX_NETWORKS: usize = 1_024;
/// Placement rules of a cluster.
pub const MAX_RULES: usize = 4_096;
/// Security groups of one project.
pub const MAX_PROJECT_SECURITY_GROUPS: usize = 100;
/// Rules of one security group.
pub const MAX_INBOUND_RULES: usize = 200;
/// Distinct sets of CPU features that guests were promised.
pub const MAX_BASELINES: usize = 64;
/// Finished migrations that are remembered.
pub const MAX_FINISHED_MIGRATIONS: usize = 1_000;
/// Finished operations that are remembered, besides the routine ones.
pub const MAX_FINISHED_RECORDS: usize = 2_000;
/// Finished [routine](super::OperationType::is_routine) operations that are remembered.
pub const MAX_FINISHED_ROUTINE_RECORDS: usize = 200;
/// Finished drains that are remembered.
pub const MAX_FINISHED_OPERATIONS: usize = 256;
/// Drains in progress.
pub const MAX_RUNNING_OPERATIONS: usize = 1_024;
/// Events that are remembered.
pub const MAX_EVENTS: usize = 10_000;
/// Idempotency keys that are remembered; the oldest is forgotten first.
pub const MAX_REQUESTS: usize = 65_536;
/// Changes that are remembered for watchers. A watcher that falls further behind must read
/// everything again.
pub const MAX_CHANGES: usize = 65_536;

/// Characters of a name; the limit of a DNS label.
pub const MAX_NAME_BYTES: usize = 63;
/// Labels of one object.
pub const MAX_LABELS: usize = 32;
/// Bytes of a label's key, and of its value.
pub const MAX_LABEL_BYTES: usize = 63;
/// Bytes of a path, an address, a reason.
pub const MAX_TEXT_BYTES: usize = 1_024;
/// Bytes of a migration's receipt.
pub const MAX_RECEIPT_BYTES: usize = 64 << 10;
/// Volumes of one guest.
pub const MAX_GUEST_VOLUMES: usize = 16;
/// Network devices of one guest.
pub const MAX_GUEST_NETWORKS: usize = 16;
/// vCPUs of one guest.
pub const MAX_GUEST_VCPUS: u32 = 64;
/// Memory of one guest: 16 MiB to 1 TiB, in whole pages of 4 KiB.
pub const GUEST_MEMORY_BYTES: std::ops::RangeInclusive<u64> = 16 << 20..=1 << 40;
/// Names of features of one CPU.
pub const MAX_CPU_FEATURES: usize = 512;
/// XSAVE components of one CPU.
pub const MAX_XSAVE_COMPONENTS: usize = 64;
/// Blockers that an operation reports.
pub const MAX_BLOCKERS: usize = 64;
/// The guests of a drained node that have a place in its plan. Any others are placed when their turn comes.
pub const MAX_PLANNED_MOVES: usize = 2_048;
/// The length of the reason why a guest goes somewhere else than planned, in bytes.
pub const MAX_DEPARTURE_BYTES: usize = 256;

/// Nodes that are remembered for a guest because it failed there.
pub const MAX_FAILED_ON: usize = 16;
/// The most rebalances that the cluster keeps.
pub const MAX_REBALANCES: usize = 1_024;
/// The most migrations in one rebalance. A request with that many fits into the API's body limit.
pub const MAX_REBALANCE_MOVES: usize = 128;
/// The longest reason for a migration of a rebalance, or for its failure, in bytes.
pub const MAX_MOVE_DETAIL_BYTES: usize = 256;
/// Snapshots of one VM.
pub const MAX_GUEST_SNAPSHOTS: usize = 32;
/// Backup targets, and also backup schedules, of a cluster.
pub const MAX_BACKUP_TARGETS: usize = 256;
/// The most backups that the cluster keeps a record of.
pub const MAX_BACKUP_RECORDS: usize = 500_000;
/// Jobs of a cluster, including the finished ones.
pub const MAX_JOBS: usize = 20_000;
/// Finished jobs that are remembered.
pub const MAX_FINISHED_JOBS: usize = 1_000;
/// Projects of a cluster.
pub const MAX_PROJECTS: usize = 1_000;
/// Identities of a cluster, including expired and revoked ones.
pub const MAX_IDENTITIES: usize = 100_000;
/// Identities that belong to one project.
pub const MAX_PROJECT_IDENTITIES: usize = 64;
/// Roles of one identity.
pub const MAX_GRANTS: usize = 64;
