//! The chipset of machine type `pc`: the [RTC](rtc), the [ACPI fixed hardware](pm) and the VM generation ID.
//!
//! The clocks catch up when they are accessed. A thread sleeps until the next interrupt that the guest has enabled.

pub(crate) mod pm;
pub(crate) mod rtc;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use godwit_proto::id::VmGenerationId;
use godwit_proto::state::chipset::{ChipsetState, PmState};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::power::{PowerEvent, PowerListener};
use crate::bus::{Bus, BusDevice, BusError};
use crate::interrupt::{InterruptError, IrqLine, LevelLine};
use crate::jail::calls::{Part, confine_thread};
use crate::locked;
use pm::{Event, Pm};
use rtc::Rtc;

pub(crate) const RTC_PORT: u16 = 0x70;
/// The system control interrupt. A `pc` has no generic event device, whose line this is on other machines.
pub(crate) const SCI_IRQ: u8 = 9;
/// Microsoft's "Virtual Machine Generation ID" allows device memory, which needs no help from the firmware.
pub(crate) const GENERATION_ID_ADDRESS: u32 = 0xfed6_0000;

/// What the chipset signals.
pub(crate) struct Outputs {
    pub(crate) rtc: Arc<dyn IrqLine>,
    pub(crate) sci: Arc<dyn LevelLine>,
    pub(crate) power: PowerListener,
}

pub(crate) struct Chipset {
    shared: Arc<Shared>,
    /// The CMOS memory after a reset.
    cmos: [u8; 128],
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    inner: Mutex<Inner>,
    changed: Condvar,
    outputs: Outputs,
}

struct Inner {
    rtc: Rtc,
    pm: Pm,
    generation_id: VmGenerationId,
    /// The levels that the interrupt controllers have seen.
    is_rtc_raised: bool,
    is_sci_raised: bool,
    /// The lines are low while the VM is paused. KVM would deliver a saved level before the local APICs are restored.
    is_running: bool,
    /// A light pause lowers only the SCI. Repeating the RTC's edge each time would make a guest that counts ticks gain time.
    is_parked: bool,
    has_ended: bool,
}

impl Chipset {
    /// A paused chipset whose RTC shows the time in `zone`.
    ///
    /// # Errors
    /// The kernel's error when no thread can be created.
    pub(crate) fn start(
        cmos: [u8; 128],
        zone: &TimeZone,
        generation_id: VmGenerationId,
        outputs: Outputs,
    ) -> io::Result<Self> {
        let now = realtime_ns();
        let time = Timestamp::from_nanosecond(now.into()).map_err(io::Error::other)?;
        let shared = Arc::new(Shared {
            inner: Mutex::new(Inner {
                rtc: Rtc::new(cmos, zone.to_datetime(time), now),
                pm: Pm::new(PmState::default(), Instant::now()),
                generation_id,
                is_rtc_raised: false,
                is_sci_raised: false,
                is_running: false,
                is_parked: false,
                has_ended: false,
            }),
            changed: Condvar::new(),
            outputs,
        });
        let ticking = shared.clone();
        let thread = Builder::new()
            .name("rtc".into())
            .spawn(move || ticking.run())?;
        Ok(Self {
            shared,
            cmos,
            thread: Some(thread),
        })
    }

    /// Puts the chipset on the buses, where it replaces the firmware's read-only clock.
    ///
    /// # Errors
    /// [`BusError`] when an address is taken, or there is no such clock.
    pub(crate) fn register(&self, pio: &mut Bus, mmio: &mut Bus) -> Result<(), BusError> {
        let shared = || self.shared.clone();
        pio.wrap(RTC_PORT.into(), |_| Arc::new(RtcPorts(shared())))?;
        pio.insert(
            pm::PORT.into(),
            pm::PORTS.into(),
            Arc::new(PmPorts(shared())),
        )?;
        mmio.insert(
            GENERATION_ID_ADDRESS.into(),
            16,
            Arc::new(GenerationId(shared())),
        )
    }

    /// A line that signals `event` to the guest.
    pub(crate) fn line(&self, event: Event) -> Arc<dyn IrqLine> {
        Arc::new(EventLine(self.shared.clone(), event))
    }

    pub(crate) fn pause(&self) {
        self.shared.access(|inner| inner.is_running = false);
    }

    /// Begins or ends a light pause.
    pub(crate) fn set_parked(&self, is_parked: bool) {
        self.shared.access(|inner| inner.is_parked = is_parked);
    }

    /// Also repeats an interrupt that may have been lost when the guest was saved.
    pub(crate) fn resume(&self) {
        self.shared.access(|inner| inner.is_running = true);
    }

