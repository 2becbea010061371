//! The VGA adapter of machine type `pc`.

use godwit_proto::pc::MachineType;

use super::*;
use crate::support::start_logging;

/// A boot sector that calls the video BIOS whenever the test has written BX, CX, DX, AX and a flag to [`CALL`].
const PROXY: &[&[u8]] = &[
    b"\x31\xc0\x8e\xd8",             // xor ax, ax; mov ds, ax
    b"\x80\x3e\x08\x90\x00\x74\xf9", // next: cmp byte [0x9008], 0; je next
    b"\xbc\x00\x90\x5b\x59\x5a\x58", // mov sp, 0x9000; pop bx; pop cx; pop dx; pop ax
    b"\xbc\x00\x70\xcd\x10",         // mov sp, 0x7000; int 0x10
    b"\xc6\x06\x08\x90\x00\xeb\xe6", // mov byte [0x9008], 0; jmp next
];
const CALL: u64 = 0x9000;
/// cli; xor ax, ax; mov ss, ax; mov byte ss:[0x9009], 1
const ANNOUNCE: &[u8] = b"\xfa\x31\xc0\x8e\xd0\x36\xc6\x06\x09\x90\x01";

/// A BIOS that moves the BAR to 0xc000_0000, and keeps writing to page 5 there and to page 2 of the window.
const WRITER: &[&[u8]] = &[
    b"\xba\xf8\x0c\x66\xb8\x10\xf9\x00\x80\x66\xef", // out 0xcf8, BAR 0 of 31.1
    b"\xb2\xfc\x66\xb8\x00\x00\x00\xc0\x66\xef",     // out 0xcfc, 0xc000_0000
    b"\xb2\xf8\x66\xb8\x04\xf9\x00\x80\x66\xef",     // out 0xcf8, its command register
    b"\xb2\xfc\xb0\x03\xee",                         // out 0xcfc, 3
    b"\xba\xc4\x03\xb8\x02\x0f\xef\xb8\x04\x0e\xef", // all planes, chained
    b"\xb2\xce\xb8\x08\xff\xef",                     // all bits
    b"\x2e\x0f\x01\x16\x00\x01",                     // lgdt cs:[0x100]
    b"\x0f\x20\xc0\x0c\x01\x0f\x22\xc0",             // set CR0.PE
    b"\xb8\x08\x00\x8e\xd8",                         // mov ax, 8; mov ds, ax
    b"\x67\xc6\x05\x00\x50\x00\xc0\x01",             // next: mov byte [0xc000_5000], 1
    b"\x67\xc6\x05\x00\x20\x0a\x00\x01\xeb\xee",     // mov byte [0xa_2000], 1; jmp next
];
/// The GDT's limit and address in place of its first entry, and a flat data segment.
const GDT: &[u8] = b"\x0f\x00\x00\x01\x0f\x00\x00\x00\xff\xff\x00\x00\x00\x93\xcf\x00";

impl Pc {
    fn byte(&self, offset: u64) -> u8 {
        let mut byte = [0];
        self.guest.ram().read(offset, &mut byte).unwrap();
        byte[0]
    }

    fn video_call(&mut self, [ax, bx, cx, dx]: [u16; 4]) {
        let ram = self.guest.ram();
        ram.write(CALL, [bx, cx, dx, ax].map(u16::to_le_bytes).as_flattened())
            .unwrap();
        ram.write(CALL + 8, &[1]).unwrap();
        self.wait_until("return from the video BIOS", |pc| pc.byte(CALL + 8) == 0);
    }

    /// The pixels that are not black, as x, y and 0xrrggbb, on a screen that must have this size.
    fn lit(&self, (width, height): (u16, u16)) -> Vec<(usize, usize, u32)> {
        let mut pixels = Vec::new();
        assert_eq!(
            self.guest.screen().unwrap().copy(&mut pixels),
            Shown::Picture(width, height)
        );
        let black = vec![0; usize::from(width) * 4];
        let rows = pixels
            .chunks(black.len())
            .enumerate()
            .filter(|(_, row)| *row != black);
        rows.flat_map(|(y, row)| {
            (0..)
                .zip(row.as_chunks().0)
                .map(move |(x, pixel)| (x, y, u32::from_le_bytes(*pixel)))
        })
        .filter(|(.., color)| *color != 0)
        .collect()
    }

    fn video_page(&self) -> u64 {
        self.guest.ram().video_slot().unwrap().first_page
    }
}

