//! A disk as the only namespace of an NVMe controller. Section numbers are those of NVM Express 1.3.
//!
//! ```text
//! vCPU: registers, doorbells --> Controller <-- the disk's worker: takes and completes commands, admin commands too
//! ```
//!
//! The controller's lock is never held during disk I/O. A command is fetched only if its completion queue has space for
//! it, so a pause never waits for the driver. A fetched command cannot return to its queue; those that a pause interrupts
//! are part of the saved state.

mod admin;
mod command;
mod controller;
mod identify;
mod queues;
mod registers;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use godwit_proto::state::pci::PciDeviceState;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::Block;
use super::frontend::Frontend;
use super::worker::BlockWorker;
use crate::devices::Pause;
use crate::devices::pci::{
    BarKind, ConfigSpace, Decoder, Endpoint, Identity, Msix, PciFunction, Socket, StateError,
};
use crate::devices::virtio::worker::{Worker, WorkerControl};
use crate::devices::virtio::{RestoreError, VirtioDevice};
use crate::interrupt::{InterruptError, MsiController};
use crate::memory::GuestMemory;
use crate::memory::layout::Platform;
use controller::{Controller, SharedController};

/// The only memory page size.
const PAGE: u64 = 4096;
/// The pages of the BAR.
const REGISTERS: u64 = 0;
const DOORBELLS: u64 = 1;
const MSIX_TABLE: u64 = 2;
const MSIX_PENDING: u64 = 3;
/// OVMF creates two I/O queues without asking how many there are.
const MIN_IO_QUEUES: usize = 2;

/// The IDs that Red Hat has assigned to emulated NVMe controllers. Drivers match the class.
const IDENTITY: Identity = Identity {
    vendor: 0x1b36,
    device: 0x0010,
    revision: 2,
    class: 0x01_0802,
    subsystem_vendor: 0x1af4,
    subsystem: 0x1100,
};

/// The PCI function.
pub(crate) struct Nvme {
    /// Locked before the controller.
    function: Mutex<Function>,
    controller: SharedController,
    decoder: Arc<Decoder>,
}

struct Function {
    worker: Option<Worker<BlockWorker>>,
    pci: Endpoint,
    backend: Block,
    is_paused: bool,
    /// Whether it is in a light pause.
    is_parked: bool,
}

