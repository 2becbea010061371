// @ts-check
// Gives a VM a past year, in the format of HIS-01 (docs/spec/history.md), because no test can wait for one.
import { mkdirSync, writeFileSync } from 'node:fs';

import { sharedPath } from './cluster.mjs';

/** The seconds of a sample, and their number. */
const TIERS = [[10, 720], [60, 2880], [900, 2976], [14_400, 2200]];
const SAMPLE_BYTES = 40;

/** @type {(bytes: Buffer) => number} */
function crc32c(bytes) {
  let sum = ~0;
  for (const byte of bytes) {
    sum ^= byte;
    for (let bit = 0; bit < 8; bit += 1) sum = (sum >>> 1) ^ (sum & 1 ? 0x82f63b78 : 0);
  }
  return ~sum >>> 0;
}

/**
 * Replaces the VM's history on `nodes`, and returns the size of its file.
 * @type {(nodes: string[], id: string, cpuPermille: (at: Date) => number) => number}
 */
export function writeYear(nodes, id, cpuPermille) {
  const rings = TIERS.map(([step, count]) => {
    const ring = Buffer.alloc(count * SAMPLE_BYTES), last = Math.floor(Date.now() / 1000 / step);
    for (let number = last - count + 1; number <= last; number += 1) {
      const sample = ring.subarray((number % count) * SAMPLE_BYTES), cpu = cpuPermille(new Date(number * step * 1000));
      sample.writeUInt32LE(number, 0);
      sample.writeUInt32LE(step * 1000, 4);
      [cpu, cpu / 20, 2 ** 25, cpu * 3000, cpu * 9000, cpu * 500, cpu * 2000].forEach((value, n) => sample.writeFloatLE(value, 8 + 4 * n));
      sample.writeUInt32LE(crc32c(sample.subarray(0, 36)), 36);
    }
    return ring;
  });
  const content = Buffer.concat(rings);
  for (const node of nodes) {
    mkdirSync(sharedPath(`${node}/history`), { recursive: true });
    writeFileSync(sharedPath(`${node}/history/vm.${id}`), content);
  }
  return content.length;
}
