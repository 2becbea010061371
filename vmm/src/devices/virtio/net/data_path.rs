//! The owner of an active NIC's receive and transmit queues: its worker threads, or vhost-net.

use std::io;
use std::sync::Arc;

use virtio_bindings::bindings::virtio_net::VIRTIO_NET_F_MRG_RXBUF;

use super::config::has;
use super::rx::RxWorker;
use super::shared::Shared;
use super::tap::TapQueue;
use super::tx::TxWorker;
use crate::devices::virtio::rate_limiter::Account;
use crate::devices::virtio::worker::{Worker, WorkerControl};
use crate::devices::virtio::{ActiveQueue, QueuePosition, VirtioInterrupt};
use crate::memory::GuestMemory;

/// The queue pairs of one activation.
pub(crate) struct DataPath {
    pub(super) shared: Arc<Shared>,
    pub(super) taps: Vec<Arc<TapQueue>>,
    /// The receive and transmit account for each of `taps`.
    pub(super) accounts: Vec<[Account; 2]>,
    pub(super) memory: GuestMemory,
    pub(super) features: u64,
    pub(super) interrupt: Arc<dyn VirtioInterrupt>,
    /// The receive and transmit queue of each pair. Empty while the workers have them.
    pub(super) pairs: Vec<[ActiveQueue; 2]>,
    pub(super) workers: Vec<(Worker<RxWorker>, Worker<TxWorker>)>,
}

impl DataPath {
    /// Hands `pairs` to worker threads. After an error, the NIC needs a reset.
    pub(super) fn start_workers(&mut self) -> io::Result<()> {
        let id = &self.shared.id;
        let mergeable = has(self.features, VIRTIO_NET_F_MRG_RXBUF);
        for (index, ([rx, tx], tap)) in self.pairs.drain(..).zip(&self.taps).enumerate() {
            let shared = || self.shared.clone();
            let memory = || self.memory.clone();
            let interrupt = || self.interrupt.clone();
            let [rx_account, tx_account] = self.accounts[index].clone();
            let rx = RxWorker::new(
                shared(),
                tap.clone(),
                rx,
                memory(),
                interrupt(),
                mergeable,
                rx_account,
            );
            let tx = TxWorker::new(shared(), tap.clone(), tx, memory(), interrupt(), tx_account)?;
            let rx = Worker::spawn(&format!("rx{index}-{id}"), rx)?;
            let tx = Worker::spawn(&format!("tx{index}-{id}"), tx)?;
            self.workers.push((rx, tx));
        }
        Ok(())
    }

    /// Whether a rate limit is set, which only the workers can enforce.
    pub(super) fn is_limited(&self) -> bool {
        self.accounts.iter().flatten().any(Account::is_limited)
    }

    /// Parks the workers. vhost-net must be stopped.
    pub(super) fn park(&self) -> Vec<QueuePosition> {
        let parked = self
            .workers
            .iter()
            .flat_map(|(rx, tx)| [rx.park().position(), tx.park().position()]);
        parked
            .chain(self.pairs.iter().flatten().map(ActiveQueue::position))
            .collect()
    }

    pub(super) fn unpark(&self) {
        for (rx, tx) in &self.workers {
            rx.unpark();
            tx.unpark();
        }
    }

    /// Tells the workers to stop, without waiting for them.
    pub(super) fn request_stop(&self) {
        for (rx, tx) in &self.workers {
            rx.request_stop();
            tx.request_stop();
        }
    }

    /// Stops the workers, and moves their queues to `pairs`.
    pub(super) fn stop_workers(&mut self) {
        self.request_stop();
        for (rx, tx) in self.workers.drain(..) {
            self.pairs.push([rx.stop().finish(), tx.stop().finish()]);
        }
    }
}