impl Nvme {
    /// # Errors
    /// [`InterruptError`] when there are not enough interrupt vectors or eventfds.
    pub(crate) fn new(
        socket: Socket,
        backend: Block,
        memory: GuestMemory,
        messages: &dyn MsiController,
    ) -> Result<Arc<Self>, InterruptError> {
        let queues = 1 + backend.queue_sizes().len().max(MIN_IO_QUEUES);
        let msix = Msix::new(queues as u16, messages)?;
        let mut config = ConfigSpace::new(&IDENTITY);
        // Firmware would move a wider one beyond the windows in the ACPI tables.
        let width = match socket.platform {
            Platform::Direct => BarKind::Memory64,
            _ => BarKind::Memory32,
        };
        config.add_bar(0, width, socket.bar, 4 * PAGE);
        msix.add_capability(
            &mut config,
            (MSIX_TABLE * PAGE) as u32,
            (MSIX_PENDING * PAGE) as u32,
        );
        let kick = EventFd::new(EFD_NONBLOCK).map_err(|source| InterruptError::Kernel {
            operation: "create an eventfd for a doorbell".into(),
            source,
        })?;
        let controller =
            Controller::new(backend.unit(), memory, msix.vectors(), socket.pin.clone());
        let pci = Endpoint::new(socket, config, msix);
        Ok(Arc::new(Self {
            controller: SharedController::new(controller, kick),
            decoder: pci.decoder(),
            function: Mutex::new(Function {
                worker: None,
                pci,
                backend,
                is_paused: false,
                is_parked: false,
            }),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, Function> {
        self.function.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a `change`, and then starts or stops the worker so that it runs exactly when it should.
    fn change(&self, change: impl FnOnce(&mut Function)) {
        let mut function = self.lock();
        change(&mut function);
        let mut controller = self.controller.lock();
        controller.uses_msix = function.pci.is_msix_enabled();
        controller.is_active =
            controller.is_ready() && function.pci.is_bus_master() && !function.is_paused;
        controller.update_pin();
        if !controller.is_active {
            drop(controller);
            function.stop();
        } else if function.worker.is_none() {
            controller.repeat_interrupts();
            let memory = controller.memory.clone();
            drop(controller);
            self.controller.kick();
            match function
                .backend
                .spawn(Box::new(self.controller.clone()), memory)
            {
                Ok(worker) => function.worker = Some(worker),
                Err(error) => {
                    tracing::error!(%error, "cannot start the worker thread for an NVMe disk");
                    self.controller.clone().fail(&error.to_string());
                }
            }
        }
    }

    fn write_registers(&self, function: &mut Function, offset: u64, data: &[u8]) {
        for (offset, bytes) in (offset..).step_by(4).zip(data.as_chunks().0) {
            let value = u32::from_le_bytes(*bytes);
            // Nothing may access guest memory once the driver sees that the reset is complete.
            if registers::is_reset(offset, value) {
                function.stop();
            }
            self.controller
                .write(|controller| controller.write_register(offset, value));
        }
    }
}

impl Function {
    fn stop(&mut self) {
        if let Some(worker) = self.worker.take() {
            worker.stop().finish::<SharedController>();
        }
    }
}

impl PciFunction for Nvme {
    fn read_config(&self, offset: usize, data: &mut [u8]) {
        self.lock().pci.read_config(offset, data);
    }

    fn write_config(&self, offset: usize, data: &[u8]) {
        self.change(|function| function.pci.write_config(offset, data));
    }

    fn decoder(&self) -> Option<&Decoder> {
        Some(&self.decoder)
    }

    fn read_bar(&self, _bar: usize, offset: u64, data: &mut [u8]) {
        match offset / PAGE {
            REGISTERS => self.controller.lock().read_registers(offset, data),
            MSIX_TABLE => self.lock().pci.msix.read_table(offset % PAGE, data),
            MSIX_PENDING => self.lock().pci.msix.read_pending(offset % PAGE, data),
            _ => data.fill(0),
        }
    }

    fn write_bar(&self, _bar: usize, offset: u64, data: &[u8]) {
        match (offset / PAGE, data) {
            (REGISTERS, _) => self.change(|function| self.write_registers(function, offset, data)),
            (DOORBELLS, &[low, high, ..]) if offset.is_multiple_of(4) => {
                let (index, value) = (
                    (offset % PAGE / 4) as usize,
                    u16::from_le_bytes([low, high]),
                );
                self.controller
                    .write(|controller| controller.ring(index, value));
            }
            (MSIX_TABLE, _) => self.lock().pci.msix.write_table(offset % PAGE, data),
            _ => {}
        }
    }

    fn request_quiesce(&self) {
        self.lock().worker.iter().for_each(Worker::request_stop);
    }

    fn quiesce(&self) {
        self.change(|function| function.is_paused = true);
    }

    fn resume(&self) {
        self.change(|function| {
            if std::mem::take(&mut function.is_paused) {
                function.stop();
            }
        });
    }

    fn park(&self, pause: Pause) {
        let mut function = self.lock();
        function.is_paused |= pause == Pause::Full;
        function.is_parked = pause == Pause::Light;
        if let Some(worker) = &function.worker {
            worker.park().pause::<SharedController>(pause);
        }
        self.controller.lock().is_active &= pause == Pause::Light;
    }

    fn unpark(&self) {
        let mut function = self.lock();
        function.is_parked = false;
        function.worker.iter().for_each(Worker::unpark);
    }

    fn reset(&self) {
        self.change(|function| {
            function.stop();
            function.pci.reset();
            self.controller.lock().reset();
        });
    }

    fn save(&self) -> Result<Option<PciDeviceState>, StateError> {
        let function = self.lock();
        if !function.is_paused && !function.is_parked {
            return Err(StateError::Running);
        }
        Ok(Some(function.pci.save(self.controller.lock().save())))
    }

    fn expect(&self, saved: &PciDeviceState) {
        let function = self.lock();
        if function.worker.is_none() {
            function.pci.expect(saved);
        }
    }

    fn restore(&self, saved: &PciDeviceState) -> Result<(), StateError> {
        let mut function = self.lock();
        if function.worker.is_some() {
            return Err(StateError::Running);
        }
        function.pci.check(saved)?;
        self.controller
            .lock()
            .restore(&saved.device)
            .map_err(RestoreError::from)?;
        function.pci.restore(saved);
        function.is_paused = true;
        Ok(())
    }

    fn connect(&self) {
        self.change(|function| function.pci.connect());
    }
}
