//! Tests of the drive behind its transport.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Cdrom;
use crate::devices::virtio::VirtioDevice;
use crate::devices::virtio::block::{Block, BlockConfig};
use crate::devices::virtio::mock::{BUFFERS, Driver, EVENT_IDX, Machine, VERSION_1};
use crate::devices::virtio::rate_limiter::RateLimiter;
use crate::devices::virtio::testing::TestRing;
use crate::opened::OpenedFiles;
use crate::testing::TestMemory;

const COMMAND: u64 = BUFFERS;
const RESPONSE: u64 = BUFFERS + 0x1000;
const DATA: u64 = BUFFERS + 0x2000;
/// The CD ends in the middle of its fourth sector.
const CD_BYTES: usize = 3 * 2048 + 512;
/// Unit 0 of target 0, as Linux writes it.
const DRIVE: [u8; 8] = [1, 0, 0x40, 0, 0, 0, 0, 0];

const INVALID_FIELD: [u8; 3] = [5, 0x24, 0];
const TRAY_OPEN: [u8; 3] = [2, 0x3a, 2];
const EJECT: [u8; 5] = [0x1b, 0, 0, 0, 2];
const CLOSE: [u8; 5] = [0x1b, 0, 0, 0, 3];

pub(crate) fn content() -> Vec<u8> {
    (0..CD_BYTES).map(|at| (at / 7) as u8).collect()
}

fn cdrom(path: &Path) -> Cdrom {
    Cdrom::new(block(path))
}

pub(crate) fn block(path: &Path) -> Block {
    let config = BlockConfig {
        id: "cdrom0".into(),
        read_only: true,
        discard: false,
        ..BlockConfig::writable(path.into())
    };
    Block::open(&config, &OpenedFiles::default()).unwrap()
}

/// A folder with the CD, and a machine with the drive.
fn machine() -> (tempfile::TempDir, Machine) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cd.iso");
    std::fs::write(&path, content()).unwrap();
    let machine = Machine::with_device(Box::new(cdrom(&path)));
    (dir, machine)
}

/// The addresses and lengths of a chain, and whether the device may write there.
type Buffers = [(u64, u32, bool)];

/// What the driver finds in a response.
#[derive(Debug, PartialEq, Eq)]
struct Found {
    response: u8,
    status: u8,
    /// Key, code and qualifier.
    sense: [u8; 3],
    data: Vec<u8>,
}

/// Sends a command with room for so much data.
fn send(
    driver: &Driver<'_>,
    ring: &mut TestRing,
    unit: [u8; 8],
    command: &[u8],
    room: u32,
) -> Found {
    let memory = &driver.machine.memory;
    let mut request = [0; 51];
    request[..8].copy_from_slice(&unit);
    request[19..19 + command.len()].copy_from_slice(command);
    memory.put(COMMAND, &request);
    memory.put(DATA, &vec![0xee; room as usize + 1]);
    let mut buffers = vec![(COMMAND, 51, false), (RESPONSE, 108, true)];
    if room > 0 {
        // In two parts, of which the first ends within a sector.
        let first = room.div_ceil(3);
        buffers.push((DATA, first, true));
        buffers.push((DATA + u64::from(first), room - first, true));
    }
    driver.offer(ring, 0, &buffers);
    let (_, used) = driver.wait_used(ring);
    let response = memory.bytes_at(RESPONSE, 108);
    let number = |at: usize| u32::from_le_bytes(response[at..at + 4].try_into().unwrap());
    let written = room - number(4);
    assert_eq!(used, 108 + written);
    assert_eq!(number(0), if response[10] == 2 { 18 } else { 0 });
    let mut data = memory.bytes_at(DATA, room as usize + 1);
    let behind = data.split_off(written as usize);
    assert!(behind.iter().all(|&byte| byte == 0xee), "{command:x?}");
    Found {
        response: response[11],
        status: response[10],
        sense: [response[14], response[24], response[25]],
        data,
    }
}

/// The data that a command gets, or its sense data.
fn ask(driver: &Driver<'_>, ring: &mut TestRing, command: &[u8]) -> Result<Vec<u8>, [u8; 3]> {
    let found = send(driver, ring, DRIVE, command, 16 << 10);
    assert_eq!(found.response, 0);
    match found.status {
        0 => Ok(found.data),
        2 => Err(found.sense),
        other => panic!("status {other}"),
    }
}

