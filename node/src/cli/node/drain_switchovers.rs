//! Reports the switchovers of a drain that went wrong. A drain ends when they are committed, before their VMs have resumed.

use std::time::{Duration, Instant};

use godwit_proto::api::{Guest, GuestState, StandbyCondition};

use crate::cli::common::session::{LOOK_EVERY, Session};

/// A VM usually resumes within 200 ms.
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);

/// The VMs that a drain may switch over, as they were before it.
pub(super) struct Switchovers(Vec<Guest>);

impl Switchovers {
    pub(super) fn before_drain(session: &Session, node: &str) -> Self {
        // If this fails, so does the request for the drain.
        let listed = session.client.list::<Guest>().on_node(Some(node));
        let mut vms = listed
            .stale(true)
            .wait_for_known_items()
            .unwrap_or_default();
        vms.retain(|vm| {
            vm.standby
                .as_ref()
                .is_some_and(|one| one.state == StandbyCondition::Armed)
        });
        Self(vms)
    }

    /// Waits for them to resume, and warns of those that have not.
    pub(super) fn warn(self, session: &Session) {
        let deadline = Instant::now() + RESUME_TIMEOUT;
        let failures = |vm: &Guest| vm.standby.as_ref().map_or(0, |one| one.failed_takeovers);
        for before in self.0 {
            let name = &before.name;
            // A VM that was deleted meanwhile needs no warning.
            while let Ok(vm) = session.poll(&session.client.show::<Guest>(&before.id)) {
                let warning = match vm.state {
                    _ if failures(&vm) > failures(&before) => {
                        format!(
                            "VM {name} has lost its memory: the switchover to its standby failed"
                        )
                    }
                    GuestState::Starting | GuestState::Unknown if Instant::now() < deadline => {
                        std::thread::sleep(LOOK_EVERY);
                        continue;
                    }
                    GuestState::Starting | GuestState::Unknown | GuestState::Failed => {
                        format!("VM {name} is not running; check `godwit vm show {name}`")
                    }
                    _ => break,
                };
                session.warn(&[warning]);
                break;
            }
        }
    }
}
