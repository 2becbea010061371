//! One at a time: several daemons of a host share its bridge, and each would take down what another is about to set up.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long to wait for another daemon. Any user can take the name, so nobody is waited for without end.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(10);

/// The right to change a bridge, until this is dropped. It is a name that only one socket of a network namespace can have,
/// and that goes with its process.
pub(crate) struct Alone(#[expect(dead_code, reason = "it is held")] Option<UnixDatagram>);

impl Alone {
    /// Waits until no other daemon changes the bridge, or for [`PATIENCE`].
    pub(crate) fn at(bridge: &str) -> Self {
        let Ok(name) = SocketAddr::from_abstract_name(format!("godwit-network-{bridge}")) else {
            return Self(None);
        };
        let deadline = Instant::now() + PATIENCE;
        loop {
            match UnixDatagram::bind_addr(&name) {
                Ok(socket) => return Self(Some(socket)),
                Err(_) if Instant::now() < deadline => sleep(PAUSE),
                Err(_) => return Self(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::thread;

    use super::*;

    #[test]
    fn a_bridge_is_changed_by_one_at_a_time() {
        let bridge = format!("test{}", std::process::id());
        let inside = AtomicU32::new(0);
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let _alone = Alone::at(&bridge);
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
                    sleep(PAUSE);
                    inside.fetch_sub(1, Ordering::SeqCst);
                });
            }
        });
    }
}
