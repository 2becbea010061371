// Changes VMs and uses their screens in the dashboard of a real cluster, in headless Chromium. See docs/TESTING.md.
// Arguments select checks by name.
import './own-network.mjs';

import { existsSync, writeFileSync } from 'node:fs';

import { browse, tools } from './browser.mjs';
import { ask, cli, end, sharedPath, start, until } from './cluster.mjs';
import { mockVms } from './mock-vms.mjs';
import { HOSTILE, audit, check, finish, focused, go, heading, live, messages, open, press, shows, tab } from './page.mjs';
import { greeting, update, zrle } from './rfb-messages.mjs';

/** @typedef {import('playwright-core').Page} Page */
/** @typedef {(context: import('playwright-core').BrowserContext, address: string) => Promise<void>} Check */

const MEMORY = 2 ** 27;

/** @type {(page: Page, name: string, value: string) => Promise<void>} */
const fill = (page, name, value) => page.locator(`input[name="${name}"]`).fill(value);
/** @type {(page: Page, name: string, option: string | object) => Promise<unknown>} */
const select = (page, name, option) => page.locator(`select[name="${name}"]`).selectOption(option);
/** @type {(page: Page, selector: string, hasText?: string) => Promise<void>} */
const gone = (page, selector, hasText) => page.locator(selector, { hasText }).waitFor({ state: 'detached' });

/** Presses a button, and confirms its dialog. @type {(page: Page, name: string, yes: string, typed?: string) => Promise<void>} */
async function confirm(page, name, yes, typed) {
  await press(page, name);
  if (typed) await page.locator('dialog input').fill(typed);
  await press(page, yes);
}

/** @type {(page: Page, name: string) => Promise<void>} */
async function inspect(page, name) {
  await audit(page, name);
  await page.setViewportSize({ width: 1280, height: 900 });
  await page.evaluate(() => scrollTo(0, 0));
}

