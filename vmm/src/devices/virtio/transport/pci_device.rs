//! A virtio device as a PCI function.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use godwit_proto::state::pci::PciDeviceState;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use crate::devices::Pause;
use crate::devices::pci::{
    BarKind, ConfigSpace, Decoder, DoorbellSet, Endpoint, Identity, Msix, PciFunction, Socket,
    StateError,
};
use crate::devices::virtio::{
    Activation, ActiveQueue, DeviceType, QueuePosition, VirtioDevice, VirtioInterrupt,
};
use crate::interrupt::{Doorbells, InterruptError, MsiController};
use crate::locked;
use crate::memory::GuestMemory;
use crate::memory::layout::Platform;

use super::capabilities::{self, Window};
use super::interrupt::Interrupt;
use super::registers::{Effect, Registers};
use super::{MAX_QUEUES, bar, feature, persist, status};

const VENDOR_VIRTIO: u16 = 0x1af4;
/// The first device id of modern virtio devices (virtio 1.2, 4.1.2.1).
const DEVICE_ID_BASE: u16 = 0x1040;

/// A virtio device behind the PCI transport.
pub(crate) struct VirtioPciDevice {
    /// One doorbell per queue, which stays the same for the device's life.
    kicks: Arc<[EventFd]>,
    interrupt: Arc<Interrupt>,
    decoder: Arc<Decoder>,
    state: Mutex<State>,
}

/// The state that register accesses and pauses change.
pub(super) struct State {
    pub(super) pci: Endpoint,
    window: Window,
    pub(super) registers: Registers,
    pub(super) device: Box<dyn VirtioDevice>,
    pub(super) memory: GuestMemory,
    doorbells: DoorbellSet,
    kicks: Arc<[EventFd]>,
    /// Whether the workers own the queues.
    active: bool,
    pub(super) paused: bool,
    /// Whether it is in a light pause.
    pub(super) parked: bool,
    /// The state was restored, and the device has not been active since.
    pub(super) restored: bool,
}

impl VirtioPciDevice {
    /// Creates the function for `device`, to be added to the bus.
    ///
    /// # Errors
    /// [`InterruptError`] when there are not enough interrupt vectors or eventfds.
    ///
    /// # Panics
    /// When the device has no queue or more than 255, or a queue size that is not a power of two.
    pub(crate) fn new(
        socket: Socket,
        device: Box<dyn VirtioDevice>,
        memory: GuestMemory,
        controller: &dyn MsiController,
        doorbells: Arc<dyn Doorbells>,
    ) -> Result<Arc<Self>, InterruptError> {
        let sizes = device.queue_sizes();
        let queues = sizes.len();
        assert!(
            (1..=MAX_QUEUES).contains(&queues)
                && sizes.iter().all(|s| s.is_power_of_two() && *s <= 32768),
            "queue sizes {sizes:?} of a device are fixed when it is written"
        );
        let kicks: Arc<[EventFd]> = (0..queues)
            .map(|_| EventFd::new(EFD_NONBLOCK))
            .collect::<Result<_, _>>()
            .map_err(|source| InterruptError::Kernel {
                operation: "create an eventfd for a doorbell".into(),
                source,
            })?;
        let kind = device.device_type();
        let msix = Msix::new(queues as u16 + 1, controller)?;
        let mut config = ConfigSpace::new(&identity(kind));
        let width = match socket.platform {
            Platform::Direct => BarKind::Memory64,
            // Firmware would move a wider one beyond the windows in the ACPI tables.
            Platform::Q35 | Platform::CloudHv | Platform::Bios => BarKind::Memory32,
        };
        config.add_bar(0, width, socket.bar, bar::SIZE);
        msix.add_capability(
            &mut config,
            bar::MSIX_TABLE as u32,
            bar::MSIX_PENDING as u32,
        );
        let window = capabilities::add(&mut config, queues);
        let interrupt = Arc::new(Interrupt::new(kind, &socket, msix.vectors(), queues));
        let offered = device.features() | feature::TRANSPORT;
        let state = State {
            pci: Endpoint::new(socket, config, msix),
            window,
            registers: Registers::new(interrupt.clone(), offered, sizes),
            device,
            memory,
            doorbells: DoorbellSet::new(doorbells, kicks.clone()),
            kicks: kicks.clone(),
            active: false,
            paused: false,
            parked: false,
            restored: false,
        };
        Ok(Arc::new(Self {
            kicks,
            interrupt,
            decoder: state.pci.decoder(),
            state: Mutex::new(state),
        }))
    }

