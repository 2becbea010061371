//! The hot plug controller, through which the guest's ACPI methods learn of added and removed PCI devices and vCPUs.
//!
//! Bank 0 has a bit for each PCI slot, and banks 1 and 2 have one for each vCPU. Each bank has four 32-bit registers:
//!
//! ```text
//! +0 present    +4 inserted, cleared by reading    +8 to be removed, cleared by reading    +12 eject, written
//! ```
//!
//! The guest can eject only what the host has asked for. What it has ejected stays part of the machine, hidden, until the
//! host removes it. So the machine's parts change only when the host says so, and never during a migration.

use std::sync::{Arc, Mutex};

use godwit_proto::state::hot_plug::HotPlugState;

use super::pci::PciRoot;
use super::tick_request::TickRequest;
use crate::bus::BusDevice;
use crate::interrupt::IrqLine;
use crate::locked;

pub(crate) const BANKS: u8 = 3;
pub(crate) const BANK_BYTES: u8 = 16;
const PRESENT: u64 = 0;
const INSERTED: u64 = 4;
const REMOVING: u64 = 8;
const EJECT: u64 = 12;

/// What can be added and removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Item {
    Slot(u8),
    Vcpu(u32),
}

impl Item {
    /// Its position, counted through all banks.
    pub(crate) const fn number(self) -> u32 {
        match self {
            Self::Slot(slot) => slot as u32,
            Self::Vcpu(index) => 32 + index,
        }
    }

    const fn bit(self) -> u128 {
        1 << self.number()
    }
}

fn slots(mask: u128) -> impl Iterator<Item = u8> {
    (1..32).filter(move |slot| mask >> slot & 1 == 1)
}

struct Inner {
    state: HotPlugState,
    vcpus: u32,
}

pub(crate) struct HotPlugController {
    pci: Arc<PciRoot>,
    line: Arc<dyn IrqLine>,
    ticks: Arc<TickRequest>,
    inner: Mutex<Inner>,
}

impl HotPlugController {
    pub(crate) fn new(
        pci: Arc<PciRoot>,
        line: Arc<dyn IrqLine>,
        ticks: Arc<TickRequest>,
        vcpus: u32,
    ) -> Arc<Self> {
        Arc::new(Self {
            pci,
            line,
            ticks,
            inner: Mutex::new(Inner {
                state: HotPlugState::default(),
                vcpus,
            }),
        })
    }

    /// Announces a new item, or takes back the request to remove one. The guest may have let go of it already.
    pub(crate) fn insert(&self, item: Item) {
        let mut inner = locked(&self.inner);
        match item {
            Item::Slot(slot) => self.pci.set_hidden(slot, false),
            Item::Vcpu(index) => inner.vcpus = inner.vcpus.max(index + 1),
        }
        forget(&mut inner.state, item.bit());
        inner.state.inserted |= item.bit();
        drop(inner);
        self.ticks.raise();
        self.remind();
    }

    /// Asks the guest to eject an item.
    pub(crate) fn request_removal(&self, item: Item) {
        let mut inner = locked(&self.inner);
        inner.state.requested |= item.bit();
        inner.state.removing |= item.bit() & !inner.state.ejected;
        drop(inner);
        self.ticks.raise();
        self.remind();
    }

    pub(crate) fn cancel_removal(&self, item: Item) {
        let is_requested = locked(&self.inner).state.requested & item.bit() != 0;
        if is_requested {
            self.insert(item);
        }
    }

    pub(crate) fn is_ejected(&self, item: Item) -> bool {
        locked(&self.inner).state.ejected & item.bit() != 0
    }

    /// Forgets an item that has left the machine. A vCPU must be the last one.
    pub(crate) fn remove(&self, item: Item) {
        let mut inner = locked(&self.inner);
        forget(&mut inner.state, item.bit());
        if let Item::Vcpu(index) = item {
            inner.vcpus = index;
        }
    }