/** @type {Check} */
async function stoppedVm(context, address) {
  writeFileSync(sharedPath('tools.raw'), Buffer.alloc(2 ** 20, 1));
  cli('image', 'import', sharedPath('tools.raw'), '--name', 'tools');
  await ask('POST', '/v1/guests', { name: 'idle', memory_bytes: MEMORY, start: false });
  const page = await open(context, address, '#/guests/idle/hardware');
  await fill(page, 'vcpus', '2');
  await fill(page, 'memory_bytes', '0.25');
  await press(page, 'Resize');
  await shows(page, '.told', 'Resized idle');
  await go(page, '#/guests/idle/settings');
  await select(page, 'hardware.watchdog', 'false');
  await select(page, 'failover', '0');
  const typed = { 'hardware.min_memory_bytes': '0.125', description: HOSTILE, labels: 'a=1 b=2', priority: '7', 'tuning.cpu_limit_permille': '0.5' };
  for (const [name, value] of Object.entries(typed)) await fill(page, name, value);
  await press(page, 'Save settings');
  await until('the settings are saved', async () => (await ask('GET', '/v1/guests/idle')).labels.a === '1');
  await page.reload();
  const values = await Promise.all(['vcpus', 'memory_bytes', 'hardware.watchdog', ...Object.keys(typed)].map((name) => page.locator(`[name="${name}"]`).inputValue()));
  check('a stopped VM gets a new size and settings', values.join() === ['2,0.25,false', ...Object.values(typed)].join(), values.join());
  const names = await page.locator('.settings [name]').evaluateAll((all) => all.map((one) => one.name));
  const missing = (await ask('GET', '/v1/setting-declarations')).vm.filter(({ name }) => !names.includes(name));
  check('the form has every setting', !missing.length, missing.map(({ name }) => name).join());
  await inspect(page, 'settings');
  await fill(page, 'labels', 'b=3');
  await fill(page, 'description', '');
  await select(page, 'failover', 'never');
  await press(page, 'Save settings');
  await shows(page, '.told', 'Saved the settings');
  const { labels, description } = await ask('GET', '/v1/guests/idle/settings');
  check('a label and a description are removed', JSON.stringify([labels, description]) === '[{"b":"3"},null]');
  await go(page, '#/new/guest');
  await fill(page, 'name', 'noted');
  await fill(page, 'memory', '0.125');
  await press(page, 'More settings');
  await fill(page, 'description', 'a note');
  await select(page, 'hardware.balloon', 'false');
  await inspect(page, 'more settings');
  await press(page, 'Create and start');
  await shows(page, '.facts', 'a note');
  check('a new VM gets further settings', (await ask('GET', '/v1/guests/noted')).hardware.balloon === false);
  cli('vm', 'stop', 'noted', '--force');
  cli('vm', 'delete', 'noted', '--yes');
  await go(page, '#/guests/idle/hardware');

  await fill(page, 'size', '0.0625');
  for (const row of [/disk0idle-diskBoot disk64/, /disk1idle-disk-2Data64/]) {
    await press(page, 'Add disk');
    await shows(page, 'tbody tr', row);
  }
  await confirm(page, 'Grow disk1', 'Grow disk', 'large');
  await shows(page, '.told .failure', 'not a valid size');
  await confirm(page, 'Grow disk1', 'Grow disk', '0.125');
  await shows(page, 'tbody tr', /disk1.*Data128/);
  await select(page, 'image', { index: 1 });
  await press(page, 'Insert ISO image');
  await shows(page, 'tbody tr', /cdrom0idle-cdromCD-ROM/);
  // Nodes have a network only if they run as root.
  const hasNetwork = (await ask('GET', '/v1/networks')).items.length > 0;
  if (hasNetwork) {
    await fill(page, 'mac', '52:54:00:12:34:56');
    await press(page, 'Add NIC');
    await shows(page, 'tbody tr', /net0.*52:54:00:12:34:56/);
  }
  await inspect(page, 'hardware');
  const removals = [['Eject', 'cdrom0', 'Eject ISO image'], ['Remove', 'disk1', 'Remove disk'], ['Remove', 'disk0', 'Remove disk']];
  for (const [verb, id, yes] of hasNetwork ? [...removals, ['Remove', 'net0', 'Remove NIC']] : removals) {
    await confirm(page, `${verb} ${id}`, yes);
    await gone(page, 'tbody th', id);
  }
  await until('only the ISO image\'s copy is deleted', async () => (await ask('GET', '/v1/volumes')).items.map(({ name }) => name).sort().join() === 'idle-disk,idle-disk-2');
  check('disks, ISO images and NICs are added and removed, and a disk grows', true);

  await go(page, '#/guests/idle');
  await press(page, 'Enable delete protection');
  await shows(page, '.title button:disabled', 'Delete');
  await confirm(page, 'Rename', 'Rename VM', 'spare');
  await page.waitForURL(/#\/guests\/spare$/);
  await heading(page, 'spare');
  check('a VM is protected and renamed, and its page follows', true);
  await inspect(page, 'details');

  // The host may have no SeaBIOS.
  await page.route(/\/v1\/(guests|volumes)$/, (route) => route.fulfill({ json: { id: 'unused' } }));
  await page.route('**/v1/guests/explain', (route) => route.fulfill({ json: { nodes: [], remedies: [] } }));
  await go(page, '#/new/guest');
  await fill(page, 'name', 'legacy');
  await fill(page, 'memory', '0.125');
  await select(page, 'image', { index: 0 });
  await select(page, 'firmware', 'bios');
  await shows(page, 'form .note', 'nobody can log in');
  await inspect(page, 'new-vm');
  await fill(page, 'password', 'secret');
  await gone(page, 'form .note');
  await select(page, 'node', { label: 'alpha' });
  const [request] = await Promise.all([page.waitForRequest(/\/v1\/guests$/), press(page, 'Create and start')]);
  const { firmware, boot, disks, guest_agent: hasAgent } = request.postDataJSON();
  check('a VM from an image gets the guest agent\'s channel', hasAgent);
  check('a BIOS VM has no UEFI variables', firmware === 'bios' && !boot && disks.map(({ id }) => id).join() === 'system,seed');
  await page.close();
}

/** @type {Check} */
async function runningVm(context, address) {
  const { id } = await ask('POST', '/v1/guests', { name: 'busy', memory_bytes: MEMORY, node: 'alpha', labels: { 'stop-grace': '1' } });
  const page = await open(context, address, '#/guests/busy/screen');
  await shows(page, '.empty', 'This VM has no screen');
  await go(page, '#/guests/busy/log');
  await shows(page, '.serial-log', 'heartbeat');
  await page.route('**/serial-log*', (route) => route.fulfill({ json: { epoch: 0, offset: 0, text: `\x1b[1;31m${HOSTILE}\x1b[0m\u202e\r\n` } }));
  await shows(page, '.serial-log', '<img');
  check('the serial log is plain text', (await page.locator('.serial-log').textContent()).startsWith(`${HOSTILE}\n`) && !(await page.locator('img').count()));
  await inspect(page, 'serial-log');

  await go(page, '#/guests/busy/hardware');
  for (const [name, state] of [['Pause', 'Paused'], ['Resume', 'Running']]) {
    await press(page, name);
    await shows(page, '.title .state', state);
  }
  await confirm(page, 'Reset', 'Reset VM');
  await shows(page, '.told', 'Reset busy');
  await go(page, '#/guests/busy/settings');
  const watchdog = () => page.locator('[name="hardware.watchdog"]').inputValue();
  await select(page, 'hardware.watchdog', 'false');
  await press(page, 'Save settings');
  await shows(page, '.pending', /next start: turn off watchdog.*needs a restart/);
  await inspect(page, 'pending');
  await press(page, 'Cancel change');
  await gone(page, '.pending');
  await until('the form follows a canceled change', async () => (await watchdog()) === 'true');
  await select(page, 'hardware.watchdog', 'false');
  await press(page, 'Save settings');
  await shows(page, '.pending', 'watchdog');
  await confirm(page, 'Reboot', 'Reboot VM');
  await gone(page, '.pending');
  await shows(page, '.title .state', 'Running');
  check('a reboot applies it', (await watchdog()) === 'false' && !(await ask('GET', '/v1/guests/busy')).hardware.watchdog);
  await go(page, '#/guests/busy/hardware');

  // Real rejections would depend on the size of this host.
  const rejections = ['Unschedulable', 'NoRoomForNodeLoss'];
  await page.route(/\/(size|migrate)$/, (route) => route.fulfill({ status: 409, json: { name: rejections.shift(), message: 'the VM does not fit', causes: [] } }));
  await fill(page, 'memory_bytes', '0.25');
  await confirm(page, 'Resize', 'Migrate and resize');
  await press(page, 'Change anyway');
  await shows(page, '.title', 'on bravo');
  await until('the cluster has resized the VM', async () => {
    const guest = await ask('GET', `/v1/guests/${id}`);
    return (guest.pending ?? guest).memory_bytes === 2 * MEMORY;
  });
  check('a VM that outgrows its node is migrated, and resized with failover capacity', true);
  await page.close();
}

/** @type {(page: Page) => Promise<unknown>} */
const hasPicture = (page) => page.waitForFunction(() => {
  const canvas = document.querySelector('.display:not(.offline) canvas');
  if (!canvas) return false;
  // The browser warns if one canvas is read repeatedly.
  const copy = Object.assign(document.createElement('canvas'), { width: canvas.width, height: canvas.height }).getContext('2d');
  copy.drawImage(canvas, 0, 0);
  return copy.getImageData(0, 0, canvas.width, canvas.height).data.some((value, at) => at % 4 < 3 && value);
}, null, { polling: 500, timeout: 180_000 });

/** A scripted server shows exactly what the page sends. @type {Check} */
async function screenInput(context, address) {
  await ask('POST', '/v1/guests', { name: 'scripted', memory_bytes: MEMORY });
  const guest = await until('the VM is running', () => ask('GET', '/v1/guests/scripted').then((one) => one.state === 'running' && { ...one, firmware: 'auto' }));
  const page = await tab(context);
  await page.route('**/v1/guests?*', (route) => route.fulfill({ json: { items: [guest] } }));
  await page.route(`**/v1/guests/${guest.id}?*`, (route) => route.fulfill({ json: guest }));
  const sent = [], sockets = [];
  await page.routeWebSocket(/\/ui\/screen\//, (socket) => {
    sockets.push(socket);
    socket.onMessage((bytes) => {
      if (bytes[0] === 255) sent.push(`${bytes[3] ? '+' : '-'}${bytes[11].toString(16)}`);
      if (bytes[0] === 5 && bytes[1]) sent.push(`${bytes[1]}@${bytes.readUInt16BE(2)},${bytes.readUInt16BE(4)}`);
    });
    socket.send(Buffer.concat([greeting(64, 32), update(zrle([0, 0, 64, 32], [1, 10, 103, 128]))]));
  });
  await page.goto(`${address}#/guests/scripted/screen`);
  await hasPicture(page);
  const sends = async (what, expected, act) => {
    sent.length = 0;
    await act();
    await until(what, async () => sent.length >= expected.split(' ').length);
    check(what, sent.join(' ') === expected, sent.join(' '));
  };
  const canvas = page.locator('canvas'), { width, height } = await canvas.boundingBox();
  const position = { x: (width * 48.5) / 64, y: (height * 8.5) / 32 };
  await sends('clicks and the wheel reach the pixel under the pointer', '4@48,8 16@48,8', async () => {
    await canvas.click({ position, button: 'right' });
    await page.mouse.wheel(0, 120);
  });
  await sends('the guest gets the dashboard\'s shortcuts and Tab', '+1d +25 -25 -1d +35 -35 +f -f +c8 -c8', async () => {
    for (const key of ['Control+k', '/', 'Tab', 'ArrowUp']) await page.keyboard.press(key);
  });
  await sends('Ctrl+Alt+G releases the keys', '+1d +38 -1d -38', () => page.keyboard.press('Control+Alt+g'));
  check('and leaves the screen', (await focused(page)) === 'Send Ctrl+Alt+Del');
  await sends('Ctrl+Alt+Del is sent', '+1d +38 +d3 -d3 -38 -1d', () => press(page, 'Send Ctrl+Alt+Del'));
  await press(page, 'Scale to fit');
  check('the picture is scaled, or has its actual size', width > 640 && Math.abs(width / height - 2) < 0.01 && (await canvas.boundingBox()).width === 64);
  sockets[0].send(JSON.stringify({ type: 'failure', status: 409, failure: { message: HOSTILE } }));
  await until('the page reconnects', async () => sockets.length === 2);
  await hasPicture(page);
  check('the screen reconnects after a failure', true);
  await page.close();
}

