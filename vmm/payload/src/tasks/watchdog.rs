//! Drives the watchdog and the panic port (`vmm/src/devices/watchdog.rs`).

use crate::cpu::CpuBlock;
use crate::schedule::Next;
use crate::virtio::Refused;
use crate::{gate, line};

const RUNNING: u16 = 0xa40;
const TIMEOUT: u16 = 0xa44;
const LEFT: u16 = 0xa48;
const FIRED: u16 = 0xa4c;
const PANIC_PORT: u16 = 0x505;
const PANICKED: u8 = 1;

/// An eighth of the shortest timeout.
const PING_NS: u64 = 250_000_000;

pub struct WatchdogTask {
    /// When the pings stop, ns.
    until: u64,
    due: u64,
}

impl WatchdogTask {
    pub fn new(cpu: &CpuBlock, timeout_s: u32, until: Option<u64>) -> Result<Self, Refused> {
        let fired = gate::in32(FIRED);
        if fired > 1 {
            return Err("no-device");
        }
        gate::out32(FIRED, 0);
        gate::out32(TIMEOUT, timeout_s);
        gate::out32(RUNNING, 1);
        let timeout_s = gate::in32(TIMEOUT);
        line!(cpu, "watchdog started timeout_s={timeout_s} fired={fired}");
        Ok(Self {
            // Otherwise the guest would be reset again and again.
            until: until.filter(|_| fired == 0).unwrap_or(u64::MAX),
            due: 0,
        })
    }

    pub fn poll(&mut self, cpu: &CpuBlock, now: u64) -> Next {
        if now >= self.until {
            line!(cpu, "watchdog abandoned time_ns={now}");
            return Next::Done;
        }
        if now >= self.due {
            gate::out32(LEFT, 1);
            self.due = now + PING_NS;
        }
        Next::At(self.due.min(self.until))
    }
}

pub struct PanicTask {
    /// When to report the panic, ns.
    pub at: u64,
}

impl PanicTask {
    pub fn poll(&mut self, cpu: &CpuBlock, now: u64) -> Next {
        if now < self.at {
            return Next::At(self.at);
        }
        gate::out8(PANIC_PORT, PANICKED);
        line!(cpu, "pvpanic reported time_ns={now}");
        Next::Done
    }
}