#[test]
fn the_cd_is_read_with_zeros_behind_its_end_and_nothing_else() {
    let (_dir, machine) = machine();
    let driver = machine.driver(1);
    let mut ring = driver.start(VERSION_1 | EVENT_IDX, 3, 16).remove(2);
    let mut ask = |command: &[u8]| {
        ring.set_used_event(ring.used_index());
        ask(&driver, &mut ring, command)
    };
    assert_eq!(ask(&[0x25]).unwrap(), [0, 0, 0, 3, 0, 0, 8, 0]);
    let mut all = content();
    all.resize(4 * 2048, 0);
    assert_eq!(ask(&[0x28, 0, 0, 0, 0, 0, 0, 0, 4]).unwrap(), all);
    let read_12 = [0xa8, 0, 0, 0, 0, 2, 0, 0, 0, 2];
    assert_eq!(ask(&read_12).unwrap(), all[2 * 2048..]);
    assert_eq!(ask(&[0x28]), Ok(vec![]));
    for far in [
        &[0x28, 0, 0, 0, 0, 3, 0, 0, 2][..],
        &[0x28, 0, 0xff, 0xff, 0xff, 0xff, 0, 0xff, 0xff],
        &[0xa8, 0, 0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff],
    ] {
        assert_eq!(ask(far), Err([5, 0x21, 0]), "{far:x?}");
    }
    // WRITE(10), and what no standard knows.
    for unknown in [0x2a, 0xff] {
        assert_eq!(ask(&[unknown]), Err([5, 0x20, 0]));
    }
}

#[test]
fn a_driver_learns_what_the_drive_and_the_disc_are() {
    let (_dir, machine) = machine();
    let driver = machine.driver(1);
    let mut ring = driver.start(VERSION_1, 3, 16).remove(2);
    let mut ask = |command: &[u8]| ask(&driver, &mut ring, command);
    let inquiry = ask(&[0x12, 0, 0, 0, 255]).unwrap();
    assert_eq!((inquiry.len(), inquiry[0], inquiry[1]), (36, 5, 0x80));
    assert_eq!(ask(&[0x12, 0, 0, 0, 5]).unwrap(), inquiry[..5]);
    let serial = ask(&[0x12, 1, 0x80, 0, 255]).unwrap();
    assert_eq!(serial, b"\x05\x80\x00\x06cdrom0");
    assert_eq!(ask(&[0x12, 1, 0xb0, 0, 255]), Err(INVALID_FIELD));
    assert_eq!(ask(&[0xa0, 0, 0, 0, 0, 0, 0, 0, 0, 16]).unwrap().len(), 16);
    assert_eq!(ask(&[0x03, 0, 0, 0, 255]).unwrap()[..3], [0x70, 0, 0]);
    // The capabilities by either command: the length, and the page behind its header.
    let short = ask(&[0x1a, 0, 0x2a, 0, 255]).unwrap();
    let long = ask(&[0x5a, 0, 0x2a, 0, 0, 0, 0, 0, 255]).unwrap();
    assert_eq!((short[0], long[1], short[4]), (23, 26, 0x2a));
    assert_eq!(short[4..], long[8..]);
    assert_eq!(ask(&[0x1a, 0, 0x08, 0, 255]), Err(INVALID_FIELD));
    // One track, and what lies behind it, as sectors and as minutes, seconds and frames.
    let toc = ask(&[0x43, 0, 0, 0, 0, 0, 0, 0, 255]).unwrap();
    let tracks = [0, 0x14, 1, 0, 0, 0, 0, 0, 0, 0x14, 0xaa, 0, 0, 0, 0, 4];
    assert_eq!(toc, [&[0, 18, 1, 1][..], &tracks].concat());
    let toc = ask(&[0x43, 2, 0, 0, 0, 0, 0xaa, 0, 255]).unwrap();
    assert_eq!(toc, [0, 10, 1, 1, 0, 0x14, 0xaa, 0, 0, 0, 2, 4]);
    let last_session = ask(&[0x43, 0, 0, 0, 0, 0, 0, 0, 12, 0x40]).unwrap();
    assert_eq!(last_session, [0, 10, 1, 1, 0, 0x14, 1, 0, 0, 0, 0, 0]);
    let features = ask(&[0x46, 0, 0, 0, 0, 0, 0, 0, 255]).unwrap();
    assert_eq!(
        (usize::from(features[3]), features[7]),
        (features.len() - 4, 8)
    );
    let one = ask(&[0x46, 2, 0, 0x1e, 0, 0, 0, 0, 255]).unwrap();
    assert_eq!(one[8..], [0, 0x1e, 1, 4, 0, 0, 0, 0]);
    assert_eq!(ask(&[0x51, 0, 0, 0, 0, 0, 0, 0, 255]).unwrap().len(), 34);
    assert_eq!(ask(&[0x4a, 0, 0, 0, 16, 0, 0, 0, 8]), Err(INVALID_FIELD));
}

