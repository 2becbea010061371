//! Limits the connections of peers that are not known to be members: there are few slots, and a new connection
//! closes the oldest one if none is free.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quinn::Connection;

/// The number of slots.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// In total.
    pub(super) all: usize,
    /// For each address.
    pub(super) of_address: usize,
}

/// The slots for one kind of peer.
pub(super) struct ConnectionLimit {
    bounds: Bounds,
    taken: Mutex<Vec<Taken>>,
}

struct Taken {
    address: IpAddr,
    connection: Connection,
}

/// A slot for one connection. It is free again when this is dropped, or when a newer connection takes it.
pub(super) struct Slot {
    limit: Arc<ConnectionLimit>,
    number: usize,
}

impl ConnectionLimit {
    pub(super) fn new(bounds: Bounds) -> Arc<Self> {
        Arc::new(Self {
            bounds,
            taken: Mutex::default(),
        })
    }

    /// Takes a slot for this connection. If none is free, the oldest connection is closed.
    pub(super) fn take(self: &Arc<Self>, connection: &Connection) -> Slot {
        let address = connection.remote_address().ip().to_canonical();
        let mut taken = self.taken();
        let addresses: Vec<IpAddr> = taken.iter().map(|taken| taken.address).collect();
        if let Some(oldest) = gives_way(&addresses, address, self.bounds) {
            let oldest = taken.remove(oldest);
            oldest
                .connection
                .close(1_u32.into(), b"too many unauthenticated connections");
        }
        taken.push(Taken {
            address,
            connection: connection.clone(),
        });
        Slot {
            limit: self.clone(),
            number: connection.stable_id(),
        }
    }

    fn taken(&self) -> MutexGuard<'_, Vec<Taken>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut taken = self.limit.taken();
        taken.retain(|taken| taken.connection.stable_id() != self.number);
    }
}

/// Returns which connection to close for a new one from `address`. `taken` is ordered from the oldest to the
/// newest.
fn gives_way(taken: &[IpAddr], address: IpAddr, bounds: Bounds) -> Option<usize> {
    let of_address = taken.iter().filter(|taken| **taken == address).count();
    if of_address >= bounds.of_address {
        return taken.iter().position(|taken| *taken == address);
    }
    (taken.len() >= bounds.all).then_some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_connection_of_an_address_that_has_many_gives_way_first() {
        let bounds = Bounds {
            all: 4,
            of_address: 2,
        };
        let [a, b, c, d] = [1, 2, 3, 4].map(|last| IpAddr::from([192, 0, 2, last]));
        assert_eq!(gives_way(&[], a, bounds), None);
        assert_eq!(gives_way(&[a, b, c], a, bounds), None);
        // One address cannot take the slots of others.
        assert_eq!(gives_way(&[b, a, a], a, bounds), Some(1));
        assert_eq!(gives_way(&[b, a, c, a], a, bounds), Some(1));
        assert_eq!(gives_way(&[b, a, c, a], d, bounds), Some(0));
    }
}
