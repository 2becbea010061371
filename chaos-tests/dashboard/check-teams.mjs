// Two teams share a cluster: blue uses a node's dashboard with single sign-on, and red uses OpenTofu. Neither sees, reaches
// or starves the other. See docs/TESTING.md.
import './own-network.mjs';

import { spawnSync } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:net';
import { dirname, join, resolve } from 'node:path';

import { browse, tools } from './browser.mjs';
import { ask, cli, end, program, sharedPath, startFirstNode, until } from './cluster.mjs';
import { startProvider } from './identity-provider.mjs';
import { HOSTILE, audit, check, finish, go, heading, live, messages, press, shows, tab } from './page.mjs';

/** @typedef {import('playwright-core').Page} Page */

const MEMORY = 2 ** 26;
const PROVIDER = resolve(dirname(program), 'terraform-provider-godwit');
const hasTofu = existsSync(PROVIDER) && spawnSync('tofu', ['version']).status === 0;

/** @type {(count: number) => Promise<number[]>} */
async function freePorts(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, '127.0.0.1'));
  await Promise.all(servers.map((server) => once(server, 'listening')));
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => once(server.close(), 'close')));
  return ports;
}
const [dashboard, api] = (await freePorts(2)).map((port) => `127.0.0.1:${port}`);

/** @type {(identity: string) => string} */
const tokenFile = (identity) => sharedPath(`${identity.replace('/', '-')}.token`);
/** @type {(identity: string) => string} */
const tokenOf = (identity) => readFileSync(tokenFile(identity), 'utf8').trim();
/** Asks the API with the token of a team's script. @type {(team: string, method: string, path: string, body?: object) => Promise<any>} */
const askAs = (team, method, path, body) => ask(method, path, body, 'alpha', tokenOf(`${team}/ci`));
/** @type {(request: Promise<unknown>) => Promise<string>} */
const errorOf = (request) => request.then(() => 'no error', (error) => error.message);
/** @type {(name: string) => Promise<Record<string, any>>} */
const guest = (name) => ask('GET', `/v1/guests/${encodeURIComponent(name)}`);
/** @type {(name: string) => Promise<unknown>} */
const isRunning = (name) => until(`${name} is running`, async () => (await guest(name)).state === 'running');

/** A tab in a new browser profile, at the login page. @type {(browser: import('playwright-core').Browser) => Promise<Page>} */
async function visit(browser) {
  // The node's certificate is self-signed.
  const page = await tab(await browser.newContext({ ignoreHTTPSErrors: true }));
  await page.goto(`https://${dashboard}/`);
  await heading(page, 'Log in');
  return page;
}

/** @type {(page: Page, token: string) => Promise<void>} */
async function logIn(page, token) {
  await page.getByLabel('API token').fill(token);
  await press(page, 'Log in');
}

/**
 * The end of a session closes its connections, and the browser logs the requests that were in flight.
 * @type {(page: Page, action: () => unknown) => Promise<void>}
 */
async function endSession(page, action) {
  const before = messages.length;
  await action();
  await heading(page, 'Log in');
  messages.push(...messages.splice(before).filter((text) => !/^Failed to load resource: (.*status of 503|net::)/.test(text)));
}

/** @type {(page: Page, user: string) => Promise<void>} */
async function signOn(page, user) {
  await page.getByRole('link', { name: 'Log in with single sign-on' }).click();
  await page.locator('input[name=user]').fill(user);
  await press(page, 'Continue');
}

/** @type {(page: Page, name: string) => Promise<void>} */
async function submitVm(page, name) {
  await go(page, '#/new/guest');
  await page.locator('input[name=name]').fill(name);
  await page.locator('input[name=memory]').fill('0.125');
  await press(page, 'Create and start');
}

/** Runs OpenTofu as team red with `configuration`. @type {(configuration: string, ...args: string[]) => {ok: boolean, text: string}} */
function tofu(configuration, ...args) {
  const cwd = sharedPath('tofu');
  mkdirSync(cwd, { recursive: true });
  writeFileSync(join(cwd, 'tofurc'), `provider_installation {\n  dev_overrides {\n    "godwit/godwit" = "${dirname(PROVIDER)}"\n  }\n}\n`);
  writeFileSync(join(cwd, 'main.tf'), `terraform {\n  required_providers {\n    godwit = { source = "godwit/godwit" }\n  }\n}\nprovider "godwit" {\n  program = "${resolve(program)}"\n}\n${configuration}`);
  const env = { PATH: process.env.PATH, HOME: cwd, TF_CLI_CONFIG_FILE: join(cwd, 'tofurc'), TF_CLI_ARGS: '-no-color', GODWIT_API: `https://${api}`, GODWIT_TOKEN: tokenOf('red/ci') };
  const { status, stdout, stderr } = spawnSync('tofu', args, { cwd, env, input: '', encoding: 'utf8', timeout: 90_000 });
  return { ok: status === 0, text: `${stdout} ${stderr}`.replace(/\s+/g, ' ') };
}
/** @type {(name: string) => string} */
const resource = (name) => `resource "godwit_vm" "${name}" {\n  name = "${name}"\n  intent = "running"\n  memory = "64M"\n  labels = { stop-grace = "1" }\n}\n`;

