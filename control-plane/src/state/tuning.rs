//! Changes a VM's limits, start priority and pinning, and whether it wants a standby.

use godwit_proto::cluster::{GuestTuning, ObjectRef, ResourceLimits};
use godwit_proto::id::{GuestId, Revision};

use super::{Context, Refusal, State};

impl State {
    pub(super) fn tune(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        tuning: GuestTuning,
        expected: Option<Revision>,
    ) -> Result<ObjectRef, Refusal> {
        let mut guest = self.guests.want_at(id, expected)?.clone();
        check(&tuning)?;
        let change = match (guest.tuning.wants_standby, tuning.wants_standby) {
            (false, true) => {
                self.check_standby_support(&guest.meta.name, &guest.template)?;
                if let Some(pending) = &guest.controls.change {
                    self.check_standby_support(&guest.meta.name, &pending.wanted)?;
                }
                guest.controls.standby.last_loss = None;
                "turned on the standby"
            }
            (true, false) => "turned off the standby",
            _ => "updated the limits, start priority or pinning",
        };
        guest.tuning = tuning;
        guest.meta.generation = guest.meta.generation.next();
        let message = format!("{change} of VM {}", guest.meta.name);
        self.put_guest(context, guest);
        Ok(self.updated(context, ObjectRef::Guest(id), message))
    }
}

pub(super) fn check(tuning: &GuestTuning) -> Result<(), Refusal> {
    const BANDWIDTH: &str = "must be 64 KiB/s to 1 TiB/s, or 0 for no limit";
    let limits = tuning.limits;
    let is_bandwidth = |rate| rate == 0 || ResourceLimits::BYTES_PER_SECOND.contains(&rate);
    let (field, problem) =
        if limits.cpu_weight != 0 && !ResourceLimits::CPU_WEIGHTS.contains(&limits.cpu_weight) {
            ("CPU weight", "must be 1 to 1000")
        } else if limits.cpu_permille != 0
            && !ResourceLimits::CPU_PERMILLE.contains(&limits.cpu_permille)
        {
            ("CPU limit", "must be 0.05 to 128 CPUs, or 0 for no limit")
        } else if !is_bandwidth(limits.disk_bytes_per_second) {
            ("disk bandwidth limit", BANDWIDTH)
        } else if limits.disk_iops != 0 && !ResourceLimits::IOPS.contains(&limits.disk_iops) {
            (
                "disk IOPS limit",
                "must be 10 to 100000000, or 0 for no limit",
            )
        } else if !is_bandwidth(limits.network_bytes_per_second) {
            ("network bandwidth limit", BANDWIDTH)
        } else {
            return Ok(());
        };
    Err(Refusal::invalid(field, problem))
}
