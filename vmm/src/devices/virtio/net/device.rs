//! The network card, as the transport sees it.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use godwit_proto::state::net::NetState;
use virtio_bindings::bindings::virtio_net::{VIRTIO_NET_F_MQ, VIRTIO_NET_F_STATUS};

use super::bridged;
use super::config::{self, CONTROL_QUEUE_SIZE, NetConfig, QUEUE_SIZE, STATUS_ANNOUNCE, has};
use super::control::{ControlWorker, switch_queues};
use super::data_path::DataPath;
use super::persist;
use super::shared::{Driver, NetHandle, Shared};
use super::tap::{NetError, TapQueue};
use super::vhost::{SwitchThread, VhostFiles};
use crate::devices::Pause;
use crate::devices::virtio::rate_limiter::{Account, RateLimiter};
use crate::devices::virtio::requests::read_config;
use crate::devices::virtio::worker::{Worker, WorkerControl};
use crate::devices::virtio::{
    ActivateError, Activation, ActiveQueue, DeviceType, QueuePosition, RestoreError, VirtioDevice,
};
use crate::memory::untracked::{UntrackedWriter, UntrackedWriters};

/// A virtio network card. Idle until a driver activates it.
pub(crate) struct Net {
    shared: Arc<Shared>,
    mac: Option<[u8; 6]>,
    queue_pairs: u16,
    mtu: u16,
    features: u64,
    queue_sizes: Vec<u16>,
    taps: Vec<Arc<TapQueue>>,
    /// The receive and transmit account for each of `taps`.
    accounts: Vec<[Account; 2]>,
    /// Number of queue pairs in use in a restored state, until the card is activated.
    restored_pairs: Option<u16>,
    /// Whether the tap's queues are still enabled as the restored card left them.
    adopted: bool,
    switch_thread: Option<SwitchThread>,
    control: Option<Worker<ControlWorker>>,
}

impl Net {
    /// Opens the tap of `config`, which is closed when the card is dropped.
    ///
    /// # Errors
    /// [`NetError`] when the tap cannot be used; the error says what to do.
    pub(crate) fn open(config: &NetConfig) -> Result<Self, NetError> {
        check_mac(config)?;
        let taps = TapQueue::open_all(config)?;
        let config = NetConfig {
            mtu: config.mtu.or_else(|| bridged::mtu_of(&config.tap)),
            ..config.clone()
        };
        Ok(Self::with_taps(&config, taps))
    }

    /// Creates a card with the `queues` of its tap, which [`make_tap`](super::make_tap) created.
    ///
    /// # Errors
    /// [`NetError`] when their number is not that of the card's queue pairs, or when they are not queues
    /// of a tap.
    pub(crate) fn plugged(config: &NetConfig, queues: Vec<File>) -> Result<Self, NetError> {
        check_mac(config)?;
        let taps = TapQueue::take_all(config, queues)?;
        Ok(Self::with_taps(config, taps))
    }

    /// Creates a card that replaces another process's card of the same guest, with the `queues` of its
    /// tap. It does not change the queues until it is activated, because the other card may still be
    /// running.
    ///
    /// # Errors
    /// [`NetError`] when their number is not that of the card's queue pairs.
    pub(crate) fn adopt(config: &NetConfig, queues: Vec<File>) -> Result<Self, NetError> {
        check_mac(config)?;
        let taps = TapQueue::adopt_all(config, queues)?;
        let mut net = Self::with_taps(config, taps);
        net.adopted = true;
        Ok(net)
    }

    /// Creates a card with open queues, of which only the first is enabled.
    pub(super) fn with_taps(config: &NetConfig, taps: Vec<TapQueue>) -> Self {
        let taps: Vec<_> = taps.into_iter().map(Arc::new).collect();
        let mut queue_sizes = vec![QUEUE_SIZE; 2 * usize::from(config.queue_pairs)];
        queue_sizes.push(CONTROL_QUEUE_SIZE);
        Self {
            shared: Arc::new(Shared::new(config, &taps)),
            mac: config.mac,
            queue_pairs: config.queue_pairs,
            mtu: config.told_mtu(),
            features: config::features(config),
            queue_sizes,
            accounts: vec![Default::default(); taps.len()],
            taps,
            restored_pairs: None,
            adopted: false,
            switch_thread: None,
            control: None,
        }
    }