/** @type {(page: Page) => Promise<void>} */
async function createVms(page) {
  await audit(page, 'the login page');
  await signOn(page, 'bob');
  await live(page);
  await shows(page, '.account', 'bob (operator in blue)');
  await shows(page, '.quota', /Project blue.*VMs0 of 2/);
  await submitVm(page, 'site');
  await heading(page, 'blue/site');
  await shows(page, '.title .state', 'Running');
  await go(page, '#/guests/blue/site/console');
  await shows(page, '.terminal .screen div', /\w/);
  check('blue logs in with single sign-on, creates a VM on the page and opens its console', true);

  if (hasTofu) {
    const { ok, text } = tofu(resource('ledger'), 'apply', '-auto-approve');
    check('red creates a VM with OpenTofu', ok, ok ? '' : text);
  } else {
    console.log('SKIPPED check-teams: OpenTofu, which needs `tofu` and terraform-provider-godwit; red uses the API instead');
    await askAs('red', 'POST', '/v1/guests', { name: 'ledger', memory_bytes: MEMORY });
  }
  await isRunning('red/ledger');
}

/** @type {(page: Page) => Promise<void>} */
async function neitherStarves(page) {
  const error = hasTofu ? tofu(resource('ledger') + resource('more'), 'apply', '-auto-approve').text
    : await errorOf(askAs('red', 'POST', '/v1/guests', { name: 'more', memory_bytes: MEMORY }));
  check('red cannot exceed its quota, and is told its use and limit', error.includes('uses 1 of 1 VMs'), error.match(/project red.*? more/)?.[0] ?? error);
  await submitVm(page, 'blue/second');
  await heading(page, 'blue/second');
  await isRunning('blue/second');
  await submitVm(page, 'third');
  await shows(page, 'form .failure', 'uses 2 of 2 VMs');
  await go(page, '#/');
  await shows(page, '.quota', /VMs2 of 2quota reached/);
  check('blue still creates VMs, up to its own quota', true);
  await audit(page, 'the first page of a member');
}

const VM_TABS = ['', '/hardware', '/settings', '/snapshots', '/console', '/screen', '/log'].map((name) => `#/guests/blue%2Fsite${name}`);
const PAGES = ['#/', '#/guests', ...VM_TABS, '#/moves', '#/volumes', '#/backups', '#/events', '#/rules', '#/nodes/alpha', '#/nodes/alpha/drain', '#/new/guest', '#/new/rule', '#/new/backup-target'];

/** Opens every page, and returns the text of the elements that `selector` finds. @type {(page: Page, selector: string) => Promise<string[]>} */
async function tour(page, selector) {
  const found = [];
  for (const hash of PAGES) {
    await go(page, hash);
    await page.locator('main').filter({ hasNotText: 'Loading…' }).waitFor();
    found.push(...await page.locator(selector).allTextContents());
  }
  return found;
}

/** @type {(page: Page) => Promise<void>} */
async function neitherSees(page) {
  const text = (await tour(page, '#app')).join(' ');
  check('the pages of blue show nothing of red', text.includes('blue/site') && !/ledger|red\/|Project red/.test(text));
  await go(page, '#/guests/red/ledger');
  await heading(page, 'not found');
  await submitVm(page, 'red/intruder');
  await shows(page, 'form .failure', 'cannot create objects in project red');

  for (const [team, own, foreign] of [['red', 'red/ledger', 'blue/site'], ['blue', 'blue/site', 'red/ledger']]) {
    const lists = JSON.stringify(await Promise.all(['guests', 'events', 'projects'].map((kind) => askAs(team, 'GET', `/v1/${kind}`))));
    const { id } = await guest(foreign);
    const byId = await errorOf(askAs(team, 'GET', `/v1/guests/${id}`));
    const byName = await errorOf(askAs(team, 'GET', `/v1/guests/${encodeURIComponent(foreign)}`));
    check(`the API shows ${team} only its own VMs`, lists.includes(own) && !lists.includes(foreign) && !lists.includes(id) && byId.includes('NotFound') && byName.includes('Denied'));
  }
  if (!hasTofu) return;
  const imported = tofu(resource('ledger') + resource('site'), 'import', 'godwit_vm.site', (await guest('blue/site')).id);
  check('red cannot import a VM of blue', !imported.ok && imported.text.includes('there is no VM'), imported.text.slice(-200));
}

