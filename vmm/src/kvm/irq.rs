//! Interrupts and doorbells over KVM: GSI routes, irqfds, ioeventfds.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use kvm_bindings::{
    KVM_IRQ_ROUTING_IRQCHIP, KVM_IRQ_ROUTING_MSI, KVM_IRQCHIP_IOAPIC, KVM_IRQCHIP_PIC_MASTER,
    KVM_IRQCHIP_PIC_SLAVE, KvmIrqRouting, kvm_ioapic_state, kvm_irq_routing_entry,
};
use kvm_ioctls::{IoEventAddress, NoDatamatch, VmFd};
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};

use crate::interrupt::{
    Doorbells, InterruptError, IrqLine, LevelLine, MsiController, MsiMessage, MsiVector,
};
use crate::memory::layout::PCI_IRQS;

/// Pins of the I/O APIC. GSIs below this number are lines, the others are messages.
const IOAPIC_PINS: u32 = 24;
/// Lines that also reach the legacy PICs.
const PIC_PINS: u32 = 16;
/// Most GSI routes of a guest, lines included. KVM allows 4096; 31 PCI functions with 64 queues
/// each need fewer than this.
pub(crate) const MAX_GSIS: usize = 2048;

#[derive(Default)]
struct Routes {
    /// Index is the GSI minus [`IOAPIC_PINS`]. `None` is a free slot.
    messages: Vec<Option<MsiMessage>>,
    /// Whether the kernel has other messages than these.
    is_changed: bool,
}

/// The machine's interrupt routes and doorbells.
pub(crate) struct IrqRouter {
    vm: Arc<VmFd>,
    routes: Mutex<Routes>,
}

impl IrqRouter {
    /// Takes over the GSI routing of a machine that has its in-kernel interrupt controllers.
    ///
    /// # Errors
    /// [`InterruptError::Kernel`].
    pub(super) fn new(vm: Arc<VmFd>) -> Result<Arc<Self>, InterruptError> {
        let routes = Mutex::default();
        let router = Self { vm, routes };
        router.apply(&router.lock())?;
        Ok(Arc::new(router))
    }

    /// The line of I/O APIC pin `gsi`, which below 16 is also a pin of the PIC.
    ///
    /// # Errors
    /// [`InterruptError::Kernel`].
    pub(crate) fn line(&self, gsi: u32) -> Result<Arc<dyn IrqLine>, InterruptError> {
        assert!(
            gsi < IOAPIC_PINS,
            "interrupt line {gsi} is not a pin of the I/O APIC"
        );
        let event = eventfd()?;
        self.vm
            .register_irqfd(&event, gsi)
            .map_err(|e| kernel(format!("register an irqfd for line {gsi}"), e))?;
        Ok(Arc::new(Line { event }))
    }

    /// The level-triggered line of I/O APIC pin `gsi`.
    pub(crate) fn level_line(&self, gsi: u32) -> Arc<dyn LevelLine> {
        Arc::new(Level {
            vm: self.vm.clone(),
            gsi,
        })
    }

    fn lock(&self) -> MutexGuard<'_, Routes> {
        self.routes
            .lock()
            .expect("no thread panics while it changes interrupt routes")
    }

    fn apply(&self, routes: &Routes) -> Result<(), InterruptError> {
        let mut entries = Vec::with_capacity(routes.messages.len() + 40);
        for gsi in 0..IOAPIC_PINS {
            if gsi < PIC_PINS {
                let chip = if gsi < 8 {
                    KVM_IRQCHIP_PIC_MASTER
                } else {
                    KVM_IRQCHIP_PIC_SLAVE
                };
                entries.push(line_entry(gsi, chip, gsi % 8));
            }
            entries.push(line_entry(gsi, KVM_IRQCHIP_IOAPIC, gsi));
        }
        for (slot, message) in routes.messages.iter().enumerate() {
            if let Some(message) = message {
                entries.push(message_entry(IOAPIC_PINS + slot as u32, *message));
            }
        }
        let table = KvmIrqRouting::from_entries(&entries)
            .map_err(|_| InterruptError::Exhausted { limit: MAX_GSIS })?;
        self.vm
            .set_gsi_routing(&table)
            .map_err(|e| kernel(format!("set {} interrupt routes", entries.len()), e))
    }
}

fn line_entry(gsi: u32, irqchip: u32, pin: u32) -> kvm_irq_routing_entry {
    let mut entry = kvm_irq_routing_entry {
        gsi,
        type_: KVM_IRQ_ROUTING_IRQCHIP,
        ..Default::default()
    };
    entry.u.irqchip = kvm_bindings::kvm_irq_routing_irqchip { irqchip, pin };
    entry
}

fn message_entry(gsi: u32, message: MsiMessage) -> kvm_irq_routing_entry {
    let mut entry = kvm_irq_routing_entry {
        gsi,
        type_: KVM_IRQ_ROUTING_MSI,
        ..Default::default()
    };
    entry.u.msi = kvm_bindings::kvm_irq_routing_msi {
        address_lo: message.address as u32,
        address_hi: (message.address >> 32) as u32,
        data: message.data,
        ..Default::default()
    };
    entry
}

fn kernel(operation: String, errno: kvm_ioctls::Error) -> InterruptError {
    InterruptError::Kernel {
        operation,
        source: errno.into(),
    }
}

