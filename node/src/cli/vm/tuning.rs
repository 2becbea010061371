//! Shows a VM's limits, start priority and pinning.

use godwit_proto::api::Tuning;
use godwit_system::size::bytes;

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
