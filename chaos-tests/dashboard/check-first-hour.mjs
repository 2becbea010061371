// From an empty cluster to an HA VM, a drain and a restore, in the browser alone.
// With GODWIT_CLOUD_IMAGE=FILE, the VM runs that raw Debian image, and the script logs in to it.
import './own-network.mjs';

import { createHash, randomBytes } from 'node:crypto';
import { once } from 'node:events';
import { existsSync, mkdirSync, readFileSync, rmSync, truncateSync, writeFileSync } from 'node:fs';
import { createServer, request as httpRequest } from 'node:http';
import { basename } from 'node:path';
import { gzipSync } from 'node:zlib';

import { browse, tools } from './browser.mjs';
import { ask, cli, end, freePort, joinNode, openFiles, sharedPath, start, until } from './cluster.mjs';
import { GUEST_TIMEOUT_MS, logIn, runCommand } from './guest-shell.mjs';
import { HOSTILE, audit, check, finish, go, heading, live, messages, open, press, shows, tab } from './page.mjs';

/** @typedef {import('playwright-core').Page} Page */

/** Its boot sector halts. */
const DISK = Buffer.alloc(2 ** 20);
DISK.set([0xf4, 0xeb, 0xfd]);
DISK.set([0x55, 0xaa], 510);
/** Larger than what an upload has in flight, and no multiple of its parts. */
const ISO = Buffer.concat([Buffer.alloc(2 ** 16), randomBytes(9 * 2 ** 20)]);
ISO.write('CD001', 0x8001);
const DEBIAN = process.env.GODWIT_CLOUD_IMAGE && readFileSync(process.env.GODWIT_CLOUD_IMAGE);
const TIMEOUT_MS = DEBIAN ? GUEST_TIMEOUT_MS : 60_000;
const PASSWORD = 'it\'s $HOME: "#1"';

/** @type {(data: Buffer, kind?: string) => string} */
const digest = (data, kind = 'sha256') => createHash(kind).update(data).digest('hex');
/** @type {(page: Page, name: string | RegExp) => Promise<void>} */
const follow = (page, name) => page.getByRole('link', { name, exact: true }).first().click();

/** An empty qcow2 image of version 2. @type {(backingFile: string) => Buffer} */
function overlayOf(backingFile) {
  const image = Buffer.alloc(2 ** 17);
  const header = [0x514649fb, 2, 0, 512, image.write(backingFile, 512), 16, 0, 2 ** 20, 0, 1, 0, 2 ** 16];
  header.forEach((word, index) => image.writeUInt32BE(word, 4 * index));
  return image;
}

/** Fills in a form, in the order of `fields`, and submits it. @type {(page: Page, fields: Record<string, any>) => Promise<void>} */
async function submit(page, fields) {
  for (const [name, value] of Object.entries(fields)) {
    const field = page.locator(`form [name=${name}]`);
    await field[{ file: 'setInputFiles', 'select-one': 'selectOption' }[await field.evaluate(({ type }) => type)] ?? 'fill'](value);
  }
  await page.locator('form button.primary').click();
}

/** @type {(page: Page, name: string) => Promise<void>} */
async function inspect(page, name) {
  await audit(page, name);
  await page.setViewportSize({ width: 1280, height: 720 });
}

/** @type {(page: Page, fields: Record<string, any>) => Promise<void>} */
async function addImage(page, fields) {
  await follow(page, 'Add image');
  await submit(page, fields);
}
/** @type {(page: Page, name: string, buffer: Buffer) => Promise<void>} */
const upload = (page, name, buffer) => addImage(page, { from: 'file', file: { name, buffer, mimeType: 'application/octet-stream' } });

/** @type {(page: Page, name: string, content: Buffer) => Promise<void>} */
async function hasImage(page, name, content) {
  await shows(page, 'tbody th', name);
  // An image is listed before its transfer has ended.
  await page.getByRole('button', { name: `Cancel: ${name}`, exact: true }).waitFor({ state: 'detached' });
  check(`image ${name} has the right content`, (await ask('GET', `/v1/images/${name}`)).sha256 === digest(content));
}

/** Occupies the user's only import on the node. @type {() => Promise<import('node:http').ClientRequest>} */
async function stalledImport() {
  const request = httpRequest({
    socketPath: sharedPath('alpha/api.sock'), method: 'POST', path: '/v1/images?name=stalled&size_bytes=512',
    headers: { 'content-type': 'application/octet-stream', 'content-length': 512, expect: '100-continue' },
  });
  request.on('response', ({ statusCode }) => request.destroy(new Error(`the stalled import was rejected with status ${statusCode}`)));
  await once(request, 'continue');
  return request.on('error', () => {});
}

