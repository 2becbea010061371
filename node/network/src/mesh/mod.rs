//! Frames between guests on different nodes, and of connections that a guest has taken with it to another node.
//!
//! The bridge of each node has a port that is read and written here. What a guest or this host sends to a guest elsewhere
//! comes out of it, and goes to that guest's node alone. The [forwarder](crate::forwarder) takes it there.
//!
//! ```text
//!  guest ── bridge ── port ── Mesh ─── tunnel ~~ other node ~~ Mesh ── port ── bridge ── guest
//!                │                                                               │
//!                └ gateway: a connection that began elsewhere goes home ──> its NAT, its way out
//! ```
//!
//! A frame makes one hop: what comes from another node goes to this node's bridge or nowhere.

mod flow;
pub(crate) mod forwarding;
mod frame;
mod holds;
mod places;
mod switching;
#[cfg(test)]
mod tests;
mod update;

use std::collections::HashMap;
use std::fs::File;
use std::io::Write;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use godwit_proto::id::NodeId;

pub use crate::advertise::Router;
use crate::nat::host_mac;
use flow::Flow;
pub(crate) use forwarding::HOME;
use forwarding::Outgoing;
use frame::{Frame, Mac, lesson};
pub(crate) use frame::{HEADER, ndp};
pub use holds::{Changed, Holds};
pub use places::{Access, Networks, Placed, Places};
pub use update::PlacesUpdate;

/// The longest frame with its header: an IP packet has up to 64 KiB.
pub const MAX_FRAME_BYTES: usize = frame::HEADER + 14 + 0xffff;
/// How often a bridge is told where an address is. It forgets after 300 s.
const TEACH_EVERY: Duration = Duration::from_secs(60);
/// How often guests are told of their IPv6 router without asking.
const ADVERTISE_EVERY: Duration = Duration::from_secs(300);
/// The most connections whose beginnings are remembered. When there are more, all are found out again.
const MAX_FLOWS: usize = 1 << 14;

/// The part of the network that is on other nodes, as this node's bridge sees it.
pub struct Mesh {
    queues: Vec<File>,
    places: RwLock<Arc<Places>>,
    /// When the bridge was told that an address is behind the port.
    taught: Mutex<HashMap<Mac, Instant>>,
    /// The nodes where connections began, of those that began elsewhere.
    flows: Mutex<HashMap<Flow, NodeId>>,
    /// This host as an IPv6 router, and when all its guests were told.
    router: Mutex<Option<(Router, Instant)>>,
}

impl Mesh {
    /// `queues` are those of a tap on the bridge. They do not block, and have virtio-net headers of 10 bytes.
    pub(crate) fn new(queues: Vec<File>) -> Self {
        Self {
            queues,
            places: RwLock::default(),
            taught: Mutex::default(),
            flows: Mutex::default(),
            router: Mutex::default(),
        }
    }

    pub(crate) fn queue(&self, number: usize) -> &File {
        &self.queues[number]
    }

    pub(crate) fn router(&self) -> Option<Router> {
        lock(&self.router).map(|(router, _)| router)
    }

    /// Repeats what VMs and the bridge would otherwise forget. Traffic that the kernel tunnels never passes here.
    pub(crate) fn refresh(&self) {
        self.advertise(self.router());
        let places = self.places();
        places.away().for_each(|mac| self.teach(&places, mac));
    }

    /// Takes over where everybody is now.
    pub fn learn(&self, places: Places) {
        let places = Arc::new(places);
        let before = {
            let mut known = self.places.write().unwrap_or_else(PoisonError::into_inner);
            std::mem::replace(&mut *known, places.clone())
        };
        lock(&self.taught).retain(|mac, _| !places.has_here(*mac));
        // The bridge still looks for them behind their old taps.
        for mac in places.away().filter(|mac| before.has_here(*mac)) {
            self.teach(&places, mac);
        }
    }