#[test]
fn an_ejected_cd_stays_out_until_the_guest_closes_the_tray_also_after_a_move() {
    let (dir, source) = machine();
    let driver = source.driver(1);
    let mut ring = driver.start(VERSION_1, 3, 16).remove(2);
    let state = [0x4a, 1, 0, 0, 16, 0, 0, 0, 8];
    assert_eq!(ask(&driver, &mut ring, &[0]), Ok(vec![]));
    assert_eq!(ask(&driver, &mut ring, &state).unwrap()[5], 0b10);
    // As long as the driver locks the tray, it stays closed.
    let lock = |is_locked| [0x1e, 0, 0, 0, is_locked];
    assert_eq!(ask(&driver, &mut ring, &lock(1)), Ok(vec![]));
    assert_eq!(ask(&driver, &mut ring, &EJECT), Err([5, 0x53, 2]));
    assert_eq!(ask(&driver, &mut ring, &lock(0)), Ok(vec![]));
    assert_eq!(ask(&driver, &mut ring, &EJECT), Ok(vec![]));
    assert_eq!(ask(&driver, &mut ring, &lock(1)), Ok(vec![]));
    source.root.quiesce_all();

    let target = Machine::with_memory(source.memory.clone());
    target.add(1, Box::new(cdrom(&dir.path().join("cd.iso"))));
    target.restore_from(&source);
    target.root.resume_all();
    let driver = target.driver(1);
    assert_eq!(ask(&driver, &mut ring, &state).unwrap()[5], 0b01);
    let mut ring = driver.start(VERSION_1, 3, 16).remove(2);
    for command in [0, 0x25, 0x28, 0xa8, 0x43, 0x51] {
        assert_eq!(ask(&driver, &mut ring, &[command]), Err(TRAY_OPEN));
    }
    let sense = ask(&driver, &mut ring, &[0x03, 0, 0, 0, 18]).unwrap();
    assert_eq!([sense[2], sense[12], sense[13]], TRAY_OPEN);
    assert_eq!(ask(&driver, &mut ring, &CLOSE), Ok(vec![]));
    assert_eq!(ask(&driver, &mut ring, &[0]), Ok(vec![]));
    // A new driver finds no lock.
    assert_eq!(ask(&driver, &mut ring, &EJECT), Ok(vec![]));
}

#[test]
fn other_targets_do_not_exist_and_data_without_room_is_an_overrun() {
    let (_dir, machine) = machine();
    let driver = machine.driver(1);
    let mut ring = driver.start(VERSION_1, 3, 16).remove(2);
    for unit in [[1, 1, 0x40, 0], [1, 0, 0x40, 1], [0xc1, 1, 0, 0]] {
        let unit = [&unit[..], &[0; 4]].concat().try_into().unwrap();
        assert_eq!(send(&driver, &mut ring, unit, &[0], 0).response, 3);
    }
    let read = [0x28, 0, 0, 0, 0, 0, 0, 0, 1];
    assert_eq!(send(&driver, &mut ring, DRIVE, &read, 2047).response, 1);
    assert_eq!(send(&driver, &mut ring, DRIVE, &[0x25], 0).response, 1);
    let data = send(&driver, &mut ring, DRIVE, &read, 2048).data;
    assert_eq!(data, content()[..2048]);
}

#[test]
fn a_cd_that_cannot_be_read_is_a_medium_error() {
    let (dir, machine) = machine();
    let driver = machine.driver(1);
    let mut ring = driver.start(VERSION_1, 3, 16).remove(2);
    let file = std::fs::File::options()
        .write(true)
        .open(dir.path().join("cd.iso"));
    file.unwrap().set_len(2048).unwrap();
    let read = |sector| [0x28, 0, 0, 0, 0, sector, 0, 0, 1];
    assert_eq!(
        ask(&driver, &mut ring, &read(0)).unwrap(),
        content()[..2048]
    );
    assert_eq!(ask(&driver, &mut ring, &read(1)), Err([3, 0x11, 0]));
}

