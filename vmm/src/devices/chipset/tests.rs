use std::sync::mpsc::{Receiver, channel};

use godwit_proto::state::chipset::RtcState;
use jiff::civil::datetime;
use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::devices::firmware::{FirmwarePorts, cmos_memory};
use crate::testing::{TestEdges, TestLevel, read};

const SECOND: u64 = 1_000_000_000;
/// From the century to the seconds.
const TIME: [u8; 7] = [0x32, 9, 8, 7, 4, 2, 0];

impl Rtc {
    fn before_2000() -> Self {
        Self::new(cmos_memory(&[]), datetime(1999, 12, 31, 23, 59, 58, 0), 0)
    }

    fn at(&mut self, index: u8) -> &mut Self {
        self.0.index = index;
        self
    }

    fn shown(&mut self) -> [u8; 7] {
        TIME.map(|index| self.at(index).read())
    }
}

#[test]
fn the_rtc_counts_in_each_format_and_follows_the_host_backward() {
    let mut rtc = Rtc::before_2000();
    rtc.advance(2 * SECOND - 1000);
    assert_eq!(rtc.at(0xa).read(), 0xa6, "update in progress");
    rtc.advance(2 * SECOND);
    assert_eq!(
        (rtc.shown(), rtc.at(6).read()),
        ([0x20, 0, 1, 1, 0, 0, 0], 7)
    );
    rtc.at(0xb).write(0x04);
    assert_eq!(rtc.shown(), [20, 0, 1, 1, 12, 0, 0]);
    rtc.advance(SECOND);
    assert_eq!(rtc.shown(), [19, 99, 12, 31, 0x8b, 59, 59]);
}

#[test]
fn the_rtc_stands_still_while_it_is_set_and_keeps_that_time_through_a_reset() {
    let mut rtc = Rtc::before_2000();
    rtc.at(0xb).write(0x82);
    rtc.at(0xa).write(0x76);
    let time = [0x20, 0x40, 2, 0x28, 0x23, 0x59, 0x59];
    for (step, (index, value)) in (1..).zip(TIME.into_iter().zip(time)) {
        rtc.at(index).write(value);
        rtc.advance(step * SECOND);
    }
    rtc.at(0xb).write(0x12);
    rtc.at(0xa).write(0x26);
    assert_eq!(rtc.next_interrupt(), Some(Duration::from_millis(500)));
    rtc.reset(cmos_memory(&[]));
    rtc.advance(8 * SECOND);
    assert_eq!(
        (rtc.shown(), rtc.is_interrupting()),
        ([0x20, 0x40, 2, 0x29, 0, 0, 0], false)
    );
}

#[test]
fn the_rtc_wakes_only_for_the_next_enabled_interrupt() {
    for (enable, alarm, due, flags) in [
        (0x02, [0, 0, 0], None, 0),
        (0x42, [0, 0, 0], Some(976_563), 0xc0),
        (0x12, [0, 0, 0], Some(SECOND), 0xd0),
        (0x22, [0x10, 1, 3], Some(36_065 * SECOND), 0xf0),
        (0x22, [0x23, 0x59, 0x58], Some(86_400 * SECOND), 0xf0),
        (0x22, [0xff, 2, 0xc0], Some(122 * SECOND), 0xf0),
        (0x22, [0, 0, 0x60], None, 0),
    ] {
        let mut rtc = Rtc::before_2000();
        for (index, value) in [5, 3, 1].into_iter().zip(alarm) {
            rtc.at(index).write(value);
        }
        rtc.at(0xb).write(enable);
        assert_eq!(rtc.next_interrupt(), due.map(Duration::from_nanos));
        let Some(due) = due else { continue };
        rtc.advance(due - 1);
        assert!(!rtc.is_interrupting());
        rtc.advance(due);
        assert_eq!(
            (rtc.next_interrupt(), rtc.at(0xc).read(), rtc.read()),
            (None, flags, 0)
        );
    }
}

