//! The PCI root: finds the function of a configuration or BAR access, and pauses, saves, restores
//! and resumes all functions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use godwit_proto::state::pci::{PciDeviceState, PciRootState};

use super::{HostBridge, LpcBridge, PciFunction, Space, StateError, Topology};
use crate::bus::{Bus, BusDevice, BusError};
use crate::devices::Pause;
use crate::memory::layout::{
    PCI_CONFIG_PORT, PCI_ECAM_SIZE, PCI_MMIO_SIZE, PCI_MMIO_START, Platform,
};

/// Device numbers on a bus; 0 is the host bridge.
pub(crate) const SLOTS: u8 = 32;
/// The slot of the LPC bridge in a Q35, whose firmware does not look for it elsewhere.
const LPC_SLOT: u8 = 31;

/// Configuration address register: an access to the data register is a configuration access.
const ADDRESS_ENABLE: u32 = 1 << 31;
/// The implemented bits of the configuration address register (PCI Local Bus 3.0, 3.2.2.3.2).
const ADDRESS_WRITABLE: u32 = ADDRESS_ENABLE | 0x00ff_fffc;
/// Bytes of ECAM per function.
const ECAM_FUNCTION_SIZE: u64 = 4096;
/// Distance between the BARs of two slots, which is also the largest BAR, bytes.
pub(super) const BAR_STRIDE: u64 = 1 << 20;

const _: () = assert!(SLOTS as u64 * BAR_STRIDE <= PCI_MMIO_SIZE);
const _: () = assert!(SLOTS as u64 * 8 * ECAM_FUNCTION_SIZE == PCI_ECAM_SIZE);

/// The initial address of BAR 0 of the function in `slot`. It depends only on the slot, so a
/// machine has the same addresses on every host.
pub(crate) fn bar_address(slot: u8) -> u64 {
    PCI_MMIO_START + u64::from(slot % SLOTS) * BAR_STRIDE
}

/// The slot number of function 1..=7 beside the LPC bridge, as in [`PciDeviceState::slot`].
pub(crate) const fn chipset_function(function: u8) -> u8 {
    function * SLOTS + LPC_SLOT
}

/// Why an operation on the bus failed.
#[derive(Debug, thiserror::Error)]
pub enum PciError {
    /// The slot is not in 1..=31.
    #[error("PCI slot {slot} does not exist; use a slot from 1 to 31")]
    InvalidSlot {
        /// The requested slot.
        slot: u8,
    },
    /// The slot has a device already.
    #[error("PCI slot {slot} is already in use")]
    SlotTaken {
        /// The requested slot.
        slot: u8,
    },
    /// The device's state could not be saved or restored.
    #[error("invalid state for PCI slot {slot}")]
    State {
        /// The device's slot.
        slot: u8,
        /// What is wrong.
        #[source]
        source: StateError,
    },
    /// The saved machine has other devices than this one.
    #[error("the saved state has devices in PCI slots {saved:?}, but this VM has them in {here:?}")]
    OtherDevices {
        /// Slots in the saved state, in its order.
        saved: Vec<u8>,
        /// Slots of this machine.
        here: Vec<u8>,
    },
    /// The saved configuration address has bits that do not exist.
    #[error("saved configuration address {found:#x} has reserved bits set")]
    ConfigAddress {
        /// The saved value.
        found: u32,
    },
}

type Functions = BTreeMap<u8, Arc<dyn PciFunction>>;

/// PCI bus 0.
pub(crate) struct PciRoot {
    /// Never locked while a function is called, except to find its BAR.
    functions: RwLock<Functions>,
    /// A bit for each slot whose function the guest has ejected.
    hidden: AtomicU32,
    /// The configuration address register at 0xcf8.
    address: AtomicU32,
    platform: Platform,
    topology: Topology,
}

impl PciRoot {
    #[cfg(test)]
    pub(crate) fn new(platform: Platform) -> Arc<Self> {
        Self::with_topology(platform, Topology::default())
    }