    /// Lets the NIC use vhost-net whenever `writers` allows it.
    ///
    /// # Errors
    /// When a thread cannot be started. The NIC then works without vhost-net.
    pub(crate) fn enable_vhost(
        &mut self,
        files: VhostFiles,
        writers: &Arc<UntrackedWriters>,
    ) -> io::Result<()> {
        let (id, switch) = (&self.shared.id, self.shared.switch.clone());
        self.switch_thread = Some(SwitchThread::spawn(id, switch, files, writers.clone())?);
        Ok(())
    }

    /// Counts the NIC's frames against these limiters from its next activation on. Call
    /// [`NetHandle::limit_changed`] after changing them.
    pub(crate) fn limit_by(&mut self, receive: &Arc<RateLimiter>, transmit: &Arc<RateLimiter>) {
        self.accounts
            .fill_with(|| [receive.open_account(), transmit.open_account()]);
    }

    /// The card's handle for counters, link state and announcements, usable from any thread.
    pub(crate) fn handle(&self) -> NetHandle {
        NetHandle {
            shared: self.shared.clone(),
        }
    }

    fn config_space(&self) -> [u8; 12] {
        config::config_space(self.mac, self.shared.status(), self.queue_pairs, self.mtu)
    }

    /// Sets up the tap for the negotiated features.
    fn prepare_taps(&mut self, features: u64, enabled_pairs: u16) -> io::Result<()> {
        let bits = config::offload_bits(features);
        if self.features & config::OFFLOADS != 0 {
            // Offloads are a setting of the tap, not of each queue.
            self.taps[0].set_offload(bits)?;
        }
        let before = self.shared.active_pairs.load(Ordering::Relaxed);
        let wanted = self.restored_pairs.unwrap_or(before).min(enabled_pairs);
        switch_queues(&self.taps, before, wanted)?;
        self.shared.active_pairs.store(wanted, Ordering::Relaxed);
        self.restored_pairs = None;
        Ok(())
    }

    fn spawn(&mut self, roles: Roles, activation: &Activation) -> io::Result<()> {
        let id = &self.shared.id;
        let max_pairs = roles.pairs.len() as u16;
        self.shared.switch.activate(DataPath {
            shared: self.shared.clone(),
            taps: self.taps.clone(),
            accounts: self.accounts.clone(),
            memory: activation.memory.clone(),
            features: activation.features,
            interrupt: activation.interrupt.clone(),
            pairs: roles.pairs,
            workers: Vec::new(),
        })?;
        if let Some(queue) = roles.control {
            let control = ControlWorker {
                shared: self.shared.clone(),
                taps: self.taps.clone(),
                queue,
                memory: activation.memory.clone(),
                interrupt: activation.interrupt.clone(),
                max_pairs: if has(activation.features, VIRTIO_NET_F_MQ) {
                    max_pairs
                } else {
                    0
                },
                can_announce: config::can_announce(activation.features),
            };
            self.control = Some(Worker::spawn(&format!("ctl-{id}"), control)?);
        }
        Ok(())
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        self.shared.switch.quiesce();
    }
}

fn check_mac(config: &NetConfig) -> Result<(), NetError> {
    match config.mac {
        Some(mac) if mac[0] & 1 != 0 || mac == [0; 6] => Err(NetError::Mac { mac }),
        _ => Ok(()),
    }
}

/// The enabled queues by their purpose (5.1.2).
struct Roles {
    pairs: Vec<[ActiveQueue; 2]>,
    control: Option<ActiveQueue>,
}

