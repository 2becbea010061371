//! What the agent does differently while its host is shutting down its VMs.

use godwit_proto::cluster::{AbortCause, DesiredGuest, ObservedState, Role, RunIntent, Window};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::decide::Look;
use super::{Agent, Doing, End, Found};

impl Agent {
    /// Sets whether the host is shutting down its VMs. Meanwhile none starts here, arrives or leaves.
    pub const fn set_shutting_down(&mut self, shutting_down: bool) {
        self.shutting_down = shutting_down;
    }
}

impl Look<'_> {
    /// Handles a VM for which the shutdown overrides the usual rules, and returns whether it does.
    pub(super) fn defers_for_shutdown(
        &mut self,
        desired: &DesiredGuest,
        process: Option<&Found>,
    ) -> bool {
        if !self.agent.shutting_down {
            return false;
        }
        match (&desired.role, process) {
            // A VM that migrated after its power button was pressed would power off at the target and stay off. Once
            // the window is open, the migration ends by the usual rules.
            (Role::Source(moving) | Role::Target(moving), _) => {
                let is_closed = moving.window == Window::Closed;
                if is_closed {
                    let text = "the source or target host is shutting down";
                    let error = CodedError::new(ErrorCode::NodeNotReady, text);
                    self.abort(moving, AbortCause::NotOpened, error);
                }
                is_closed
            }
            (Role::Standby, _) => false,
            (Role::Owner, _) if desired.intent == RunIntent::Stopped => false,
            // It starts when the host is back, or fails over.
            (Role::Owner, None) => !self.was_begun(desired),
            // Reporting the end would start the VM on another node, which only a VM with failover asks for. The others
            // stay assigned to this node, and their end is reported after the boot.
            (Role::Owner, Some(process)) => {
                let is_off = matches!(process.doing, Doing::Ended(End::Interrupted(_)));
                let waits = is_off && !desired.leased;
                if waits && desired.observed == ObservedState::Running {
                    self.report(desired, Some(process), ObservedState::Paused);
                }
                waits
            }
        }
    }
}