/** @type {Check} */
async function firmwareScreen(context, address) {
  if (!existsSync('/usr/share/OVMF/OVMF_CODE_4M.fd')) return console.log('SKIPPED check-vm: a real screen in the dashboard; ovmf is not installed');
  await ask('POST', '/v1/guests', { name: 'uefi', memory_bytes: 2 * MEMORY, firmware: 'auto', node: 'alpha' });
  const page = await open(context, address, '#/guests/uefi/screen');
  await hasPicture(page);
  check('the screen shows the firmware\'s picture', true);
  let hasReconnected = false;
  page.on('websocket', (socket) => { hasReconnected ||= socket.url().includes('/ui/screen/'); });
  // The VM's next process sends the whole picture.
  await page.evaluate(() => document.querySelector('canvas').getContext('2d').reset());
  await ask('POST', '/v1/guests/uefi/migrate', {});
  await shows(page, '.title', /Running on bravo/);
  await hasPicture(page);
  check('and again after a migration, on the same connection', !hasReconnected);
  await inspect(page, 'screen');
  await page.close();
}

/** @type {Check} */
async function manyAtOnce(context, address) {
  const names = ['lot-1', 'lot-2', 'lot-10'];
  for (const name of names) await ask('POST', '/v1/guests', { name, memory_bytes: MEMORY, start: name === 'lot-1', labels: { 'stop-grace': '1', old: 'yes' } });
  const page = await open(context, address, '#/guests?q=lot-');
  const read = async () => (await ask('GET', '/v1/guests')).items.filter(({ name }) => names.includes(name));
  /** @type {(verb: string, summary: string, prepare?: () => Promise<unknown>) => Promise<string>} */
  async function act(verb, summary, prepare) {
    await press(page, verb);
    await prepare?.();
    await page.locator('dialog form button').last().click();
    const found = await page.locator('dialog .summary').innerText(), text = await page.locator('dialog').innerText();
    check(`${verb}: ${summary}`, found.trim() === summary, found.trim() === summary ? '' : text);
    return text;
  }
  const close = () => press(page, 'Close');

  await shows(page, 'tbody th', 'lot-10');
  for (const key of ['j', 'Space', 'Shift+ArrowDown']) await page.keyboard.press(key);
  await shows(page, '.selection', '2 selected');
  check('the keyboard selects rows', (await page.locator('tr:has(:checked) th').allTextContents()).join() === 'lot-1,lot-2');
  await act('Enable HA', '2 given HA.', () => fill(page, 'priority', '7')).then(close);
  await press(page, 'Select all 3');
  await act('Enable HA', '1 given HA, 2 already had HA.').then(close);
  check('a VM that has HA keeps its priority', (await read()).map((vm) => vm.failover.restart.priority).sort().join() === '0,7,7');
  await act('Disable HA', '3 left without HA.').then(close);
  await act('Edit labels', '3 labeled.', async () => {
    await fill(page, 'set', 'tier=db');
    await fill(page, 'remove', 'old');
  }).then(close);
  check('other labels are kept', (await read()).every(({ labels }) => Object.keys(labels).sort().join() === 'stop-grace,tier'));

  await act('Reboot', '1 rebooted, 2 failed.', () => shows(page, 'dialog', /grace period of 1 s, the VM is forced off.*2 VMs are stopped/));
  await inspect(page, 'bulk-result');
  await press(page, 'Start lot-2');
  await page.locator('dialog form button').last().click();
  await shows(page, 'dialog .summary', '1 started');
  check('a suggested fix is a button', (await ask('GET', '/v1/guests/lot-2')).state === 'running' && !(await page.locator('dialog').first().innerText()).includes('godwit'));
  for (let n = 0; n < 2; n += 1) await page.getByRole('button', { name: 'Close' }).last().click();
  await act('Start', '1 started, 2 already running.').then(close);
  const away = (await read()).filter(({ node }) => node.name !== 'bravo').length;
  await act('Migrate', away === 3 ? '3 migrated.' : `${away} migrated, ${3 - away} already on that node.`, () => select(page, 'target', { label: 'bravo' })).then(close);
  check('all are on the target', (await read()).every(({ node }) => node.name === 'bravo'));
  check('the result says that the power was cut', (await act('Stop', '3 stopped.')).includes('Forced off after 1 s'));
  await close();
  await ask('PUT', '/v1/guests/lot-2/delete-protection', { enabled: true });
  const text = await act('Delete', '2 deleted, 1 failed.');
  check('a failure has its cause, and spares the others', text.includes('protected against deletion') && (await read()).map(({ name }) => name).join() === 'lot-2');
  await page.getByRole('link', { name: 'the settings of lot-2' }).click();
  await heading(page, 'lot-2');

  await go(page, '#/guests/lot-2');
  await confirm(page, 'Edit the description', 'Save description', `${HOSTILE} \`godwit vm start\``);
  await shows(page, '.facts', `${HOSTILE} \`godwit vm start\``);
  check('a description is edited, and stays text', !(await page.locator('img, .facts button.inline').count()));
  await page.close();
}