    /// A bit for each vCPU that the guest can use.
    pub(crate) fn present_vcpus(&self) -> u64 {
        let inner = locked(&self.inner);
        ((self.existing(&inner) & !inner.state.ejected) >> 32) as u64
    }

    fn existing(&self, inner: &Inner) -> u128 {
        u128::from(self.pci.occupied()) | ((1 << inner.vcpus) - 1) << 32
    }

    pub(crate) fn has_unread_events(&self) -> bool {
        let state = locked(&self.inner).state;
        state.inserted | state.removing != 0
    }

    /// Raises the interrupt while there are unread events. It is lost while the guest is booting or being migrated.
    pub(crate) fn remind(&self) {
        if self.has_unread_events()
            && let Err(error) = self.line.trigger()
        {
            tracing::warn!(%error, "cannot raise the hot plug interrupt");
        }
    }

    /// A guest that starts again uses nothing yet, so all requests are met. The bus must have been reset.
    pub(crate) fn reset(&self) {
        let state = &mut locked(&self.inner).state;
        *state = HotPlugState {
            requested: state.requested,
            ejected: state.requested,
            ..HotPlugState::default()
        };
        slots(state.ejected).for_each(|slot| self.pci.set_hidden(slot, true));
    }

    pub(crate) fn save(&self) -> HotPlugState {
        locked(&self.inner).state
    }

    /// Restores a saved state, which is untrusted. Bits of items that do not exist are dropped.
    pub(crate) fn restore(&self, saved: &HotPlugState) {
        let mut inner = locked(&self.inner);
        let removable = self.existing(&inner) & !Item::Slot(0).bit() & !Item::Vcpu(0).bit();
        let requested = saved.requested & removable;
        inner.state = HotPlugState {
            inserted: saved.inserted & removable,
            removing: saved.removing & requested,
            requested,
            ejected: saved.ejected & requested,
        };
        slots(inner.state.ejected).for_each(|slot| self.pci.eject(slot));
        drop(inner);
        if self.has_unread_events() {
            self.ticks.raise();
        }
    }

    fn eject(&self, mask: u128) {
        let mask = mask & locked(&self.inner).state.requested;
        // Without the lock, because a disk first completes its requests.
        slots(mask).for_each(|slot| self.pci.eject(slot));
        let mut inner = locked(&self.inner);
        let canceled = mask & !inner.state.requested;
        inner.state.ejected |= mask & !canceled;
        inner.state.inserted |= canceled;
        slots(canceled).for_each(|slot| self.pci.set_hidden(slot, false));
        if canceled != 0 {
            self.ticks.raise();
        }
    }
}

const fn forget(state: &mut HotPlugState, bits: u128) {
    state.inserted &= !bits;
    state.removing &= !bits;
    state.requested &= !bits;
    state.ejected &= !bits;
}

/// The register at `offset`, and the position of its bank in a mask.
fn locate(offset: u64) -> (u64, u64) {
    (
        offset % u64::from(BANK_BYTES),
        offset / u64::from(BANK_BYTES) * 32,
    )
}

impl BusDevice for HotPlugController {
    fn read(&self, offset: u64, data: &mut [u8]) {
        data.fill(0);
        let (Ok(data), (register, shift)) = (<&mut [u8; 4]>::try_from(data), locate(offset)) else {
            return;
        };
        let take = |events: &mut u128| {
            std::mem::replace(events, *events & !(u128::from(u32::MAX) << shift))
        };
        let mut inner = locked(&self.inner);
        let mask = match register {
            PRESENT => self.existing(&inner) & !inner.state.ejected,
            INSERTED => take(&mut inner.state.inserted),
            REMOVING => take(&mut inner.state.removing),
            _ => 0,
        };
        *data = ((mask >> shift) as u32).to_le_bytes();
    }

    fn write(&self, offset: u64, data: &[u8]) {
        if let (Ok(bits), (EJECT, shift)) = (data.try_into(), locate(offset)) {
            self.eject(u128::from(u32::from_le_bytes(bits)) << shift);
        }
    }
}
