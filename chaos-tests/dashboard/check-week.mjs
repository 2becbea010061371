// @ts-check
// An administrator's week with the Debian image in GODWIT_CLOUD_IMAGE. After the setup, the browser alone makes each change.
import './own-network.mjs';

import { writeFileSync } from 'node:fs';

import { browse, tools } from './browser.mjs';
import { ask, cli, end, sharedPath, start, until } from './cluster.mjs';
import { GUEST_TIMEOUT_MS, logIn, runCommand } from './guest-shell.mjs';
import { writeYear } from './history-files.mjs';
import { audit, check, finish, go, heading, live, messages, press, shows, tab } from './page.mjs';

/** @typedef {import('playwright-core').Page} Page */

const PASSWORD = 'it\'s $HOME: "#2"';
const WORKERS = Array.from({ length: 10 }, (_, n) => `worker-${n}`);

/** @type {(page: Page, name: string) => Promise<void>} */
const follow = (page, name) => page.getByRole('link', { name, exact: true }).first().click();

/** @type {(page: Page, name: string) => Promise<void>} */
async function inspect(page, name) {
  await audit(page, name);
  await page.setViewportSize({ width: 1440, height: 900 });
}

async function setUp() {
  await until('the cluster has feature level 5', async () => (await ask('GET', '/v1/cluster')).feature_level >= 5);
  cli('image', 'import', String(process.env.GODWIT_CLOUD_IMAGE), '--name', 'debian');
  cli('image', 'import', '/usr/lib/grub-rescue/grub-rescue-cdrom.iso', '--name', 'rescue');
  cli('vm', 'create', 'web', '--image', 'debian');
  writeFileSync(sharedPath('password'), 'secret');
  cli('backup', 'target', 'create', 'shelf', sharedPath('repository'), '--password-file', sharedPath('password'));
  for (const [n, name] of WORKERS.entries()) {
    const { id } = await ask('POST', '/v1/guests', { name, memory_bytes: 2 ** 25, boot: { cmdline: 'every=600000' } });
    // One is busy at night, and another one for the rest of the day.
    const isNight = (/** @type {Date} */ at) => at.getHours() >= 22 || at.getHours() < 6;
    writeYear(['alpha', 'bravo'], id, (at) => (n === (isNight(at) ? 7 : 2) ? 900 : 40 + 10 * n) + 30 * Math.sin(at.getTime() / 1e6));
  }
  await until('the guest agent responds', () => ask('POST', '/v1/guests/web/exec', { command: ['id', 'debian'] }).then(({ exit_code }) => exit_code === 0), GUEST_TIMEOUT_MS);
}

/** @type {(page: Page) => Promise<void>} */
async function resetPassword(page) {
  await follow(page, 'VMs');
  await follow(page, 'web');
  await follow(page, 'Access');
  await page.getByLabel('User', { exact: true }).fill('debian');
  await page.getByLabel('New password').fill(PASSWORD);
  await press(page, 'Set password');
  await shows(page, '.told', 'Set the password of debian');
  await inspect(page, 'week-access');
  await logIn(page, 'web', 'debian', PASSWORD);
}

/** @type {(page: Page) => Promise<void>} */
async function findBusiestVm(page) {
  await follow(page, 'Activity');
  await shows(page, '.ranking th', 'worker');
  await Promise.all([page.waitForResponse(/history\?from/), press(page, 'Last night')]);
  await shows(page, '.ranking tbody tr:first-child th', 'worker-7');
  await inspect(page, 'week-activity');
  await follow(page, 'worker-7');
  await heading(page, 'worker-7');
  await shows(page, '.history figcaption', 'Usage');
  check('the busiest VM of last night leads to its charts', true);
  await inspect(page, 'week-charts');
}

/** @type {(page: Page) => Promise<void>} */
async function protectTenVms(page) {
  await follow(page, 'VMs');
  await page.getByLabel('Filter VMs').fill('worker');
  await shows(page, '.choice small', /^10$/);
  await page.getByLabel('Select all VMs that match').check();
  await press(page, 'Enable HA');
  await page.locator('dialog form button').last().click();
  await shows(page, 'dialog .summary', '10 given HA.');
  await press(page, 'Close');
  /** @type {{items: {name: string, failover: unknown}[]}} */
  const { items } = await ask('GET', '/v1/guests');
  check('ten VMs have HA', items.filter(({ failover }) => failover !== 'never').map(({ name }) => name).sort().join() === WORKERS.join());
}

/** @type {(page: Page) => Promise<void>} */
async function restoreInPlace(page) {
  await runCommand(page, 'web', 'word=good; echo file-$word >note && sync && echo synced-$word', /synced-good/);
  await go(page, '#/guests/web/snapshots');
  await press(page, 'Back up now');
  await shows(page, '.jobs li', 'Backup of webSucceeded');
  await runCommand(page, 'web', 'word=bad; echo file-$word >note && sync && echo synced-$word', /synced-bad/);
  await go(page, '#/guests/web/snapshots');
  await press(page, 'Show backups');
  await page.getByRole('button', { name: 'Restore in place: web from' }).first().click();
  await press(page, 'Discard data and restore');
  await shows(page, '.jobs li', /Restore.*Succeeded/);
  await inspect(page, 'week-restored');
  await logIn(page, 'web', 'debian', PASSWORD);
  await runCommand(page, 'web', 'cat note', /file-good/);
  check('the restored VM has the file of its backup', true);
}

/** @type {(page: Page) => Promise<void>} */
async function bootRescueSystem(page) {
  await go(page, '#/guests/web/access');
  await page.getByLabel('ISO image').selectOption((await ask('GET', '/v1/images/rescue')).id);
  await press(page, 'Boot rescue system');
  await press(page, 'Shut down and boot');
  await shows(page, '.guest-access', 'The VM is in a rescue boot');
  await follow(page, 'Console');
  await shows(page, '.terminal', 'GRUB');
  check('the rescue system boots', true);
}

let browser = null;
try {
  const address = await start();
  await setUp();
  browser = await browse(tools('playwright-core'));
  const page = await tab(await browser.newContext({ bypassCSP: true, viewport: { width: 1440, height: 900 } }));
  page.setDefaultTimeout(GUEST_TIMEOUT_MS / 3);
  await page.goto(address);
  await live(page);
  for (const task of [resetPassword, findBusiestVm, protectTenVms, restoreInPlace, bootRescueSystem]) await task(page);
  check('nothing on the console', !messages.length, messages.slice(0, 3).join(' / '));
} catch (error) {
  const shown = await browser?.contexts()[0]?.pages().at(-1)?.locator('body').innerText().catch(String);
  check('the script completes', false, [/** @type {Error} */ (error).stack, 'The page shows:', shown, ...messages].join('\n'));
} finally {
  await browser?.close();
  await end();
}
finish();
