//! Chooses how the nodes of a lab reach each other.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::process::{Child, Command};
use std::sync::Arc;
use std::thread;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::links::{Links, Queue};
use crate::{ReservedPort, kernel, relay, router};

/// The port of nodes that have an address each.
const PORT: u16 = 7400;

/// A node's place on the network.
#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) listen: SocketAddr,
    pub(crate) advertise: Option<SocketAddr>,
    pub(crate) namespace: Option<File>,
    /// Held while the lab exists, because a daemon that restarts needs its port again.
    _port: Option<ReservedPort>,
}

impl Site {
    /// A node in the caller's network.
    pub(crate) const fn at(listen: SocketAddr) -> Self {
        Self {
            listen,
            advertise: None,
            namespace: None,
            _port: None,
        }
    }

    pub(crate) fn on_loopback() -> io::Result<Self> {
        let port = ReservedPort::new()?;
        let site = Self::at(port.address());
        Ok(Self {
            _port: Some(port),
            ..site
        })
    }

    /// Starts a process in the node's network.
    pub(crate) fn spawn(&self, command: &mut Command) -> io::Result<Child> {
        self.run(|| command.spawn())
    }

    /// Runs `work` in the node's network.
    pub(crate) fn run<T: Send>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let Some(namespace) = &self.namespace else {
            return work();
        };
        in_thread(|| {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            work()
        })
    }
}

/// Nodes that reach each other directly on loopback.
pub(crate) fn direct(count: usize) -> io::Result<Vec<Site>> {
    (0..count).map(|_| Site::on_loopback()).collect()
}

/// Nodes on loopback whose daemons talk through a relay.
pub(crate) fn relayed(count: usize, links: &Arc<Links>) -> io::Result<Vec<Site>> {
    let mut sites = direct(count)?;
    let mut ports = Vec::new();
    for site in &mut sites {
        let port = relay::Port::new(site.listen)?;
        site.advertise = Some(port.socket.local_addr()?);
        ports.push(port);
    }
    let queue = Queue::new(links.clone());
    let relay = thread::Builder::new().name("relay".into());
    relay.spawn(move || relay::run(ports, queue))?;
    Ok(sites)
}

/// Nodes in separate network namespaces, connected by a router. Needs root.
pub(crate) fn routed(count: usize, links: &Arc<Links>) -> io::Result<Vec<Site>> {
    let (mut sites, mut devices) = (Vec::new(), Vec::new());
    for address in (0..count).map(router::address) {
        let (namespace, device) = in_thread(|| kernel::enter_network_namespace(address))?;
        devices.push(device);
        sites.push(Site {
            listen: (address, PORT).into(),
            advertise: None,
            namespace: Some(namespace),
            _port: None,
        });
    }
    let queue = Queue::new(links.clone());
    let router = thread::Builder::new().name("router".into());
    router.spawn(move || router::run(&devices, queue))?;
    Ok(sites)
}

/// A namespace or a seccomp filter belongs to a thread, so changing it in a short-lived one leaves the caller where it is.
pub(crate) fn in_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let joined = thread::scope(|scope| scope.spawn(work).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
