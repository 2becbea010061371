//! Connects to a TCP port of a guest that may still be booting.

use std::num::NonZeroU16;
use std::os::unix::process::parent_id;
use std::time::{Duration, Instant};

use godwit_client::Channel;
use godwit_proto::api::{Guest, GuestState};
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::common::console;
use crate::cli::common::session::{LOOK_EVERY, Session};

/// Progress is printed as whole lines, because ssh shares the terminal.
const REPORT_EVERY: Duration = Duration::from_secs(15);

/// Attaches the port to stdin and stdout. Retries for up to `timeout`, as long as the VM is starting or running.
pub(super) fn attach(
    session: &Session,
    guest: &str,
    port: NonZeroU16,
    timeout: Duration,
) -> Result<(), CodedError> {
    let (start, parent) = (Instant::now(), parent_id());
    let mut next_report = Duration::ZERO;
    loop {
        let error = match console::attach(&session.client, guest, Channel::Tcp(port)) {
            // This code occurs only while connecting, so no input has been consumed.
            Err(error) if error.code() == ErrorCode::NodeNotReady => error,
            result => return result,
        };
        let waited = start.elapsed();
        // ssh can exit without signaling its proxy.
        if waited >= timeout || parent_id() != parent {
            return Err(error);
        }
        let Guest { name, state, .. } = session.get(guest)?;
        if !matches!(state, GuestState::Starting | GuestState::Running) {
            return Err(error.with_fix(format!(
                "the VM is not running; see `godwit vm show {name}`"
            )));
        }
        if waited >= next_report {
            session.say(&format!(
                "waiting for port {port} of VM {name} ({} of {} s); `godwit vm console {name}` shows the boot",
                waited.as_secs(),
                timeout.as_secs()
            ));
            next_report = waited + REPORT_EVERY;
        }
        std::thread::sleep(LOOK_EVERY);
    }
}
