//! Assembles the chipset of machine type `pc`, and chooses its time zone and its VM generation ID.

use std::io::{self, Read, Seek};
use std::path::Path;

use godwit_proto::id::VmGenerationId;
use godwit_proto::pc::RtcBase;
use godwit_proto::state::chipset::ChipsetState;
use jiff::tz::TimeZone;
use rustix::rand::{GetRandomFlags, getrandom};
use xxhash_rust::xxh3::xxh3_128;

use super::error::GuestError;
use crate::boot;
use crate::bus::Bus;
use crate::config::GuestConfig;
use crate::devices::chipset::pm::Event;
use crate::devices::chipset::{Chipset, Outputs, SCI_IRQ};
use crate::devices::firmware::cmos_memory;
use crate::devices::power::PowerListener;
use crate::memory::layout::RTC_IRQ;
use crate::opened::OpenedFiles;
use crate::processor::Interrupts;

pub(super) const TIME_ZONE_FILE: &str = "/etc/localtime";
const MAX_TIME_ZONE_BYTES: u64 = 1 << 20;

/// Adds the chipset if the VM has one. The firmware's ports must be registered.
pub(super) fn add(
    config: &GuestConfig,
    files: &OpenedFiles,
    interrupts: &Interrupts,
    power: PowerListener,
    pio: &mut Bus,
    mmio: &mut Bus,
) -> Result<Option<Chipset>, GuestError> {
    if !config.pc.is_pc() {
        return Ok(None);
    }
    let zone = match config.pc.rtc {
        RtcBase::Utc => TimeZone::UTC,
        RtcBase::Local => local_zone(files).map_err(GuestError::device(
            "RTC from /etc/localtime (repair that file, or use --rtc utc)",
        ))?,
    };
    let generation_id = match (config.generation_id, config.uuid) {
        (Some(id), _) => id,
        // The UUID is all that a standalone VM keeps between starts.
        (None, Some(uuid)) => VmGenerationId::from_bytes(xxh3_128(uuid.as_bytes()).to_le_bytes()),
        (None, None) => random_id()?,
    };
    let outputs = Outputs {
        rtc: interrupts.line(RTC_IRQ)?,
        sci: interrupts.level_line(SCI_IRQ.into()),
        power,
    };
    let cmos = cmos_memory(&config.ram_size().system_ranges(config.platform));
    let chipset =
        Chipset::start(cmos, &zone, generation_id, outputs).map_err(GuestError::device("RTC"))?;
    chipset.register(pio, mmio)?;
    Ok(Some(chipset))
}

/// Tells a guest that resumes from a snapshot that it may have run from there before. It gets the ID that its cluster has
/// `assigned`, or a random one.
pub(super) fn begin_generation(
    state: &mut ChipsetState,
    assigned: Option<VmGenerationId>,
) -> Result<(), GuestError> {
    let new = assigned.filter(|id| *id != state.generation_id);
    state.generation_id = new.map_or_else(random_id, Ok)?;
    state.pm.status |= Event::NewGeneration.bit();
    Ok(())
}

fn random_id() -> Result<VmGenerationId, GuestError> {
    let mut bytes = [0_u8; 16];
    // Requests of up to 256 bytes are never short.
    getrandom(&mut bytes, GetRandomFlags::empty())
        .map_err(io::Error::from)
        .map_err(GuestError::device("VM generation ID"))?;
    Ok(VmGenerationId::from_bytes(bytes))
}

fn local_zone(files: &OpenedFiles) -> io::Result<TimeZone> {
    let path = Path::new(TIME_ZONE_FILE);
    let mut file = match files.find(path).unwrap_or_else(|| boot::open_file(path)) {
        // The local time of such a host is UTC (localtime(5)).
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(TimeZone::UTC),
        opened => opened?,
    };
    let mut content = Vec::new();
    file.rewind()?;
    file.take(MAX_TIME_ZONE_BYTES).read_to_end(&mut content)?;
    TimeZone::tzif("local", &content).map_err(io::Error::other)
}
