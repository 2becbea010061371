//! The controller as a PCI function.

use std::io;
use std::sync::{Arc, Mutex};

use godwit_proto::record::Record;
use godwit_proto::state::ahci::AhciState;
use godwit_proto::state::pci::PciDeviceState;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::ata::{PacketDevice, TaskFile};
use super::registers::{BUS_ERROR, EVENTS, Registers};
use super::worker::{AhciWorker, Port, REGISTER_AT};
use crate::devices::Pause;
use crate::devices::pci::{
    BarKind, ConfigSpace, Decoder, Endpoint, Identity, Msix, PciFunction, Socket, StateError, check,
};
use crate::devices::virtio::block::Block;
use crate::devices::virtio::cdrom::Drive;
use crate::devices::virtio::worker::{Worker, WorkerControl};
use crate::locked;
use crate::memory::GuestMemory;

const ICH9: Identity = Identity {
    vendor: 0x8086,
    device: 0x2922,
    revision: 2,
    class: 0x01_0601,
    subsystem_vendor: 0x1af4,
    subsystem: 0x1100,
};
const MEMORY_BAR: usize = 5;
const MEMORY_BYTES: u64 = 0x1000;
/// The index-data pair, through which real-mode drivers reach the registers (AHCI 1.3.1, 10.14).
const IO_BAR: usize = 4;
const INDEX: u64 = 0x10;
const DATA: u64 = 0x14;
/// The SATA capability (2.4): its revision, and the place of that pair.
const SATA_CAPABILITY: (u8, [u8; 6]) = (0x12, [0x10, 0, 0x48, 0, 0, 0]);

/// A SATA controller with a CD-ROM drive.
pub(crate) struct AhciCdrom {
    port: Arc<Port>,
    decoder: Arc<Decoder>,
    state: Mutex<State>,
}

/// The worker never locks this.
struct State {
    /// Runs while the function is a bus master and not paused.
    worker: Option<Worker<AhciWorker>>,
    pci: Endpoint,
    disk: Block,
    is_paused: bool,
    /// Whether it is in a light pause.
    is_parked: bool,
}

impl AhciCdrom {
    /// A drive with `disk` as its CD.
    pub(crate) fn new(socket: Socket, disk: Block, memory: GuestMemory) -> io::Result<Arc<Self>> {
        let mut config = ConfigSpace::new(&ICH9);
        config.add_bar(IO_BAR, BarKind::Io, 0, 32);
        config.add_bar(MEMORY_BAR, BarKind::Memory32, socket.bar, MEMORY_BYTES);
        config.add_capability(SATA_CAPABILITY.0, &SATA_CAPABILITY.1);
        let port = Arc::new(Port {
            device: Mutex::new(PacketDevice {
                drive: Drive::new(&disk),
                sense: None,
            }),
            registers: Mutex::new(Registers::new()),
            pin: socket.pin.clone(),
            kick: EventFd::new(EFD_NONBLOCK)?,
            memory,
        });
        let pci = Endpoint::new(socket, config, Msix::default());
        Ok(Arc::new(Self {
            port,
            decoder: pci.decoder(),
            state: Mutex::new(State {
                worker: None,
                pci,
                disk,
                is_paused: false,
                is_parked: false,
            }),
        }))
    }

    /// Starts or stops the worker after a `change`.
    fn reconcile(&self, change: impl FnOnce(&mut State)) {
        let mut state = locked(&self.state);
        change(&mut state);
        if state.is_paused || !state.pci.is_bus_master() {
            state.worker = None;
        } else if state.worker.is_none() {
            let (port, cd) = (self.port.clone(), state.disk.id().to_owned());
            let disk = state.disk.reader(port.memory.clone());
            match Worker::spawn(&format!("cd-{cd}"), AhciWorker { port, disk }) {
                Ok(worker) => state.worker = Some(worker),
                Err(error) => tracing::error!(cd, %error, "cannot start the CD-ROM drive's thread"),
            }
            self.port.registers(|registers| self.proceed(registers));
        }
    }

    /// Does what the registers ask of a bus master.
    fn proceed(&self, registers: &mut Registers) {
        let area = registers.receive_area();
        if area.is_some()
            && std::mem::take(&mut registers.0.owes_signature)
            && self
                .port
                .receive(area, REGISTER_AT, &TaskFile::AFTER_RESET.fis())
                .is_err()
        {
            registers.0.port[EVENTS] |= BUS_ERROR;
        }
        if registers.next_slot().is_some() {
            // A write fails only when the counter is full, and then the worker is signaled already.
            let _ = self.port.kick.write(1);
        }
    }