    /// A bus with the bridges of its machine alone.
    pub(crate) fn with_topology(platform: Platform, topology: Topology) -> Arc<Self> {
        let mut functions = Functions::default();
        functions.insert(0, Arc::new(HostBridge::new(platform)));
        if platform.is_q35() {
            functions.insert(LPC_SLOT, Arc::new(LpcBridge::new(false)));
        }
        Arc::new(Self {
            functions: RwLock::new(functions),
            hidden: AtomicU32::new(0),
            address: AtomicU32::new(0),
            platform,
            topology,
        })
    }

    /// Adds a function in `slot`: 1..=31, or a [`chipset_function`].
    ///
    /// # Errors
    /// [`PciError::InvalidSlot`], [`PciError::SlotTaken`].
    pub(crate) fn add(&self, slot: u8, function: Arc<dyn PciFunction>) -> Result<(), PciError> {
        let is_chipset = slot % SLOTS == LPC_SLOT && self.platform.is_q35();
        if !(1..SLOTS).contains(&slot) && !is_chipset {
            return Err(PciError::InvalidSlot { slot });
        }
        let mut functions = self.slots_mut();
        if functions.contains_key(&slot) {
            return Err(PciError::SlotTaken { slot });
        }
        if is_chipset {
            functions.insert(LPC_SLOT, Arc::new(LpcBridge::new(true)));
        }
        functions.insert(slot, function);
        Ok(())
    }

    /// Takes a function that was ejected off the bus.
    pub(crate) fn remove(&self, slot: u8) {
        let function = self.slots_mut().remove(&slot);
        self.set_hidden(slot, false);
        drop(function);
    }

    /// Hides a function from the guest, and resets it. It accesses neither memory nor its backend afterwards.
    pub(crate) fn eject(&self, slot: u8) {
        self.set_hidden(slot, true);
        if let Some(function) = self.function(slot) {
            function.reset();
        }
    }

    pub(crate) fn set_hidden(&self, slot: u8, is_hidden: bool) {
        match is_hidden {
            true => self.hidden.fetch_or(1 << slot, Ordering::AcqRel),
            false => self.hidden.fetch_and(!(1 << slot), Ordering::AcqRel),
        };
    }

    /// A bit for each slot that has a function, hidden or not.
    pub(crate) fn occupied(&self) -> u32 {
        self.functions()
            .fold(0, |mask, (slot, _)| mask | 1 << (slot % SLOTS))
    }

    /// Registers the configuration ports, the ECAM and the BAR window on the buses.
    ///
    /// # Errors
    /// [`BusError`] when another device has some of the addresses.
    pub(crate) fn register(
        self: &Arc<Self>,
        pio: &mut Bus,
        mmio: &mut Bus,
    ) -> Result<(), BusError> {
        let ports = Arc::new(ConfigPorts(self.clone()));
        pio.insert(PCI_CONFIG_PORT.into(), 8, ports)?;
        for &start in self.platform.ecam_starts() {
            let ecam = Arc::new(Ecam(self.clone()));
            mmio.insert(start, self.topology.ecam_bytes(), ecam)?;
        }
        for (space, bus) in [(Space::Io, pio), (Space::Memory, mmio)] {
            for window in space.windows(self.platform) {
                let root = self.clone();
                let (start, len) = (window.start, window.end - window.start);
                bus.insert(start, len, Arc::new(BarWindow { root, space, start }))?;
            }
        }
        Ok(())
    }

    /// Stops the work of all functions: first requests it from all, then waits for each.
    pub(crate) fn quiesce_all(&self) {
        self.request_quiesce_all();
        for (_, function) in self.functions() {
            function.quiesce();
        }
    }

    /// See [`PciFunction::request_quiesce`].
    pub(crate) fn request_quiesce_all(&self) {
        for (_, function) in self.functions() {
            function.request_quiesce();
        }
    }

    /// See [`PciFunction::park`].
    pub(crate) fn park_all(&self, pause: Pause) {
        for (_, function) in self.functions() {
            function.park(pause);
        }
    }

    /// See [`PciFunction::unpark`].
    pub(crate) fn unpark_all(&self) {
        for (_, function) in self.functions() {
            function.unpark();
        }
    }

