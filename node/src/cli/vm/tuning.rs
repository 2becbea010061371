//! The options for a VM's limits, start priority and pinning.

use clap::Args;
use godwit_proto::api::Tuning;
use godwit_system::size::{Size, bytes};

use crate::cli::common::args::parse_switch;

/// How a VM shares the cluster with other VMs.
#[derive(Args, Clone, Copy, Debug)]
#[command(next_help_heading = "Sharing the cluster")]
pub(super) struct TuningArgs {
    /// Share of contended CPUs relative to other VMs, 1 to 1000 [default: 100]
    #[arg(long, value_name = "WEIGHT")]
    cpu_weight: Option<u32>,
    /// Maximum CPU time, in CPUs, such as 0.5 or 2; 0 for no limit
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    cpu_limit: Option<u32>,
    /// Maximum bytes per second read from and written to all disks; accepts K, M or G; 0 for no limit
    #[arg(long, value_name = "SIZE")]
    disk_limit: Option<Size>,
    /// Maximum requests per second to all disks; 0 for no limit
    #[arg(long, value_name = "N")]
    disk_iops: Option<u64>,
    /// Maximum bytes per second in each direction through all NICs; accepts K, M or G; 0 for no limit
    #[arg(long, value_name = "SIZE")]
    net_limit: Option<Size>,
    /// Whether rebalancing must leave the VM on its node
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    pin: Option<bool>,
    /// Order after a cold start, 0 to 255; higher priorities start first [default: the failover priority, or 0]
    #[arg(long, value_name = "PRIORITY")]
    start_priority: Option<u8>,
}

impl TuningArgs {
    pub(super) fn request(self) -> Tuning {
        Tuning {
            pinned: self.pin,
            start_priority: self.start_priority,
            cpu_weight: self.cpu_weight,
            cpu_limit_permille: self.cpu_limit,
            disk_bytes_per_second: self.disk_limit.map(|rate| rate.0),
            disk_iops: self.disk_iops,
            network_bytes_per_second: self.net_limit.map(|rate| rate.0),
        }
    }
}

fn parse_cpus(text: &str) -> Result<u32, &'static str> {
    // Rounding up keeps a tiny limit from turning into none.
    let permille = text
        .parse::<f64>()
        .ok()
        .filter(|cpus| (0.0..=1e6).contains(cpus))
        .map(|cpus| (cpus * 1000.0).round().max(cpus.ceil().min(1.0)));
    permille
        .map(|permille| permille as u32)
        .ok_or("use a number of CPUs, such as 0.5 or 2")
}

/// What is set, in one line.
pub(super) fn describe(tuning: &Tuning) -> String {
    let parts = [
        tuning
            .cpu_weight
            .map(|weight| format!("CPU weight {weight}")),
        tuning
            .cpu_limit_permille
            .map(|permille| format!("at most {} CPUs", f64::from(permille) / 1e3)),
        tuning
            .disk_bytes_per_second
            .map(|rate| format!("disks {}/s", bytes(rate))),
        tuning.disk_iops.map(|rate| format!("{rate} IOPS")),
        tuning
            .network_bytes_per_second
            .map(|rate| format!("network {}/s", bytes(rate))),
        tuning.pinned.map(|_| "pinned".into()),
        tuning
            .start_priority
            .map(|priority| format!("start priority {priority}")),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cpu_limit_is_a_number_that_never_rounds_to_no_limit() {
        assert_eq!(
            ["0", "0.5", "2", "0.0001"].map(parse_cpus),
            [Ok(0), Ok(500), Ok(2000), Ok(1)]
        );
        assert!(
            ["-1", "nan", "inf", "50%", ""]
                .map(parse_cpus)
                .iter()
                .all(Result::is_err)
        );
    }
}
