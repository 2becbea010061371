//! Finds out whether a user's tap supports several queues.

use super::net::mtu_of;
use crate::kvm::tap_ioctl;

/// Whether `name` is an existing multiqueue tap that this process may use.
///
/// Attaches a queue and closes it again, because `/sys` may show another network namespace. The kernel rejects that for a
/// single-queue tap without changing the tap.
#[must_use]
pub fn is_multiqueue_tap(name: &str) -> bool {
    // Attaching would create a missing tap.
    mtu_of(name).is_some()
        && tap_ioctl::open_clone_device()
            .and_then(|file| tap_ioctl::attach(&file, name, true))
            .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_existing_multiqueue_tap_is_detected() {
        let test = || {
            if let Err(error) =
                tap_ioctl::enter_private_network().and_then(|()| tap_ioctl::open_clone_device())
            {
                godwit_testkit::skipped!("cannot create taps in a network namespace: {error}");
                return;
            }
            for (name, multiqueue) in [("gw0", false), ("gw1", true)] {
                assert!(!is_multiqueue_tap(name));
                let file = tap_ioctl::open_clone_device().unwrap();
                tap_ioctl::make(&file, name, multiqueue).unwrap();
                assert_eq!(is_multiqueue_tap(name), multiqueue);
            }
        };
        // A skip is reported under the thread's name.
        let name = std::thread::current().name().unwrap().to_owned();
        let thread = std::thread::Builder::new().name(name).spawn(test);
        thread.unwrap().join().unwrap();
    }
}
