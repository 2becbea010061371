//! The Prometheus metrics of a node's guests, and of the node itself.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use godwit_proto::api::{GuestUsage, PoolRoom, StallReason};
use godwit_proto::id::PoolId;
use godwit_raft::Replica;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;
use rustix::fs::statvfs;

use crate::audit::AuditLog;
use crate::host::clock::boot_time;
use crate::rpc::vm_handlers::VmHandlers;
use crate::storage::pools::Pools;
use crate::vms::agent::AgentLoop;
use crate::vms::processes::usage::Usage;

/// Bytes of a page of a guest's memory.
const PAGE: f64 = 4096.0;

/// Encodes metrics with a sample for each of some VMs or pools.
struct Labeled<'a, 'b, T> {
    encoder: &'a mut DescriptorEncoder<'b>,
    label: &'static str,
    /// Each with the value of its label.
    objects: Vec<(String, T)>,
}

impl<T> Labeled<'_, '_, T> {
    /// An object without a `value` has no sample.
    fn gauge<N>(
        &mut self,
        name: &str,
        help: &str,
        unit: Option<&Unit>,
        value: impl Fn(&T) -> Option<N>,
    ) -> fmt::Result
    where
        ConstGauge<N>: EncodeMetric,
    {
        let kind = MetricType::Gauge;
        let mut metric = self.encoder.encode_descriptor(name, help, unit, kind)?;
        for (of, object) in &self.objects {
            if let Some(value) = value(object) {
                let labels = [(self.label, of.as_str())];
                ConstGauge::new(value).encode(metric.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

fn bytes_per_second() -> Unit {
    Unit::Other("bytes_per_second".into())
}

/// Collects what the guests of a node use and how far their migrations are, at each scrape.
pub(crate) struct VmCollector(pub(crate) Arc<VmHandlers>);

impl fmt::Debug for VmCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VmCollector")
    }
}

impl Collector for VmCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let mut vms = Labeled {
            encoder: &mut encoder,
            label: "guest",
            objects: self.0.usage_by_name().into_iter().collect(),
        };
        vms.gauge(
            "guest_resident",
            "Resident memory of each VM on this node",
            Some(&Unit::Bytes),
            |usage| Some(usage.resident_bytes),
        )?;
        let (name, help) = (
            "guest_processor",
            "CPU time of each VM process on this node, including migrations",
        );
        let (unit, kind) = (Some(&Unit::Seconds), MetricType::Counter);
        let mut time = vms.encoder.encode_descriptor(name, help, unit, kind)?;
        for (guest, usage) in &vms.objects {
            let labels = [("guest", guest.as_str())];
            let value = usage.processor_time.as_secs_f64();
            ConstCounter::new(value).encode(time.encode_family(&labels)?)?;
        }
        vms.gauge(
            "guest_dirty",
            "Dirty rate of each VM on this node, in whole pages, estimated by sampling",
            Some(&bytes_per_second()),
            |usage| usage.dirty_bytes_per_second,
        )?;
        vms.gauge(
            "guest_memory_size",
            "Memory that the guest of each VM on this node has, as its balloon driver reports",
            Some(&Unit::Bytes),
            |usage| Some(usage.guest_memory?.total_bytes),
        )?;
        vms.gauge(
            "guest_memory_available",
            "Memory that the guest of each VM on this node could use without swapping",
            Some(&Unit::Bytes),
            |usage| Some(usage.guest_memory?.available_bytes),
        )?;
        vms.gauge(
            "guest_balloon",
            "Memory that each VM on this node has given up because the node is short of memory",
            Some(&Unit::Bytes),
            |usage| Some(usage.guest_memory?.balloon_bytes),
        )?;
        vms.gauge(
            "guest_standby_output_blocked",
            "1 while a VM on this node has lost its standby and holds its output until there is a quorum",
            None,
            |usage| Some(u64::from(usage.is_output_blocked)),
        )?;
        let standby = |usage: &Usage| GuestUsage::from(*usage).standby;
        vms.gauge(
            "guest_standby_sent",
            "Traffic from each VM on this node to its standby",
            Some(&bytes_per_second()),
            |usage| Some(standby(usage)?.sent_bytes_per_second),
        )?;
        vms.gauge(
            "guest_standby_latency",
            "Average time for which each VM on this node holds its output for its standby",
            Some(&Unit::Seconds),
            |usage| Some(standby(usage)?.added_latency_us? as f64 / 1e6),
        )?;
        vms.gauge(
            "guest_standby_pause",
            "Average pause per checkpoint of each VM on this node",
            Some(&Unit::Seconds),
            |usage| Some(standby(usage)?.pause_us? as f64 / 1e6),
        )?;
        let (name, help) = (
            "guest_stalled",
            "1 while a VM on this node waits for disk space (no-space) or for memory from its migration's source (post-copy)",
        );
        let mut stalled = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (guest, found) in self.0.stalls_by_name() {
            for reason in StallReason::ALL {
                let labels = [("guest", guest.as_str()), ("reason", reason.name())];
                let value = u64::from(found == Some(reason));
                ConstGauge::new(value).encode(stalled.encode_family(&labels)?)?;
            }
        }

        let mut departures = Labeled {
            encoder: &mut encoder,
            label: "guest",
            objects: self.0.departures_by_name().into_iter().collect(),
        };
        departures.gauge(
            "migration_data_remaining",
            "Memory left to send in the current round of each outgoing migration",
            Some(&Unit::Bytes),
            |progress| Some(progress.remaining_pages * PAGE as u64),
        )?;
        departures.gauge(
            "migration_transfer",
            "Transfer rate of each outgoing migration",
            Some(&bytes_per_second()),
            |progress| Some(progress.link_rate as u64),
        )?;
        departures.gauge(
            "migration_dirty",
            "Dirty rate of the VM in each outgoing migration, in whole pages",
            Some(&bytes_per_second()),
            |progress| Some((progress.dirty_rate * PAGE) as u64),
        )
    }
}

/// Collects facts about this host: its lease, its disks and its clock.
pub(crate) struct HostCollector {
    pub(crate) agent: Arc<AgentLoop>,
    pub(crate) audit: Arc<AuditLog>,
    pub(crate) data_dir: PathBuf,
    pub(crate) pools: Arc<Pools>,
    pub(crate) replica: Replica,
}

impl fmt::Debug for HostCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HostCollector")
    }
}