    /// Keeps the time and the generation ID.
    pub(crate) fn reset(&self) {
        self.shared.access(|inner| {
            inner.rtc.reset(self.cmos);
            inner.pm.state = PmState::default();
        });
    }

    pub(crate) fn save(&self) -> ChipsetState {
        self.shared.access(|inner| ChipsetState {
            rtc: inner.rtc.0.clone(),
            pm: inner.pm.state,
            generation_id: inner.generation_id,
        })
    }

    /// Restores a saved state, which is untrusted; every value is possible.
    pub(crate) fn restore(&self, state: &ChipsetState) {
        self.shared.access(|inner| {
            inner.rtc = Rtc(state.rtc.clone());
            inner.pm = Pm::new(state.pm, Instant::now());
            inner.generation_id = state.generation_id;
        });
    }
}

impl Drop for Chipset {
    fn drop(&mut self) {
        locked(&self.shared.inner).has_ended = true;
        self.shared.changed.notify_one();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The host's time of day.
pub(crate) fn realtime_ns() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_nanos() as u64
}

impl Inner {
    fn advance(&mut self) {
        self.rtc.advance(realtime_ns());
        self.pm.advance(Instant::now());
    }

    fn next_interrupt(&self) -> Option<Duration> {
        let times = [self.rtc.next_interrupt(), self.pm.next_interrupt()];
        times
            .into_iter()
            .flatten()
            .min()
            .filter(|_| self.is_running)
    }
}

impl Shared {
    /// Calls `change` with the current state, and applies its effects on interrupts.
    fn access<T>(&self, change: impl FnOnce(&mut Inner) -> T) -> T {
        let mut inner = locked(&self.inner);
        inner.advance();
        let before = inner.next_interrupt();
        let result = change(&mut inner);
        self.drive_lines(&mut inner);
        if inner.next_interrupt() != before {
            self.changed.notify_one();
        }
        result
    }

    fn drive_lines(&self, inner: &mut Inner) {
        let rtc = inner.is_running && inner.rtc.is_interrupting();
        let sci = inner.is_running && !inner.is_parked && inner.pm.is_interrupting();
        if !std::mem::replace(&mut inner.is_rtc_raised, rtc)
            && rtc
            && let Err(error) = self.outputs.rtc.trigger()
        {
            tracing::warn!(%error, "cannot raise the RTC interrupt");
        }
        if std::mem::replace(&mut inner.is_sci_raised, sci) != sci
            && let Err(error) = self.outputs.sci.set_level(sci)
        {
            tracing::warn!(%error, "cannot change the ACPI interrupt");
        }
    }

    fn run(&self) {
        confine_thread(Part::Device);
        let mut inner = locked(&self.inner);
        while !inner.has_ended {
            inner.advance();
            self.drive_lines(&mut inner);
            let timeout = inner.next_interrupt().unwrap_or(Duration::MAX);
            let woken = self.changed.wait_timeout(inner, timeout);
            inner = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// The index port and the data port.
struct RtcPorts(Arc<Shared>);

impl BusDevice for RtcPorts {
    fn read(&self, offset: u64, data: &mut [u8]) {
        for (port, byte) in (offset..).zip(data) {
            *byte = match port {
                0 => 0xff,
                _ => self.0.access(|inner| inner.rtc.read()),
            };
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        for (port, &byte) in (offset..).zip(data) {
            match port {
                0 => locked(&self.0.inner).rtc.0.index = byte,
                _ => self.0.access(|inner| inner.rtc.write(byte)),
            }
        }
    }
}

struct PmPorts(Arc<Shared>);

impl BusDevice for PmPorts {
    fn read(&self, offset: u64, data: &mut [u8]) {
        // Reading has no effects, and a guest may read the timer very often.
        let pm = &mut locked(&self.0.inner).pm;
        pm.advance(Instant::now());
        for (at, byte) in (offset as u8..).zip(data) {
            *byte = pm.read(at);
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        for (at, &byte) in (offset as u8..).zip(data) {
            if self.0.access(|inner| inner.pm.write(at, byte)) {
                (self.0.outputs.power)(PowerEvent::PowerOff);
            }
        }
    }
}

struct GenerationId(Arc<Shared>);

impl BusDevice for GenerationId {
    fn read(&self, offset: u64, data: &mut [u8]) {
        let id = locked(&self.0.inner).generation_id;
        data.copy_from_slice(&id.as_bytes()[offset as usize..][..data.len()]);
    }

    fn write(&self, _offset: u64, _data: &[u8]) {}
}

struct EventLine(Arc<Shared>, Event);

impl IrqLine for EventLine {
    fn trigger(&self) -> Result<(), InterruptError> {
        self.0.access(|inner| inner.pm.state.status |= self.1.bit());
        Ok(())
    }
}