/** @returns {Promise<void>} */
async function neitherReaches() {
  if (!process.env.GODWIT_OWN_NETWORK || spawnSync('nft', ['--version']).status !== 0) return console.log('SKIPPED check-teams: network isolation, which needs root, a network namespace and nftables');
  const network = await until('the node has the NAT network', async () => (await ask('GET', '/v1/networks')).items.find(({ nodes }) => nodes.length));
  const address = (host) => network.subnet.replace(/\d+\/\d+$/, host);
  const boot = (team, name, host, workload, items = '') => askAs(team, 'POST', '/v1/guests', {
    name, memory_bytes: MEMORY, networks: [{ network: network.id, address: address(host) }], boot: { cmdline: `${workload}=ip:${address(host)}/16${items}` },
  });
  const log = async (team, name) => (await askAs(team, 'GET', `/v1/guests/${name}/serial-log`)).text;
  const prints = (team, name, pattern) => until(`${team}/${name} prints ${pattern}`, async () => pattern.exec(await log(team, name)));
  const send = (team, name, host, to) => boot(team, name, host, 'net-bench', `,to:${address(to)},port:7,size:8,for:100`);
  const RECEIVED = / udp=[1-9]/;
  const teams = [['red', 200, 210], ['blue', 210, 200]];
  // A small host has room for only a few running VMs.
  const stop = (name) => Promise.all(teams.map(([team]) => askAs(team, 'POST', `/v1/guests/${name}/stop?force=true`)));
  await Promise.all((await ask('GET', '/v1/guests')).items.map(({ id }) => ask('POST', `/v1/guests/${id}/stop?force=true`)));
  for (const [team] of teams) cli('project', 'set', team, '--vms', '5');

  await Promise.all(teams.map(([team, own]) => boot(team, 'echo', own, 'net').then(() => prints(team, 'echo', /net ip=/))));
  const outcomes = await Promise.all(teams.map(([team, own, other]) => send(team, 'across', own + 1, other).then(() => prints(team, 'across', /no-arp-reply|net-bench .* received=\d+ /))));
  for (const [n, [team]] of teams.entries()) {
    const [outcome] = outcomes[n], [other] = teams[1 - n];
    check(`${team} cannot reach a VM of ${other}`, /no-arp-reply|received=0 /.test(outcome) && !RECEIVED.test(await log(other, 'echo')), outcome);
  }
  await stop('across');
  await Promise.all(teams.map(([team, own]) => send(team, 'within', own + 2, own).then(() => prints(team, 'echo', RECEIVED))));
  check('the same packets arrive within each project', true);
  await Promise.all(['within', 'echo'].map(stop));
}

/** @type {(page: Page, issuer: string) => Promise<void>} */
async function viewer(page, issuer) {
  // As with two realms of one server, the issuers differ only in their path.
  for (const [claim, value] of [['subject', 'stranger'], ['email', 'stranger@example.org']]) {
    cli('identity', 'create', `same-${claim}`, '--role', 'viewer:blue', '--oidc-issuer', `${issuer}/other`, `--oidc-${claim}`, value);
  }
  await signOn(page, 'stranger');
  await shows(page, '.failure', /no identity exists for .*stranger@example\.org/i);
  check('a user does not get the identity of the same subject or email address at another issuer', true);
  await logIn(page, HOSTILE);
  await shows(page, 'form .failure', /token/i);
  check('the login page explains an unknown user and a wrong token', await page.locator('img').count() === 0);
  await logIn(page, tokenOf('blue/vera'));
  await live(page);
  // The others sort and filter lists.
  const actions = await tour(page, 'main :is(button, .button, form):not(thead *, .choice *, .time-range *)');
  check('a viewer logs in with a token, and is offered no action', !actions.length, actions.join());
  const { items } = await ask('GET', '/v1/audit?limit=1000');
  const denied = items.filter(({ actor, outcome, code }) => /bob|vera/.test(actor) && outcome === 'denied' && code === 82);
  check('the page has sent no request that was denied', items.some(({ actor }) => actor === 'identity bob') && !denied.length, denied.map(({ path }) => path).join());

  // First, because the new role reloads the page, which would undo a navigation.
  await go(page, '#/guests');
  cli('identity', 'set', 'blue/vera', '--role', 'operator');
  await shows(page, 'main .button', 'New VM');
  check('a new role applies without a new login', true);
  await endSession(page, () => cli('identity', 'revoke', 'blue/vera'));
  await shows(page, '.note', 'revoked');
  check('a revocation returns to the login page', true);
}

