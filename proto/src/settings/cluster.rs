//! The settings of the cluster. `docs/CONTRIBUTING.md` explains how to add one.
//!
//! Every replica checks log entries against these ranges, so changing one needs a feature level.

use super::Effect::{NextLease, NextStart};
use super::Kind::{Switch, Text};
use super::Unit::{BytesPerSecond, Count, Seconds, Thousandths};
use super::kind::{choice, number, one_of};
use super::{Role, Setting};

const DAY: u64 = 86_400;

const GENERAL: Setting = group("General");
const PLACEMENT: Setting = group("Placement");
const MIGRATION: Setting = group("Migration and network");
const FAILOVER: Setting = group("Failover");
const REBALANCING: Setting = group("Rebalancing");
const REPLICATION: Setting = group("Replication");

const fn group(group: &'static str) -> Setting {
    Setting {
        group,
        role: Role::Admin,
        ..Setting::BASE
    }
}

/// All settings of the cluster, in the order in which they are listed.
#[rustfmt::skip]
pub const CLUSTER: &[Setting] = &[
    Setting {
        name: "name", option: "cluster-name", title: "Cluster name",
        help: "Cluster name",
        kind: Text, ..GENERAL
    },
    Setting {
        name: "image_mirror", option: "image-mirror", title: "Image mirror",
        help: "Mirror for `godwit image pull NAME`, which has the catalog's files at URL/HOST/PATH. Empty for none",
        kind: Text, level: 4, ..GENERAL
    },
    Setting {
        name: "strategy", option: "strategy", title: "Strategy",
        help: "Scheduling strategy for choosing among the eligible nodes",
        kind: one_of(&[
            choice("pack", "Prefer the most allocated node"),
            choice("spread", "Prefer the least allocated node"),
            choice("balanced", "Among the least allocated nodes, prefer the one whose resources would be used most evenly"),
        ]),
        default: "spread", ..PLACEMENT
    },
    Setting {
        name: "overcommit.cpu_permille", option: "cpu-overcommit", title: "CPU overcommit",
        help: "vCPUs per host CPU",
        kind: number(Thousandths, 100, 100_000, ""), default: "4", ..PLACEMENT
    },
    Setting {
        name: "overcommit.memory_permille", option: "memory-overcommit", title: "Memory overcommit",
        help: "VM memory per byte of host memory",
        kind: number(Thousandths, 100, 10_000, ""), default: "1", ..PLACEMENT
    },
    Setting {
        name: "cpu_grouping", option: "cpu-grouping", title: "CPU grouping",
        help: "Which hosts of a CPU vendor share a CPU baseline",
        kind: one_of(&[
            choice("generation", "Each x86-64 level has its own baseline; running VMs cannot migrate to older hosts"),
            choice("vendor", "All share one baseline; the oldest host limits the features of all VMs"),
        ]),
        default: "generation", effect: NextStart, level: 5, ..PLACEMENT
    },
    Setting {
        name: "migrations_per_node", option: "migrations-per-node", title: "Migrations per node",
        help: "Maximum concurrent migrations per node, incoming and outgoing combined",
        kind: number(Count, 1, 10_000, ""), default: "2", ..MIGRATION
    },
    Setting {
        name: "migrations_per_cluster", option: "migrations-per-cluster", title: "Migrations in total",
        help: "Maximum concurrent migrations in the cluster",
        kind: number(Count, 1, 10_000, ""), default: "64", ..MIGRATION
    },
    Setting {
        name: "migration_transport", option: "migration-transport", title: "Migration transport",
        help: "Protocol for the memory pages of migrations that request none",
        kind: one_of(&[
            choice("quic", "Over UDP"),
            choice("tcp", "Needs `godwit node --allow-tcp-migration`"),
        ]),
        default: "quic", level: 4, ..MIGRATION
    },
    Setting {
        name: "nat_tunnel", option: "nat-tunnel", title: "NAT tunnel",
        help: "Kernel tunnel between VMs of the NAT network; nodes that cannot use it fall back to their encrypting forwarder",
        kind: one_of(&[
            choice("wireguard", "VXLAN over WireGuard, where both nodes can use it"),
            choice("vxlan", "VXLAN without encryption; only for trusted networks"),
            choice("off", "Always use the forwarder"),
        ]),
        default: "wireguard", level: 4, ..MIGRATION
    },
    Setting {
        name: "address_range", option: "address-range", title: "LAN address range",
        help: "The addresses that `vm set --address` may assign, such as 192.0.2.50-192.0.2.99 or 192.0.2.64/28, separated by commas. If it is empty, only operators of the cluster can assign any",
        kind: Text, level: 5, ..MIGRATION
    },
    Setting {
        name: "keep_room_for_node_loss", option: "keep-room-for-node-loss", title: "Reserve failover capacity (N+1)",
        help: "Reject VM starts and node drains, cordons and removals that would leave too little capacity to restart the VMs of a failed node, unless they are forced",
        kind: Switch, default: "off", ..FAILOVER
    },
    Setting {
        name: "on_host_fault", option: "on-host-fault", title: "On host fault",
        help: "What happens to VMs whose network or storage has failed on their node",
        kind: one_of(&[
            choice("migrate", "Report the problem, and migrate the VMs to a healthy node"),
            choice("alert", "Only report the problem"),
        ]),
        default: "migrate", level: 5, ..FAILOVER
    },
    Setting {
        name: "lease.duration_ms", option: "lease-duration", title: "Lease duration (seconds)",
        help: "Seconds from a renewal until a node is lost",
        kind: number(Thousandths, 1000, 600_000, ""), default: "10", effect: NextLease, ..FAILOVER
    },
    Setting {
        name: "lease.renew_ms", option: "lease-renewal", title: "Lease renewal (seconds)",
        help: "Seconds between two renewals, at most half of the duration",
        kind: number(Thousandths, 100, 300_000, ""), default: "2", effect: NextLease, ..FAILOVER
    },
    Setting {
        name: "boots_per_node", option: "boots-per-node", title: "Boots per node",
        help: "Maximum VMs that boot concurrently on a node when the cluster restarts them",
        kind: number(Count, 1, 10_000, ""), default: "8", ..FAILOVER
    },
    Setting {
        name: "boot_seconds", option: "boot-time", title: "Boot time",
        help: "How long a restarted VM counts as booting, and delays VMs of a lower start priority",
        kind: number(Seconds, 1, 3600, "no waiting"), default: "10s", ..FAILOVER
    },
    Setting {
        name: "rebalance", option: "rebalance", title: "Rebalancing",
        help: "Whether the cluster rebalances VMs by itself",
        kind: one_of(&[
            choice("off", "No suggestions"),
            choice("suggest", "The dashboard suggests migrations"),
            choice("auto", "The cluster migrates VMs by itself"),
        ]),
        default: "suggest", ..REBALANCING
    },
    Setting {
        name: "rebalance_window_seconds", option: "rebalance-window", title: "Rebalancing window",
        help: "How long a load must last before rebalancing reacts to it",
        kind: number(Seconds, 3, 3600, ""), default: "5m", ..REBALANCING
    },
    Setting {
        name: "rebalance_cooldown_seconds", option: "rebalance-cooldown", title: "Rebalancing cooldown",
        help: "How long rebalancing leaves a VM alone after a migration",
        kind: number(Seconds, 1, 7 * DAY, "no cooldown"), default: "1h", ..REBALANCING
    },
    Setting {
        name: "rebalance_migrations_per_hour", option: "rebalance-per-hour", title: "Rebalancing per hour",
        help: "Maximum migrations that automatic rebalancing starts in an hour",
        kind: number(Count, 1, 1000, ""), default: "60", ..REBALANCING
    },
    Setting {
        name: "resync_bytes_per_second", option: "resync-rate", title: "Resync rate",
        help: "Bandwidth limit for each resync or scrub of a replica",
        kind: number(BytesPerSecond, 64 << 10, 1 << 40, "no limit"), default: "100M", ..REPLICATION
    },
    Setting {
        name: "replace_replicas_after_seconds", option: "replace-replicas-after", title: "Replace replicas after",
        help: "Replace a replica that has been absent for this long",
        kind: number(Seconds, 1, 365 * DAY, "never"), default: "10m", ..REPLICATION
    },
    Setting {
        name: "scrub_interval_seconds", option: "scrub-interval", title: "Scrub interval",
        help: "Time between two scrubs of a local volume, a snapshot or an image",
        kind: number(Seconds, 60, 365 * DAY, "never"), default: "7d", ..REPLICATION
    },
    Setting {
        name: "digest_delay_seconds", option: "digest-delay", title: "Digest delay",
        help: "How long data must be idle before it gets a digest",
        kind: number(Seconds, 1, DAY, "only at scrubs"), default: "2m", level: 5, ..REPLICATION
    },
];
