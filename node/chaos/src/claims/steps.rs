//! The steps that wait for what a client outside the cluster sees.

use std::time::{Duration, Instant};

use godwit_proto::api::Guest;

use crate::faults::FaultyLab;
use crate::workload::{Failure, Target, Workload, require, retry};
use crate::{echo, lock};

/// Progress and replies from before a fault may be noticed this much later.
pub(super) const REPORT_DELAY: Duration = Duration::from_millis(500);

impl Workload {
    /// Waits until a VM makes progress and, on the LAN, replies. Reports its longest gaps since the latest fault began.
    pub(crate) fn wait_reachable(
        &self,
        target: &mut FaultyLab,
        vm: &str,
    ) -> Result<String, Failure> {
        let since = Instant::now() + REPORT_DELAY;
        let vm: Guest = target.api().show(vm).stale(true).wait()?;
        let is_on_lan = echo::lan_address(&vm).is_some();
        retry(target, self.timeout, |_| {
            let has_violations = self.journal.has_violations();
            self.canaries.with_activity(&vm.id, |seen| {
                require(
                    has_violations
                        || seen.is_reachable_since(since, is_on_lan)
                            && (seen.has_disk || vm.disks.is_empty()),
                    || match seen.is_reachable_since(since, false) {
                        // A canary reads its whole disk first, which takes minutes on an overloaded host.
                        true if !seen.has_disk && !vm.disks.is_empty() => {
                            "the VM has not begun to write".into()
                        }
                        true => "the VM does not reply".into(),
                        false => "the VM makes no progress".into(),
                    },
                )?;
                let node = seen.place.as_ref().map_or("", |(_, node)| node);
                let mut text = format!(
                    "on {node}, after a gap of {} ms in its progress",
                    seen.progress.longest_gap.as_millis()
                );
                if is_on_lan {
                    let gap = seen.replies.longest_gap.as_millis();
                    text += &format!(" and {gap} ms in its replies");
                }
                Ok(text)
            })
        })
    }

    /// Waits for the verdict on each VM that was shown as protected when its host was killed.
    pub(crate) fn wait_protected_vms(&self, target: &mut FaultyLab) -> Result<String, Failure> {
        let claims = target.claims.clone();
        let pending = || {
            let state = lock(&claims.state);
            Vec::from_iter(state.failovers.iter().map(|claim| claim.vm.name.clone()))
        };
        let names = pending();
        // Each claim ends with its own timeout.
        retry(target, Duration::MAX, |_| {
            claims.judge_faults(Instant::now());
            require(pending().is_empty(), String::new)
        })?;
        Ok(match names.is_empty() {
            true => "none".into(),
            false => names.join(", "),
        })
    }
}