/** @type {(page: Page) => Promise<void>} */
async function severalProjects(page) {
  writeFileSync(sharedPath('base.raw'), Buffer.alloc(2 ** 20, 1));
  cli('image', 'import', sharedPath('base.raw'), '--name', 'red/base');
  cli('project', 'set', 'red', '--vms', '6');
  await logIn(page, tokenOf('lead'));
  await shows(page, 'tbody th', 'blue/site');
  await page.getByLabel('Show project').selectOption('red');
  await page.locator('tbody th', { hasText: 'blue/site' }).waitFor({ state: 'detached' });
  await shows(page, 'tbody th', 'red/ledger');
  await go(page, '#/new/guest');
  await page.locator('select[name=image]').selectOption({ index: 0 });
  await page.locator('input[name=disk]').fill('0.1');
  await page.evaluate(() => new Promise(requestAnimationFrame));
  check('a field keeps the focus when the form is redrawn', await page.locator('input[name=disk]:focus').count() === 1);
  await audit(page, 'the form of a member of several projects');
  if (existsSync('/usr/share/seabios/bios-256k.bin')) {
    await submitVm(page, 'imaged');
    await heading(page, 'red/imaged');
    const volumes = (await guest('red/imaged')).disks.map(({ volume }) => volume.name).join();
    check('a member of several projects selects one, and creates a VM from its image', volumes === 'red/imaged,red/imaged-seed', volumes);
  } else console.log('SKIPPED check-teams: a VM from an image, which needs SeaBIOS');
  await endSession(page, () => press(page, 'Log out'));
  check('a logout returns to the login page', !await page.locator('.note').count());
}

let browser = null, provider = null;
try {
  provider = await startProvider(`https://${dashboard}/oidc/callback`);
  writeFileSync(sharedPath('client-secret'), provider.secret, { mode: 0o600 });
  await startFirstNode('teams', ['--listen-api', api, '--dashboard-listen', dashboard, '--dashboard-url', `https://${dashboard}`,
    '--oidc-issuer', provider.issuer, '--oidc-client-id', provider.client, '--oidc-client-secret-file', sharedPath('client-secret')]);
  await until('projects can be created', async () => (await ask('GET', '/v1/cluster')).feature_level >= 3);
  cli('project', 'create', 'red', '--vms', '1', '--memory', '1G');
  cli('project', 'create', 'blue', '--vms', '2', '--memory', '1G');
  cli('identity', 'create', 'bob', '--role', 'operator:blue', '--oidc-issuer', provider.issuer, '--oidc-email', 'bob@example.org');
  for (const [name, ...roles] of [['red/ci', 'operator'], ['blue/ci', 'operator'], ['blue/vera', 'viewer'], ['lead', 'operator:red', 'operator:blue']]) {
    cli('identity', 'create', name, ...roles.flatMap((role) => ['--role', role]), '--out', tokenFile(name));
  }
  browser = await browse(tools('playwright-core'));
  const bob = await visit(browser);
  await createVms(bob);
  await neitherStarves(bob);
  await neitherSees(bob);
  await bob.context().close();
  const other = await visit(browser);
  await viewer(other, provider.issuer);
  await go(other, '#/');
  await neitherReaches();
  await severalProjects(other);
  // The browser logs the failed login, the exceeded quota and the ended sessions.
  const unexpected = messages.filter((text) => !/status of 40[01]|status of 403.*\/v1\/guests$|^WebSocket connection/.test(text));
  check('nothing else on the console', !unexpected.length, unexpected.slice(0, 3).join(' / '));
} catch (error) {
  const shown = await browser?.contexts().at(-1)?.pages().at(-1)?.locator('body').innerText().catch(String);
  check('the script completes', false, [error.stack, 'The page shows:', shown, 'The console shows:', ...messages].join('\n'));
} finally {
  await browser?.close();
  provider?.close();
  await end();
}
finish();