fn eventfd() -> Result<EventFd, InterruptError> {
    EventFd::new(EFD_CLOEXEC | EFD_NONBLOCK).map_err(|source| InterruptError::Kernel {
        operation: "create an eventfd for an interrupt".into(),
        source,
    })
}

/// Adds to the counter. A full counter (2^64 - 2 interrupts that KVM has not read) still means
/// "pending".
fn signal(event: &EventFd) -> Result<(), InterruptError> {
    match event.write(1) {
        Err(source) if source.kind() != io::ErrorKind::WouldBlock => Err(InterruptError::Kernel {
            operation: "signal an interrupt's eventfd".into(),
            source,
        }),
        _ => Ok(()),
    }
}

struct Line {
    event: EventFd,
}

impl IrqLine for Line {
    fn trigger(&self) -> Result<(), InterruptError> {
        signal(&self.event)
    }
}

struct Level {
    vm: Arc<VmFd>,
    gsi: u32,
}

impl LevelLine for Level {
    fn set_level(&self, is_asserted: bool) -> Result<(), InterruptError> {
        self.vm
            .set_irq_line(self.gsi, is_asserted)
            .map_err(|e| kernel(format!("set the level of line {}", self.gsi), e))
    }
}

/// A saved I/O APIC without the levels of the PCI lines. KVM would deliver them before the local APICs are restored, and then
/// wait forever for the EOI. Restored devices assert their lines again.
pub(super) fn without_pci_levels(mut ioapic: [u8; 512]) -> [u8; 512] {
    for gsi in PCI_IRQS {
        ioapic[std::mem::offset_of!(kvm_ioapic_state, irr) + gsi as usize / 8] &= !(1 << (gsi % 8));
    }
    ioapic
}

/// Devices use the router through an `Arc`, because each vector keeps it alive.
pub(crate) struct MsiRouter(pub(crate) Arc<IrqRouter>);

impl MsiController for MsiRouter {
    fn allocate(&self) -> Result<Arc<dyn MsiVector>, InterruptError> {
        let event = eventfd()?;
        let mut routes = self.0.lock();
        let slot = match routes.messages.iter().position(Option::is_none) {
            Some(slot) => slot,
            None if routes.messages.len() + (IOAPIC_PINS as usize) < MAX_GSIS => {
                routes.messages.push(None);
                routes.messages.len() - 1
            }
            None => return Err(InterruptError::Exhausted { limit: MAX_GSIS }),
        };
        // An all-zero message is a placeholder; it is never delivered while the irqfd is absent.
        routes.messages[slot] = Some(MsiMessage::default());
        Ok(Arc::new(Message {
            router: self.0.clone(),
            slot,
            event,
            attached: Mutex::new(false),
        }))
    }
}

struct Message {
    router: Arc<IrqRouter>,
    slot: usize,
    event: EventFd,
    /// Whether the irqfd is registered.
    attached: Mutex<bool>,
}

impl Message {
    fn gsi(&self) -> u32 {
        IOAPIC_PINS + self.slot as u32
    }

    fn attached(&self) -> MutexGuard<'_, bool> {
        self.attached
            .lock()
            .expect("no thread panics while it attaches an irqfd")
    }
}

impl MsiVector for Message {
    fn expect(&self, message: MsiMessage) {
        let mut routes = self.router.lock();
        routes.is_changed |= routes.messages[self.slot].replace(message) != Some(message);
    }

    fn enable(&self, message: MsiMessage) -> Result<(), InterruptError> {
        let mut attached = self.attached();
        self.expect(message);
        {
            let mut routes = self.router.lock();
            if std::mem::take(&mut routes.is_changed) {
                self.router.apply(&routes)?;
            }
        }
        if !*attached {
            let gsi = self.gsi();
            self.router
                .vm
                .register_irqfd(&self.event, gsi)
                .map_err(|e| kernel(format!("register an irqfd for gsi {gsi}"), e))?;
            *attached = true;
        }
        Ok(())
    }

    fn irqfd(&self) -> Option<&EventFd> {
        Some(&self.event)
    }

    fn disable(&self) -> Result<(), InterruptError> {
        let mut attached = self.attached();
        if *attached {
            let gsi = self.gsi();
            self.router
                .vm
                .unregister_irqfd(&self.event, gsi)
                .map_err(|e| kernel(format!("unregister the irqfd of gsi {gsi}"), e))?;
            *attached = false;
        }
        Ok(())
    }

    fn trigger(&self) -> Result<(), InterruptError> {
        signal(&self.event)
    }
}

impl Drop for Message {
    fn drop(&mut self) {
        if let Err(error) = self.disable() {
            tracing::warn!(%error, "cannot release an interrupt route");
        }
        self.router.lock().messages[self.slot] = None;
    }
}

impl Doorbells for IrqRouter {
    fn register(&self, address: u64, event: &EventFd) -> Result<(), InterruptError> {
        self.vm
            .register_ioevent(event, &IoEventAddress::Mmio(address), NoDatamatch)
            .map_err(|e| kernel(format!("register a doorbell at {address:#x}"), e))
    }

    fn unregister(&self, address: u64, event: &EventFd) -> Result<(), InterruptError> {
        self.vm
            .unregister_ioevent(event, &IoEventAddress::Mmio(address), NoDatamatch)
            .map_err(|e| kernel(format!("unregister the doorbell at {address:#x}"), e))
    }
}
