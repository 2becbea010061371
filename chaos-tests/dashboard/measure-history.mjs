// @ts-check
// What the history costs a node with running VMs, and how long a chart of a full year takes. Usage: node measure-history.mjs [VMS]
// The CPU time is the daemon's at feature level 5 minus that at a lower level, which stores no history.
import './own-network.mjs';

import { readFileSync, readdirSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';

import { browse, tools } from './browser.mjs';
import { ask, cli, end, processIds, restartFirstNode, sharedPath, start, until } from './cluster.mjs';
import { writeYear } from './history-files.mjs';
import { check, finish, open, shows } from './page.mjs';

const VMS = Number(process.argv[2] ?? 100);
const WINDOW_MS = 60_000;
const ROUNDS = 9;

/** In percent of a core. @type {() => Promise<number>} */
async function daemonCpu() {
  const ticks = () => readFileSync(`/proc/${processIds()[0]}/stat`, 'utf8').split(') ')[1].split(' ').slice(11, 13).reduce((sum, one) => sum + Number(one), 0);
  // Lets the starts settle, and the first samples create their files.
  await sleep(WINDOW_MS / 2);
  const before = ticks();
  await sleep(WINDOW_MS);
  return (ticks() - before) * 1000 / WINDOW_MS;
}

/** Runs in the page. The time lasts from the choice of a length until its charts have been painted. @type {(length: string) => Promise<number>} */
async function timed(length) {
  const painted = () => new Promise((done) => requestAnimationFrame(() => setTimeout(done)));
  const line = () => document.querySelector('.history path.send')?.getAttribute('d'), before = line(), began = performance.now();
  const select = /** @type {HTMLSelectElement} */ (document.querySelector('select[aria-label=Length]'));
  select.selectedIndex = [...select.options].findIndex(({ text }) => text === length);
  select.dispatchEvent(new globalThis.Event('input'));
  do await painted(); while (!line() || line() === before);
  return performance.now() - began;
}

let browser = null;
try {
  process.env.GODWIT_HOLD_FEATURE_LEVEL = '1';
  const address = await start({ others: [] });
  cli('cluster', 'settings', '--cpu-overcommit', '100');
  for (let n = 0; n < VMS; n += 1) await ask('POST', '/v1/guests', { name: `vm-${n}`, memory_bytes: 2 ** 25, boot: { cmdline: 'every=600000' } });
  await until('all VMs run', async () => (await ask('GET', '/v1/guests?limit=1000')).items.every((/** @type {{state: string}} */ vm) => vm.state === 'running'));
  const without = await daemonCpu();
  delete process.env.GODWIT_HOLD_FEATURE_LEVEL;
  await restartFirstNode();
  await until('the cluster has feature level 5', async () => (await ask('GET', '/v1/cluster')).feature_level >= 5);
  const withHistory = await daemonCpu();
  const files = readdirSync(sharedPath('alpha/history')).filter((name) => name.startsWith('vm.')).length;
  check(`the history of ${files} VMs takes at most 1% of a core`, files === VMS && withHistory - without <= 1, `${withHistory.toFixed(2)}% with it, ${without.toFixed(2)}% without`);

  const bytes = writeYear(['alpha'], (await ask('GET', '/v1/guests/vm-0')).id, (at) => 400 + 300 * Math.sin(at.getTime() / 1e7));
  check('a year takes at most 1 MiB on two nodes', 2 * bytes <= 2 ** 20, `2 x ${bytes} bytes`);
  browser = await browse(tools('playwright-core'));
  const page = await open(await browser.newContext({ viewport: { width: 1440, height: 900 } }), address, '');
  await page.evaluate(() => (location.hash = '#/guests/vm-0'));
  await shows(page, '.history figcaption', 'Usage');
  /** @type {Record<string, number[]>} */
  const times = { '1 year': [], '1 week': [], '1 day': [] };
  for (let round = 0; round < ROUNDS; round += 1) {
    for (const [length, all] of Object.entries(times)) {
      await sleep(500);
      all.push(Math.round(await page.evaluate(timed, length)));
    }
  }
  for (const [length, all] of Object.entries(times)) {
    all.sort((a, b) => a - b);
    check(`the four charts of ${length}`, all[ROUNDS >> 1] < 100, `median ${all[ROUNDS >> 1]} ms, slowest ${all.at(-1)} ms`);
  }
} catch (error) {
  check('the script completes', false, /** @type {Error} */ (error).stack);
} finally {
  await browser?.close();
  await end();
}
finish();
