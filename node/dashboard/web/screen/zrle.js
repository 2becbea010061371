// The ZRLE encoding (RFC 6143, 7.7.6), as far as the VM process uses it: raw, solid and packed-palette tiles.

import { ByteQueue } from './byte-queue.js';

const TILE = 64;
const MAX_PALETTE = 16;
/** Red, green and blue, in the pixel format that `rfb.js` requests. */
const PIXEL_BYTES = 3;
/** Deflate expands its input about 1,000 times at most, so small slices keep a limit on the output effective. */
const SLICE_BYTES = 16 << 10;
/** The inflater does not report that it needs more input, so only a timeout detects a truncated rectangle. */
const INFLATE_TIMEOUT_MS = 5000;

/** The decoder of one connection, whose rectangles form a single zlib stream. */
export class Zrle {
  #tiles;
  #writer;

  /** @param {number} limit The most bytes of one inflated rectangle. */
  constructor(limit) {
    const { readable, writable } = new DecompressionStream('deflate');
    this.#tiles = new ByteQueue(limit);
    this.#writer = writable.getWriter();
    // A failure here also fails the write that is in progress.
    readable.pipeTo(new WritableStream({ write: (part) => this.#tiles.push(part) })).catch((error) => this.#tiles.fail(error));
  }

  /** Returns the RGBA pixels of a rectangle. @type {(data: Uint8Array, width: number, height: number) => Promise<Uint8ClampedArray>} */
  async decode(data, width, height) {
    for (let at = 0; at < data.length; at += SLICE_BYTES) await this.#writer.write(data.subarray(at, at + SLICE_BYTES));
    const pixels = new Uint8ClampedArray(width * height * 4).fill(255);
    const timer = setTimeout(() => this.#tiles.fail(new Error('the VM sent an incomplete picture')), INFLATE_TIMEOUT_MS);
    try {
      for (let top = 0; top < height; top += TILE) {
        for (let left = 0; left < width; left += TILE) {
          await this.#tile(pixels.subarray((top * width + left) * 4), width, Math.min(TILE, width - left), Math.min(TILE, height - top));
        }
      }
    } finally {
      clearTimeout(timer);
    }
    if (this.#tiles.length) throw new Error('the VM sent more pixels than the picture has');
    return pixels;
  }

  /** Draws a tile at the start of `pixels`, whose rows have `stride` pixels. @type {(pixels: Uint8ClampedArray, stride: number, width: number, height: number) => Promise<void>} */
  async #tile(pixels, stride, width, height) {
    const [paletteSize] = await this.#tiles.read(1);
    if (paletteSize > MAX_PALETTE) throw new Error(`the VM sent unsupported ZRLE tile type ${paletteSize}`);
    // A raw tile has no palette, but a color for each pixel.
    const colors = await this.#tiles.read((paletteSize || width * height) * PIXEL_BYTES);
    const bits = paletteSize > 4 ? 4 : paletteSize > 2 ? 2 : paletteSize > 1 ? 1 : 0;
    const rowBytes = Math.ceil((width * bits) / 8);
    const packed = await this.#tiles.read(rowBytes * height);
    for (let y = 0; y < height; y += 1) {
      for (let x = 0; x < width; x += 1) {
        let index = paletteSize ? 0 : y * width + x;
        if (bits) index = (packed[y * rowBytes + ((x * bits) >> 3)] >> (8 - bits - ((x * bits) & 7))) & ((1 << bits) - 1);
        const from = index * PIXEL_BYTES, to = (y * stride + x) * 4;
        if (from >= colors.length) throw new Error('the VM sent a color that is not in the palette');
        pixels[to] = colors[from];
        pixels[to + 1] = colors[from + 1];
        pixels[to + 2] = colors[from + 2];
      }
    }
  }
}