    /// Follows the BAR, the command register and message control through a `change`.
    fn configure(&self, state: &mut State, change: impl FnOnce(&mut Endpoint)) {
        let control = state.pci.msix.control();
        change(&mut state.pci);
        state
            .doorbells
            .place(self.decoder.base(0).map(|base| base + bar::NOTIFY));
        if control != state.pci.msix.control() {
            self.interrupt
                .msix_enabled
                .store(state.pci.is_msix_enabled(), Ordering::Release);
            state.irqfds_changed();
        }
        state.reconcile();
    }

    /// The queue whose doorbell is at `offset` of the BAR.
    fn doorbell(&self, offset: u64) -> Option<&EventFd> {
        let index = offset.checked_sub(bar::NOTIFY)? / bar::NOTIFY_STRIDE;
        self.kicks.get(usize::try_from(index).ok()?)
    }
}

impl PciFunction for VirtioPciDevice {
    fn read_config(&self, offset: usize, data: &mut [u8]) {
        let mut state = locked(&self.state);
        let window = state.window;
        if window.touched(offset, data.len())
            && let Some((target, len)) = window.target(&state.pci.config)
        {
            let mut bytes = [0; 4];
            state.read_bar(target, &mut bytes[..len]);
            window.set_data(&mut state.pci.config, &bytes[..len]);
        }
        state.pci.read_config(offset, data);
    }

    fn write_config(&self, offset: usize, data: &[u8]) {
        let mut state = locked(&self.state);
        let window = state.window;
        self.configure(&mut state, |pci| pci.write_config(offset, data));
        if window.touched(offset, data.len())
            && let Some((target, len)) = window.target(&state.pci.config)
        {
            let bytes = window.data(&state.pci.config);
            match self.doorbell(target) {
                Some(kick) => ring(kick),
                None => state.write_bar(target, &bytes[..len]),
            }
        }
    }

    fn decoder(&self) -> Option<&Decoder> {
        Some(&self.decoder)
    }

    fn notify_config(&self) {
        if let Err(error) = self.interrupt.config_changed() {
            tracing::warn!(%error, "cannot notify the guest driver of a changed device");
        }
    }

    fn read_bar(&self, _bar: usize, offset: u64, data: &mut [u8]) {
        locked(&self.state).read_bar(offset, data);
    }

    fn write_bar(&self, _bar: usize, offset: u64, data: &[u8]) {
        match self.doorbell(offset) {
            Some(kick) => ring(kick),
            None => locked(&self.state).write_bar(offset, data),
        }
    }

    fn request_quiesce(&self) {
        locked(&self.state).device.request_quiesce();
    }

    fn quiesce(&self) {
        let mut state = locked(&self.state);
        state.paused = true;
        state.reconcile();
    }

    fn resume(&self) {
        let mut state = locked(&self.state);
        // The disk may have grown, or another process may have used the tap.
        if std::mem::take(&mut state.paused) && state.active {
            state.stop();
        }
        state.reconcile();
    }

    fn park(&self, pause: Pause) {
        let mut state = locked(&self.state);
        state.paused |= pause == Pause::Full;
        state.parked = pause == Pause::Light;
        if state.active {
            match state.device.park(pause) {
                Some(positions) => positions.into_iter().for_each(|at| state.record(at)),
                None => state.stop(),
            }
        }
    }

    fn unpark(&self) {
        let mut state = locked(&self.state);
        state.parked = false;
        if state.active {
            state.device.unpark();
        } else {
            state.reconcile();
        }
    }

    fn reset(&self) {
        let mut state = locked(&self.state);
        state.reset_device();
        self.configure(&mut state, Endpoint::reset);
    }

    fn save(&self) -> Result<Option<PciDeviceState>, StateError> {
        persist::save(&locked(&self.state)).map(Some)
    }

    fn expect(&self, saved: &PciDeviceState) {
        let state = locked(&self.state);
        if state.registers.status() == 0 {
            state.pci.expect(saved);
        }
    }

    fn restore(&self, saved: &PciDeviceState) -> Result<(), StateError> {
        persist::restore(&mut locked(&self.state), saved)
    }

    fn connect(&self) {
        self.configure(&mut locked(&self.state), Endpoint::connect);
    }
}

impl State {
    /// Starts or stops the device so that it is active exactly when it should be.
    fn reconcile(&mut self) {
        let status = self.registers.status();
        self.registers.interrupt.update_pin();
        let wanted = !self.paused
            && status & (status::DRIVER_OK | status::NEEDS_RESET) == status::DRIVER_OK
            && self.pci.is_bus_master();
        if wanted && !self.active {
            self.start();
        } else if !wanted && self.active {
            self.stop();
        }
    }

    fn irqfds_changed(&self) {
        if self.active {
            self.device.irqfds_changed();
        }
    }