#[test]
fn the_vga_bios_draws_in_text_planar_and_vbe_modes() {
    let disk = tempfile::NamedTempFile::new().unwrap();
    let mut sector = [ANNOUNCE, &PROXY.concat()].concat();
    sector.resize(510, 0);
    std::fs::write(&disk, [&sector[..], &[0x55, 0xaa]].concat()).unwrap();
    disk.as_file().set_len(1 << 20).unwrap();
    let Some(mut spec) = spec(&[("system", disk.path().to_str().unwrap())]) else {
        return;
    };
    spec.hardware.pc.machine = MachineType::Pc;
    let mut pc = Pc::start(&spec);
    pc.expect("SeaBIOS");
    pc.wait_until("boot sector", |pc| pc.byte(CALL + 9) == 1);

    // A yellow full block in the second row scrolls into the first, and leaves the gray cursor behind.
    for call in [
        [3, 0, 0, 0],
        [0x0200, 0, 0, 0x0100],
        [0x09db, 0x0e, 1, 0],
        [0x0601, 0x0700, 0, 0x0100],
    ] {
        pc.video_call(call);
    }
    pc.hand_over();
    let lines = (0..16)
        .map(|y| (y, 0xff_ff55))
        .chain([29, 30].map(|y| (y, 0xaa_aaaa)));
    let expected: Vec<_> = lines
        .flat_map(|(y, color)| (0..9).map(move |x| (x, y, color)))
        .collect();
    assert_eq!(pc.lit((720, 400)), expected);

    for (mode, size, scale, color) in [
        (0x04, (640, 400), 2, 0xff_55ff),
        (0x0d, (640, 400), 2, 0x00_aa00),
        (0x12, (640, 480), 1, 0x00_aa00),
        (0x13, (640, 400), 2, 0x00_aa00),
    ] {
        pc.video_call([mode, 0, 0, 0]);
        pc.video_call([0x0c02, 0, 301, 199]);
        let lit = pc.lit(size);
        assert_eq!(
            (lit.len(), lit[0]),
            (scale * scale, (301 * scale, 199 * scale, color)),
            "mode {mode:#x}"
        );
    }

    // The first pixel of the second row.
    for (mode, size, row_bytes, pixel, color) in [
        (0x102, (800, 600), 400, &[0, 0x80][..], 0x00_aa00),
        (0x100, (640, 400), 640, &[4], 0xaa_0000),
        (0x10d, (320, 200), 640, &[0xe0, 0x43], 0x84_ff00),
        (0x10f, (320, 200), 960, &[1, 2, 3], 0x03_0201),
        (0x140, (320, 200), 1280, &[1, 2, 3], 0x03_0201),
        (0x114, (800, 600), 1600, &[0x1f, 0x84], 0x84_82ff),
    ] {
        pc.video_call([0x4f02, mode, 0, 0]);
        pc.guest
            .ram()
            .write(pc.video_page() * 4096 + row_bytes, pixel)
            .unwrap();
        assert_eq!(pc.lit(size), [(0, 1, color)], "mode {mode:#x}");
    }

    pc.guest.pause().unwrap();
    pc.guest.reset().unwrap();
    pc.wait_until("boot sector", |pc| pc.byte(CALL + 9) == 1);
    assert!(
        pc.lit((720, 400)).len() > 1000,
        "the messages of the BIOS are missing"
    );
}

#[test]
fn video_memory_follows_its_bar_and_is_in_the_dirty_log() {
    let mut image = Vec::new();
    // The reset vector jumps to f000:0000.
    for (part, end) in [
        (&WRITER.concat()[..], 0x100),
        (GDT, 0xfff0),
        (b"\xea\x00\x00\x00\xf0", 0x1_0000),
    ] {
        image.extend(part);
        image.resize(end, 0);
    }
    let bios = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&bios, image).unwrap();
    let mut spec = firmware_spec(Kernel::Bios, &bios);
    spec.hardware.pc.machine = MachineType::Pc;
    for processor in [ProcessorChoice::Auto, ProcessorChoice::Software] {
        let attachments = |inherited| Attachments {
            inherited,
            processor,
            files: open_files(&spec),
            ..Attachments::default()
        };
        let source = Guest::build(&spec, attachments(None)).unwrap();
        assert_writes_are_logged(&source);
        let target =
            Guest::build_waiting(&spec, attachments(Some(source.inherited().unwrap()))).unwrap();
        target.take_state(&source.save().unwrap()).unwrap();
        source.relinquish().unwrap();
        assert_writes_are_logged(&target);
    }
}

/// Runs a paused [`WRITER`] until the log has its two pages, and no others of video memory.
fn assert_writes_are_logged(guest: &Guest) {
    let first = guest.ram().video_slot().unwrap().first_page;
    let (log, mut dirty) = (guest.dirty_log(), start_logging(guest));
    guest.resume().unwrap();
    let deadline = Instant::now() + PATIENCE;
    while dirty.words(first, 64) != [1 << 2 | 1 << 5] {
        let event = guest.wait(Some(Instant::now() + Duration::from_millis(2)));
        assert!(
            event.is_none() && Instant::now() < deadline,
            "{event:?}, {:x?}",
            dirty.words(first, 64)
        );
        log.collect(&mut dirty).unwrap();
    }
    guest.pause().unwrap();
    log.stop().unwrap();
}
