use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use flate2::{Decompress, FlushDecompress};
use godwit_proto::process::ConsoleEvent;
use godwit_system::wait::Flag;
use godwit_vmm::guest::{Pointer, Shown};

use super::pixels::PIXEL;
use super::rfb::{self, Display};

const RAW: i32 = 0;
const ZRLE: i32 = 16;
const SIZE: i32 = -223;

#[derive(Clone)]
struct Guest(Arc<Mutex<State>>);

struct State {
    shown: Shown,
    is_paused: bool,
    /// What a takeover paints over the first pixel while a picture waits.
    undo: Option<[u8; PIXEL]>,
    pixels: Vec<u8>,
    typed: Vec<u8>,
    pointed: Vec<Pointer>,
}

impl Guest {
    fn with(width: u16, height: u16) -> Self {
        let guest = Self(Arc::new(Mutex::new(State {
            shown: Shown::Nothing,
            is_paused: false,
            undo: None,
            pixels: Vec::new(),
            typed: Vec::new(),
            pointed: Vec::new(),
        })));
        guest.turn_to(width, height);
        guest
    }

    fn turn_to(&self, width: u16, height: u16) {
        let mut guest = self.0.lock().unwrap();
        guest.shown = Shown::Picture(width, height);
        guest.pixels = vec![0; usize::from(width) * usize::from(height) * PIXEL];
    }

    fn paint(&self, pixel: usize, colour: [u8; PIXEL]) {
        self.0.lock().unwrap().pixels[pixel * PIXEL..][..PIXEL].copy_from_slice(&colour);
    }

    fn end(&self) {
        self.0.lock().unwrap().shown = Shown::Gone;
    }
}

impl Display for Guest {
    fn wait_released(&self) -> bool {
        let undo = self.0.lock().unwrap().undo.take();
        undo.inspect(|colour| self.paint(0, *colour)).is_none()
    }

    fn if_running(&self, send: impl FnOnce()) -> bool {
        let is_running = !self.0.lock().unwrap().is_paused;
        is_running.then(send).is_some()
    }

    fn copy(&self, pixels: &mut Vec<u8>) -> Shown {
        let guest = self.0.lock().unwrap();
        pixels.clone_from(&guest.pixels);
        guest.shown
    }

    fn send_key(&self, code: &[u8]) {
        self.0.lock().unwrap().typed.extend(code);
    }

    fn set_pointer(&self, pointer: Pointer) {
        self.0.lock().unwrap().pointed.push(pointer);
    }
}

/// The viewer's end of a connection, whose reads time out, and the server's.
fn sockets() -> (UnixStream, UnixStream) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let timeout = Some(Duration::from_secs(20));
    ours.set_read_timeout(timeout).unwrap();
    (ours, theirs)
}

struct Viewer {
    stream: UnixStream,
    server: JoinHandle<std::io::Result<()>>,
}

impl Viewer {
    fn connect(guest: &Guest) -> Self {
        let (stream, theirs) = sockets();
        let Shown::Picture(width, height) = guest.0.lock().unwrap().shown else {
            panic!("the guest shows no picture");
        };
        let guest = guest.clone();
        let server = thread::spawn(move || rfb::serve(&theirs, &guest, None, &Flag::new()?));
        let mut viewer = Self { stream, server };
        assert_eq!(viewer.take(12), b"RFB 003.008\n");
        viewer.send(b"RFB 003.008\n");
        assert_eq!(viewer.take(2), [1, 1], "no password");
        viewer.send(&[1]);
        assert_eq!(viewer.take(4), [0; 4]);
        viewer.send(&[1]);
        assert_eq!(viewer.size(), [width, height]);
        viewer
    }

    /// The size of the picture at the beginning.
    fn size(&mut self) -> [u16; 2] {
        let hello = self.take(24);
        let name = u32::from_be_bytes(hello[20..].try_into().unwrap());
        self.take(name as usize);
        [0, 2].map(|at| u16::from_be_bytes([hello[at], hello[at + 1]]))
    }

    fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).unwrap();
    }

    fn take(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.stream.read_exact(&mut bytes).unwrap();
        bytes
    }

    fn can(&mut self, encodings: &[i32]) {
        let mut message = vec![2, 0, 0, encodings.len() as u8];
        message.extend(encodings.iter().flat_map(|encoding| encoding.to_be_bytes()));
        self.send(&message);
    }

    fn ask(&mut self, only_changes: bool) {
        self.send(&[3, only_changes.into(), 0, 0, 0, 0, 0, 0, 0, 0]);
    }

    /// The places and encodings of an update that has only `count` rectangles, each without content.
    fn rectangle(&mut self) -> ([u16; 4], i32) {
        let bytes = self.take(12);
        let place = [0, 2, 4, 6].map(|at| u16::from_be_bytes([bytes[at], bytes[at + 1]]));
        (place, i32::from_be_bytes(bytes[8..].try_into().unwrap()))
    }

    /// The place and encoding of an update that has one rectangle.
    fn only_rectangle(&mut self) -> ([u16; 4], i32) {
        assert_eq!(self.take(4), [0, 0, 0, 1]);
        self.rectangle()
    }

    fn leave(self) {
        drop(self.stream);
        self.server.join().unwrap().unwrap();
    }
}