#[test]
fn the_pm_timer_has_32_bits_and_interrupts_when_the_highest_changes() {
    let start = Instant::now();
    let mut pm = Pm::new(PmState::default(), start);
    pm.advance(start + Duration::from_secs(100));
    assert_eq!(
        [8, 9, 10, 11].map(|at| pm.read(at)),
        357_954_500_u32.to_le_bytes()
    );
    assert_eq!(pm.next_interrupt(), None);
    pm.write(2, 1);
    assert_eq!(pm.next_interrupt().unwrap().as_secs(), 499);
    pm.advance(start + Duration::from_secs(600));
    assert!(pm.is_interrupting());
}

struct Board {
    chipset: Chipset,
    pio: Bus,
    mmio: Bus,
    sci: Arc<TestLevel>,
    edges: Receiver<()>,
    events: Receiver<PowerEvent>,
}

impl Board {
    fn new(id: u8) -> Self {
        let ((edge, edges), (power, events)) = (channel(), channel());
        let sci = Arc::<TestLevel>::default();
        let outputs = Outputs {
            rtc: Arc::new(TestEdges(edge)),
            sci: sci.clone(),
            power: Arc::new(move |event| power.send(event).unwrap()),
        };
        let id = VmGenerationId::from_bytes([id; 16]);
        let chipset = Chipset::start(cmos_memory(&[]), &TimeZone::UTC, id, outputs).unwrap();
        let (mut pio, mut mmio) = (Bus::new(), Bus::new());
        FirmwarePorts::new(&mut pio).unwrap();
        chipset.register(&mut pio, &mut mmio).unwrap();
        Self {
            chipset,
            pio,
            mmio,
            sci,
            edges,
            events,
        }
    }

    fn sci(&self) -> bool {
        self.sci.is_asserted()
    }
}

#[test]
fn interrupts_and_the_generation_id_migrate() {
    let (source, target) = (Board::new(1), Board::new(2));
    source.chipset.resume();
    source.pio.write(0x70, &[0x0b, 0x42]);
    source.edges.recv_timeout(Duration::from_secs(30)).unwrap();
    source.chipset.line(Event::HotPlug).trigger().unwrap();
    assert!(!source.sci());
    source.pio.write(0x62e, &[2]);
    assert!(source.sci());
    source.chipset.pause();
    target.chipset.restore(&source.chipset.save());
    assert!(!source.sci() && !target.sci() && target.edges.try_recv().is_err());
    target.chipset.resume();
    assert!(target.sci() && target.edges.try_recv().is_ok());
    target.pio.write(0x62c, &[2]);
    assert!(!target.sci());
    target.pio.write(0x624, &[1, 0x14]);
    target.pio.write(0x624, &[1, 0x34]);
    assert!(target.events.try_iter().eq([PowerEvent::PowerOff]));
    target.chipset.reset();
    assert_eq!(read(&target.mmio, 0xfed6_0008), [1; 8]);
}

#[test]
fn the_sci_follows_the_registers_through_random_accesses_and_states() {
    let board = Board::new(1);
    board.chipset.resume();
    let mut seed = 71_u64;
    let mut random = || {
        seed = xxh3_64(&seed.to_le_bytes());
        seed
    };
    for _ in 0..300 {
        board.chipset.restore(&ChipsetState {
            rtc: RtcState {
                index: random() as u8,
                registers: std::array::from_fn(|_| random() as u8),
                fraction_ns: random() as u32,
                realtime_ns: random(),
            },
            pm: PmState {
                status: random() as u32,
                enable: 1 << (random() % 32),
                control: random() as u16,
                timer_ticks: random() as u32,
            },
            generation_id: VmGenerationId::from_bytes([1; 16]),
        });
        for _ in 0..20 {
            board
                .pio
                .write(0x70, &[random() as u8 & 0x8f, random() as u8]);
            for (bus, base, len) in [
                (&board.pio, 0x70, 2),
                (&board.pio, 0x620, 16),
                (&board.mmio, 0xfed6_0000, 16),
            ] {
                let data = &mut random().to_le_bytes()[..1 << (random() % 4)];
                bus.write(base + random() % len, data);
                bus.read(base + random() % len, data);
            }
            let state = board.chipset.save();
            assert_eq!(board.sci(), state.pm.status & state.pm.enable != 0);
            assert_eq!(state.generation_id.as_bytes(), &[1; 16]);
        }
        board.chipset.reset();
    }
}