impl Collector for HostCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let renewals = self.agent.renewals();
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        for (name, help, value) in [
            (
                "lease_remaining",
                "Time until this node's lease expires; 0 without a lease",
                renewals.left(boot_time()),
            ),
            (
                "clock_timestamp",
                "This node's wall clock, as Unix time",
                now.unwrap_or_default(),
            ),
        ] {
            let (unit, kind) = (Some(&Unit::Seconds), MetricType::Gauge);
            let metric = encoder.encode_descriptor(name, help, unit, kind)?;
            ConstGauge::new(value.as_secs_f64()).encode(metric)?;
        }
        let (name, help) = (
            "lease_late_renewals",
            "Lease renewals that arrived with less than half of the lease left",
        );
        let late = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        ConstCounter::new(renewals.late()).encode(late)?;
        let (name, help) = (
            "audit_lost_records",
            "Audit records that this node could not write because its disk was full, failing or too slow",
        );
        let lost = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        ConstCounter::new(self.audit.lost()).encode(lost)?;
        self.encode_disks(&mut encoder)
    }
}

impl HostCollector {
    fn encode_disks(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        if let Ok(disk) = statvfs(&self.data_dir) {
            for (name, help, blocks) in [
                (
                    "data_dir_capacity",
                    "Size of the file system with this node's data directory",
                    disk.f_blocks,
                ),
                (
                    "data_dir_free",
                    "Free space on the file system with this node's data directory",
                    disk.f_bavail,
                ),
            ] {
                let (unit, kind) = (Some(&Unit::Bytes), MetricType::Gauge);
                let metric = encoder.encode_descriptor(name, help, unit, kind)?;
                ConstGauge::new(blocks.saturating_mul(disk.f_frsize)).encode(metric)?;
            }
        }
        let (name, help) = (
            "unexplained_files",
            "Files in this node's local pools that are not its volumes, counted up to 100",
        );
        let files = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        ConstGauge::new(self.pools.unexplained().len() as u64).encode(files)?;
        let rooms = self.pools.capacities();
        let objects = self.replica.with_state(|state| {
            let name = |pool: PoolId| Some(state.pool(pool)?.meta.name.clone());
            let named = |room: PoolRoom| Some((name(room.pool.parse().ok()?)?, room));
            rooms.into_iter().filter_map(named).collect()
        });
        let mut pools = Labeled {
            encoder,
            label: "pool",
            objects,
        };
        pools.gauge(
            "pool_capacity",
            "Size of a pool's file system on this node",
            Some(&Unit::Bytes),
            |room| Some(room.total_bytes),
        )?;
        pools.gauge(
            "pool_free",
            "Free space of a pool on this node",
            Some(&Unit::Bytes),
            |room| Some(room.free_bytes),
        )
    }
}