#[test]
fn a_viewer_gets_the_picture_and_then_only_what_changes() {
    let guest = Guest::with(100, 70);
    guest.paint(0, [1, 2, 3, 9]);
    let mut viewer = Viewer::connect(&guest);
    viewer.ask(false);
    assert_eq!(viewer.take(4), [0, 0, 0, 2], "two rows of tiles");
    assert_eq!(viewer.rectangle(), ([0, 0, 100, 64], RAW));
    let pixels = viewer.take(100 * 64 * PIXEL);
    assert_eq!(pixels[..5], [1, 2, 3, 0, 0]);
    assert_eq!(viewer.rectangle(), ([0, 64, 100, 6], RAW));
    viewer.take(100 * 6 * PIXEL);
    viewer.ask(true);
    thread::sleep(Duration::from_millis(100));
    guest.paint(69 * 100 + 99, [255; 4]);
    assert_eq!(viewer.only_rectangle(), ([64, 64, 36, 6], RAW));
    assert_eq!(
        viewer.take(36 * 6 * PIXEL)[36 * 6 * PIXEL - 4..],
        [255, 255, 255, 0]
    );
    viewer.leave();
}

#[test]
fn a_picture_that_is_not_released_is_never_sent() {
    let guest = Guest::with(1, 1);
    guest.paint(0, [1, 1, 1, 0]);
    guest.0.lock().unwrap().undo = Some([2, 2, 2, 0]);
    let mut viewer = Viewer::connect(&guest);
    viewer.ask(false);
    assert_eq!(viewer.only_rectangle(), ([0, 0, 1, 1], RAW));
    assert_eq!(viewer.take(PIXEL), [2, 2, 2, 0]);
}

#[test]
fn compressed_tiles_have_one_colour_or_a_palette_or_all_pixels() {
    let guest = Guest::with(192, 1);
    (64..66).for_each(|pixel| guest.paint(pixel, [7, 8, 9, 0]));
    (128..192).for_each(|pixel| guest.paint(pixel, [pixel as u8, 0, 0, 0]));
    let mut viewer = Viewer::connect(&guest);
    viewer.can(&[RAW, ZRLE]);
    let mut unpack = Decompress::new(true);
    for _ in 0..2 {
        viewer.ask(false);
        assert_eq!(viewer.only_rectangle(), ([0, 0, 192, 1], ZRLE));
        let length = u32::from_be_bytes(viewer.take(4).try_into().unwrap());
        let packed = viewer.take(length as usize);
        let mut tiles = Vec::with_capacity(4096);
        unpack
            .decompress_vec(&packed, &mut tiles, FlushDecompress::Sync)
            .unwrap();
        let (one, rest) = tiles.split_at(4);
        assert_eq!(one, [1, 0, 0, 0]);
        let (two, rest) = rest.split_at(15);
        assert_eq!(two[..8], [2, 7, 8, 9, 0, 0, 0, 0b0011_1111]);
        assert_eq!(two[8..], [255; 7]);
        assert_eq!(rest.len(), 1 + 64 * 3);
        assert_eq!(rest[..7], [0, 128, 0, 0, 129, 0, 0]);
    }
}

#[test]
fn a_picture_of_another_size_is_announced_and_the_end_of_the_guest_ends_the_stream() {
    let guest = Guest::with(8, 8);
    let mut viewer = Viewer::connect(&guest);
    viewer.can(&[RAW, SIZE]);
    guest.turn_to(16, 4);
    viewer.ask(true);
    assert_eq!(viewer.only_rectangle(), ([0, 0, 16, 4], SIZE));
    viewer.ask(true);
    assert_eq!(viewer.only_rectangle(), ([0, 0, 16, 4], RAW));
    viewer.take(16 * 4 * PIXEL);
    guest.end();
    assert_eq!(viewer.stream.read_to_end(&mut Vec::new()).unwrap(), 0);
    viewer.server.join().unwrap().unwrap();
}