/** @type {Check} */
async function vmList(context, address) {
  const page = await tab(context);
  await page.setViewportSize({ width: 1440, height: 900 });
  await mockVms(page, 12);
  await page.goto(`${address}#/guests`);
  await shows(page, '.c-address', '192.0.2.');
  /** @type {(what: string, names: string) => Promise<void>} */
  async function lists(what, names) {
    const listed = async () => (await page.locator('tbody th').allTextContents()).map((name) => name.slice(3)).join();
    check(`the VM list: ${what}`, await until(what, async () => await listed() === names, 10_000).catch(() => false), await listed());
  }
  const filters = {
    '10.86.0.4': '4', 'address:192.0.2.1': '1,11', unprotected: '1,4,7,10', 'ha:protected backup>6h': '8,11', 'backup:never': '0,6', 'backup:failed': '5,10',
    'disk>=11M': '11', 'net>9k tier=db': '0,2', 'disk>lots': '', 'constructor=x': '',
  };
  for (const [typed, names] of Object.entries(filters)) {
    await page.getByLabel('Filter VMs').fill(typed);
    await lists(typed, names);
  }
  await page.getByLabel('Filter VMs').fill('tier=db');
  const orders = { Disk: '10,8,6,4,2,0', Address: '0,2,4,6,8,10', 'Last backup': '0,6,10,8,4,2', Network: '0,2,4,6,8,10', Protection: '0,6,2,8,4,10' };
  for (const [title, names] of Object.entries(orders)) {
    await press(page, title);
    await lists(`by ${title}`, names);
  }
  await page.getByLabel('Select all VMs that match').check();
  await inspect(page, 'vm-list');

  let [inFlight, most] = [0, 0];
  await page.route('**/v1/guests/00000000-*', async (route) => {
    most = Math.max(most, inFlight += 1);
    await page.waitForTimeout(100);
    inFlight -= 1;
    await route.fulfill({ status: 404, json: { message: 'the VM does not exist', causes: [] } });
  });
  await confirm(page, 'Delete', 'Delete 6 VMs');
  await shows(page, 'dialog .summary', '6 already deleted');
  check('at most four requests are in flight', most > 1 && most <= 4, String(most));

  const commands = ['vm start vm-1', 'vm stop vm-1 --force', 'vm set NAME --allow-open', 'vm show', 'node restore alpha', 'node remove alpha --force', 'pool list', 'constructor'];
  const offers = await page.evaluate(async (all) => {
    const { advice } = await import('/advice.js');
    return all.map((command) => advice(`run \`godwit ${command}\``, [{ kind: 'guest', id: 'vm-2' }])[1]).map((node) => (node.localName === 'code' ? 'kept' : node.textContent));
  }, commands);
  check('a command is kept only if the dashboard has no such action',
    offers.join() === 'Start vm-1,Force stop vm-1,kept,the page of vm-2,Migrate VMs back to alpha,kept,the Pools page,kept', offers.join());
  await page.close();
}

