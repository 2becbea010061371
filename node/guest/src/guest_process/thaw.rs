//! Repeats a thaw in the background, until the guest agent confirms it or the VM has left this process (BAK-09).

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use super::agent::Frozen;

const FIRST_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 2000 });
const LONGEST_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 15 } else { 30_000 });

/// A VM whose file systems may be frozen.
pub(super) trait Thaw: Send + Sync + 'static {
    /// Excludes other conversations with the agent. It has a value while a thread repeats the thaw.
    fn pending_thaw(&self) -> MutexGuard<'_, Option<Frozen>>;
    /// Returns whether no further attempt is needed.
    fn try_thaw(&self, frozen: Frozen) -> bool;
}

/// Starts the thread, unless it is running.
pub(super) fn repeat(vm: &Arc<impl Thaw>, frozen: Frozen) {
    let mut pending = vm.pending_thaw();
    let weak = Arc::downgrade(vm);
    let attempts = move || {
        let mut pause = FIRST_PAUSE;
        loop {
            std::thread::sleep(pause);
            let Some(vm) = weak.upgrade() else { return };
            let mut pending = vm.pending_thaw();
            pending.take_if(|frozen| vm.try_thaw(*frozen));
            if pending.is_none() {
                return;
            }
            pause = LONGEST_PAUSE.min(2 * pause);
        }
    };
    if pending.is_none()
        && let Err(error) = std::thread::Builder::new()
            .name("thaw".into())
            .spawn(attempts)
    {
        return tracing::warn!(%error, "cannot repeat the thaw of the guest's file systems");
    }
    *pending = (*pending).max(Some(frozen));
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::time::Instant;

    use serde_json::{Value, json};

    use super::*;
    use crate::guest_process::agent::{Agent, Channel};

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Fault {
        Lost,
        Error,
        Restart,
        /// The response to the freeze arrives in the next conversation, and thaws are lost.
        LateFreeze,
    }

    #[derive(Default)]
    struct Mock {
        is_frozen: bool,
        failing_thaws: u32,
        /// How many more times the port is found closed.
        closed_for: u32,
        late: &'static str,
    }

    impl Mock {
        fn respond(&mut self, request: &Value, fault: Fault) -> Vec<u8> {
            let line = |value: Value| format!("{}\n", json!({"return": value})).into_bytes();
            match request["execute"].as_str().unwrap() {
                "guest-sync-delimited" => {
                    let late = std::mem::take(&mut self.late).as_bytes().to_vec();
                    [late, vec![0xff], line(request["arguments"]["id"].clone())].concat()
                }
                "guest-fsfreeze-status" if self.is_frozen => line(json!("frozen")),
                "guest-fsfreeze-status" => line(json!("thawed")),
                "guest-fsfreeze-freeze" => {
                    self.is_frozen = true;
                    if fault == Fault::LateFreeze {
                        self.late = "{\"return\": 1}\n";
                        return Vec::new();
                    }
                    line(json!(1))
                }
                "guest-fsfreeze-thaw" if self.failing_thaws == 0 => {
                    self.is_frozen = false;
                    line(json!(1))
                }
                "guest-fsfreeze-thaw" => {
                    self.failing_thaws -= 1;
                    match fault {
                        Fault::Lost | Fault::LateFreeze => Vec::new(),
                        Fault::Error => b"{\"error\": {\"desc\": \"no\"}}\n".to_vec(),
                        Fault::Restart => {
                            self.closed_for = 2;
                            b"{\"ret".to_vec()
                        }
                    }
                }
                other => panic!("{other}"),
            }
        }
    }

    struct Vm {
        /// What the agent has written and the host has not read.
        output: Mutex<Vec<u8>>,
        fault: Fault,
        mock: Mutex<Mock>,
        pending: Mutex<Option<Frozen>>,
    }

    impl Channel for Vm {
        fn is_open(&self) -> bool {
            let mut mock = self.mock.lock().unwrap();
            let was_open = mock.closed_for == 0;
            mock.closed_for = mock.closed_for.saturating_sub(1);
            was_open
        }

        /// The agent runs on the sender's thread, so that load does not delay its responses.
        fn send(&self, bytes: &[u8]) -> bool {
            let request: Value = serde_json::from_slice(&bytes[1..]).unwrap();
            let response = self.mock.lock().unwrap().respond(&request, self.fault);
            self.output.lock().unwrap().extend(response);
            true
        }

        fn receive(&self, deadline: Instant) -> Vec<u8> {
            let bytes = std::mem::take(&mut *self.output.lock().unwrap());
            if bytes.is_empty() {
                std::thread::sleep(deadline.saturating_duration_since(Instant::now()));
            }
            bytes
        }
    }

    impl Thaw for Vm {
        fn pending_thaw(&self) -> MutexGuard<'_, Option<Frozen>> {
            self.pending.lock().unwrap()
        }

        fn try_thaw(&self, frozen: Frozen) -> bool {
            Agent::thaw(Some(self), frozen)
        }
    }

    fn is_thawed_despite(fault: Fault) {
        let vm = Arc::new(Vm {
            output: Mutex::default(),
            fault,
            mock: Mutex::default(),
            pending: Mutex::default(),
        });
        // The fault outlasts the capture, and two thaws of the thread.
        vm.mock.lock().unwrap().failing_thaws = u32::MAX;
        let ((), outcome) = Agent::frozen(Some(&*vm), || ());
        assert!(vm.mock.lock().unwrap().is_frozen, "{fault:?}");
        vm.mock.lock().unwrap().failing_thaws = 2;
        repeat(&vm, Frozen::after(&outcome, true).unwrap());
        let deadline = Instant::now() + Duration::from_secs(100);
        while Arc::weak_count(&vm) > 0 {
            assert!(
                Instant::now() < deadline,
                "{fault:?}: the thread does not end"
            );
            std::thread::sleep(LONGEST_PAUSE);
        }
        assert!(!vm.mock.lock().unwrap().is_frozen, "{fault:?}");
        assert_eq!(*vm.pending_thaw(), None, "{fault:?}");
    }

    #[test]
    fn a_thaw_is_repeated_until_the_agent_confirms_it() {
        std::thread::scope(|scope| {
            for fault in [Fault::Lost, Fault::Error, Fault::Restart, Fault::LateFreeze] {
                scope.spawn(move || is_thawed_despite(fault));
            }
        });
    }
}
