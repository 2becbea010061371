//! What the controller reports about itself and its namespace. Trailing zeros are left out.

use super::super::config::{ID_BYTES, MAX_DISCARD_RANGES, MAX_DISCARD_SECTORS, SECTOR_BYTES};
use super::super::unit::{Unit, structure};
use super::admin::{MAX_EVENT_REQUESTS, NAMESPACE_NOTICES, WARNING_KELVIN};
use super::command::{ALL_NAMESPACES, Error, MAX_TRANSFER_BYTES, NAMESPACE, Words};
use super::registers::VERSION;
use super::{IDENTITY, PAGE};

const FIRMWARE_REVISION: &[u8; 8] = b"1       ";
const KELVIN: u16 = 300;
const CRITICAL_KELVIN: u16 = 373;

/// The data of Identify (5.15).
pub(super) fn identify(unit: &Unit, words: &Words) -> Result<Vec<u8>, Error> {
    match (words[10] as u8, words[1]) {
        (0, NAMESPACE | ALL_NAMESPACES) => Ok(namespace(unit)),
        (1, _) => Ok(controller(unit)),
        // The namespaces after the given one, and the globally unique names of one, of which it has none.
        (2, 0) => Ok(NAMESPACE.to_le_bytes().to_vec()),
        (2, ..0xffff_fffe) | (3, NAMESPACE) => Ok(Vec::new()),
        (0 | 2 | 3, _) => Err(Error::Namespace),
        (6, _) if words[11] >> 24 == 0 => Ok(limits(unit)),
        _ => Err(Error::Field),
    }
}

/// The SMART log (5.14.1.2), with the counters of this VM process.
pub(super) fn health(unit: &Unit) -> Vec<u8> {
    let counters = &unit.shared.counters;
    let units = |bytes: u64| bytes.div_ceil(1000 * SECTOR_BYTES).to_le_bytes();
    structure(
        176,
        &[
            (1, &KELVIN.to_le_bytes()),
            // The available spare capacity and its threshold, in percent.
            (3, &[100, 10]),
            (32, &units(counters.read_bytes.get())),
            (48, &units(counters.write_bytes.get())),
            (64, &counters.reads.get().to_le_bytes()),
            (80, &counters.writes.get().to_le_bytes()),
            (160, &counters.io_errors.get().to_le_bytes()),
        ],
    )
}

/// The firmware slot log (5.14.1.3).
pub(super) fn firmware() -> Vec<u8> {
    structure(16, &[(0, &[1]), (8, FIRMWARE_REVISION)])
}

fn controller(unit: &Unit) -> Vec<u8> {
    let id = &unit.shared.id;
    structure(
        1024,
        &[
            (0, &IDENTITY.vendor.to_le_bytes()),
            (2, &IDENTITY.subsystem_vendor.to_le_bytes()),
            // The serial and model numbers are padded with spaces.
            (4, &[b' '; ID_BYTES + 40]),
            (4, id.as_bytes()),
            (24, b"Godwit NVMe"),
            (64, FIRMWARE_REVISION),
            (77, &[(MAX_TRANSFER_BYTES / PAGE).ilog2() as u8]),
            (80, &VERSION.to_le_bytes()),
            (92, &NAMESPACE_NOTICES.to_le_bytes()),
            // OACS: shadow doorbells. ACL, AERL. FRMW: one read-only slot.
            (256, &[0, 1, 3, MAX_EVENT_REQUESTS as u8 - 1, 3]),
            (266, &WARNING_KELVIN.to_le_bytes()),
            (268, &CRITICAL_KELVIN.to_le_bytes()),
            // The sizes of queue entries.
            (512, &[0x66, 0x44]),
            (516, &NAMESPACE.to_le_bytes()),
            // ONCS: Write Zeroes, Dataset Management.
            (520, &[1 << 3 | u8::from(unit.can_discard()) << 2]),
            // A volatile write cache.
            (525, &[1]),
            // Linux takes controllers with the same name for paths to one disk.
            (768, format!("nqn.2027-01.local.godwit:{id}").as_bytes()),
        ],
    )
}

fn namespace(unit: &Unit) -> Vec<u8> {
    structure(
        132,
        &[
            // Size, capacity and utilization.
            (0, [unit.blocks().to_le_bytes(); 3].as_flattened()),
            // DLFEAT: Write Zeroes can deallocate.
            (33, &[u8::from(unit.can_discard()) << 3]),
            // NSATTR of version 1.4, which Linux reads of any version.
            (99, &[unit.shared.disk.read_only().into()]),
            (130, &[unit.state.block_bytes.ilog2() as u8]),
        ],
    )
}

/// The limits for discards (NVM Command Set 1.0, 4.1.5.4), which Linux reads of any version.
fn limits(unit: &Unit) -> Vec<u8> {
    if !unit.can_discard() {
        return Vec::new();
    }
    let blocks = MAX_DISCARD_SECTORS / unit.sectors_per_block();
    structure(
        8,
        &[(3, &[MAX_DISCARD_RANGES as u8]), (4, &blocks.to_le_bytes())],
    )
}
