//! Moves a NIC's queue pairs into the kernel and back.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::atomic::Ordering;

use virtio_bindings::bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::bindings::virtio_net::VIRTIO_NET_F_MRG_RXBUF;
use virtio_bindings::bindings::virtio_ring::{
    VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC,
};
use virtio_queue::QueueT;
use vmm_sys_util::eventfd::EventFd;

use super::super::config::has;
use super::super::data_path::DataPath;
use super::VhostFiles;
use super::statistics::TapStatistics;
use crate::kvm::vhost_ioctl::{RingFiles, VhostNet};

/// The negotiated features that vhost-net implements. The tap implements the offloads.
const FEATURES: u64 =
    1 << VIRTIO_NET_F_MRG_RXBUF | 1 << VIRTIO_RING_F_EVENT_IDX | 1 << VIRTIO_RING_F_INDIRECT_DESC;

/// The vhost-net instances of one NIC. They stay open, because closing one waits for an RCU grace period.
pub(super) struct Backend {
    /// Instances that have no kernel thread yet.
    unused: Vec<File>,
    devices: Vec<VhostNet>,
    statistics: TapStatistics,
    pub(super) is_running: bool,
}

impl Backend {
    pub(super) fn new(files: VhostFiles) -> Self {
        Self {
            unused: files.devices,
            devices: Vec::new(),
            statistics: TapStatistics::new(files.statistics),
            is_running: false,
        }
    }

    /// Whether the kernel would serve this driver as the workers do.
    pub(super) fn supports(path: &DataPath) -> bool {
        let mut queues = 0..2 * (path.workers.len() + path.pairs.len()) as u16;
        // Without mergeable buffers, many kernels leave `num_buffers` unset.
        has(path.features, VIRTIO_NET_F_MRG_RXBUF)
            && queues.all(|queue| path.interrupt.irqfd(queue).is_some())
    }

    /// Takes the queues from the workers. After an error, call [`Backend::stop`].
    pub(super) fn start(&mut self, path: &mut DataPath, error: &EventFd) -> io::Result<()> {
        while self.devices.len() < path.workers.len() + path.pairs.len() {
            let file = self.unused.pop().ok_or(io::ErrorKind::NotFound)?;
            self.devices.push(VhostNet::new(file, path.memory.clone())?);
        }
        path.stop_workers();
        self.statistics.skip(&path.taps[0])?;
        self.is_running = true;
        for ((device, pair), tap) in self.devices.iter_mut().zip(&path.pairs).zip(&path.taps) {
            device.set_features(path.features & FEATURES | 1 << VIRTIO_F_VERSION_1)?;
            for (ring, active) in (0..).zip(pair) {
                let irqfd = path.interrupt.irqfd(active.index);
                let files = RingFiles {
                    tap: tap.as_raw_fd(),
                    kick: active.kick.as_raw_fd(),
                    interrupt: irqfd.ok_or(io::ErrorKind::Unsupported)?.as_raw_fd(),
                    error: error.as_raw_fd(),
                };
                device.start(ring, &active.queue, &files)?;
                // The previous owner may have left work behind, with notifications disabled. The counter is never
                // read, so this also makes the next worker check the queue when it starts.
                active.kick.write(1)?;
            }
        }
        Ok(())
    }

    /// Brings `path.pairs` up to date. The kernel does not access guest memory or the tap afterwards.
    pub(super) fn stop(&mut self, path: &mut DataPath) {
        if !self.is_running {
            return;
        }
        for (device, pair) in self.devices.iter_mut().zip(&mut path.pairs) {
            for (ring, active) in (0..).zip(pair) {
                let Some(next_avail) = device.stop(ring) else {
                    continue;
                };
                let used = active.queue.used_idx(&path.memory, Ordering::Acquire);
                active.queue.set_next_avail(next_avail);
                active
                    .queue
                    .set_next_used(used.map_or(next_avail, |used| used.0));
                // The last interrupt may have gone to a vector that the driver has just replaced.
                if let Err(error) = path.interrupt.used(active.index) {
                    tracing::error!(net = path.shared.id, %error, "cannot raise a NIC interrupt");
                }
            }
        }
        self.update_counters(path);
        self.is_running = false;
    }

    pub(super) fn update_counters(&mut self, path: &DataPath) {
        if self.is_running
            && let Err(error) = self.statistics.add_to(&path.taps[0], &path.shared.counters)
        {
            tracing::debug!(net = path.shared.id, %error, "cannot read the tap's statistics");
        }
    }
}