impl Roles {
    /// Assigns `queues`, which are in the order of their index. The control queue follows the pairs;
    /// without `VIRTIO_NET_F_MQ` there is only one pair, regardless of the card's number.
    fn sort(queues: Vec<ActiveQueue>, max_pairs: u16) -> Result<Self, ActivateError> {
        let enabled: Vec<u16> = queues.iter().map(|q| q.index).collect();
        let refused = |need| ActivateError::Queues {
            device: DeviceType::Net,
            enabled: enabled.clone(),
            need,
        };
        let mut roles = Self {
            pairs: Vec::new(),
            control: None,
        };
        let mut rx = None;
        for queue in queues {
            let expected = 2 * roles.pairs.len() as u16 + u16::from(rx.is_some());
            if queue.index == 2 * max_pairs {
                roles.control = Some(queue);
            } else if queue.index != expected || queue.index > 2 * max_pairs {
                return Err(refused(
                    "complete queue pairs starting at 0, and no other queues",
                ));
            } else {
                match rx.take() {
                    None => rx = Some(queue),
                    Some(rx) => roles.pairs.push([rx, queue]),
                }
            }
        }
        if rx.is_some() || roles.pairs.is_empty() {
            return Err(refused("a transmit queue for each receive queue"));
        }
        Ok(roles)
    }
}

impl VirtioDevice for Net {
    fn device_type(&self) -> DeviceType {
        DeviceType::Net
    }

    fn features(&self) -> u64 {
        self.features
    }

    fn queue_sizes(&self) -> &[u16] {
        &self.queue_sizes
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        read_config(&self.config_space(), offset, data);
    }

    fn write_config(&mut self, _offset: u64, _data: &[u8]) {
        // With VERSION_1 the whole configuration space is read-only (5.1.4).
    }

    fn activate(&mut self, mut activation: Activation) -> Result<(), ActivateError> {
        let failed = |source| ActivateError::Worker {
            device: DeviceType::Net,
            source,
        };
        let features = activation.features;
        let max_pairs = if has(features, VIRTIO_NET_F_MQ) {
            self.queue_pairs
        } else {
            1
        };
        let roles = Roles::sort(std::mem::take(&mut activation.queues), max_pairs)?;
        self.prepare_taps(features, roles.pairs.len() as u16)
            .map_err(failed)?;
        let driver = Driver {
            interrupt: activation.interrupt.clone(),
            can_announce: roles.control.is_some() && config::can_announce(features),
            sees_status: has(features, VIRTIO_NET_F_STATUS),
        };
        self.shared.first_frame.reset();
        if let Err(source) = self.spawn(roles, &activation) {
            self.shared.switch.quiesce();
            return Err(failed(source));
        }
        self.shared.set_driver(Some(driver));
        Ok(())
    }

    fn irqfds_changed(&self) {
        self.shared.switch.suspend();
    }

    fn park(&mut self, pause: Pause) -> Option<Vec<QueuePosition>> {
        if pause == Pause::Full {
            self.shared.set_driver(None);
        }
        let mut positions = self.shared.switch.park()?;
        positions.extend(
            self.control
                .iter()
                .map(|worker| worker.park().queue.position()),
        );
        Some(positions)
    }

    fn unpark(&self) {
        self.shared.switch.unpark();
        self.control.iter().for_each(Worker::unpark);
    }

    fn request_quiesce(&self) {
        self.shared.switch.request_quiesce();
        self.control.iter().for_each(Worker::request_stop);
    }

    fn quiesce(&mut self) -> Vec<ActiveQueue> {
        self.shared.set_driver(None);
        self.request_quiesce();
        let mut queues = self.shared.switch.quiesce();
        queues.extend(self.control.take().map(|worker| worker.stop().queue));
        queues
    }

    fn reset(&mut self) {
        // The next driver may fill only the first receive queue.
        self.restored_pairs = Some(1);
    }

    fn save(&self) -> Vec<u8> {
        let active = self.shared.active_pairs.load(Ordering::Relaxed);
        persist::save(&NetState {
            mac: self.mac,
            queue_pairs: self.queue_pairs,
            active_pairs: self.restored_pairs.unwrap_or(active),
            announce: self.shared.status() & STATUS_ANNOUNCE != 0,
        })
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), RestoreError> {
        let state = persist::restore(state, self.mac, self.queue_pairs)
            .map_err(|source| RestoreError::new(DeviceType::Net, source))?;
        self.restored_pairs = Some(state.active_pairs);
        if self.adopted {
            self.shared
                .active_pairs
                .store(state.active_pairs, Ordering::Relaxed);
        }
        self.shared.set_status(STATUS_ANNOUNCE, state.announce);
        Ok(())
    }
}
