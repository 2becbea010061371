//! The conversation with a viewer (RFC 6143).

use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use godwit_system::wait::{self, Flag, Watched};
use godwit_vmm::guest::{Pointer, Screen, Shown};
use serde::{Deserialize, Serialize};

use super::input::{Event, Input};
use super::keys;
use super::pixels::{Area, Format, PIXEL, TILE, Zrle};
use super::wire::Wire;

/// Limit for a viewer that has begun to send a message, or takes nothing.
const PATIENCE: Duration = Duration::from_secs(10);
/// The shortest time between two pictures.
const FRAME: Duration = Duration::from_millis(40);
/// How often a viewer that asks for nothing is told that the guest has ended.
const IDLE: Duration = Duration::from_secs(1);
/// How long a picture waits for the standby, before input is served and a new one is taken.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time between input events that have waited. A burst would overflow the keyboard's buffer.
const INPUT_INTERVAL: Duration = Duration::from_millis(5);
/// The largest picture that another process may claim a viewer has.
const MAX_PICTURE_BYTES: usize = 256 << 20;
/// The most encodings, and the most text for the clipboard, that a viewer may send.
const MOST_ENCODINGS: u16 = 1024;
const MOST_TEXT: u32 = 16 << 20;
/// What a viewer sees before the guest has a picture.
const DARK: (u16, u16) = (640, 480);

const VERSION: &[u8; 12] = b"RFB 003.008\n";
const NAME: &[u8] = b"Godwit";

const RAW: i32 = 0;
const ZRLE: i32 = 16;
/// The viewer can change the size of its picture (7.8.2).
const SIZE: i32 = -223;
/// The viewer can send the codes of keys beside their symbols (QEMU, `docs/interop/vnc-ledstate-pseudo-encoding.rst` and
/// the RFB protocol of the community, "QEMU Extended Key Event").
const KEY_CODES: i32 = -258;

/// The screen, keyboard and pointer that a viewer is connected to.
pub(super) trait Display {
    /// As [`Screen::copy`].
    fn copy(&self, pixels: &mut Vec<u8>) -> Shown;
    /// Waits until no takeover can undo the last copy. Returns false if that takes too long.
    fn wait_released(&self) -> bool;
    /// As [`Screen::if_running`].
    fn if_running(&self, send: impl FnOnce()) -> bool;
    /// As [`Screen::send_key`].
    fn send_key(&self, code: &[u8]);
    /// As [`Screen::set_pointer`].
    fn set_pointer(&self, pointer: Pointer);
}

impl Display for Screen {
    fn wait_released(&self) -> bool {
        self.output().wait_released(RELEASE_TIMEOUT)
    }

    fn if_running(&self, send: impl FnOnce()) -> bool {
        Self::if_running(self, send)
    }

    fn copy(&self, pixels: &mut Vec<u8>) -> Shown {
        Self::copy(self, pixels)
    }

    fn send_key(&self, code: &[u8]) {
        Self::send_key(self, code);
    }

    fn set_pointer(&self, pointer: Pointer) {
        Self::set_pointer(self, pointer);
    }
}

/// Serves a viewer until it leaves, the guest ends, or `handover` is raised. A session has a `state`, which is empty unless
/// it comes from another process.
pub(super) fn serve(
    stream: &UnixStream,
    display: &impl Display,
    state: Option<&[u8]>,
    handover: &Flag,
) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_write_timeout(Some(PATIENCE))?;
    let mut viewer = Viewer {
        wire: Wire::new(stream, state.is_some())?,
        display,
        format: Format::OWN,
        encodings: Vec::new(),
        zrle: None,
        size: DARK,
        seen: Vec::new(),
        now: Vec::new(),
        wants: None,
        input: Input::default(),
    };
    match state {
        None | Some([]) => viewer.greet()?,
        Some(state) => viewer.restore(state)?,
    }
    let end = viewer.run(handover);
    viewer.input.release(display);
    end
}

