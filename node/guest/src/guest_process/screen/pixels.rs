//! Pixels as a viewer wants them (RFC 6143, 7.4), and their ZRLE encoding (7.7.6).

use std::io;

use flate2::{Compress, Compression, FlushCompress, Status};

/// Bytes of a pixel of the guest: blue, green, red, and one without a meaning.
pub(super) const PIXEL: usize = 4;
/// The width and height of a tile.
pub(super) const TILE: usize = 64;
/// The most colours that a tile's palette has here.
const MOST_COLOURS: usize = 16;

/// The format of a pixel: how long it is, and where the three colours are in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Format {
    bits: u8,
    depth: u8,
    is_big_endian: bool,
    /// The most of red, green and blue, and their lowest bits.
    colours: [(u16, u8); 3],
}

impl Format {
    /// That of the guest.
    pub(super) const OWN: Self = Self {
        bits: 32,
        depth: 24,
        is_big_endian: false,
        colours: [(255, 16), (255, 8), (255, 0)],
    };

    /// Reads the 16 bytes of a format; `None` if it has a table of colours, or is no format.
    pub(super) fn read(bytes: &[u8; 16]) -> Option<Self> {
        let [bits, depth, big, colour, rest @ ..] = *bytes;
        let most = |at: usize| u16::from_be_bytes([rest[at], rest[at + 1]]);
        let colours = [(most(0), rest[6]), (most(2), rest[7]), (most(4), rest[8])];
        let is_valid = colour != 0
            && matches!(bits, 8 | 16 | 32)
            && colours.iter().all(|&(most, lowest)| {
                most != 0 && u32::from(lowest) + (16 - most.leading_zeros()) <= bits.into()
            });
        is_valid.then_some(Self {
            bits,
            depth,
            is_big_endian: big != 0,
            colours,
        })
    }

    /// The 16 bytes of the format.
    pub(super) fn to_bytes(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..4].copy_from_slice(&[self.bits, self.depth, self.is_big_endian.into(), 1]);
        for (index, (most, lowest)) in self.colours.into_iter().enumerate() {
            bytes[4 + index * 2..][..2].copy_from_slice(&most.to_be_bytes());
            bytes[10 + index] = lowest;
        }
        bytes
    }

    /// Appends a pixel of the guest. A compact one has no byte without a meaning.
    pub(super) fn put(&self, pixel: [u8; PIXEL], is_compact: bool, out: &mut Vec<u8>) {
        let [blue, green, red, _] = pixel;
        let scaled = [red, green, blue].into_iter().zip(self.colours);
        let value = scaled.fold(0, |value, (colour, (most, lowest))| {
            let rounded = (u32::from(colour) * u32::from(most) + 127) / 255;
            value | rounded << lowest
        });
        let mut bytes = value.to_le_bytes();
        let length = usize::from(self.bits / 8);
        let (first, length) = match is_compact.then(|| self.compact()).flatten() {
            Some(first) => (first, 3),
            None => (0, length),
        };
        let bytes = &mut bytes[first..first + length];
        if self.is_big_endian {
            bytes.reverse();
        }
        out.extend_from_slice(bytes);
    }

    /// The first of the three bytes in which all colours are, counted from the lowest, if a compact pixel is shorter.
    fn compact(&self) -> Option<usize> {
        let used = |(most, lowest): (u16, u8)| u32::from(most) << lowest;
        let used = self
            .colours
            .into_iter()
            .map(used)
            .fold(0, |all, one| all | one);
        match (self.bits, self.depth) {
            (32, ..=24) if used & 0xff00_0000 == 0 => Some(0),
            (32, ..=24) if used & 0xff == 0 => Some(1),
            _ => None,
        }
    }
}

/// A part of a picture.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Area {
    pub(super) left: usize,
    pub(super) top: usize,
    pub(super) width: usize,
    pub(super) height: usize,
}

impl Area {
    /// The pixels of the area, row after row, of a picture with rows of `row` pixels.
    pub(super) fn of(self, picture: &[u8], row: usize) -> impl Iterator<Item = [u8; PIXEL]> {
        let rows = picture
            .chunks_exact(row * PIXEL)
            .skip(self.top)
            .take(self.height);
        rows.flat_map(move |row| {
            let pixels = row[self.left * PIXEL..][..self.width * PIXEL].as_chunks().0;
            pixels.iter().copied()
        })
    }
}

/// The encoder of a connection: all its pictures are one compressed stream.
pub(super) struct Zrle(Compress);

impl Default for Zrle {
    fn default() -> Self {
        Self(Compress::new(Compression::fast(), true))
    }
}

impl Zrle {
    /// Continues the stream of another encoder, which ended with a flush. Only the zlib header must not be repeated.
    pub(super) fn continuing() -> Self {
        Self(Compress::new(Compression::fast(), false))
    }

    /// Appends an area of a picture with rows of `row` pixels, with its length before it.
    pub(super) fn put(
        &mut self,
        area: Area,
        (picture, row): (&[u8], usize),
        format: &Format,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        let mut tiles = Vec::new();
        for top in (area.top..area.top + area.height).step_by(TILE) {
            for left in (area.left..area.left + area.width).step_by(TILE) {
                let tile = Area {
                    left,
                    top,
                    width: TILE.min(area.left + area.width - left),
                    height: TILE.min(area.top + area.height - top),
                };
                put_tile(tile, (picture, row), format, &mut tiles);
            }
        }
        let start = out.len();
        out.extend([0; 4]);
        let mut rest = &tiles[..];
        loop {
            out.reserve(rest.len() / 4 + 256);
            let before = self.0.total_in();
            let status = self.0.compress_vec(rest, out, FlushCompress::Sync);
            if status.map_err(io::Error::other)? == Status::BufError {
                return Err(io::Error::other("cannot compress the framebuffer"));
            }
            rest = &rest[(self.0.total_in() - before) as usize..];
            // With room left, everything has been written.
            if rest.is_empty() && out.len() < out.capacity() {
                break;
            }
        }
        let length = (out.len() - start - 4) as u32;
        out[start..start + 4].copy_from_slice(&length.to_be_bytes());
        Ok(())
    }
}

/// Appends a tile: one colour, a few colours with a palette, or its pixels.
fn put_tile(tile: Area, (picture, row): (&[u8], usize), format: &Format, out: &mut Vec<u8>) {
    let mut colours: Vec<[u8; PIXEL]> = Vec::with_capacity(MOST_COLOURS + 1);
    for pixel in tile.of(picture, row) {
        if !colours.contains(&pixel) {
            colours.push(pixel);
            if colours.len() > MOST_COLOURS {
                out.push(0);
                tile.of(picture, row)
                    .for_each(|pixel| format.put(pixel, true, out));
                return;
            }
        }
    }
    out.push(colours.len() as u8);
    colours
        .iter()
        .for_each(|&colour| format.put(colour, true, out));
    let bits = match colours.len() {
        1 => return,
        2 => 1,
        3..=4 => 2,
        _ => 4,
    };
    let (mut byte, mut used) = (0, 0);
    for (index, pixel) in tile.of(picture, row).enumerate() {
        let colour = colours.iter().position(|&colour| colour == pixel);
        byte |= colour.expect("all colours were collected") << (8 - bits - used);
        used += bits;
        // Each row begins with a new byte.
        if used == 8 || (index + 1).is_multiple_of(tile.width) {
            out.push(byte as u8);
            (byte, used) = (0, 0);
        }
    }
}
