// An RFB client (RFC 6143) for the server in node/guest/src/guest_process/screen. It knows nothing of sockets or elements.
//
// A guest that has taken over its VM process controls this stream, so every size is checked before anything is allocated.

import { ByteQueue } from './byte-queue.js';
import { Zrle } from './zrle.js';

/**
 * @typedef {object} Display
 * @property {(width: number, height: number) => void} resize
 * @property {(pixels: Uint8ClampedArray, x: number, y: number, width: number, height: number) => void} draw
 * @property {() => Promise<unknown>} shown Resolves when the display is ready for the next update.
 */

/** The limits of the VMM's display (vmm/src/devices/firmware/picture.rs). */
const MAX_WIDTH = 3840, MAX_HEIGHT = 2160;
/** More than the largest picture takes without compression. */
const MAX_UPDATE_BYTES = MAX_WIDTH * MAX_HEIGHT * 4;
const MAX_NAME_BYTES = 1024;

const VERSION = 'RFB 003.008\n';
const NO_AUTHENTICATION = 1, SHARED = 1;
const FRAMEBUFFER_UPDATE = 0;
const ZRLE = 16, DESKTOP_SIZE = -223, EXTENDED_KEYS = -258;

/** @type {(n: number) => number[]} */
const u16 = (n) => [(n >> 8) & 255, n & 255];
/** @type {(n: number) => number[]} */
const u32 = (n) => [...u16(n >> 16), ...u16(n)];

/** 32 bits, depth 24, little-endian, true color, with red in the lowest byte as on a canvas (7.5.1). */
const SET_PIXEL_FORMAT = [0, 0, 0, 0, 32, 24, 0, 1, ...u16(255), ...u16(255), ...u16(255), 0, 8, 16, 0, 0, 0];
const SET_ENCODINGS = [2, 0, ...u16(3), ...[ZRLE, DESKTOP_SIZE, EXTENDED_KEYS].flatMap(u32)];

/** One connection. */
export class RfbClient {
  #input = new ByteQueue(MAX_UPDATE_BYTES);
  #zrle = new Zrle(MAX_UPDATE_BYTES);
  #send;
  #display;
  #width = 0;
  #height = 0;

  /**
   * @param {(bytes: Uint8Array) => void} send
   * @param {Display} display
   */
  constructor(send, display) {
    this.#send = (bytes) => send(Uint8Array.from(bytes));
    this.#display = display;
  }

  /** Takes bytes from the server. Throws if too many are waiting. @type {(bytes: Uint8Array) => void} */
  receive(bytes) {
    this.#input.push(bytes);
  }

  /** Stops `run`. @type {() => void} */
  close() {
    this.#input.fail(new Error('the connection was closed'));
  }

  /** Keeps the display up to date, and rejects with the reason why it cannot continue. @type {() => Promise<never>} */
  async run() {
    await this.#handshake();
    for (let isIncremental = false; ;) {
      this.#send([3, Number(isIncremental), 0, 0, 0, 0, ...u16(this.#width), ...u16(this.#height)]);
      isIncremental = await this.#update();
      await this.#display.shown();
    }
  }

  /**
   * Sends a key by its position (QEMU Extended Key Event), so the guest's keyboard layout applies.
   * @type {(scanCode: number, isDown: boolean) => void}
   */
  key(scanCode, isDown) {
    if (this.#width) this.#send([255, 0, ...u16(Number(isDown)), ...u32(0), ...u32(scanCode)]);
  }

  /** `x` and `y` are fractions of the picture's size; `buttons` is the mask of 7.5.5. @type {(x: number, y: number, buttons: number) => void} */
  pointer(x, y, buttons) {
    const pixel = (fraction, size) => u16(Math.max(0, Math.min(size - 1, Math.floor(fraction * size))));
    if (this.#width) this.#send([5, buttons, ...pixel(x, this.#width), ...pixel(y, this.#height)]);
  }

  /** Sections 7.1 to 7.3. @type {() => Promise<void>} */
  async #handshake() {
    const input = this.#input;
    if (String.fromCharCode(...(await input.read(VERSION.length))) !== VERSION) throw new Error('the VM uses an unsupported VNC version');
    this.#send([...VERSION].map((character) => character.charCodeAt(0)));
    const [count] = await input.read(1);
    if (!(await input.read(count)).includes(NO_AUTHENTICATION)) throw new Error('the VM requires VNC authentication');
    this.#send([NO_AUTHENTICATION]);
    if ((await input.view(4)).getUint32(0) !== 0) throw new Error('the VM rejected the connection');
    this.#send([SHARED]);
    const init = await input.view(24);
    if (init.getUint32(20) > MAX_NAME_BYTES) throw new Error('the VM sent a screen name that is too long');
    await input.read(init.getUint32(20));
    this.#send([...SET_PIXEL_FORMAT, ...SET_ENCODINGS]);
    this.#resize(init.getUint16(0), init.getUint16(2));
  }

  /** Reads one update (7.6.1). Returns false if it discarded the picture. @type {() => Promise<boolean>} */
  async #update() {
    const input = this.#input;
    const [type] = await input.read(1);
    if (type !== FRAMEBUFFER_UPDATE) throw new Error(`the VM sent unsupported VNC message ${type}`);
    // Without this limit, a short update could repaint the screen 65,535 times and freeze the tab.
    let pixelsLeft = this.#width * this.#height;
    for (let left = (await input.view(3)).getUint16(1); left > 0; left -= 1) {
      const header = await input.view(12);
      const [x, y, width, height] = [0, 2, 4, 6].map((at) => header.getUint16(at)), encoding = header.getInt32(8);
      if (encoding === EXTENDED_KEYS) continue;
      // It must be the last rectangle (7.8.2).
      if (encoding === DESKTOP_SIZE && left === 1) {
        this.#resize(width, height);
        return false;
      }
      if (encoding !== ZRLE) throw new Error(`the VM sent unexpected VNC encoding ${encoding}`);
      pixelsLeft -= width * height;
      if (!width || !height || x + width > this.#width || y + height > this.#height || pixelsLeft < 0) throw new Error('the VM sent an update that does not fit its screen');
      const data = await input.read((await input.view(4)).getUint32(0));
      this.#display.draw(await this.#zrle.decode(data, width, height), x, y, width, height);
    }
    return true;
  }

  /** @type {(width: number, height: number) => void} */
  #resize(width, height) {
    if (!width || !height || width > MAX_WIDTH || height > MAX_HEIGHT) throw new Error(`the VM has an unsupported resolution of ${width} × ${height}`);
    this.#width = width;
    this.#height = height;
    this.#display.resize(width, height);
  }
}
