// The messages of an RFB server (RFC 6143), for tests of the dashboard's client.
import { constants, deflateRawSync } from 'node:zlib';

/** @type {(...numbers: number[]) => Buffer} */
const u16 = (...numbers) => Buffer.from(numbers.flatMap((n) => [n >> 8, n]));
/** @type {(n: number) => Buffer} */
export const u32 = (n) => u16(n >> 16, n);

/** Everything that a server sends before its first update. @type {(width: number, height: number, nameLength?: number) => Buffer} */
export const greeting = (width, height, nameLength = 0) =>
  Buffer.concat([Buffer.from('RFB 003.008\n'), Buffer.from([1, 1]), u32(0), u16(width, height), Buffer.alloc(16), u32(nameLength)]);

/** @type {(...rectangles: Buffer[]) => Buffer} */
export const update = (...rectangles) => Buffer.concat([u16(0, rectangles.length), ...rectangles]);

/** `area` is x, y, width and height. @type {(area: number[], encoding: number, ...data: Buffer[]) => Buffer} */
export const rectangle = (area, encoding, ...data) => Buffer.concat([u16(...area), u32(encoding), ...data]);

/** Only the first ZRLE rectangle of a connection has the zlib header. @type {(area: number[], tiles: ArrayLike<number>, isFirst?: boolean) => Buffer} */
export function zrle(area, tiles, isFirst = true) {
  const data = Buffer.concat([Buffer.from(isFirst ? [0x78, 0x9c] : []), deflateRawSync(Buffer.from(tiles), { finishFlush: constants.Z_SYNC_FLUSH })]);
  return rectangle(area, 16, u32(data.length), data);
}