/** @type {(page: Page) => Promise<void>} */
async function uploads(page) {
  await upload(page, 'My Disk-1.0.raw.gz', gzipSync(DISK));
  await hasImage(page, 'my-disk-1.0', DISK);
  writeFileSync(sharedPath('setup.iso'), ISO);
  const stalled = await stalledImport();
  await addImage(page, { from: 'file', file: sharedPath('setup.iso') });
  await shows(page, '.jobs li', 'Waiting for another import');
  stalled.destroy();
  await hasImage(page, 'setup', ISO);

  const other = await open(page.context(), page.url().split('#')[0], '#/images');
  await upload(other, HOSTILE, gzipSync(DISK).subarray(0, 500));
  await shows(other, '.jobs li', /onerror.*Failed.*Suggested fix/);
  check('a truncated file is rejected, and its name stays text', !await other.locator('img').count());
  await upload(other, 'overlay.qcow2', overlayOf(sharedPath('setup.iso')));
  await shows(other, '.jobs li', 'an image with a backing file cannot be uploaded');
  const huge = sharedPath('huge.raw'), temporary = () => openFiles().filter((path) => path.startsWith(sharedPath('tmp/')));
  writeFileSync(huge, '');
  truncateSync(huge, 2 ** 37);
  await addImage(other, { from: 'file', file: huge });
  await shows(other, '.jobs li', /Uploading: [\d.]+.[MG]iB of 128/);
  check('an upload shows its progress, and has a temporary file', temporary().length > 0);
  await other.close();
  await until('the temporary file is gone', async () => !temporary().length);
  check('a closed tab leaves nothing', (await ask('GET', '/v1/images')).items.length === 2);
}

/** @type {(page: Page, mirror: import('node:http').Server) => Promise<void>} */
async function pulls(page, mirror) {
  const root = `http://127.0.0.1:${mirror.address().port}`;
  await ask('PATCH', '/v1/cluster/settings', { image_mirror: root });
  const { url, checksum_url: sums } = (await ask('GET', '/v1/image-catalog')).items.find(({ name }) => name === 'debian-13');
  if (![url, sums].every((one) => one.startsWith(root))) throw new Error(`the mirror is not used for ${url}`);
  const files = { [url]: DEBIAN || DISK };
  files[sums] = `${digest(files[url], 'sha512')}  ${basename(url)}\n`;
  mirror.on('request', (request, response) => response.end(files[root + request.url] ?? DISK));
  await addImage(page, { distribution: 'debian-13' });
  await hasImage(page, 'debian-13', files[url]);
  await addImage(page, { from: 'url', url: `${root}/custom.img`, checksum: digest(ISO) });
  await shows(page, '.jobs li', 'checksum mismatch');
  await inspect(page, 'images');
  await addImage(page, { from: 'url', url: `${root}/custom.img`, checksum: digest(DISK) });
  await hasImage(page, 'custom', DISK);
  await press(page, 'Delete image custom');
  await press(page, 'Delete image');
  await page.locator('tbody th', { hasText: 'custom' }).waitFor({ state: 'detached' });
}

/** Runs the command that the page shows, as the new host would. @type {(page: Page, name: string, role: string) => Promise<void>} */
async function addNode(page, name, role) {
  await follow(page, /^Overview/);
  await follow(page, 'Add node');
  await submit(page, { address: `127.0.0.1:${await freePort()}`, role });
  await shows(page, 'main', 'Waiting for the node');
  const [command, token] = await page.locator('.copyable code').allTextContents();
  await joinNode(name, command.split(' && ')[0].split(' ').slice(2), token);
  await shows(page, '.note', `Node ${name} has joined`);
  const { witness, worker } = await ask('GET', `/v1/nodes/${name}`);
  check(`the command adds a ${role}`, role === (witness ? 'witness' : worker ? 'worker' : 'member'));
}

/** @type {(page: Page) => Promise<void>} */
async function loseBackups(page) {
  for (const folder of ['snapshots', 'catalog', 'index', 'data'].map((name) => sharedPath(`repository/${name}`))) {
    rmSync(folder, { recursive: true });
    mkdirSync(folder);
  }
  await press(page, 'Repair shelf');
  await shows(page, '.jobs li', 'Repair of shelfSucceeded');
  const warning = page.getByText('Backups are missing, so prunes free no space.');
  await warning.waitFor();
  await inspect(page, 'lost-backups');
  await press(page, 'Accept loss in shelf');
  await press(page, 'Give up backups');
  await warning.waitFor({ state: 'detached' });
}

