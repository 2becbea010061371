//! Increments a counter in the TPM's permanent state, and reads it back (`vmm/src/devices/tpm/crb.rs`).

use crate::cpu::CpuBlock;
use crate::line;
use crate::schedule::Next;
use crate::virtio::Refused;

const BASE: usize = 0xfed4_0000;
const LOC_CTRL: usize = 0x08;
const LOC_STS: usize = 0x0c;
const CTRL_REQ: usize = 0x40;
const CTRL_START: usize = 0x4c;
const BUFFER: usize = 0x80;
/// The device has no interrupt.
const POLL_NS: u64 = 5_000_000;

/// TPM 2.0 Library, part 2, 6.6.3.
const RC_NV_UNINITIALIZED: u64 = 0x14a;
const RC_NV_DEFINED: u64 = 0x14c;

#[derive(Clone, Copy)]
enum Command {
    Startup,
    Define,
    Increment,
    Read,
}

impl Command {
    /// Part 3, 9.3, 31.3, 31.8 and 31.13.
    fn parts(self) -> &'static [&'static [u8]] {
        const OWNER: &[u8] = b"\x40\0\0\x01";
        const INDEX: &[u8] = b"\x01\0\0\x01";
        const NO_PASSWORD: &[u8] = b"\0\0\0\x09\x40\0\0\x09\0\0\0\0\0";
        match self {
            Self::Startup => &[b"\x80\x01\0\0\0\x0c\0\0\x01\x44\0\0"],
            Self::Define => &[
                b"\x80\x02\0\0\0\x2d\0\0\x01\x2a",
                OWNER,
                NO_PASSWORD,
                b"\0\0\0\x0e",
                INDEX,
                // The owner's counter. Without TPMA_NV_ORDERLY, each increment is permanent.
                b"\0\x0b\0\x02\0\x12\0\0\0\x08",
            ],
            Self::Increment => &[b"\x80\x02\0\0\0\x1f\0\0\x01\x34", OWNER, INDEX, NO_PASSWORD],
            Self::Read => &[
                b"\x80\x02\0\0\0\x23\0\0\x01\x4e",
                OWNER,
                INDEX,
                NO_PASSWORD,
                b"\0\x08\0\0",
            ],
        }
    }

    fn send(self) {
        write(CTRL_REQ, 1);
        for (index, byte) in self.parts().iter().copied().flatten().enumerate() {
            write(BUFFER + index, *byte);
        }
        write(CTRL_START, 1);
    }
}

pub struct TpmTask {
    command: Command,
    is_sent: bool,
    /// The value that was last read.
    count: Option<u64>,
    /// Increments that were lost or executed twice.
    wrong: u64,
    every: u64,
    due: u64,
}

impl TpmTask {
    pub fn new(every: u64) -> Result<Self, Refused> {
        write(LOC_CTRL, 1);
        if read(LOC_STS, 1) != 1 {
            return Err("no-device");
        }
        Ok(Self {
            command: Command::Startup,
            is_sent: false,
            count: None,
            wrong: 0,
            every,
            due: 0,
        })
    }

    pub fn poll(&mut self, cpu: &CpuBlock, now: u64) -> Next {
        if now < self.due {
            return Next::At(self.due);
        }
        self.due = now + POLL_NS;
        if !self.is_sent {
            self.command.send();
            self.is_sent = true;
        } else if read(CTRL_START, 1) == 0 {
            self.is_sent = false;
            self.command = match (self.command, read(BUFFER + 6, 4)) {
                (Command::Startup, 0) => Command::Define,
                (Command::Define, 0 | RC_NV_DEFINED) | (Command::Increment, 0) => Command::Read,
                (Command::Read, 0) => self.report(cpu, read(BUFFER + 16, 8), now),
                (Command::Read, RC_NV_UNINITIALIZED) => self.report(cpu, 0, now),
                (command, code) => {
                    line!(cpu, "tpm-error code={code} time_ns={now}");
                    self.due = now + self.every;
                    command
                }
            };
        }
        Next::At(self.due)
    }

    fn report(&mut self, cpu: &CpuBlock, count: u64, now: u64) -> Command {
        match self.count.replace(count) {
            None => line!(cpu, "tpm-verify count={count} time_ns={now}"),
            Some(before) => {
                self.wrong += u64::from(count != before + 1);
                line!(cpu, "tpm count={count} wrong={} time_ns={now}", self.wrong);
            }
        }
        self.due = now + self.every;
        Command::Increment
    }
}

/// A big-endian number.
fn read(offset: usize, bytes: usize) -> u64 {
    (offset..offset + bytes).fold(0, |number, at| {
        // SAFETY: the first 4 GiB are mapped, and the TPM's page is never RAM.
        number << 8 | u64::from(unsafe { ((BASE + at) as *const u8).read_volatile() })
    })
}

fn write(offset: usize, byte: u8) {
    // SAFETY: as in `read`.
    unsafe { ((BASE + offset) as *mut u8).write_volatile(byte) };
}