    /// Gives guests on this host IPv6 addresses and a way out, if the host has IPv6. A guest is told when it asks; call
    /// this again from time to time for those that do not, such as guests that come from elsewhere.
    pub fn advertise(&self, router: Option<Router>) {
        let is_told = |(known, at): &(Router, Instant)| {
            Some(*known) == router && at.elapsed() < ADVERTISE_EVERY
        };
        if lock(&self.router).as_ref().is_some_and(is_told) {
            return;
        }
        *lock(&self.router) = router.map(|router| (router, Instant::now()));
        if let Some(router) = router {
            let places = self.places();
            for guest in places.guests_here() {
                self.write(&router.advertisement(guest, places.segment_at(guest.address)));
            }
        }
    }

    /// Where everybody is.
    #[must_use]
    pub fn places(&self) -> Arc<Places> {
        let places = self.places.read();
        places.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Passes a frame of another node on to the bridge, if that node may send it.
    pub fn receive(&self, from: NodeId, frame: &mut [u8]) {
        let places = self.places();
        if places.is_held(from, frame) {
            return tracing::trace!(%from, "dropped a frame of a node with outdated filters");
        }
        let Some(incoming) = places.incoming(from, frame) else {
            return tracing::trace!(%from, "dropped a frame that this node may not send");
        };
        if let Some(flow) = incoming.began_there {
            let mut flows = lock(&self.flows);
            if flows.len() >= MAX_FLOWS && !flows.contains_key(&flow) {
                flows.clear();
            }
            flows.insert(flow, from);
        }
        // It may have left this node a moment ago, and the bridge still looks for it behind its old tap.
        if let Some(guest) = incoming.guest {
            self.teach(&places, guest);
        }
        self.write(frame);
    }

    /// Returns the nodes that get a frame from the bridge, or answers it.
    pub(crate) fn route(&self, frame: &mut [u8]) -> Vec<NodeId> {
        let places = self.places();
        let mut nodes = match places.outgoing(frame) {
            Outgoing::Nothing => return Vec::new(),
            Outgoing::Answer(answer) => {
                self.write(&answer);
                return Vec::new();
            }
            Outgoing::Advertise(guest) => {
                let router = *lock(&self.router);
                if let (Some((router, _)), Some(guest)) = (router, places.guest(guest)) {
                    self.write(&router.advertisement(guest, places.segment_at(guest.address)));
                }
                return Vec::new();
            }
            Outgoing::Send(nodes) => nodes,
            Outgoing::SendHome(flow, homes) => match lock(&self.flows).get(&flow) {
                Some(home) if homes.contains(home) => vec![*home],
                _ => homes,
            },
        };
        nodes.retain(|node| !places.is_held(*node, frame));
        // The bridge sends what it does not know to all guests. A VM could grow `taught` by any number of other addresses.
        if let Some(Frame { destination, .. }) = Frame::parse(frame)
            && (places.guest(destination).is_some()
                || destination == host_mac(HOME)
                || places.node_with(destination).is_some())
            && !places.has_here(destination)
        {
            self.teach(&places, destination);
        }
        nodes
    }

    /// Tells the bridge that an address is behind the port, if it may have forgotten.
    fn teach(&self, places: &Places, mac: Mac) {
        let now = Instant::now();
        let mut taught = lock(&self.taught);
        let is_new = |at: &Instant| now.duration_since(*at) < TEACH_EVERY;
        if !taught.get(&mac).is_some_and(is_new) {
            taught.insert(mac, now);
            self.write(&lesson(host_mac(places.range().gateway()), mac));
        }
    }

    fn write(&self, frame: &[u8]) {
        // The kernel sends a connection's replies to the queue that received it. If that depended on the lane that a frame
        // arrived on, two nodes could keep moving a connection between lanes, which reorders it.
        let queue = flow::hash(frame).checked_rem(self.queues.len());
        // A frame that the bridge does not take is lost, as on any network.
        if let Some(queue) = queue
            && let Err(error) = self.queue(queue).write(frame)
        {
            tracing::trace!(%error, "the bridge did not take a frame");
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
