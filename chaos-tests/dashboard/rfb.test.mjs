// The dashboard's RFB client, without a browser: `node --test chaos-tests/dashboard/rfb.test.mjs`.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { ByteQueue } from '../../node/dashboard/web/screen/byte-queue.js';
import { RfbClient } from '../../node/dashboard/web/screen/rfb.js';
import { greeting, rectangle, u32, update, zrle } from './rfb-messages.mjs';

const RED = [255, 0, 0], GREEN = [0, 255, 0], BLUE = [0, 0, 255], GRAY = [9, 9, 9], WHITE = [255, 255, 255];
/** The VM process never rings the bell, so this ends a run. */
const BELL = Buffer.from([2]);

/** Runs a client until it fails. @type {(messages: Buffer[], partBytes?: number) => Promise<{error: string, sizes: number[][], drawn: number[][]}>} */
async function run(messages, partBytes = Infinity) {
  const sizes = [], drawn = [];
  const client = new RfbClient(() => {}, { resize: (...size) => sizes.push(size), draw: (pixels) => drawn.push([...pixels]), shown: async () => {} });
  const ended = client.run().catch((error) => error);
  const bytes = Buffer.concat([...messages, BELL]);
  for (let at = 0; at < bytes.length; at += partBytes) client.receive(bytes.subarray(at, at + partBytes));
  return { error: (await ended).message, sizes, drawn };
}

/** @type {(...colors: number[][]) => number[]} */
const opaque = (...colors) => colors.flatMap((color) => [...color, 255]);

test('every kind of tile is decoded, however the stream is split', async () => {
  const area = [1, 1, 3, 2];
  const tiles = [
    [[0, RED, GREEN, BLUE, GRAY, WHITE, RED], [RED, GREEN, BLUE, GRAY, WHITE, RED]],
    [[1, BLUE], Array(6).fill(BLUE)],
    [[2, RED, GREEN, 0b1010_0000, 0b0110_0000], [GREEN, RED, GREEN, RED, GREEN, GREEN]],
    [[3, RED, GREEN, BLUE, 0b1001_0000, 0b0000_1000], [BLUE, GREEN, RED, RED, RED, BLUE]],
    [[5, RED, GREEN, BLUE, GRAY, WHITE, 0x43, 0x20, 0x10, 0x40], [WHITE, GRAY, BLUE, GREEN, RED, WHITE]],
  ];
  for (const partBytes of [1, 7, Infinity]) {
    const { drawn, error } = await run([greeting(4, 3), ...tiles.map(([tile], n) => update(zrle(area, tile.flat(), n === 0)))], partBytes);
    assert.deepEqual(drawn, tiles.map(([, colors]) => opaque(...colors)));
    assert.match(error, /message 2/);
  }
});

test('the tiles at the edges are smaller, and a new size applies to later updates', async () => {
  const picture = zrle([0, 0, 65, 65], [1, RED, 1, GREEN, 1, BLUE, 0, WHITE].flat());
  const { sizes, drawn } = await run([greeting(2, 2), update(rectangle([0, 0, 0, 0], -258)), update(rectangle([0, 0, 65, 65], -223)), update(picture)]);
  assert.deepEqual(sizes, [[2, 2], [65, 65]]);
  const row = (left, right) => [...Array(64).fill(left), right];
  assert.deepEqual(drawn, [opaque(...Array(64).fill(row(RED, GREEN)).flat(), ...row(BLUE, WHITE))]);
});

test('unread data is limited', async () => {
  const queue = new ByteQueue(4);
  queue.push(new Uint8Array(4));
  assert.throws(() => queue.push(new Uint8Array(1)), /too much screen data/);
  await queue.read(1);
  queue.push(new Uint8Array(1));
});

const all = [0, 0, 2, 2], solid = [1, ...RED];
for (const [what, messages, expected] of [
  ['another protocol', [Buffer.from('HTTP/1.1 200 OK')], /version/],
  ['a huge screen', [greeting(65535, 65535)], /resolution/],
  ['an empty screen', [greeting(0, 0)], /resolution/],
  ['a huge name', [greeting(2, 2, -1)], /too long/],
  ['a huge new size', [greeting(2, 2), update(rectangle([0, 0, 3841, 1], -223))], /resolution/],
  ['an unknown encoding', [greeting(2, 2), update(rectangle(all, 7))], /encoding 7/],
  ['a rectangle outside the screen', [greeting(2, 2), update(zrle([1, 1, 2, 1], solid))], /does not fit/],
  ['an update that repaints the screen', [greeting(2, 2), update(zrle(all, solid), zrle(all, solid, false))], /does not fit/],
  ['a huge length', [greeting(2, 2), update(rectangle(all, 16, u32(-1)))], /announced too much/],
  ['data that is not zlib', [greeting(2, 2), update(rectangle(all, 16, u32(4), u32(-1)))], /header check|^$/],
  // Which check comes first depends on how far the runtime inflates ahead.
  ['a decompression bomb', [greeting(2, 2), update(zrle(all, Buffer.alloc(64 << 20)))], /too much screen data|more pixels/],
  ['surplus pixels', [greeting(2, 2), update(zrle(all, [...solid, 0]))], /more pixels/],
  ['missing pixels', [greeting(2, 2), update(zrle(all, [0, ...RED]))], /incomplete/],
  ['a color outside the palette', [greeting(2, 2), update(zrle(all, [3, RED, RED, RED, 0xff, 0xff].flat()))], /palette/],
  ['an unknown tile', [greeting(2, 2), update(zrle(all, [17]))], /tile type 17/],
]) {
  test(`the client rejects ${what}`, async () => assert.match((await run(messages)).error, expected));
}
