// Bytes that arrive in parts of any length, for a parser that reads them in lengths of its choice.

export class ByteQueue {
  /** @type {Uint8Array[]} */
  #parts = [];
  #limit;
  #error = null;
  #wake = null;
  /** The number of unread bytes. */
  length = 0;

  /** @param {number} limit The most unread bytes. */
  constructor(limit) {
    this.#limit = limit;
  }

  /** Throws if the limit is exceeded. @type {(part: Uint8Array) => void} */
  push(part) {
    if (this.length + part.length > this.#limit) throw new Error('the VM sent too much screen data');
    this.#parts.push(part);
    this.length += part.length;
    this.#wake?.();
  }

  /** Makes the current read and all later ones fail. @type {(error: Error) => void} */
  fail(error) {
    this.#error ??= error;
    this.#wake?.();
  }

  /** Waits for exactly `count` bytes. Only one read may be in progress. @type {(count: number) => Promise<Uint8Array>} */
  async read(count) {
    if (count > this.#limit) throw new Error('the VM announced too much screen data');
    while (!this.#error && this.length < count) await new Promise((wake) => (this.#wake = wake));
    if (this.#error) throw this.#error;
    const bytes = new Uint8Array(count);
    for (let filled = 0; filled < count;) {
      const [part] = this.#parts, taken = Math.min(part.length, count - filled);
      bytes.set(part.subarray(0, taken), filled);
      filled += taken;
      if (taken < part.length) this.#parts[0] = part.subarray(taken);
      else this.#parts.shift();
    }
    this.length -= count;
    return bytes;
  }

  /** The same, for reading numbers. @type {(count: number) => Promise<DataView>} */
  async view(count) {
    return new DataView((await this.read(count)).buffer);
  }
}
