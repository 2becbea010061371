// The peak memory (VmHWM) of each process while a new node gets one raw image, of which a tenth is data.
//   GODWIT_BIN=target/release/godwit node chaos-tests/dashboard/measure-image-memory.mjs pull|upload GIB
import './own-network.mjs';

import { execFile } from 'node:child_process';
import { createHash, randomBytes } from 'node:crypto';
import { once } from 'node:events';
import { closeSync, createReadStream, ftruncateSync, openSync, readFileSync, writeSync } from 'node:fs';
import { createServer } from 'node:http';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';

import { browse, tools } from './browser.mjs';
import { ask, end, processIds, program, sharedPath, start } from './cluster.mjs';
import { go, live, tab } from './page.mjs';

const MIB = 2 ** 20;
const TIMEOUT_MS = 30 * 60_000;
/** Even an idle daemon grows by about 10 MiB in this time, which would count against the larger image. */
const WARM_UP_MS = 60_000;

/** @type {(pid: number) => number} */
const peakMib = (pid) => Number(/VmHWM:\s*(\d+)/.exec(readFileSync(`/proc/${pid}/status`, 'utf8'))[1]) / 1024;

/** Returns the file's SHA-256. @type {(path: string, mib: number) => string} */
function createImage(path, mib) {
  const file = openSync(path, 'wx'), hash = createHash('sha256'), zeros = Buffer.alloc(MIB);
  ftruncateSync(file, mib * MIB);
  for (let index = 0; index < mib; index += 1) {
    const part = index % 10 === 1 ? randomBytes(MIB) : zeros;
    if (part !== zeros) writeSync(file, part, 0, MIB, index * MIB);
    hash.update(part);
  }
  closeSync(file);
  return hash.digest('hex');
}

/** @type {(path: string, digest: string) => Promise<Record<string, number>>} */
async function pull(path, digest) {
  const server = createServer((_, response) => createReadStream(path, { highWaterMark: MIB }).pipe(response));
  try {
    await once(server.listen(0, '127.0.0.1'), 'listening');
    const url = `http://127.0.0.1:${server.address().port}/disk.raw`;
    const args = ['image', 'pull', url, '--checksum', digest, '--socket', sharedPath('alpha/api.sock')];
    await promisify(execFile)(program, args, { timeout: TIMEOUT_MS });
    return { daemon: peakMib(processIds()[0]) };
  } finally {
    server.close();
  }
}

/** @type {(path: string, address: string) => Promise<Record<string, number>>} */
async function upload(path, address) {
  const browser = await browse(tools('playwright-core'));
  try {
    const page = await tab(await browser.newContext({ bypassCSP: true }));
    await page.goto(address);
    await live(page);
    await go(page, '#/new/image');
    await page.selectOption('[name=from]', 'file');
    await page.setInputFiles('[name=file]', path);
    await page.click('form button.primary');
    const outcome = await page.locator('tbody th, .jobs p.bad').first().innerText({ timeout: TIMEOUT_MS });
    if (outcome !== 'disk') throw new Error(outcome);
    const { processInfo } = await (await browser.newBrowserCDPSession()).send('SystemInfo.getProcessInfo');
    const [daemon, ui] = processIds().map(peakMib);
    return { daemon, ui, browser: processInfo.reduce((sum, { id }) => sum + peakMib(id), 0) };
  } finally {
    await browser.close();
  }
}

try {
  const [method, gib] = process.argv.slice(2), path = sharedPath('disk.raw');
  if (!/^(pull|upload) [1-9]\d*$/.test(`${method} ${gib}`)) throw new Error('expected pull or upload, and a size in GiB');
  Object.assign(process.env, { NO_PROXY: '127.0.0.1', no_proxy: '127.0.0.1' });
  const digest = createImage(path, Number(gib) * 1024);
  const address = await start({ others: [] });
  await sleep(WARM_UP_MS);
  const began = Date.now();
  const peaks = await (method === 'pull' ? pull(path, digest) : upload(path, address));
  if ((await ask('GET', '/v1/images/disk')).sha256 !== digest) throw new Error('the image differs from the file');
  const figures = Object.entries(peaks).map(([name, mib]) => `${name} ${mib.toFixed(1)} MiB`).join(', ');
  console.log(`${method} of ${gib} GiB in ${Math.round((Date.now() - began) / 1000)} s: ${figures}`);
} finally {
  await end();
}