#[test]
fn keys_reach_the_guest_by_their_symbol_or_their_code() {
    let guest = Guest::with(8, 8);
    let mut viewer = Viewer::connect(&guest);
    viewer.can(&[-258]);
    assert_eq!(viewer.only_rectangle(), ([0; 4], -258));
    viewer.send(&[4, 1, 0, 0, 0, 0, 0, b'a']);
    viewer.send(&[4, 0, 0, 0, 0, 0, 0, b'a']);
    // A German keyboard's y is where the US keyboard has z.
    viewer.send(&[255, 0, 0, 1, 0, 0, 0, b'y', 0, 0, 0, 0x2c]);
    viewer.send(&[255, 0, 0, 0, 0, 0, 0xff, 0x52, 0, 0, 0, 0xc8]);
    viewer.send(&[4, 1, 0, 0, 0x01, 0, 0x20, 0xac]);
    viewer.leave();
    // The viewer left with a key pressed, which is released for it.
    assert_eq!(
        guest.0.lock().unwrap().typed,
        [0x1e, 0x9e, 0x2c, 0xe0, 0xc8, 0xac]
    );
}

#[test]
fn the_mouse_reaches_the_guest_and_its_buttons_are_released_when_the_viewer_leaves() {
    let guest = Guest::with(101, 51);
    let mut viewer = Viewer::connect(&guest);
    viewer.send(&[5, 0b100, 0, 100, 0, 25]);
    viewer.send(&[5, 0b1_0100, 0, 0, 0, 50]);
    viewer.leave();
    let pointer = |x, y, buttons, wheel| Pointer {
        x,
        y,
        buttons,
        wheel,
    };
    let expected = [
        pointer(32767, 16384, 0b100, 0),
        pointer(0, 32767, 0b100, -1),
        pointer(0, 32767, 0, 0),
    ];
    assert_eq!(guest.0.lock().unwrap().pointed, expected);
}

#[test]
fn a_viewer_that_breaks_the_protocol_is_disconnected_with_the_reason() {
    for (message, reason) in [
        (&[77][..], "unknown message"),
        (&[2, 0, 255, 255], "too many encodings"),
        (&[6, 0, 0, 0, 255, 255, 255, 255], "too much clipboard text"),
        (&[0; 20], "color map"),
    ] {
        let mut viewer = Viewer::connect(&Guest::with(8, 8));
        viewer.send(message);
        let error = viewer.server.join().unwrap().unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

/// Runs a session, whose `input` requests a picture, and hands it over. Returns the picture's zlib data and the state.
fn session(guest: &Guest, state: &[u8], input: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let (mut stream, theirs) = sockets();
    stream.write_all(input).unwrap();
    let handover = Arc::new(Flag::new().unwrap());
    let (guest, state, flag) = (guest.clone(), state.to_vec(), handover.clone());
    let server = thread::spawn(move || rfb::serve(&theirs, &guest, Some(&state), &flag));
    let (mut bytes, mut picture, mut accepted) = (Vec::new(), Vec::new(), 0);
    loop {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        bytes.extend(byte);
        match ConsoleEvent::decode(&mut &bytes[..]).unwrap() {
            None => continue,
            Some(ConsoleEvent::Output(_, [0, 0, 0, 1, update @ ..])) => {
                picture = update[16..].to_vec();
                handover.raise();
            }
            Some(ConsoleEvent::Accepted(total)) => accepted = total,
            Some(ConsoleEvent::HandedOver(state)) => {
                assert_eq!(accepted, input.len() as u64);
                server.join().unwrap().unwrap();
                return (picture, state.to_vec());
            }
            Some(_) => {}
        }
        bytes.clear();
    }
}

#[test]
fn a_viewer_migrates_with_its_zlib_stream_and_the_keys_of_the_downtime() {
    let (source, target) = (Guest::with(1, 1), Guest::with(1, 1));
    source.0.lock().unwrap().is_paused = true;
    target.paint(0, [7, 8, 9, 0]);
    let ask = [3, 1, 0, 0, 0, 0, 0, 0, 0, 0];
    let (zrle, key) = ([2, 0, 0, 1, 0, 0, 0, 16], [4, 1, 0, 0, 0, 0, 0, b'a']);
    let input = [&b"RFB 003.008\n\x01\x01"[..], &zrle, &key, &ask].concat();
    let (first, state) = session(&source, &[], &input);
    let (second, _) = session(&target, &state, &ask);
    let mut tiles = Vec::with_capacity(64);
    Decompress::new(true)
        .decompress_vec(&[first, second].concat(), &mut tiles, FlushDecompress::Sync)
        .unwrap();
    assert_eq!(tiles, [1, 0, 0, 0, 1, 7, 8, 9]);
    assert!(source.0.lock().unwrap().typed.is_empty());
    assert_eq!(target.0.lock().unwrap().typed, [0x1e]);
}