/** @type {(page: Page) => Promise<void>} */
async function protectVm(page) {
  await follow(page, 'Images');
  await follow(page, 'New VM from debian-13');
  if (DEBIAN) await shows(page, 'form', 'For console login as debian.');
  await submit(page, { name: 'web', failover: '10', ...(DEBIAN ? { password: PASSWORD } : { memory: '0.125', disk: '0.1' }) });
  await shows(page, '.title .state', 'Running');
  if (DEBIAN) {
    await logIn(page, 'web', 'debian', PASSWORD);
    await runCommand(page, 'web', 'word=kept; echo set-$word', /set-kept/);
    await inspect(page, 'login');
  }
  await until('its disks have two replicas', async () =>
    (await ask('GET', '/v1/volumes')).items.every(({ replication }) => replication.state === 'in-sync' && replication.replicas.length === 2), TIMEOUT_MS);
  const { node } = await ask('GET', '/v1/guests/web');
  await go(page, `#/nodes/${node.name}/drain`);
  await page.locator('button.primary:not([disabled])').click();
  await heading(page, `${node.name} is drained`);
  const moved = await ask('GET', '/v1/guests/web');
  check('an HA VM runs on after a drain', moved.state === 'running' && moved.node.id !== node.id);
  await press(page, 'Migrate VMs back');
  await until('the VM is back', async () => (await ask('GET', '/v1/migrations')).items.filter(({ phase }) => phase === 'completed').length === 2, TIMEOUT_MS);
  // The variable shows that this is still the same shell.
  if (DEBIAN) await runCommand(page, 'web', 'echo file-$word | tee note && sync && echo synced-$word', /synced-kept/);

  await follow(page, /^Overview/);
  await shows(page, '[aria-current=step]', 'Set up backups');
  await follow(page, 'New target');
  await submit(page, { name: 'shelf', location: sharedPath('repository'), password: 'secret', repeated: 'secret' });
  await shows(page, '.rows b', 'shelf');
  await go(page, '#/guests/web/snapshots');
  await press(page, 'Back up now');
  await shows(page, '.jobs li', 'Backup of webSucceeded');
  await follow(page, /^List its backups/);
  await follow(page, /^Restore backup/);
  await press(page, 'Restore VM');
  await shows(page, '.jobs li', 'Restore of web-restoredSucceeded');
  check('its backup is restored', (await ask('GET', '/v1/guests/web-restored')).disks.length === moved.disks.length);
  await loseBackups(page);
  if (DEBIAN) {
    await go(page, '#/guests/web-restored');
    await press(page, 'Start');
    await logIn(page, 'web-restored', 'debian', PASSWORD);
    await runCommand(page, 'web-restored', 'cat note', /file-kept/);
  }

  await follow(page, 'Images');
  await follow(page, 'New VM from setup');
  await submit(page, { name: 'fresh', installer: 'yes', memory: '0.125', disk: '0.1' });
  await shows(page, '.title .state', 'Running');
  check('an installer gets a disk and a CD-ROM', (await ask('GET', '/v1/guests/fresh')).disks.map(({ id }) => id).join() === 'system,cdrom0');
}

/** @type {(context: import('playwright-core').BrowserContext, address: string) => Promise<void>} */
async function uploadsToNode(context, address) {
  const page = await context.newPage();
  await page.goto(`https://${address}/#/images`);
  cli('identity', 'create', 'eve', '--role', 'admin', '--out', sharedPath('token'));
  await page.getByLabel('API token').fill(readFileSync(sharedPath('token'), 'utf8').trim());
  await press(page, 'Log in');
  await upload(page, 'remote.raw.gz', gzipSync(DISK));
  await hasImage(page, 'remote', DISK);
  await Promise.all([page.waitForEvent('load'), ask('PUT', '/v1/identities/eve/roles', { roles: [{ role: 'operator' }] })]);
  // The page does not offer this to an operator.
  const outcome = await page.evaluate(async () => {
    const { uploadImage } = await import('/api.js');
    return uploadImage('denied', new globalThis.Blob(['x']), () => {}, new AbortController().signal).catch(({ name }) => name);
  });
  check('a node converts no file of an operator', outcome === 'Denied');
  await page.close();
}

const [mirror, spare] = [0, 1].map(() => createServer().listen(0, '127.0.0.1'));
let browser = null;
try {
  await Promise.all([mirror, spare].map((server) => once(server, 'listening')));
  const secure = `127.0.0.1:${spare.address().port}`;
  browser = await browse(tools('playwright-core'));
  spare.close();
  mkdirSync(sharedPath('tmp'));
  Object.assign(process.env, { TMPDIR: sharedPath('tmp'), NO_PROXY: '127.0.0.1', no_proxy: '127.0.0.1' });
  const address = await start({ others: [], options: ['--dashboard-listen', secure] });
  const context = await browser.newContext({ bypassCSP: true, ignoreHTTPSErrors: true });
  const page = await tab(context);
  page.setDefaultTimeout(TIMEOUT_MS);
  await page.goto(address);
  await live(page);
  await shows(page, '[aria-current=step]', 'Add an image');
  await inspect(page, 'empty-cluster');
  await until('the cluster has feature level 4', async () => (await ask('GET', '/v1/cluster')).feature_level >= 4);
  await uploads(page);
  await pulls(page, mirror);
  await uploadsToNode(context, secure);
  for (const [name, role] of [['bravo', 'member'], ['charlie', 'witness']]) await addNode(page, name, role);
  if (existsSync('/usr/share/seabios/bios-256k.bin')) await protectVm(page);
  else console.log('SKIPPED check-first-hour: a VM from an image, which needs SeaBIOS');
  await addNode(page, 'delta', 'worker');
  await inspect(page, 'add-node');
  check('nothing on the console', !messages.length, messages.slice(0, 3).join(' / '));
} catch (error) {
  const shown = await browser?.contexts()[0]?.pages().at(-1)?.locator('body').innerText().catch(String);
  check('the script completes', false, [error.stack, 'The page shows:', shown, ...messages].join('\n'));
} finally {
  await browser?.close();
  await end();
  for (const server of [mirror, spare]) server.close();
}
finish();