/** @type {Check} */
async function operations(context, address) {
  // A drain cannot finish while a VM has no other node to go to.
  await ask('POST', '/v1/guests', { name: 'anchor', memory_bytes: MEMORY, node: 'alpha' });
  const nodes = (await ask('GET', '/v1/nodes')).items;
  for (const { id } of nodes) await ask('POST', `/v1/nodes/${id}/cordon`, {});
  await ask('POST', '/v1/nodes/alpha/drain', {});
  const page = await open(context, address, '#/operations');
  await shows(page, '.jobs', /drain-alpha.*Waiting: VM/);
  await inspect(page, 'operations');
  await confirm(page, 'Cancel drain-alpha', 'Cancel operation');
  await shows(page, '.jobs li', /drain-alpha.*Canceled/);
  check('an operation shows what it waits for, and can be canceled', true);
  for (const { id } of nodes) await ask('POST', `/v1/nodes/${id}/uncordon`);
  await page.close();
}

let browser = null;
try {
  const address = await start();
  await until('the cluster has feature level 4', async () => (await ask('GET', '/v1/cluster')).feature_level >= 4);
  browser = await browse(tools('playwright-core'));
  // The accessibility checker adds its own scripts.
  const context = await browser.newContext({ bypassCSP: true });
  const page = await tab(context);
  await page.goto(address);
  await live(page);
  await page.close();
  const wanted = process.argv.slice(2);
  for (const part of [stoppedVm, runningVm, screenInput, firmwareScreen, manyAtOnce, vmList, operations].filter(({ name }) => !wanted.length || wanted.includes(name))) {
    await part(context, address.split('#')[0]).catch(async (error) => {
      const shown = await context.pages().at(-1)?.locator('body').innerText();
      const events = (await ask('GET', '/v1/events?limit=20')).items.map(({ message }) => message);
      check(`${part.name} completes`, false, [error.stack, 'The page shows:', shown, 'The last events:', ...events].join('\n'));
    });
  }
  // The browser logs rejected requests: the scripted ones, and those for a VM's old name or of a VM that is just stopping.
  const unexpected = messages.filter((line) => !/status of 40[49].*\/v1\/guests\//.test(line));
  check('nothing on the console', !unexpected.length, unexpected.slice(0, 3).join(' / '));
} catch (error) {
  check('the script completes', false, error.stack);
} finally {
  await browser?.close();
  await end();
}
finish();