/// What the next process needs to continue with a viewer, as JSON. Other versions read it, so a new field needs a default.
#[derive(Serialize, Deserialize)]
struct Saved {
    format: [u8; 16],
    encodings: Vec<i32>,
    has_zlib_header: bool,
    size: (u16, u16),
    wants: Option<Wanted>,
    input: Input,
}

/// What a viewer waits for.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Wanted {
    Changes,
    Everything,
}

struct Viewer<'a, D> {
    wire: Wire<'a>,
    display: &'a D,
    format: Format,
    encodings: Vec<i32>,
    /// `None` until the viewer has the header of the zlib stream.
    zrle: Option<Zrle>,
    /// The size of the viewer's picture, and its content; empty before the first one.
    size: (u16, u16),
    seen: Vec<u8>,
    now: Vec<u8>,
    wants: Option<Wanted>,
    input: Input,
}

impl<D: Display> Viewer<'_, D> {
    /// Agrees on the version and on no password, and tells the size of the picture (7.1 to 7.3).
    fn greet(&mut self) -> io::Result<()> {
        self.wire.write_all(VERSION)?;
        let version: [u8; 12] = self.read()?;
        if !version.starts_with(b"RFB 003.") {
            return Err(broken("the VNC client uses an unsupported protocol"));
        }
        // Version 3.3 leaves the choice to this side.
        let is_old = version < *b"RFB 003.007\n";
        if is_old {
            self.wire.write_all(&1u32.to_be_bytes())?;
        } else {
            self.wire.write_all(&[1, 1])?;
            let [choice] = self.read()?;
            if choice != 1 {
                return Err(broken(
                    "the VNC client requested an unsupported authentication method",
                ));
            }
            if version >= *VERSION {
                self.wire.write_all(&0u32.to_be_bytes())?;
            }
        }
        let [_shares] = self.read()?;
        if let Shown::Picture(width, height) = self.display.copy(&mut self.now) {
            self.size = (width, height);
        }
        let mut hello = Vec::new();
        put_numbers(&mut hello, &[self.size.0, self.size.1]);
        hello.extend(Format::OWN.to_bytes());
        hello.extend((NAME.len() as u32).to_be_bytes());
        hello.extend(NAME);
        self.wire.write_all(&hello)
    }

    fn hand_over(&mut self) -> io::Result<()> {
        let saved = Saved {
            format: self.format.to_bytes(),
            encodings: std::mem::take(&mut self.encodings),
            has_zlib_header: self.zrle.is_some(),
            size: self.size,
            wants: self.wants,
            input: std::mem::take(&mut self.input),
        };
        self.wire.hand_over(&serde_json::to_vec(&saved)?)
    }

    /// The next update has the whole picture, because `seen` stays empty.
    fn restore(&mut self, state: &[u8]) -> io::Result<()> {
        let saved: Saved = serde_json::from_slice(state)?;
        self.format = Format::read(&saved.format)
            .filter(|_| bytes(saved.size) <= MAX_PICTURE_BYTES)
            .ok_or_else(|| broken("the migrated state of the VNC client is invalid"))?;
        self.zrle = saved.has_zlib_header.then(Zrle::continuing);
        (self.encodings, self.size) = (saved.encodings, saved.size);
        (self.wants, self.input) = (saved.wants, saved.input);
        Ok(())
    }

    fn run(&mut self, handover: &Flag) -> io::Result<()> {
        let (mut next_look, mut next_input) = (Instant::now(), Instant::now());
        let mut next_check = Instant::now() + IDLE;
        loop {
            let now = Instant::now();
            if self.input.is_waiting() && now >= next_input {
                let is_running = self.input.deliver_one(self.display);
                next_input = now + if is_running { INPUT_INTERVAL } else { FRAME };
            }
            if self.wants.is_some() && now >= next_look {
                (next_look, next_check) = (now + FRAME, now + IDLE);
                if !self.show()? {
                    return Ok(());
                }
            } else if now >= next_check {
                next_check = now + IDLE;
                if self.display.copy(&mut self.now) == Shown::Gone {
                    return Ok(());
                }
            }
            let mut until = self.wants.map_or(next_check, |_| next_look);
            if self.wire.has_input() {
                until = now;
            } else if self.input.is_waiting() {
                until = until.min(next_input);
            }
            let watched = [
                Watched::readable(self.wire.stream()),
                Watched::readable(handover),
            ];
            let [is_readable, has_left] = wait::ready(watched, Some(until))?;
            if has_left {
                return self.hand_over();
            }
            if is_readable || self.wire.has_input() {
                if self.wire.is_closed()? {
                    return Ok(());
                }
                self.message()?;
            }
        }
    }

    /// Reads a message (7.5).
    fn message(&mut self) -> io::Result<()> {
        let [kind] = self.read()?;
        match kind {
            0 => {
                let [_, _, _, format @ ..]: [u8; 19] = self.read()?;
                let format = Format::read(&format);
                self.format = format.ok_or_else(|| {
                    broken("the VNC client requested a color map, which is not supported")
                })?;
                // The viewer forgets its picture.
                self.seen.clear();
            }
            2 => {
                let [_, high, low]: [u8; 3] = self.read()?;
                let count = u16::from_be_bytes([high, low]);
                if count > MOST_ENCODINGS {
                    return Err(broken("the VNC client sent too many encodings"));
                }
                let mut encodings = Vec::new();
                for _ in 0..count {
                    encodings.push(i32::from_be_bytes(self.read()?));
                }
                let had_codes = self.can(KEY_CODES);
                self.encodings = encodings;
                if self.can(KEY_CODES) && !had_codes {
                    let mut update = vec![0, 0, 0, 1];
                    put_rectangle(&mut update, [0; 4], KEY_CODES);
                    self.wire.write_all(&update)?;
                }
            }
            3 => {
                let [changes, ..]: [u8; 9] = self.read()?;
                if changes == 0 {
                    self.wants = Some(Wanted::Everything);
                } else {
                    self.wants.get_or_insert(Wanted::Changes);
                }
            }
            4 => {
                let [is_pressed, _, _, symbol @ ..]: [u8; 7] = self.read()?;
                self.key(u32::from_be_bytes(symbol), None, is_pressed != 0);
            }
            5 => {
                let [mask, place @ ..]: [u8; 5] = self.read()?;
                let place = [0, 2].map(|at| u16::from_be_bytes([place[at], place[at + 1]]));
                self.input
                    .push(Event::Mouse(mask, place, self.size), self.display);
            }
            6 => {
                let [_, _, _, length @ ..]: [u8; 7] = self.read()?;
                let length = u32::from_be_bytes(length);
                if length > MOST_TEXT {
                    return Err(broken("the VNC client sent too much clipboard text"));
                }
                io::copy(&mut (&mut self.wire).take(length.into()), &mut io::sink())?;
            }
            255 => {
                let [kind, _, is_pressed, rest @ ..]: [u8; 11] = self.read()?;
                if kind != 0 {
                    return Err(broken("the VNC client sent an unknown message"));
                }
                let number = |at: usize| {
                    u32::from_be_bytes([rest[at], rest[at + 1], rest[at + 2], rest[at + 3]])
                };
                self.key(number(0), Some(number(4)), is_pressed != 0);
            }
            _ => return Err(broken("the VNC client sent an unknown message")),
        }
        Ok(())
    }

    /// Passes a key on: by its code if the viewer knows it, as the guest decides about its keyboard's layout.
    fn key(&mut self, symbol: u32, code: Option<u32>, is_pressed: bool) {
        // A code after 0xe0 has its highest bit set.
        let code = code.filter(|code| (1..=0xff).contains(code)).map(|code| {
            let code = code as u16;
            if code & 0x80 == 0 {
                code
            } else {
                0xe000 | code & 0x7f
            }
        });
        if let Some(code) = code.or_else(|| keys::of_symbol(symbol)) {
            self.input.push(Event::Key(code, is_pressed), self.display);
        }
    }

    /// Sends what has changed, if anything has; false when the guest has ended.
    fn show(&mut self) -> io::Result<bool> {
        let size = match self.display.copy(&mut self.now) {
            Shown::Gone => return Ok(false),
            Shown::Picture(width, height) => (width, height),
            Shown::Nothing => {
                self.now.clear();
                self.now.resize(bytes(self.size), 0);
                self.size
            }
        };
        if size != self.size {
            if !self.display.wait_released() {
                return Ok(true);
            }
            if !self.can(SIZE) {
                return Err(broken("the screen resolution changed; reconnect"));
            }
            let mut update = vec![0, 0, 0, 1];
            put_rectangle(&mut update, [0, 0, size.0, size.1], SIZE);
            self.wire.write_all(&update)?;
            self.size = size;
            self.seen.clear();
            // The viewer asks again.
            self.wants = None;
            return Ok(true);
        }
        if self.wants == Some(Wanted::Everything) || self.seen.len() != self.now.len() {
            self.seen.clear();
        }
        let areas = changed(&self.seen, &self.now, size);
        if areas.is_empty() || !self.display.wait_released() {
            return Ok(true);
        }
        let mut update = vec![0, 0];
        put_numbers(&mut update, &[areas.len() as u16]);
        let row = usize::from(size.0);
        for area in areas {
            let place = [area.left, area.top, area.width, area.height].map(|number| number as u16);
            if self.can(ZRLE) {
                put_rectangle(&mut update, place, ZRLE);
                self.zrle.get_or_insert_default().put(
                    area,
                    (&self.now, row),
                    &self.format,
                    &mut update,
                )?;
            } else {
                put_rectangle(&mut update, place, RAW);
                let pixels = area.of(&self.now, row);
                pixels.for_each(|pixel| self.format.put(pixel, false, &mut update));
            }
        }
        self.wire.write_all(&update)?;
        std::mem::swap(&mut self.seen, &mut self.now);
        self.wants = None;
        Ok(true)
    }

    fn can(&self, encoding: i32) -> bool {
        self.encodings.contains(&encoding)
    }

    fn read<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.wire.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}

