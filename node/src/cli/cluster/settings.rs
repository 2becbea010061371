//! `godwit cluster settings`.

use std::process::ExitCode;
use std::str::FromStr;

use clap::{Args, ValueEnum};
use godwit_proto::api::{Configure, CpuBaseline, Lease, Overcommit, Settings, Strategy};
use godwit_proto::cluster::{CpuGrouping, HostFaultPolicy, LeaseProfile, NatTunnel, RebalanceMode};
use godwit_proto::codes::CodedError;
use godwit_system::size::{Size, bytes};

use crate::cli::common::session::{Reach, Session};
use crate::cli::common::table::Facts;
use crate::cli::common::terms::TransportArg;
use crate::cli::common::text::sign;

/// Show cluster-wide settings, or change the ones given as options
#[derive(Args, Debug)]
pub(crate) struct SettingsArgs {
    #[command(flatten)]
    reach: Reach,
    /// Cluster name
    #[arg(long, value_name = "NAME")]
    cluster_name: Option<String>,
    /// Scheduling strategy for choosing among the eligible nodes
    #[arg(long, value_enum, value_name = "STRATEGY")]
    strategy: Option<StrategyArg>,
    /// CPU overcommit ratio: vCPUs per host CPU, such as 4 or 1.5
    #[arg(long, value_name = "RATIO")]
    cpu_overcommit: Option<Ratio>,
    /// Memory overcommit ratio: VM memory per byte of host memory, such as 1.2
    #[arg(long, value_name = "RATIO")]
    memory_overcommit: Option<Ratio>,
    /// Maximum concurrent migrations per node, incoming and outgoing combined
    #[arg(long, value_name = "NUMBER")]
    migrations_per_node: Option<u32>,
    /// Maximum concurrent migrations in the cluster
    #[arg(long, value_name = "NUMBER")]
    migrations_per_cluster: Option<u32>,
    /// Protocol for the memory pages of migrations without --transport; tcp needs `godwit node --allow-tcp-migration`
    #[arg(long, value_enum, value_name = "PROTOCOL")]
    migration_transport: Option<TransportArg>,
    /// Kernel tunnel between VMs of the NAT network; nodes that cannot use it fall back to their encrypting forwarder
    #[arg(long, value_enum, value_name = "TUNNEL")]
    nat_tunnel: Option<TunnelArg>,
    /// Mirror for `godwit image pull NAME`, which has the catalog's files at URL/HOST/PATH; "" for none
    #[arg(long, value_name = "URL")]
    image_mirror: Option<String>,
    /// What happens to VMs whose network or storage has failed on their node
    #[arg(long, value_enum, value_name = "POLICY")]
    on_host_fault: Option<HostFaultArg>,
    /// Duration of newly granted leases
    #[arg(long, value_enum, value_name = "PROFILE")]
    leases: Option<LeasesArg>,
    /// Reserve failover capacity (N+1): reject VM starts and node drains, cordons and removals that would leave too
    /// little capacity to restart the VMs of a failed node. Use --force on those commands to override
    #[arg(long, value_enum, value_name = "on|off", hide_possible_values = true)]
    keep_room_for_node_loss: Option<Switch>,
    /// Bandwidth limit for each resync or scrub of a replica, in bytes per second; accepts K, M or G; 0 for no limit
    #[arg(long, value_name = "SIZE")]
    resync_rate: Option<Size>,
    /// Replace a replica that has been absent for this long, in seconds or with an m, h or d suffix; 0 for never
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    replace_replicas_after: Option<u32>,
    /// Time between two scrubs of a replicated volume, in seconds or with an m, h or d suffix; 0 for never
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    scrub_interval: Option<u32>,
    /// Whether the cluster rebalances VMs by itself
    #[arg(long, value_enum, value_name = "MODE")]
    rebalance: Option<RebalanceArg>,
    /// How long a load must last before rebalancing reacts to it, in seconds or with an m or h suffix
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    rebalance_window: Option<u32>,
    /// How long rebalancing leaves a VM alone after a migration, in seconds or with an m, h or d suffix
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    rebalance_cooldown: Option<u32>,
    /// Maximum migrations that automatic rebalancing starts in an hour
    #[arg(long, value_name = "NUMBER")]
    rebalance_per_hour: Option<u32>,
    /// Maximum VMs that boot concurrently on a node when the cluster restarts them
    #[arg(long, value_name = "NUMBER")]
    boots_per_node: Option<u32>,
    /// How long a restarted VM counts as booting, and delays VMs of a lower start priority; 0 for no waiting
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    boot_time: Option<u32>,
    /// Which hosts of a CPU vendor share a CPU baseline, for VMs started afterward
    #[arg(long, value_enum, value_name = "GROUPING")]
    cpu_grouping: Option<CpuGroupingArg>,
    /// Set the CPU baselines from the current CPUs of all nodes, for VMs started afterward. Use this to accept a node that
    /// is listed as below its baseline
    #[arg(long, visible_alias = "raise-cpu-baseline")]
    reset_cpu_baseline: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum TunnelArg {
    /// VXLAN over WireGuard
    Wireguard,
    /// VXLAN without encryption; only for trusted networks
    Vxlan,
    /// Always use the forwarder
    Off,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum RebalanceArg {
    /// No suggestions
    Off,
    /// The dashboard suggests migrations
    Suggest,
    /// The cluster migrates VMs by itself
    Auto,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum StrategyArg {
    /// Prefer the most allocated node
    Pack,
    /// Prefer the least allocated node
    Spread,
    /// Among the least allocated nodes, prefer the one whose resources would be used most evenly
    Balanced,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LeasesArg {
    /// VMs on a failed node restart elsewhere after 10 s
    Default,
    /// VMs on a failed node restart elsewhere after 3 s; only for networks and hosts that never stall for a second
    Fast,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

/// A ratio, in thousandths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ratio(u32);

impl FromStr for Ratio {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let ratio = text.parse::<f64>().ok();
        let permille = ratio.map(|ratio| (ratio * 1000.0).round());
        match permille {
            Some(permille) if (1.0..=f64::from(u32::MAX)).contains(&permille) => {
                Ok(Self(permille as u32))
            }
            _ => Err("use a number such as 4 or 1.5".into()),
        }
    }
}

/// The suffixes of durations, with their seconds.
const UNITS: [(char, u32); 4] = [('d', 86_400), ('h', 3600), ('m', 60), ('s', 1)];

pub(crate) fn parse_seconds(text: &str) -> Result<u32, &'static str> {
    let split = UNITS
        .into_iter()
        .find_map(|(suffix, unit)| Some((text.strip_suffix(suffix)?, unit)));
    let (number, unit) = split.unwrap_or((text, 1));
    let seconds = number
        .parse()
        .ok()
        .and_then(|number| unit.checked_mul(number));
    seconds.ok_or("use a duration of up to 365d, such as 90, 10m, 12h or 7d")
}

/// A duration in the largest unit that is exact, after `prefix`.
fn period(prefix: &str, seconds: u32) -> String {
    match UNITS
        .into_iter()
        .find(|(_, unit)| seconds > 0 && seconds.is_multiple_of(*unit))
    {
        Some((suffix, unit)) => format!("{prefix} {}{suffix}", seconds / unit),
        None => "never".into(),
    }
}

/// `None` if the daemon's version has no replicas.
fn replication(settings: &Settings) -> Option<String> {
    let rate = match settings.resync_bytes_per_second? {
        0 => "unlimited".into(),
        rate => format!("{}/s", bytes(rate)),
    };
    let replace = period("after", settings.replace_replicas_after_seconds?);
    let scrub = period("every", settings.scrub_interval_seconds?);
    Some(format!(
        "resync rate: {rate}; replace if absent: {replace}; scrub: {scrub}"
    ))
}

/// `None` if the daemon's version cannot rebalance.
fn rebalancing(settings: &Settings) -> Option<String> {
    let cooldown = match settings.rebalance_cooldown_seconds? {
        0 => "no cooldown".into(),
        seconds => period("cooldown", seconds),
    };
    let (mode, window) = (
        sign(&settings.rebalance?),
        period("window", settings.rebalance_window_seconds?),
    );
    Some(format!(
        "{mode}; {window}, {cooldown}, at most {} automatic migrations per hour",
        settings.rebalance_migrations_per_hour?
    ))
}

fn restarts(settings: &Settings) -> Option<String> {
    Some(match settings.boot_seconds? {
        0 => "all VMs concurrently".into(),
        seconds => format!(
            "by priority, {} VMs per node {}",
            settings.boots_per_node?,
            period("every", seconds)
        ),
    })
}

impl SettingsArgs {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.without_project().run(|session| {
            let changes = self.changes(session)?;
            if changes != Configure::default() {
                session.change(session.client.change_settings(&changes))?;
            }
            if self.reset_cpu_baseline {
                session.client.raise_baseline().raw().wait()?;
            }
            session.show(session.client.settings(), facts)
        })
    }

    fn changes(&self, session: &mut Session) -> Result<Configure, CodedError> {
        let overcommit = match (self.cpu_overcommit, self.memory_overcommit) {
            (None, None) => None,
            (cpu, memory) => {
                let now: Settings = session.fetch(session.client.settings())?;
                Some(Overcommit {
                    cpu_permille: cpu.map_or(now.overcommit.cpu_permille, |ratio| ratio.0),
                    memory_permille: memory.map_or(now.overcommit.memory_permille, |ratio| ratio.0),
                })
            }
        };
        Ok(Configure {
            name: self.cluster_name.clone(),
            overcommit,
            strategy: self.strategy.map(|strategy| match strategy {
                StrategyArg::Pack => Strategy::Pack,
                StrategyArg::Spread => Strategy::Spread,
                StrategyArg::Balanced => Strategy::Balanced,
            }),
            migrations_per_node: self.migrations_per_node,
            migrations_per_cluster: self.migrations_per_cluster,
            lease: self.leases.map(|leases| {
                let profile = match leases {
                    LeasesArg::Default => LeaseProfile::DEFAULT,
                    LeasesArg::Fast => LeaseProfile::FAST,
                };
                Lease {
                    duration_ms: profile.duration_ms,
                    renew_ms: profile.renew_ms,
                }
            }),
            keep_room_for_node_loss: self
                .keep_room_for_node_loss
                .map(|switch| switch == Switch::On),
            resync_bytes_per_second: self.resync_rate.map(|rate| rate.0),
            replace_replicas_after_seconds: self.replace_replicas_after,
            scrub_interval_seconds: self.scrub_interval,
            rebalance: self.rebalance.map(|mode| match mode {
                RebalanceArg::Off => RebalanceMode::Off,
                RebalanceArg::Suggest => RebalanceMode::Suggest,
                RebalanceArg::Auto => RebalanceMode::Auto,
            }),
            rebalance_window_seconds: self.rebalance_window,
            rebalance_cooldown_seconds: self.rebalance_cooldown,
            rebalance_migrations_per_hour: self.rebalance_per_hour,
            boots_per_node: self.boots_per_node,
            boot_seconds: self.boot_time,
            migration_transport: self.migration_transport.map(Into::into),
            nat_tunnel: self.nat_tunnel.map(|tunnel| match tunnel {
                TunnelArg::Wireguard => NatTunnel::Wireguard,
                TunnelArg::Vxlan => NatTunnel::Vxlan,
                TunnelArg::Off => NatTunnel::Off,
            }),
            image_mirror: self.image_mirror.clone(),
            cpu_grouping: self.cpu_grouping.map(|grouping| match grouping {
                CpuGroupingArg::Generation => CpuGrouping::Generation,
                CpuGroupingArg::Vendor => CpuGrouping::Vendor,
            }),
            on_host_fault: self.on_host_fault.map(|policy| match policy {
                HostFaultArg::Migrate => HostFaultPolicy::Migrate,
                HostFaultArg::Alert => HostFaultPolicy::Alert,
            }),
            revision: None,
        })
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum HostFaultArg {
    /// Report the problem, and migrate the VMs to a healthy node
    Migrate,
    /// Only report the problem
    Alert,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum CpuGroupingArg {
    /// Each x86-64 level has its own; running VMs cannot migrate to older hosts
    Generation,
    /// All share one; the oldest host limits the features of all VMs
    Vendor,
}

fn cpu_baselines(settings: &Settings) -> String {
    let text =
        |baseline: &CpuBaseline| format!("{}: {}", baseline.vendor, baseline.features.join(" "));
    if settings.cpu_groups.len() < 2 {
        return settings.cpu_baseline.as_ref().map(text).unwrap_or_default();
    }
    let groups = settings.cpu_groups.iter();
    let lines =
        groups.map(|group| format!("on {}: {}", group.nodes.join(", "), text(&group.baseline)));
    lines.collect::<Vec<_>>().join("\n")
}

fn facts(settings: &Settings) -> String {
    let ratio = |permille: u32| f64::from(permille) / 1e3;
    let seconds = |ms: u32| f64::from(ms) / 1e3;
    let strategy = match settings.strategy {
        Strategy::Pack => "pack: the fullest node that fits the VM",
        Strategy::Spread => "spread: the emptiest node that fits the VM",
        Strategy::Balanced => {
            "balanced: among the emptiest nodes, the one with the most even resource usage after placement"
        }
    };
    Facts::default()
        .add("cluster", &settings.name)
        .add("strategy", strategy)
        .add(
            "overcommit",
            format!(
                "{} vCPUs per CPU, {}x memory",
                ratio(settings.overcommit.cpu_permille),
                ratio(settings.overcommit.memory_permille)
            ),
        )
        .add(
            "migrations",
            format!(
                "at most {} at a time, {} per node",
                settings.migrations_per_cluster, settings.migrations_per_node
            ),
        )
        .add(
            "leases",
            format!(
                "{} s, renewed every {} s; a node keeps its current lease until that expires",
                seconds(settings.lease.duration_ms),
                seconds(settings.lease.renew_ms)
            ),
        )
        .add(
            "failover",
            match settings.keep_room_for_node_loss {
                true => {
                    "failover capacity is reserved (N+1): requests that would use it are rejected"
                }
                false => "no failover capacity is reserved",
            },
        )
        .add(
            "host faults",
            settings.on_host_fault.map_or("", |policy| match policy {
                HostFaultPolicy::Migrate => {
                    "VMs that lose their network or storage migrate to a healthy node"
                }
                HostFaultPolicy::Alert => "reported only; VMs do not migrate",
            }),
        )
        .add("replicas", replication(settings).unwrap_or_default())
        .add("rebalancing", rebalancing(settings).unwrap_or_default())
        .add("restarts", restarts(settings).unwrap_or_default())
        .add(
            "transport",
            settings
                .migration_transport
                .map_or_else(String::new, |transport| {
                    format!("migrations use {} by default", sign(&transport))
                }),
        )
        .add(
            "nat tunnel",
            settings.nat_tunnel.map_or("", |tunnel| match tunnel {
                NatTunnel::Wireguard => "wireguard, where both nodes can use it",
                NatTunnel::Vxlan => "vxlan (unencrypted), where both nodes can use it",
                NatTunnel::Off => "off",
            }),
        )
        .add(
            "image mirror",
            settings.image_mirror.clone().unwrap_or_default(),
        )
        .add(
            "cpu grouping",
            settings.cpu_grouping.map_or("", |grouping| match grouping {
                CpuGrouping::Generation => {
                    "generation: each vendor and x86-64 level has its own baseline"
                }
                CpuGrouping::Vendor => "vendor: all hosts of a vendor share one baseline",
            }),
        )
        .add("cpu baseline", cpu_baselines(settings))
        .to_string()
}
