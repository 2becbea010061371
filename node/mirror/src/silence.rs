//! Notices that a replica's server is gone. A server needs no such limit, because a new connection replaces the old one.
//!
//! QUIC's idle timeout cannot do that, because it is fixed for a connection's life. While the primary hangs or is detached, a
//! new connection could not be resynced, so this one must outlast an outage of the network (REP-33).

use std::time::Duration;

use quinn::Connection;
use tokio::time::sleep;

/// Longer than the interval of keep-alives.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
const SILENT_CHECKS: u32 = 2;

/// Returns once nothing has arrived for at least 8 s, but not while `is_needed`.
pub(crate) async fn until_silent(connection: &Connection, is_needed: impl Fn() -> bool) {
    let (mut received, mut silent_checks) = (connection.stats().udp_rx.datagrams, 0);
    while silent_checks < SILENT_CHECKS {
        sleep(CHECK_INTERVAL).await;
        let before = std::mem::replace(&mut received, connection.stats().udp_rx.datagrams);
        silent_checks = match before == received && !is_needed() {
            true => silent_checks + 1,
            false => 0,
        };
    }
}