    /// Lets all functions continue with their queues in the current state.
    pub(crate) fn resume_all(&self) {
        for (_, function) in self.functions() {
            function.resume();
        }
    }

    /// Returns the bus and all functions to the state after power-on.
    pub(crate) fn reset(&self) {
        for (_, function) in self.functions() {
            function.reset();
        }
        self.address.store(0, Ordering::Relaxed);
    }

    /// The state of the root, and that of each device by rising slot. Only after
    /// [`PciRoot::quiesce_all`].
    ///
    /// # Errors
    /// [`PciError::State`] when a device is not paused.
    pub(crate) fn save(&self) -> Result<(PciRootState, Vec<PciDeviceState>), PciError> {
        let mut devices = Vec::new();
        for (slot, function) in self.functions() {
            let state = function
                .save()
                .map_err(|source| PciError::State { slot, source })?;
            devices.extend(state);
        }
        let root = PciRootState {
            config_address: self.address.load(Ordering::Relaxed),
        };
        Ok((root, devices))
    }

    /// Restores a saved state, which is untrusted and must have the same devices in the same slots.
    /// They stay paused until [`PciRoot::resume_all`]. The vCPUs may be restored meanwhile.
    ///
    /// # Errors
    /// [`PciError`] names the problem. Some devices may have restored their state already, so the
    /// machine must be built again.
    pub(crate) fn restore(
        &self,
        root: &PciRootState,
        devices: &[PciDeviceState],
    ) -> Result<Restored<'_>, PciError> {
        let saved: Vec<u8> = devices.iter().map(|d| d.slot).collect();
        let here: Vec<u8> = self.with_state().map(|(slot, _)| slot).collect();
        if saved != here {
            return Err(PciError::OtherDevices { saved, here });
        }
        let found = root.config_address;
        if found & !ADDRESS_WRITABLE != 0 {
            return Err(PciError::ConfigAddress { found });
        }
        for (state, (_, function)) in devices.iter().zip(self.with_state()) {
            function.expect(state);
        }
        for (state, (slot, function)) in devices.iter().zip(self.with_state()) {
            function
                .restore(state)
                .map_err(|source| PciError::State { slot, source })?;
        }
        self.address.store(found, Ordering::Relaxed);
        Ok(Restored(self))
    }

    /// The functions by rising slot; the first is the host bridge.
    fn functions(&self) -> impl Iterator<Item = (u8, Arc<dyn PciFunction>)> {
        self.slots().clone().into_iter()
    }

    fn slots(&self) -> RwLockReadGuard<'_, Functions> {
        let functions = self.functions.read();
        functions.unwrap_or_else(PoisonError::into_inner)
    }

    fn slots_mut(&self) -> RwLockWriteGuard<'_, Functions> {
        let functions = self.functions.write();
        functions.unwrap_or_else(PoisonError::into_inner)
    }

    /// The functions that have a state, by rising slot.
    fn with_state(&self) -> impl Iterator<Item = (u8, Arc<dyn PciFunction>)> {
        self.functions()
            .filter(|(_, function)| function.has_state())
    }

    fn function(&self, slot: u8) -> Option<Arc<dyn PciFunction>> {
        self.slots().get(&slot).cloned()
    }

    /// The function with this address, if there is one.
    fn at(&self, bus: u64, device: u64, function: u64) -> Option<Arc<dyn PciFunction>> {
        let slot = function as u8 * SLOTS + self.topology.slot_at(bus as u8, device as u8)?;
        let is_hidden = self.hidden.load(Ordering::Acquire) >> (slot % SLOTS) & 1 == 1;
        (!is_hidden).then(|| self.function(slot))?
    }

    /// The function that the configuration address register selects, and the selected register.
    fn addressed(&self, lane: u64) -> Option<(Arc<dyn PciFunction>, usize)> {
        let address = u64::from(self.address.load(Ordering::Relaxed));
        if address & u64::from(ADDRESS_ENABLE) == 0 {
            return None;
        }
        let function = self.at(address >> 16 & 0xff, address >> 11 & 0x1f, address >> 8 & 7)?;
        Some((function, (address & 0xfc | lane) as usize))
    }

    /// The function whose BAR currently covers `len` bytes at `address`, the BAR, and the offset in it.
    fn covering(
        &self,
        space: Space,
        address: u64,
        len: usize,
    ) -> Option<(Arc<dyn PciFunction>, usize, u64)> {
        let hidden = self.hidden.load(Ordering::Acquire);
        self.slots().iter().find_map(|(slot, function)| {
            let (bar, offset) = function.decoder()?.find(space, address, len)?;
            // Another vCPU may have enabled the BAR again while the function was being ejected.
            (hidden >> (slot % SLOTS) & 1 == 0).then(|| (function.clone(), bar, offset))
        })
    }
}

