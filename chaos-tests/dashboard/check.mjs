// Uses the dashboard of a real cluster in headless Chromium, as people do: docs/TESTING.md says how to run it.
import './own-network.mjs';

import { readFileSync } from 'node:fs';

import { browse, tools } from './browser.mjs';
import { ask, end, sharedPath, start, until } from './cluster.mjs';
import { HOSTILE, audit, check, finish, focused, go, heading, live, messages, open, press, shows, showsCursor, tab } from './page.mjs';
import { checkRestoreInPlace } from './restore-in-place.mjs';

const GUESTS = 1000;
const PHASES = ['preparing', 'copying', 'opening-window', 'switching', 'handed-over', 'post-copy', 'recovering', 'unwinding'];

/** Makes a guest by its form, with the keyboard alone. */
async function makeGuest(page) {
  await page.keyboard.press('Control+k');
  await page.keyboard.type('new vm');
  await page.keyboard.press('Enter');
  await heading(page, 'New VM');
  await page.locator('input[name=name]').focus();
  await page.keyboard.type('web-1');
  await page.locator('input[name=memory]').fill('0.125');
  await page.locator('input[name=labels]').fill('app=web');
  await page.keyboard.press('Enter');
  await heading(page, 'web-1');
  check('the form creates a VM', true);
  check('its heading has the focus', (await focused(page)) === 'web-1', await focused(page));
  await page.locator('.title .state', { hasText: 'Running' }).waitFor();
}

