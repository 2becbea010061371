// Regenerates docs/images/dashboard-drain.png: the dashboard during a drain of a real three-node cluster.
// It has the same requirements as check.mjs (docs/TESTING.md).
import './own-network.mjs';

import { mkdirSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { browse, tools } from './browser.mjs';
import { ask, end, start, until } from './cluster.mjs';

const FILE = join(import.meta.dirname, '../../docs/images/dashboard-drain.png');
const MIB = 2 ** 20;
/** Memory in MiB. Each guest fills 3/16 of it, so a migration takes 4 or 8 s with `TERMS`. */
const VMS = { postgres: 256, gitea: 256, grafana: 128, redis: 128, 'web-1': 128, 'web-2': 128 };
const TERMS = { bandwidth_cap: 6 * MIB, compression: 'off' };
/** A drain plan estimates from past migrations. This VM starts on bravo and migrates to alpha to provide one. */
const WARM_UP = 'web-2';

let browser = null;

async function createVms(page) {
  for (const [name, mib] of Object.entries(VMS)) {
    const boot = { cmdline: `dirty=${(mib * 3) / 16}M,rate:10` };
    await ask('POST', '/v1/guests', { name, memory_bytes: mib * MIB, boot, node: name === WARM_UP ? 'bravo' : 'alpha' });
    // The guest prints this line when it has filled its memory.
    await page.evaluate((to) => (location.hash = to), `#/guests/${name}/console`);
    await page.locator('h1', { hasText: name }).waitFor();
    await page.locator('.terminal .screen div', { hasText: 'dirty id=' }).first().waitFor();
  }
}

async function capture() {
  const address = await start({ name: 'lab', others: ['bravo', 'charlie'] });
  await ask('PATCH', '/v1/cluster/settings', { migrations_per_node: 1 });
  // On a signal, Playwright would exit before the cluster is removed.
  browser = await browse(tools('playwright-core'), { handleSIGINT: false, handleSIGTERM: false, handleSIGHUP: false });
  const page = await browser.newPage({ viewport: { width: 1200, height: 570 }, colorScheme: 'light', reducedMotion: 'reduce' });
  page.setDefaultTimeout(90_000);
  await page.goto(address);
  await page.locator('.connection', { hasText: 'Live' }).waitFor();
  await createVms(page);

  await page.evaluate(() => (location.hash = '#/'));
  const { id } = await ask('POST', `/v1/guests/${WARM_UP}/migrate`, { target: 'alpha', terms: TERMS });
  await until(`${WARM_UP} has a migration report`, async () => (await ask('GET', `/v1/migrations/${id}`)).has_receipt);
  await until(`${WARM_UP} is on alpha`, async () => {
    const { node, moving, state } = await ask('GET', `/v1/guests/${WARM_UP}`);
    return node?.name === 'alpha' && !moving && state === 'running';
  });

  // The page has no field for a bandwidth limit, so add one to its request.
  await page.route('**/v1/nodes/alpha/drain', (route) => {
    const request = route.request();
    return route.continue(request.method() === 'POST' ? { postData: JSON.stringify({ ...request.postDataJSON(), terms: TERMS }) } : {});
  });
  await page.evaluate(() => (location.hash = '#/nodes/alpha/drain'));
  await page.locator('.steps tbody tr').nth(Object.keys(VMS).length - 1).waitFor();
  await page.getByRole('button', { name: 'Drain alpha', exact: true }).click();
  await page.mouse.move(0, 0);
  // Three VMs show their measured downtime, and the next one is migrating.
  await page.locator('.steps:has(.going) tr.completed:not(:has(.guess))').nth(2).waitFor();
  mkdirSync(dirname(FILE), { recursive: true });
  await page.screenshot({ path: FILE, animations: 'disabled' });
  console.log(`Saved ${FILE}`);
}

const interrupted = new Promise((_, reject) => {
  for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP']) process.on(signal, () => reject(new Error(`interrupted by ${signal}`)));
});
try {
  await Promise.race([capture(), interrupted]);
} catch (error) {
  console.error(error);
  process.exitCode = 1;
} finally {
  await browser?.close().catch(console.error);
  await end();
}
// After a signal, `capture` may still be polling.
process.exit();