/// Devices that have their saved state, and wait for the vCPUs to have theirs.
#[must_use = "the guest cannot reach the devices until they are connected"]
pub(crate) struct Restored<'a>(&'a PciRoot);

impl Restored<'_> {
    /// Only after the vCPUs are restored. Their APICs' state would overwrite an interrupt, and Linux may make a new doorbell
    /// wait, beyond any time limit, for a vCPU that waits for a page.
    pub(crate) fn connect(self) {
        for (_, function) in self.0.with_state() {
            function.connect();
        }
    }
}

/// Configuration mechanism #1 (PCI Local Bus 3.0, 3.2.2.3.2): the address register at 0xcf8 accepts
/// only 4-byte accesses, the data register at 0xcfc any that stay inside it.
struct ConfigPorts(Arc<PciRoot>);

impl BusDevice for ConfigPorts {
    fn read(&self, offset: u64, data: &mut [u8]) {
        data.fill(0xff);
        if let (0, 4) = (offset, data.len()) {
            data.copy_from_slice(&self.0.address.load(Ordering::Relaxed).to_le_bytes());
        } else if let Some(lane) = data_lane(offset, data.len())
            && let Some((function, register)) = self.0.addressed(lane)
        {
            function.read_config(register, data);
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        if let (0, &[a, b, c, d]) = (offset, data) {
            let address = u32::from_le_bytes([a, b, c, d]);
            self.0
                .address
                .store(address & ADDRESS_WRITABLE, Ordering::Relaxed);
        } else if let Some(lane) = data_lane(offset, data.len())
            && let Some((function, register)) = self.0.addressed(lane)
        {
            function.write_config(register, data);
        }
    }
}

/// The byte lane of an access to the data register; `None` when the access exceeds the register.
fn data_lane(offset: u64, len: usize) -> Option<u64> {
    let lane = offset.checked_sub(4)?;
    (lane + len as u64 <= 4).then_some(lane)
}

/// The memory-mapped configuration space (PCI Express 5.0, 7.2.2).
struct Ecam(Arc<PciRoot>);

impl Ecam {
    fn addressed(&self, offset: u64, len: usize) -> Option<(Arc<dyn PciFunction>, usize)> {
        let register = offset % ECAM_FUNCTION_SIZE;
        if register + len as u64 > ECAM_FUNCTION_SIZE {
            return None;
        }
        let function = self
            .0
            .at(offset >> 20, offset >> 15 & 0x1f, offset >> 12 & 7)?;
        Some((function, register as usize))
    }
}

impl BusDevice for Ecam {
    fn read(&self, offset: u64, data: &mut [u8]) {
        match self.addressed(offset, data.len()) {
            Some((function, register)) => function.read_config(register, data),
            None => data.fill(0xff),
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        if let Some((function, register)) = self.addressed(offset, data.len()) {
            function.write_config(register, data);
        }
    }
}

/// An address window for BARs.
struct BarWindow {
    root: Arc<PciRoot>,
    space: Space,
    start: u64,
}

impl BusDevice for BarWindow {
    fn read(&self, offset: u64, data: &mut [u8]) {
        let address = self.start + offset;
        match self.root.covering(self.space, address, data.len()) {
            Some((function, bar, offset)) => function.read_bar(bar, offset, data),
            None => data.fill(0xff),
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let address = self.start + offset;
        if let Some((function, bar, offset)) = self.root.covering(self.space, address, data.len()) {
            function.write_bar(bar, offset, data);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::pci::{BarKind, ConfigSpace, Decoder, Identity};
    use crate::memory::layout::PCI_ECAM_START;
    use crate::testing::read;
    use std::sync::Mutex;

    /// A function that records writes to its BAR.
    struct Probe {
        config: Mutex<ConfigSpace>,
        decoder: Decoder,
        writes: Mutex<Vec<(u64, usize)>>,
    }

    impl Probe {
        fn new(slot: u8) -> Arc<Self> {
            let mut config = ConfigSpace::new(&Identity {
                vendor: 0x1234,
                device: u16::from(slot),
                revision: 0,
                class: 0,
                subsystem_vendor: 0,
                subsystem: 0,
            });
            config.add_bar(0, BarKind::Memory32, bar_address(slot), 0x1000);
            config.write(4, &[2]);
            let decoder = Decoder::new(Platform::Direct, &config);
            decoder.update(&config);
            Arc::new(Self {
                config: Mutex::new(config),
                decoder,
                writes: Mutex::default(),
            })
        }
    }

    impl PciFunction for Probe {
        fn read_config(&self, offset: usize, data: &mut [u8]) {
            self.config.lock().unwrap().read(offset, data);
        }
        fn write_config(&self, offset: usize, data: &[u8]) {
            self.config.lock().unwrap().write(offset, data);
        }
        fn decoder(&self) -> Option<&Decoder> {
            Some(&self.decoder)
        }
        fn read_bar(&self, _bar: usize, offset: u64, data: &mut [u8]) {
            data.fill(offset as u8);
        }
        fn write_bar(&self, _bar: usize, offset: u64, data: &[u8]) {
            self.writes.lock().unwrap().push((offset, data.len()));
        }
    }

    fn machine() -> (Arc<PciRoot>, Bus, Bus) {
        let root = PciRoot::new(Platform::Direct);
        let (mut pio, mut mmio) = (Bus::new(), Bus::new());
        root.register(&mut pio, &mut mmio).unwrap();
        (root, pio, mmio)
    }

    #[test]
    fn both_mechanisms_reach_the_same_registers_at_every_size_and_lane() {
        let (root, pio, mmio) = machine();
        root.add(31, Probe::new(31)).unwrap();
        pio.write(0xcf8, &(1u32 << 31 | 31 << 11).to_le_bytes());
        assert_eq!(read(&pio, 0xcfc), [0x34, 0x12, 31, 0]);
        assert_eq!(read(&pio, 0xcfe), [31, 0]);
        assert_eq!(read(&pio, 0xcfd), [0x12]);
        assert_eq!(read(&pio, 0xcfd), [0x12, 31]);
        let ecam = PCI_ECAM_START + (31 << 15);
        assert_eq!(read(&mmio, ecam), [0x34, 0x12, 31, 0]);
        assert_eq!(read(&mmio, ecam + 1), [0x12, 31]);
        assert_eq!(read(&mmio, ecam), [0x34, 0x12, 31, 0, 2, 0, 0, 0]);
        // The interrupt line register holds any value: it is written through the ports here and
        // read through the ECAM.
        pio.write(0xcf8, &(1u32 << 31 | 31 << 11 | 0x3c).to_le_bytes());
        pio.write(0xcfc, &[7]);
        assert_eq!(read(&mmio, ecam + 0x3c), [7]);
        mmio.write(ecam + 0x3c, &9u32.to_le_bytes());
        assert_eq!(read(&pio, 0xcfc), [9]);
        // There are no extended capabilities after the 256 bytes.
        assert_eq!(read(&mmio, ecam + 0x100), [0; 4]);
        assert_eq!(read(&mmio, ecam + 0xffc), [0; 4]);
    }

    #[test]
    fn what_is_not_there_reads_all_ones() {
        let (_root, pio, mmio) = machine();
        let bridge = read::<4>(&mmio, PCI_ECAM_START);
        assert_eq!(bridge, [0x36, 0x1b, 0x08, 0x00]);
        assert_eq!(read(&mmio, PCI_ECAM_START + 8 + 2), [0x00, 0x06]);
        // An empty slot, another function of the bridge, another bus.
        for address in [1u32 << 11, 1 << 8, 1 << 16] {
            pio.write(0xcf8, &(1 << 31 | address).to_le_bytes());
            assert_eq!(read(&pio, 0xcfc), [0xff; 4]);
            pio.write(0xcfc, &[0; 4]);
        }
        assert_eq!(read(&mmio, PCI_ECAM_START + (1 << 15)), [0xff; 4]);
        assert_eq!(read(&mmio, PCI_ECAM_START + (1 << 12)), [0xff; 4]);
        // Configuration accesses are disabled.
        pio.write(0xcf8, &[0; 4]);
        assert_eq!(read(&pio, 0xcfc), [0xff; 4]);
        // An access across two functions, and one that exceeds the data register.
        assert_eq!(read(&mmio, PCI_ECAM_START + 0xffe), [0xff; 4]);
        pio.write(0xcf8, &(1u32 << 31).to_le_bytes());
        assert_eq!(read(&pio, 0xcfe), [0xff; 4]);
        assert_eq!(read(&mmio, PCI_MMIO_START), [0xff; 4]);
        mmio.write(PCI_MMIO_START, &[0; 4]);
    }

    #[test]
    fn only_a_whole_write_changes_the_configuration_address() {
        let (_root, pio, _mmio) = machine();
        pio.write(0xcf8, &0xffff_ffffu32.to_le_bytes());
        assert_eq!(read(&pio, 0xcf8), ADDRESS_WRITABLE.to_le_bytes());
        pio.write(0xcfb, &[0]);
        pio.write(0xcf8, &[0, 0]);
        pio.write(0xcfa, &[0; 4]);
        assert_eq!(read(&pio, 0xcf8), ADDRESS_WRITABLE.to_le_bytes());
        assert_eq!(read(&pio, 0xcfb), [0xff]);
    }

    #[test]
    fn a_bar_access_reaches_the_function_that_covers_it_whole() {
        let (root, _pio, mmio) = machine();
        let (first, second) = (Probe::new(1), Probe::new(2));
        root.add(1, first.clone()).unwrap();
        root.add(2, second.clone()).unwrap();
        mmio.write(bar_address(2) + 8, &[0; 4]);
        mmio.write(bar_address(1) + 0xffc, &[0; 8]);
        mmio.write(bar_address(1) + 0xffc, &[0; 4]);
        assert_eq!(*second.writes.lock().unwrap(), [(8, 4)]);
        assert_eq!(*first.writes.lock().unwrap(), [(0xffc, 4)]);
        assert_eq!(read(&mmio, bar_address(1) + 5), [5]);
        assert_eq!(read(&mmio, bar_address(1) + 0x1000), [0xff]);
    }

    #[test]
    fn a_slot_takes_one_device_and_only_existing_ones_do() {
        let (root, _, _) = machine();
        root.add(1, Probe::new(1)).unwrap();
        let taken = root.add(1, Probe::new(1));
        assert!(matches!(taken, Err(PciError::SlotTaken { slot: 1 })));
        for slot in [0, 32, 255] {
            let missing = root.add(slot, Probe::new(1));
            assert!(matches!(missing, Err(PciError::InvalidSlot { .. })));
        }
    }

    #[test]
    fn a_restore_wants_the_same_slots_and_no_reserved_bits() {
        let (root, pio, _) = machine();
        pio.write(0xcf8, &0x8000_1234u32.to_le_bytes());
        let (mut state, devices) = root.save().unwrap();
        assert!(devices.is_empty());
        let (other, other_pio, _) = machine();
        other.restore(&state, &[]).unwrap().connect();
        assert_eq!(read(&other_pio, 0xcf8), 0x8000_1234u32.to_le_bytes());
        state.config_address |= 1;
        assert!(matches!(
            other.restore(&state, &[]),
            Err(PciError::ConfigAddress { found: 0x8000_1235 })
        ));
        other.add(3, Probe::new(3)).unwrap();
        let error = other.restore(&PciRootState::default(), &[]).err().unwrap();
        assert_eq!(
            error.to_string(),
            "the saved state has devices in PCI slots [], but this VM has them in [3]"
        );
    }
}