/// The areas in which two pictures differ; all of it if there was none before. Tiles side by side are one area.
fn changed(before: &[u8], now: &[u8], (width, height): (u16, u16)) -> Vec<Area> {
    let (width, height) = (usize::from(width), usize::from(height));
    let mut areas: Vec<Area> = Vec::new();
    for top in (0..height).step_by(TILE) {
        let rows = top..height.min(top + TILE);
        let mut is_open = false;
        for left in (0..width).step_by(TILE) {
            let columns = left..width.min(left + TILE);
            let differs = before.is_empty()
                || rows.clone().any(|row| {
                    let row =
                        (row * width + columns.start) * PIXEL..(row * width + columns.end) * PIXEL;
                    before[row.clone()] != now[row]
                });
            match areas.last_mut() {
                Some(area) if differs && is_open => area.width += columns.len(),
                _ if differs => areas.push(Area {
                    left,
                    top,
                    width: columns.len(),
                    height: rows.len(),
                }),
                _ => {}
            }
            is_open = differs;
        }
    }
    areas
}

fn bytes((width, height): (u16, u16)) -> usize {
    usize::from(width) * usize::from(height) * PIXEL
}

fn put_numbers(out: &mut Vec<u8>, numbers: &[u16]) {
    out.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
}

fn put_rectangle(out: &mut Vec<u8>, place: [u16; 4], encoding: i32) {
    put_numbers(out, &place);
    out.extend(encoding.to_be_bytes());
}

fn broken(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}
