//! When a VM can get a standby, and for how long it can keep it.

use godwit_proto::cluster::{CordonCause, Fault, Guest, GuestTemplate, Node, RunIntent, Standby};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, NodeId};

use super::{Removal, streak};
use crate::health::{self, Health};
use crate::plan;
use crate::state::guest_control::{check_not_lingering, want_running};
use crate::state::{Refusal, State, VmAction};

/// After this many failures in a row, the next standby is not expected to do better.
const HOPELESS_STREAK: u32 = 3;

impl State {
    /// Why a VM has no standby, or could get none. `None` if it has one, or nothing is in the way.
    #[must_use]
    pub fn standby_blocker(&self, guest: &Guest) -> Option<CodedError> {
        if guest.standby().is_some() {
            return None;
        }
        match self.check_can_seed(guest) {
            Err(refusal) => Some(refusal.to_coded_error()),
            Ok(_) => {
                plan::standby_obstacle(self, guest).or_else(|| self.standby_failure(guest).cloned())
            }
        }
    }

    /// Checks that a standby could continue the VM `name` with this hardware.
    ///
    /// # Errors
    /// The device or volume that is not supported.
    pub fn check_standby_support(
        &self,
        name: &str,
        template: &GuestTemplate,
    ) -> Result<(), Refusal> {
        let mut volumes = self.volumes_of(template);
        let (reason, fix) = if template.hardware.pc.tpm {
            (
                "a TPM, whose state is not part of a checkpoint".into(),
                "use --tpm off, or --failover restart",
            )
        } else if let Some(volume) = volumes.find(|volume| volume.node.is_none()) {
            // Even a read-only one has a lease or a lock, for which a takeover would have to wait.
            (
                format!(
                    "volume {}: a takeover can neither rewind nor unlock a volume in a shared or RBD pool",
                    volume.meta.name
                ),
                "use a volume in a local pool, or --failover restart",
            )
        } else {
            return Ok(());
        };
        Err(Refusal::GuestState {
            name: name.into(),
            found: format!("cannot have both a standby and {reason}"),
            fix,
        })
    }

    /// Checks that a VM could send checkpoints now. Returns its node and epoch.
    pub(crate) fn check_can_seed(&self, guest: &Guest) -> Result<(NodeId, Epoch), Refusal> {
        self.check_standby_support(&guest.meta.name, &guest.template)?;
        self.check_conflicts(guest, VmAction::Standby)?;
        if self.ha_pause().is_some() {
            return Err(Refusal::guest_state(
                guest,
                "has no standby while HA is paused",
                "end the pause with `godwit cluster ha resume`",
            ));
        }
        let (node, epoch) = want_running(guest)?;
        self.want_ready(node)?;
        check_not_lingering(guest)?;
        // Its pause would wait for the disk.
        if health::impairments(self, guest).any(|fault| matches!(fault, Fault::Pool(..))) {
            return Err(Refusal::guest_state(
                guest,
                "gets no standby while its pool has a fault",
                "see `godwit cluster status`",
            ));
        }
        if guest.observed.generation < guest.leased_from {
            return Err(Refusal::guest_state(
                guest,
                "is waiting for its node to confirm that failover is enabled",
                "",
            ));
        }
        Ok((node, epoch))
    }

    /// The error of the last standby, if it is recent and no outage explains it.
    pub(crate) fn standby_failure<'a>(&self, guest: &'a Guest) -> Option<&'a CodedError> {
        let loss = guest.controls.standby.last_loss.as_ref()?;
        loss.error.as_ref().filter(|_| streak(guest, self.now) > 0)
    }

    /// The VMs that are not armed, but will be if nothing disturbs them.
    pub(crate) fn arming_guests(&self) -> impl Iterator<Item = &Guest> {
        self.standby_guests().filter(|guest| {
            if self.standby_failure(guest).is_some() && streak(guest, self.now) >= HOPELESS_STREAK {
                return false;
            }
            if let Some(standby) = guest.standby() {
                return !standby.is_armed;
            }
            let can_seed = match self.conflict(guest, VmAction::Standby) {
                Some(conflict) => conflict.activity.is_brief(),
                None => self.check_can_seed(guest).is_ok(),
            };
            can_seed && plan::standby_obstacle(self, guest).is_none()
        })
    }

    /// The fault for which a takeover would leave a VM worse off than it is.
    fn standby_fault(&self, guest: &Guest, standby: &Standby) -> Option<Fault> {
        let health = Health::of(self);
        let fault = health.obstacle(guest, standby.node)?;
        let is_primary_healthy =
            self.holds_lease(standby.primary) && health.obstacle(guest, standby.primary).is_none();
        is_primary_healthy.then_some(fault)
    }

    pub(super) fn standby_removal(&self, guest: &Guest, standby: &Standby) -> Option<Removal> {
        let failed = |code, text: String| Some(Removal::Failed(CodedError::new(code, text)));
        let node = standby.node;
        let reason = if !guest.wants_standby() {
            "it was turned off".into()
        } else if let Some(conflict) = self.conflict(guest, VmAction::Standby) {
            format!(
                "it is not possible during the {}",
                conflict.kind.name().replace('-', " ")
            )
        } else if guest.intent == RunIntent::Stopped || guest.standby().is_none() {
            "the VM is stopping or restarting".into()
        } else if guest.ownership.highest != standby.epoch {
            "the cluster was recovered".into()
        } else if self.ha_pause().is_some() {
            // Without a quorum, a VM whose standby is cut off would have to hold its output.
            "HA is paused".into()
        } else if let Some(fault) = self.standby_fault(guest, standby) {
            health::summary(self, fault)
        } else if !self.holds_lease(node) {
            return failed(
                ErrorCode::NodeNotReady,
                format!("{} is lost", self.name_of(node)),
            );
        } else if !standby.is_armed && !self.holds_lease(standby.primary) {
            "the VM's node was lost before it was armed".into()
        } else if self.is_drained(node)
            || self.node(node).and_then(Node::cordon_cause) == Some(CordonCause::HostShutdown)
        {
            "the node is being drained or shut down".into()
        } else {
            let (volume, replication) = self
                .replicated_volumes(guest)
                .find(|(volume, _)| volume.current_nodes().all(|other| other != node))?;
            let replica = format!(
                "the replica of volume {} on {}",
                volume.meta.name,
                self.name_of(node)
            );
            if replication.on(node).is_some() {
                return failed(ErrorCode::Disk, format!("{replica} is no longer in sync"));
            }
            format!("{replica} was removed")
        };
        Some(Removal::Planned(reason))
    }
}