/** A mock guest's console, in a window too low for all its rows. @type {(context: import('playwright-core').BrowserContext, url: string) => Promise<void>} */
async function scrollConsole(context, url) {
  const page = await tab(context);
  await page.setViewportSize({ width: 1366, height: 625 });
  let socket;
  await page.routeWebSocket(/\/ui\/console\//, (opened) => (socket = opened).send(JSON.stringify({ type: 'screen', cols: 80, rows: 24 })));
  const print = async (text, row) => {
    socket.send(JSON.stringify({ type: 'rows', gone: Array(50).fill([['earlier']]), rows: [[row, [[text]]]], cursor: [text.length, row] }));
    await shows(page, '.terminal .screen', text);
  };
  await page.goto(url);
  await page.locator('.terminal .screen div').first().waitFor();
  check('a console without output has a cursor', await showsCursor(page));
  for (const row of [23, 0, 22]) {
    await print(`row ${row}`, row);
    check(`the console follows the cursor to row ${row}`, await showsCursor(page));
  }
  await page.locator('.terminal').evaluate((box) => box.scrollTo(0, 0));
  await print('more', 23);
  check('it stays where the user has scrolled to', !await showsCursor(page));
  await page.keyboard.press('Enter');
  check('until the user types', await showsCursor(page));
  await page.close();
}

/** @type {(page: import('playwright-core').Page) => Promise<void>} */
async function keepFocus(page) {
  check('an element keeps the focus when notes above it disappear', await page.evaluate(async () => {
    const { h, morph } = await import('/dom.js');
    const view = (...notes) => h('div', {}, notes, h('input', { key: 'field' }));
    const shown = document.body.appendChild(view(h('p', { key: 'note' }), h('p', {})));
    shown.lastChild.focus();
    const hasFocus = morph(shown, view()).firstChild === document.activeElement;
    shown.remove();
    return hasFocus;
  }));
}

async function useConsole(page) {
  await go(page, '#/guests/web-1/console');
  await page.locator('.terminal .screen div', { hasText: /\w/ }).first().waitFor();
  check('the console shows what the guest writes', true);
  await page.keyboard.press('Control+a');
  await page.keyboard.press('x');
  check('Ctrl A, X leaves it', (await focused(page)) === 'Console', await focused(page));
}

async function moveAndDrain(page) {
  await go(page, '#/guests/web-1');
  await page.locator('.verdicts button', { hasText: /^Migrate$/ }).first().click();
  await heading(page, /web-1 migrated to/);
  await page.locator('h2', { hasText: 'Time by phase' }).waitFor();
  check('a migration starts, completes and has a report', true);
  const { node } = await ask('GET', '/v1/guests/web-1');
  await go(page, `#/nodes/${node.name}/drain`);
  await page.locator('button', { hasText: /^Prepare$/ }).click();
  await page.locator('h2', { hasText: /^(\d+) of \1 VMs? prepared$/ }).waitFor();
  await page.locator('button.primary:not([disabled])').click();
  await heading(page, `${node.name} is drained`);
  await page.locator('button', { hasText: 'Migrate VMs back' }).click();
  await until('the VMs are back', async () => (await ask('GET', '/v1/guests/web-1')).node?.id === node.id);
  check('a node is prepared and drained from its plan, and its VMs migrate back', true);
}

async function makeVolumeAndRule(page) {
  await go(page, '#/new/volume');
  await page.locator('input[name=name]').fill('data');
  await page.locator('input[name=size]').fill('0.01');
  await page.locator('form button').click();
  await page.locator('tbody th', { hasText: 'data' }).waitFor();
  await go(page, '#/new/rule');
  await page.locator('input[name=name]').fill('web-apart');
  await page.locator('input[name=guests]').fill('app=web');
  await page.locator('form button').click();
  await page.locator('.rows b', { hasText: 'web-apart' }).waitFor();
  check('the forms create a volume and a rule', true);
}

async function showHostileText(page) {
  // The page of a guest tells the reasons of nodes other than its own.
  const { node } = await ask('GET', '/v1/guests/web-1');
  const other = node.name === 'alpha' ? 'bravo' : 'alpha';
  await ask('POST', `/v1/nodes/${other}/cordon`, { reason: HOSTILE });
  await go(page, `#/nodes/${other}`);
  await page.locator('.title p', { hasText: HOSTILE }).waitFor();
  await go(page, '#/guests/web-1');
  await page.locator('.reasons', { hasText: '<img' }).waitFor();
  check('text of users stays text', (await page.locator('img').count()) === 0 && (await page.title()) !== '1');
  await ask('POST', `/v1/nodes/${other}/uncordon`);
}

/** A phase is named in its bar only when it took long, which a real migration leaves to chance: here all took equally long. */
async function auditPhases(page, id) {
  const receipt = await ask('GET', `/v1/migrations/${id}/receipt`);
  const phases = PHASES.map((phase, n) => ({ phase, began_ms: (receipt.total_ms * n) / PHASES.length }));
  await page.route('**/receipt', (route) => route.fulfill({ json: { ...receipt, phases } }));
  await go(page, `#/moves/${id}`);
  await page.locator('.phases span', { hasText: /\d/ }).nth(PHASES.length - 1).waitFor();
  await audit(page, 'a migration report that names every phase');
  await page.unroute('**/receipt');
}

/** A migration that would take six minutes, and the same when it is cancelled. */
async function auditSlowMove(page) {
  await ask('POST', '/v1/guests', { name: 'full', memory_bytes: 2 ** 27, boot: { cmdline: 'dirty=24M,rate:10' } });
  await go(page, '#/guests/full/console');
  await page.locator('.terminal .screen div', { hasText: 'dirty id=' }).first().waitFor();
  const { id } = await ask('POST', '/v1/guests/full/migrate', { terms: { bandwidth_cap: 2 ** 16, compression: 'off' } });
  for (const hash of ['#/', '#/guests', '#/guests/full', '#/moves', `#/moves/${id}`]) {
    await go(page, hash);
    await audit(page, `${hash} during a migration`);
  }
  await page.locator('button', { hasText: 'Cancel migration' }).click();
  await heading(page, 'full stayed on');
  await page.locator('h2', { hasText: 'Time by phase' }).waitFor();
  await audit(page, 'a canceled migration');
}

const detail = (page, term) => page.locator('.facts.list > div', { has: page.getByText(term, { exact: true }) }).locator('dd').innerText();
const isRunning = (name) => until(`${name} is running`, async () => (await ask('GET', `/v1/guests/${name}`)).state === 'running');

async function checkCharts(context, address) {
  const page = await open(context, address, '#/guests');
  for (const path of ['nodes/alpha', 'guests/web-1']) {
    await until(`${path} has samples`, async () => (await ask('GET', `/v1/${path}/history`)).samples.length > 1);
    await go(page, `#/${path}`);
    await shows(page, '.history figcaption', /In use \d.*[KMG]iB/);
    const titles = await page.locator('.history figcaption > span').allTextContents();
    check(`${path} has four charts`, titles.join() === 'CPU,Memory,Disk,Network', titles.join());
    check('they have a text alternative', (await page.locator('.history .sr', { hasText: /average .* peak/ }).count()) === 4);
  }
  // A real gap would take minutes.
  const [sample] = (await ask('GET', '/v1/nodes/alpha/history')).samples;
  const samples = [600, 590, 580, 30, 20, 10].map((ago) => ({ ...sample, at: new Date(Date.now() - ago * 1000).toISOString() }));
  await page.route('**/nodes/alpha/history', (route) => route.fulfill({ json: { samples } }));
  await page.route('**/nodes/bravo/history', (route) => route.fulfill({ json: { samples: [] } }));
  await go(page, '#/nodes/bravo');
  await shows(page, '.history', 'No samples');
  await go(page, '#/nodes/alpha');
  const line = await page.locator('.history path.send').first().getAttribute('d');
  check('a line is not drawn across a gap', line.match(/M/g).length === 2, line);

  await until('the history is stored', async () => (await ask('GET', '/v1/history')).guests.length);
  await go(page, '#/busiest');
  await page.getByLabel('Length').selectOption('1 day');
  await page.getByRole('link', { name: 'web-1', exact: true }).waitFor();
  await audit(page, 'the activity');
  await page.getByRole('link', { name: 'web-1', exact: true }).click();
  await shows(page, '.history figcaption', /In use \d.*[KMG]iB/);
  check('a busy VM opens at the same time', await page.getByLabel('Length').inputValue() === '86400000');
  await page.getByRole('link', { name: 'Access', exact: true }).click();
  await shows(page, '.guest-access h2', 'Rescue boot');
  await audit(page, 'the access to a VM');
  await page.close();
}

async function checkVmDetails(context, address) {
  const { items: pools } = await ask('GET', '/v1/pools');
  await ask('POST', '/v1/volumes', { name: 'tuned-root', pool: pools.find((pool) => pool.kind === 'local').id, node: 'alpha', size_bytes: 2 ** 20 });
  // Nodes have a network only if they run as root.
  const networks = (await ask('GET', '/v1/nodes/alpha')).networks.slice(0, 1).map(({ id }) => ({ network: id }));
  const tuning = { pinned: true, start_priority: 7, disk_iops: 500 };
  await ask('POST', '/v1/guests', { name: 'tuned', memory_bytes: 2 ** 27, node: 'alpha', disks: [{ volume: 'tuned-root' }], networks, tuning });
  await isRunning('tuned');
  const page = await open(context, address, '#/guests/tuned');
  await shows(page, '.facts.list', 'alpha (primary): in sync');
  check('a VM shows its disk and its replica', (await detail(page, 'disk0')).includes('tuned-root'));
  for (const { id, mac, address: ip = '' } of (await ask('GET', '/v1/guests/tuned')).networks) {
    const text = await detail(page, id);
    check('a VM shows its addresses', text.includes(mac) && text.includes(ip), text);
  }
  const values = await Promise.all(['Pinned', 'Start priority', 'IOPS limit'].map((term) => detail(page, term)));
  check('a VM shows the tuning that is set', /^Yes.*,7,500$/.test(values.join()) && !(await page.getByText('CPU limit').count()), values.join());

  const { id } = await ask('POST', '/v1/guests/tuned/upgrade');
  await until('the upgrade has completed', async () => (await ask('GET', `/v1/migrations/${id}`)).phase === 'completed');
  for (const hash of ['#/guests/tuned', '#/moves', `#/moves/${id}`, '#/events']) {
    await go(page, hash);
    await shows(page, 'main', /in-place upgrade/i);
  }
  check('an in-place upgrade is labeled', true);
  await page.close();
}

/** A real upgrade is too short to look at, and the other states need a second binary, a broken cgroup and a full disk. */
async function checkVmWarnings(context, address) {
  const guest = await ask('GET', '/v1/guests/tuned');
  const page = await tab(context);
  const upgrading = { ...guest, moving: { migration: guest.id, target: guest.node } };
  await page.route('**/v1/guests?*', (route) => route.fulfill({ json: { items: [upgrading] } }));
  await page.route(`**/v1/guests/${guest.id}?*`, (route) => route.fulfill({ json: upgrading }));
  const { id: pool, nodes: members } = await ask('GET', '/v1/pools/default');
  const nodes = Object.fromEntries(members.map(({ id, name }) =>
    [id, { available_bytes: 0, load_permille: 0, pools: [{ pool, total_bytes: 100 * 2 ** 30, free_bytes: (name === 'bravo' ? 1 : 90) * 2 ** 30 }] }]));
  const usage = { type: 'usage', nodes, guests: { [guest.id]: { resident_bytes: 0, outdated: true, limits_error: HOSTILE } } };
  await page.routeWebSocket(/\/v1\/usage/, (socket) => socket.send(JSON.stringify(usage)));
  await page.goto(`${address}#/guests/tuned`);
  await shows(page, '.title', /Upgrading in place on alpha.*old version/);
  await shows(page, '.note.warn', HOSTILE);
  await audit(page, 'a VM with warnings');
  await go(page, '#/admin/pools');
  await shows(page, '.pool-space li:first-child.bad', /bravo.*Nearly full: 1.GiB free of 100.GiB/);
  check('only the full node of a pool stands out', (await page.locator('.pool-space .bad:is(li)').count()) === 1);
  await audit(page, 'the pools');
  await go(page, '#/');
  check('a VM that is upgrading is drawn once', (await page.locator('a.berth').count()) === 1 && !(await page.locator('a.berth:is(.leaves, .comes)').count()));
  await page.close();
}

/** Needs the VM of `auditSlowMove`, whose migration takes the only slot and so keeps the rebalance unfinished. */
async function checkRebalancing(context, address) {
  const { node } = await ask('GET', '/v1/guests/full');
  for (const name of ['pair-1', 'pair-2']) {
    await ask('POST', '/v1/guests', { name, memory_bytes: 2 ** 27, node: node.name, labels: { app: 'pair' } });
    await isRunning(name);
  }
  await ask('POST', '/v1/rules', { name: 'pair-apart', guests: { app: 'pair' }, rule: { 'anti-affinity': { scope: 'node' } } });
  await until('a migration is suggested', async () => (await ask('GET', '/v1/cluster/rebalance')).moves.some((move) => move.reason === 'rule'));

  await ask('PATCH', '/v1/cluster/settings', { rebalance: 'off', migrations_per_node: 1 });
  const page = await tab(context);
  let plans = 0;
  page.on('request', (request) => (plans += request.url().endsWith('/v1/cluster/rebalance')));
  await page.goto(address);
  await live(page);
  check('no plan is requested while rebalancing is off', plans === 0);
  await ask('PATCH', '/v1/cluster/settings', { rebalance: 'suggest' });
  await shows(page, '.rebalance tbody tr', /pair-\d.*violates placement rule pair-apart.*CPU.*iB/);
  await go(page, '#/guests');
  await go(page, '#/');
  check('a violated rule leads to a suggestion, from one request', plans === 1, `${plans} requests`);
  await audit(page, 'rebalancing suggestions');

  const slow = await ask('POST', '/v1/guests/full/migrate', { terms: { bandwidth_cap: 2 ** 16, compression: 'off' } });
  await press(page, 'Apply');
  await shows(page, '.rebalance', /Rebalancing in progress.*0 of/);
  for (const [name, state] of [['Pause', 'paused'], ['Resume', 'running'], ['Abort', 'aborted']]) {
    await press(page, name);
    await until(`the rebalance is ${state}`, async () => (await ask('GET', '/v1/rebalances')).items[0].state === state);
    if (state === 'paused') await audit(page, 'a paused rebalance');
  }
  check('a rebalance is started, paused, resumed and aborted', true);
  await ask('POST', `/v1/migrations/${slow.id}/cancel`);

  await press(page, 'Apply');
  await until('the pair is apart', async () => {
    const [one, other] = await Promise.all(['pair-1', 'pair-2'].map((name) => ask('GET', `/v1/guests/${name}`)));
    return one.node.id !== other.node.id;
  });
  await go(page, '#/moves');
  await shows(page, '.rebalance tbody tr', /pair-\d.*Not started/);
  await shows(page, '.rebalance tbody tr', /pair-\d.*Migrated.*CPU.*CPU/);
  check('a finished rebalance shows its expected and actual gain', true);
  await audit(page, 'finished rebalances');
  await go(page, '#/events');
  await shows(page, '.what a', /rebalance-\d+ completed/);
  check('its events are listed', true);
  await page.close();
}

async function checkRoll(context, address) {
  const label = (name, step) => ask('PUT', `/v1/nodes/${name}/labels`, { labels: step ? { 'godwit.roll': `0badcafe.${step}` } : {} });
  const page = await open(context, address, '#/');
  await label('bravo', 'pending');
  for (const [step, text] of [['draining', 'draining'], ['command-0-0', 'running command 1'], ['command-1-f-2', 'rebooting'], ['restoring', 'migrating VMs back']]) {
    await label('alpha', step);
    await shows(page, '.roll', `alpha: ${text}Waiting: bravo`);
  }
  await go(page, '#/nodes/bravo');
  await shows(page, '.roll', 'Waiting: bravo');
  await audit(page, 'a rolling maintenance');
  await Promise.all([label('alpha'), label('bravo')]);
  await page.locator('.roll').waitFor({ state: 'detached' });
  check('a rolling maintenance shows each step, until it is complete', true);
  await page.close();
}

/**
 * @param {import('playwright-core').Page} page Shows the volumes.
 * @param {{name: string, size_bytes: number}} volume
 * @returns {Promise<void>}
 */
async function checkExports(page, { name, size_bytes: size }) {
  for (const format of ['qcow2', 'raw']) {
    const [download] = await Promise.all([page.waitForEvent('download'), press(page, `Export ${name} as ${format}`)]);
    const image = readFileSync(await download.path());
    const found = format === 'raw' ? image.length : image.toString('latin1', 0, 3) === 'QFI' && Number(image.readBigUInt64BE(24));
    check(`a volume is downloaded as ${format}`, download.suggestedFilename() === `${name}.${format}` && found === size, `${download.suggestedFilename()}, ${found}`);
    check('its link works only once', (await fetch(download.url())).status === 404);
  }
}

/**
 * Needs the VM of `checkVmDetails`, which has a disk.
 * @param {import('playwright-core').BrowserContext} context
 * @param {string} address
 * @returns {Promise<void>}
 */
async function checkBackups(context, address) {
  const page = await open(context, address, '#/guests/tuned/snapshots');
  const fill = async (fields) => {
    for (const [name, value] of Object.entries(fields)) await page.locator(`input[name=${name}]`).fill(value);
  };
  const succeeds = async (job) => {
    const row = page.locator('.jobs li', { hasText: new RegExp(`${job}(Succeeded|Failed)`) });
    check(`job succeeds: ${job}`, (await row.textContent()).includes('Succeeded'), await row.textContent());
  };
  await fill({ name: 'before' });
  await press(page, 'Take snapshot');
  await succeeds('Snapshot of tuned');
  await press(page, 'Roll back to before');
  await shows(page, 'dialog', 'will be discarded');
  await press(page, 'Discard data and roll back');
  await succeeds('Rollback of tuned');

  await go(page, '#/new/backup-target');
  await fill({ name: 'shelf', location: sharedPath('repository'), password: 'secret', repeated: 'secret' });
  await press(page, 'Create target');
  await shows(page, '.rows b', 'shelf');
  const { id } = await ask('POST', '/v1/backup-schedules', { name: 'nightly', target: 'shelf', guests: { app: 'none' }, at: ['02:00'], days: ['mon'], keep: { monthly: 3 } });
  await page.getByRole('link', { name: 'Edit schedule nightly' }).click();
  await fill({ at: '03:30' });
  await press(page, 'Save');
  await shows(page, '.rows li', /app=none.*On mon at 03:30 \(UTC\); keeps 3 monthly/);
  check('a schedule is edited in place', (await ask('GET', '/v1/backup-schedules/nightly')).id === id);
  await go(page, '#/guests/tuned/snapshots');
  await press(page, 'Back up now');
  await succeeds('Backup of tuned');
  await audit(page, 'the snapshots and backups of a VM');
  await fill({ image: 'golden' });
  await press(page, 'Create template');
  await succeeds('Template of tuned as golden');
  await page.getByRole('link', { name: 'List its backups' }).click();
  await page.getByRole('button', { name: /^Boot test of backup/ }).click();
  await page.keyboard.type('heartbeat');
  await press(page, 'Start boot test');
  await succeeds('Boot test of tuned');
  await audit(page, 'the backups in a target');
  await page.getByRole('link', { name: /^Restore backup/ }).click();
  await press(page, 'Restore VM');
  await succeeds('Restore of tuned-restored');
  check('the restored VM has a disk', (await ask('GET', '/v1/guests/tuned-restored')).disks.length === 1);

  await go(page, '#/guests/tuned-restored');
  await press(page, 'Enable the guest agent');
  await page.getByRole('button', { name: 'Disable the guest agent' }).waitFor();
  check('the guest agent can be enabled', (await ask('GET', '/v1/guests/tuned-restored')).guest_agent);

  await go(page, '#/guests?q=tuned-restored');
  await page.getByLabel('Select tuned-restored').check();
  await press(page, 'Back up');
  await shows(page, 'dialog select', 'shelf');
  await press(page, 'Back up tuned-restored');
  await shows(page, 'dialog .summary', '1 backed up');
  await press(page, 'Close');
  await page.getByLabel('Filter VMs').fill('backup<1h');
  await shows(page, '.choice small', /^2$/);
  check('the VM list starts a backup, and finds it', true);

  await go(page, '#/volumes');
  await checkExports(page, await ask('GET', '/v1/volumes/tuned-restored-disk0'));
  const held = page.locator('tbody tr', { hasText: 'Part of a snapshot' });
  await held.waitFor();
  check('the volume of a snapshot cannot be deleted', !(await held.getByRole('button', { name: /^Delete/ }).count()));
  await page.close();
  await checkRestoreInPlace(context, address, 'tuned', 'shelf');
}

/** These checks audit pages too, so their context allows the checker's scripts. */
async function loadAndMaintenance(browser, storageState, address) {
  await until('the cluster has feature level 3', async () => (await ask('GET', '/v1/cluster')).feature_level >= 3);
  await ask('PATCH', '/v1/cluster/settings', { rebalance_window_seconds: 3, rebalance_cooldown_seconds: 0 });
  const context = await browser.newContext({ bypassCSP: true, storageState });
  for (const part of [checkCharts, checkVmDetails, checkVmWarnings, checkRebalancing, checkRoll, checkBackups]) await part(context, address);
  await context.close();
}

/** Every view, for those who do not see or have a small screen. The context lets the checker add its own scripts. */
async function accessibility(browser, storageState, address) {
  const context = await browser.newContext({ bypassCSP: true, storageState });
  const page = await tab(context);
  await page.goto(address);
  await live(page);
  const { items: [{ id }] } = await ask('GET', '/v1/migrations');
  const views = ['#/', '#/guests', '#/guests/web-1', '#/guests/web-1/console', '#/moves', `#/moves/${id}`, '#/nodes/alpha', '#/nodes/alpha/drain',
    '#/volumes', '#/backups', '#/rules', '#/events', '#/new/guest', '#/new/volume', '#/new/rule'];
  for (const hash of views) {
    await go(page, hash);
    await audit(page, hash);
  }
  await auditPhases(page, id);
  await auditSlowMove(page);
  await context.close();
}

async function manyGuests(browser, page) {
  const { items: others } = await ask('GET', '/v1/guests');
  const names = Array.from({ length: GUESTS }, (_, n) => `many-${n}`);
  await Promise.all(Array.from({ length: 50 }, async () => {
    for (let name = names.pop(); name; name = names.pop()) await ask('POST', '/v1/guests', { name, memory_bytes: 2 ** 27, start: false, labels: { app: 'many' } });
  }));
  await go(page, '#/guests');
  await page.locator('.choice small', { hasText: String(GUESTS + others.length) }).first().waitFor();
  // CPU time, not the clock: a busy machine draws slowly whatever the page does.
  const session = await browser.newBrowserCDPSession();
  const spent = async () => {
    const { processInfo } = await session.send('SystemInfo.getProcessInfo');
    return Math.max(...processInfo.filter((one) => one.type === 'renderer').map((one) => one.cpuTime)) * 1000;
  };
  const before = await spent();
  await page.evaluate(async () => {
    for (let n = 0; n < 100; n += 1) {
      scrollBy(0, 80);
      await new Promise(requestAnimationFrame);
    }
  });
  const frame = ((await spent()) - before) / 100;
  check('1,000 VMs scroll smoothly', frame < 100, `${frame.toFixed(1)} ms of CPU time per frame`);
  check('few rows are in the page', (await page.locator('tbody tr').count()) < 80);
  await page.keyboard.press('/');
  await page.keyboard.type('many-77 app=many');
  await page.locator('.choice small', { hasText: /^11$/ }).first().waitFor();
  await page.keyboard.press('ArrowDown');
  await page.keyboard.press('Enter');
  await heading(page, 'many-77');
  check('typing filters them, arrows and Enter open one', true);
}

async function manyTabs(context, address) {
  const tabs = await Promise.all(Array.from({ length: 8 }, () => tab(context)));
  await Promise.all(tabs.map((page) => page.goto(address)));
  await Promise.all(tabs.map(live));
  check('eight tabs are live at once', true);
  await Promise.all(tabs.map((page) => page.close()));
}

let browser = null;
try {
  const address = await start();
  const plain = address.split('#')[0];
  browser = await browse(tools('playwright-core'));
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 } });
  const page = await tab(context);
  await page.goto(address);
  await live(page);
  check('the address lets a browser in, and forgets the token', !page.url().includes('token'));
  await page.keyboard.press('Tab');
  check('the first stop leads to the content', (await focused(page)) === 'Skip to content');
  await makeGuest(page);
  await useConsole(page);
  await scrollConsole(context, page.url());
  await keepFocus(page);
  await moveAndDrain(page);
  await makeVolumeAndRule(page);
  await showHostileText(page);
  await accessibility(browser, await context.storageState(), plain);
  await loadAndMaintenance(browser, await context.storageState(), plain);
  await manyTabs(context, plain);
  await manyGuests(browser, page);
  check('nothing on the console', !messages.length, messages.slice(0, 3).join(' / '));
} catch (error) {
  check('the script completes', false, error.stack);
} finally {
  await browser?.close();
  await end();
}
finish();