    fn read_register(&self, bar: usize, offset: u64) -> u32 {
        self.port.registers(|registers| match (bar, offset) {
            (IO_BAR, INDEX) => registers.0.index,
            (IO_BAR, DATA) => registers.read(registers.0.index.into()),
            (IO_BAR, _) => 0,
            _ => registers.read(offset),
        })
    }

    fn write_register(&self, bar: usize, offset: u64, value: u32, lanes: u32) {
        let (state, index) = (locked(&self.state), self.read_register(IO_BAR, INDEX));
        let offset = match (bar, offset) {
            (IO_BAR, INDEX) => {
                let index = (index & !lanes | value) & (MEMORY_BYTES as u32 - 4);
                return self.port.registers(|registers| registers.0.index = index);
            }
            (IO_BAR, DATA) => index.into(),
            (IO_BAR, _) => return,
            _ => offset,
        };
        let _idle = Registers::may_stop(offset, value).then(|| self.port.device());
        self.port.registers(|registers| {
            registers.write(offset, value, lanes);
            if state.worker.is_some() {
                self.proceed(registers);
            }
        });
    }
}

impl PciFunction for AhciCdrom {
    fn read_config(&self, offset: usize, data: &mut [u8]) {
        locked(&self.state).pci.read_config(offset, data);
    }

    fn write_config(&self, offset: usize, data: &[u8]) {
        self.reconcile(|state| state.pci.write_config(offset, data));
    }

    fn decoder(&self) -> Option<&Decoder> {
        Some(&self.decoder)
    }

    fn read_bar(&self, bar: usize, offset: u64, data: &mut [u8]) {
        for (at, part) in (offset..).step_by(4).zip(data.chunks_mut(4)) {
            let value = self.read_register(bar, at & !3) >> (at % 4 * 8);
            part.copy_from_slice(&value.to_le_bytes()[..part.len()]);
        }
    }

    fn write_bar(&self, bar: usize, offset: u64, data: &[u8]) {
        for (at, part) in (offset..).step_by(4).zip(data.chunks(4)) {
            let value = part
                .iter()
                .rfold(0, |value, byte| value << 8 | u32::from(*byte));
            let (lanes, shift) = (u32::MAX >> (32 - 8 * part.len()), at % 4 * 8);
            self.write_register(bar, at & !3, value << shift, lanes << shift);
        }
    }

    fn request_quiesce(&self) {
        locked(&self.state)
            .worker
            .iter()
            .for_each(Worker::request_stop);
    }

    fn quiesce(&self) {
        self.reconcile(|state| state.is_paused = true);
    }

    fn resume(&self) {
        self.reconcile(|state| {
            if std::mem::take(&mut state.is_paused) {
                state.worker = None;
            }
        });
    }

    fn park(&self, pause: Pause) {
        let mut state = locked(&self.state);
        state.is_paused |= pause == Pause::Full;
        state.is_parked = pause == Pause::Light;
        drop(state.worker.as_ref().map(Worker::park));
    }

    fn unpark(&self) {
        let mut state = locked(&self.state);
        state.is_parked = false;
        state.worker.iter().for_each(Worker::unpark);
    }

    /// An ejected CD stays ejected, so that firmware starts what was installed.
    fn reset(&self) {
        self.reconcile(|state| state.pci.reset());
        let mut device = self.port.device();
        (device.sense, device.drive.is_locked) = (None, false);
        self.port
            .registers(|registers| *registers = Registers::new());
    }

    fn save(&self) -> Result<Option<PciDeviceState>, StateError> {
        let state = locked(&self.state);
        if !state.is_paused && !state.is_parked {
            return Err(StateError::Running);
        }
        let device = self.port.device();
        let saved = AhciState {
            sectors: state.disk.sectors(),
            is_open: device.drive.is_open,
            is_locked: device.drive.is_locked,
            sense: device.sense,
            registers: self.port.registers(|registers| registers.0),
        };
        Ok(Some(state.pci.save(
            saved.encode().expect("the record has a small fixed size"),
        )))
    }

    fn restore(&self, saved: &PciDeviceState) -> Result<(), StateError> {
        let mut state = locked(&self.state);
        if state.worker.is_some() {
            return Err(StateError::Running);
        }
        state.pci.check(saved)?;
        let (own, sectors) = (AhciState::decode(&saved.device)?, state.disk.sectors());
        check(
            own.sectors == sectors,
            "device.sectors",
            own.sectors,
            || format!("this CD has {sectors:#x}; attach the ISO image that the VM was saved with"),
        )?;
        state.is_paused = true;
        state.pci.restore(saved);
        let mut device = self.port.device();
        (device.drive.is_open, device.drive.is_locked) = (own.is_open, own.is_locked);
        device.sense = own.sense;
        self.port.registers(|registers| registers.0 = own.registers);
        Ok(())
    }

    fn connect(&self) {
        locked(&self.state).pci.connect();
    }
}