#[test]
fn control_requests_are_answered_and_a_broken_one_needs_a_reset() {
    let (_dir, machine) = machine();
    let driver = machine.driver(1);
    let mut rings = driver.start(VERSION_1, 3, 16);
    for (kind, room) in [(0u32, 1), (1, 5), (2, 5)] {
        machine.memory.put(COMMAND, &kind.to_le_bytes());
        machine.memory.put(RESPONSE, &[0xff]);
        let buffers = [(COMMAND, 24, false), (RESPONSE, room, true)];
        driver.offer(&mut rings[0], 0, &buffers);
        assert_eq!(driver.wait_used(&mut rings[0]), (0, room));
        assert_eq!(machine.memory.value_at::<u8>(RESPONSE), 0);
    }
    let bad: [(u16, &Buffers); 5] = [
        (0, &[(COMMAND, 24, false)]),
        (0, &[(COMMAND, 3, false), (RESPONSE, 5, true)]),
        (2, &[(COMMAND, 51, false)]),
        (2, &[(COMMAND, 50, false), (RESPONSE, 108, true)]),
        (2, &[(COMMAND, 51, false), (RESPONSE, 107, true)]),
    ];
    for (queue, buffers) in bad {
        let mut rings = driver.start(VERSION_1, 3, 16);
        driver.offer(&mut rings[usize::from(queue)], 0, buffers);
        driver.wait_needs_reset();
    }
    // The device needs no other queue than that for requests, and this one always.
    assert!(driver.negotiate(VERSION_1));
    driver.enable_msix();
    let mut ring = driver.describe_queue(2, 16);
    driver.enable_queue(2);
    driver.set_status(15);
    assert_eq!(ask(&driver, &mut ring, &[0]), Ok(vec![]));
    assert!(driver.negotiate(VERSION_1));
    driver.describe_queue(0, 16);
    driver.enable_queue(0);
    driver.set_status(15);
    driver.wait_needs_reset();
}

#[test]
fn the_driver_chooses_the_sizes_of_commands_and_sense_data_before_it_starts() {
    let (_dir, machine) = machine();
    let driver = machine.driver(1);
    let sizes = || [20, 24].map(|at| u32::from_le_bytes(driver.read_device_config(at)));
    assert_eq!(sizes(), [96, 32]);
    assert!(driver.negotiate(VERSION_1));
    driver.write_device_config(20, &14u32.to_le_bytes());
    driver.write_device_config(24, &12u32.to_le_bytes());
    driver.enable_msix();
    let mut ring = driver.describe_queue(2, 16);
    driver.enable_queue(2);
    driver.set_status(15);
    driver.write_device_config(24, &99u32.to_le_bytes());
    assert_eq!(sizes(), [14, 12]);
    let mut request = [0; 19 + 12];
    request[..8].copy_from_slice(&DRIVE);
    request[19] = 0xff;
    machine.memory.put(COMMAND, &request);
    driver.offer(&mut ring, 0, &[(COMMAND, 31, false), (RESPONSE, 26, true)]);
    assert_eq!(driver.wait_used(&mut ring), (0, 26));
    let response: [u8; 26] = machine.memory.value_at(RESPONSE);
    assert_eq!((response[0], response[14], response[24]), (14, 5, 0x20));
    driver.set_status(0);
    assert_eq!(sizes(), [96, 32]);
}

#[test]
fn a_record_of_another_cd_is_refused_and_changes_nothing() {
    use godwit_proto::record::Record;
    use godwit_proto::state::cdrom::CdromState;
    let (dir, _machine) = machine();
    let mut cdrom = cdrom(&dir.path().join("cd.iso"));
    let before = cdrom.save();
    let state = CdromState::decode(&before).unwrap();
    let other = CdromState {
        sectors: state.sectors + 1,
        is_open: true,
        ..state
    };
    for bad in [other.encode().unwrap(), Vec::new(), vec![0; 100]] {
        assert!(cdrom.restore(&bad).is_err());
        assert_eq!(cdrom.save(), before);
    }
}

#[test]
fn a_disk_rate_limit_slows_down_reads() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, content()).unwrap();
    let (mut block, limiter) = (block(file.path()), Arc::<RateLimiter>::default());
    block.limit_by(&limiter);
    let machine = Machine::with_device(Box::new(Cdrom::new(block)));
    let driver = machine.driver(1);
    let mut rings = driver.start(VERSION_1 | EVENT_IDX, 3, 16);
    let start = Instant::now();
    limiter.set(20 * 2048, 0);
    for _ in 0..8 {
        let read_first_sector = [0x28, 0, 0, 0, 0, 0, 0, 0, 1];
        let found = send(&driver, &mut rings[2], DRIVE, &read_first_sector, 2048);
        assert_eq!(found.data, content()[..2048]);
    }
    // The burst covers 2 reads, and the last one is not repaid yet.
    assert!(start.elapsed() >= Duration::from_millis(250));
}
