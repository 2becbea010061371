//! The optional devices that are not on the PCI bus, and how the guest's firmware tables describe its optional hardware.

use std::sync::Arc;

use super::error::GuestError;
use super::event::{Signal, Signals};
use crate::boot::acpi::{self, AcpiError};
use crate::boot::{self, smbios};
use crate::bus::Bus;
use crate::config::GuestConfig;
use crate::devices::chipset::Chipset;
use crate::devices::chipset::pm::Event;
use crate::devices::firmware::ConfigItems;
use crate::devices::hot_plug::{BANK_BYTES, BANKS, HotPlugController};
use crate::devices::pci::{PciRoot, Topology};
use crate::devices::tick_request::TickRequest;
use crate::devices::watchdog::{self, PanicPort, Watchdog};
use crate::memory::GuestRam;
use crate::memory::layout::{HOT_PLUG_IRQ, HOT_PLUG_PORT, PANIC_PORT, WATCHDOG_PORT};
use crate::processor::Interrupts;

#[derive(Default)]
pub(super) struct OptionalDevices {
    pub(super) chipset: Option<Chipset>,
    pub(super) hot_plug: Option<Arc<HotPlugController>>,
    pub(super) watchdog: Option<(Arc<Watchdog>, Arc<PanicPort>)>,
    pub(super) ticks: Arc<TickRequest>,
}

impl OptionalDevices {
    pub(super) fn new(
        config: &GuestConfig,
        chipset: Option<Chipset>,
        pci: &Arc<PciRoot>,
        interrupts: &Interrupts,
        signals: Signals,
        pio: &mut Bus,
    ) -> Result<Self, GuestError> {
        let ticks = Arc::new(TickRequest::new(move || signals.send(Signal::TicksNeeded)));
        let mut devices = Self {
            chipset,
            ticks: ticks.clone(),
            ..Self::default()
        };
        if config.max_vcpus.is_some() {
            let line = match &devices.chipset {
                Some(chipset) => chipset.line(Event::HotPlug),
                None => interrupts.line(HOT_PLUG_IRQ)?,
            };
            let controller = HotPlugController::new(pci.clone(), line, ticks.clone(), config.vcpus);
            let ports = (BANKS * BANK_BYTES).into();
            pio.insert(HOT_PLUG_PORT.into(), ports, controller.clone())?;
            devices.hot_plug = Some(controller);
        }
        if config.has_watchdog {
            let (timer, port) = (Arc::new(Watchdog::new(ticks)), Arc::<PanicPort>::default());
            pio.insert(WATCHDOG_PORT.into(), watchdog::PORTS, timer.clone())?;
            pio.insert(PANIC_PORT.into(), 1, port.clone())?;
            devices.watchdog = Some((timer, port));
        }
        Ok(devices)
    }

    /// Whether the watchdog runs, or a hot plug event is unread.
    pub(super) fn needs_ticks(&self) -> bool {
        let (hot_plug, watchdog) = (self.hot_plug.as_deref(), self.watchdog.as_ref());
        hot_plug.is_some_and(HotPlugController::has_unread_events)
            || watchdog.is_some_and(|(watchdog, _)| watchdog.is_running())
    }

    /// A mask without the vCPUs that the guest has ejected.
    pub(super) fn present_vcpus(&self) -> u64 {
        self.hot_plug
            .as_ref()
            .map_or(u64::MAX, |controller| controller.present_vcpus())
    }

    pub(super) fn reset(&self) {
        self.chipset.iter().for_each(Chipset::reset);
        self.hot_plug
            .iter()
            .for_each(|controller| controller.reset());
        self.watchdog
            .iter()
            .for_each(|(watchdog, _)| watchdog.reset());
    }
}

impl GuestConfig {
    /// `present` is [`OptionalDevices::present_vcpus`].
    pub(super) fn acpi(&self, present: u64) -> acpi::Machine {
        let ranges = self.ram_size().ranges(self.platform);
        acpi::Machine {
            pci: Topology::of(&self.devices),
            ram_end: ranges.last().map_or(0, |ram| ram.start + ram.len),
            vcpus: self.max_vcpus.unwrap_or(self.vcpus),
            absent: !present | u64::MAX.unbounded_shl(self.vcpus),
            has_hot_plug: self.max_vcpus.is_some(),
            has_watchdog: self.has_watchdog,
            pc: self.pc,
        }
    }

    pub(super) fn smbios(&self) -> Option<smbios::System> {
        let added = self.ram_size().added_range(self.platform);
        let oem = self
            .max_vcpus
            .map(|_| boot::auto_online::credential(self.memory_bytes, added));
        let pc = self.pc.is_pc().then(|| smbios::pc::Inventory {
            platform: self.platform,
            vcpus: self.vcpus,
            max_vcpus: self.max_vcpus.unwrap_or(self.vcpus),
            memory_bytes: self.memory_bytes,
            ram: self.ram_size().system_ranges(self.platform),
        });
        Some(smbios::System {
            uuid: self.uuid?,
            oem,
            pc,
        })
    }

    /// Firmware waits for as many vCPUs as answer its broadcast, which those that were ejected do too.
    pub(super) fn firmware_items(
        &self,
        present: u64,
        ram: &Arc<GuestRam>,
    ) -> Result<ConfigItems, AcpiError> {
        boot::firmware::config_items(
            self.vcpus,
            self.acpi(present),
            ram,
            self.smbios().as_ref(),
            self.uefi_boot_order(),
        )
    }
}