    fn start(&mut self) {
        let interrupt = self.registers.interrupt.clone();
        let queues = match self.build_queues() {
            Ok(queues) => queues,
            Err(cause) => return interrupt.fail(&cause),
        };
        let enabled: Vec<u16> = queues.iter().map(|q| q.index).collect();
        let activation = Activation {
            memory: self.memory.clone(),
            features: self.registers.driver_features,
            queues,
            interrupt: interrupt.clone(),
        };
        // Serve the buffers that the driver made available while no worker was running.
        for index in &enabled {
            ring(&self.kicks[usize::from(*index)]);
        }
        if let Err(error) = self.device.activate(activation) {
            return interrupt.fail(&error);
        }
        self.active = true;
        // The ISR is saved. Setting it for a device that only the BIOS has driven would assert a shared line forever.
        let uses_pin = self.pci.socket.pin.is_connected() && !self.pci.is_msix_enabled();
        if std::mem::take(&mut self.restored) && !uses_pin {
            // An interrupt may have been pending when the state was saved. An additional one is
            // harmless; a missing one stalls the driver.
            for index in enabled {
                if let Err(error) = interrupt.used(index) {
                    tracing::warn!(slot = self.pci.socket.slot, index, %error, "cannot raise an interrupt");
                }
            }
        }
    }

    fn build_queues(&self) -> Result<Vec<ActiveQueue>, String> {
        let event_idx = self.registers.event_idx();
        let mut queues = Vec::new();
        for (index, registers) in self.registers.queues.iter().enumerate() {
            if !registers.enabled {
                continue;
            }
            let queue = registers
                .build(event_idx, &self.memory)
                .map_err(|error| format!("queue {index}: {error}"))?;
            let kick = self.kicks[index]
                .try_clone()
                .map_err(|error| format!("cannot duplicate a doorbell: {error}"))?;
            queues.push(ActiveQueue {
                index: index as u16,
                queue,
                kick,
            });
        }
        Ok(queues)
    }

    /// Resets the virtio device (virtio 1.2, 2.4): no worker accesses a ring after this returns.
    fn reset_device(&mut self) {
        if self.active {
            self.stop();
        }
        self.device.reset();
        self.registers.reset();
    }

    /// Stops the workers and records the position of each queue.
    fn stop(&mut self) {
        for queue in self.device.quiesce() {
            self.record(queue.position());
        }
        self.active = false;
    }

    fn record(&mut self, position: QueuePosition) {
        let registers = &mut self.registers.queues[usize::from(position.index)];
        registers.next_avail = position.next_avail;
        registers.next_used = position.next_used;
    }

    fn read_bar(&mut self, offset: u64, data: &mut [u8]) {
        let at = offset % bar::PAGE;
        match offset - at {
            bar::COMMON => self.registers.read(at, data),
            bar::ISR => {
                data.fill(0);
                if at == 0 {
                    data[0] = self.registers.interrupt.take_isr();
                }
            }
            bar::DEVICE => {
                data.fill(0);
                self.device.read_config(at, data);
            }
            bar::MSIX_TABLE => self.pci.msix.read_table(at, data),
            bar::MSIX_PENDING => self.pci.msix.read_pending(at, data),
            _ => data.fill(0),
        }
    }

    /// Serves a write to any register except a doorbell.
    fn write_bar(&mut self, offset: u64, data: &[u8]) {
        let at = offset % bar::PAGE;
        match offset - at {
            bar::COMMON => match self.registers.write(at, data, &self.memory) {
                Effect::None => {}
                Effect::QueueVector => self.irqfds_changed(),
                Effect::Status => self.reconcile(),
                Effect::Reset => self.reset_device(),
            },
            bar::DEVICE => self.device.write_config(at, data),
            bar::MSIX_TABLE => self.pci.msix.write_table(at, data),
            _ => {}
        }
    }
}

/// Rings a doorbell. A write fails only when the counter is full, and then the doorbell is
/// signalled already.
fn ring(kick: &EventFd) {
    let _ = kick.write(1);
}

fn identity(kind: DeviceType) -> Identity {
    // PCI Code and ID Assignment 1.11, 1.x.
    let class = match kind {
        DeviceType::Net => 0x02_0000,
        DeviceType::Block => 0x01_8000,
        DeviceType::Console => 0x07_8000,
        DeviceType::Rng | DeviceType::Balloon | DeviceType::Memory => 0xff_0000,
        DeviceType::Scsi => 0x01_0000,
        DeviceType::Input => 0x09_8000,
    };
    let device = DEVICE_ID_BASE + kind as u16;
    Identity {
        vendor: VENDOR_VIRTIO,
        device,
        revision: 1,
        class,
        subsystem_vendor: VENDOR_VIRTIO,
        subsystem: device,
    }
}
