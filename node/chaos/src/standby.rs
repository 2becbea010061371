//! The steps for canaries with a standby.

use godwit_proto::api::{Guest, Named, StandbyCondition};

use crate::workload::{Failure, Target, Workload, require, retry};

/// The ID of the disk on which such a canary keeps its replies.
pub(crate) const LEDGER_DISK: &str = "ledger";

/// The node of a VM's standby, armed or not.
pub(crate) fn node(vm: &Guest) -> Option<&Named> {
    vm.standby.as_ref()?.node.as_ref()
}

impl Workload {
    /// Waits until a VM's standby is armed, and its primary has replied since the step began.
    pub(crate) fn wait_standby(
        &mut self,
        target: &mut impl Target,
        vm: &str,
    ) -> Result<String, Failure> {
        let id = self.id(target, vm)?;
        let before = self.canaries.replies(&id).count;
        retry(target, self.timeout, |target| {
            if self.journal.has_violations() {
                return Ok(String::new());
            }
            let found: Guest = target.api().show(vm).wait()?;
            let standby = found.standby.ok_or(Failure::Step(
                "the VM was created without standby=yes".into(),
            ))?;
            require(standby.state == StandbyCondition::Armed, || {
                standby
                    .reason
                    .unwrap_or_else(|| format!("the VM is {}", standby.state.name()))
            })?;
            let replies = self.canaries.replies(&id);
            require(
                found.epoch == Some(replies.epoch) && replies.count > before,
                || "the VM does not reply".into(),
            )?;
            self.armed_epochs.insert(vm.into(), replies.epoch);
            Ok(standby
                .node
                .map(|node| format!("armed on {}", node.name))
                .unwrap_or_default())
        })
    }

    /// Waits for a reply from a later process than at the last [`Self::wait_standby`], and records the client's gap.
    pub(crate) fn wait_takeover(
        &mut self,
        target: &mut impl Target,
        vm: &str,
    ) -> Result<String, Failure> {
        let id = self.id(target, vm)?;
        let armed = *self.armed_epochs.get(vm).ok_or(Failure::Step(
            "this step requires an earlier `wait-standby`".into(),
        ))?;
        let replies = retry(target, self.timeout, |_| {
            let replies = self.canaries.replies(&id);
            require(replies.epoch > armed, || {
                "no other process has replied".into()
            })
            .map(|()| replies)
        })?;
        require(!replies.has_booted, || {
            "the VM has restarted instead".into()
        })?;
        let gap_ms = replies.gap.as_secs_f64() * 1e3;
        self.takeovers_ms.push(gap_ms);
        Ok(format!(
            "gap of {gap_ms:.0} ms, {} of {} replies lost",
            replies.lost, replies.count
        ))
    }
}
