// The pages under "Manage", as the administrator of the cluster, as that of a project, and as a viewer. See docs/TESTING.md.
import './own-network.mjs';

import { once } from 'node:events';
import { mkdirSync, readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { isDeepStrictEqual } from 'node:util';

import { browse, tools } from './browser.mjs';
import { ask, cli, end, sharedPath, startFirstNode, until } from './cluster.mjs';
import { HOSTILE, audit, check, finish, heading, live, messages, press, shows, tab } from './page.mjs';

/** @type {import('playwright-core').Page} */
let page;

/** @type {(server: import('node:http').Server) => Promise<string>} */
const listen = (server) => once(server.listen(0, '127.0.0.1'), 'listening').then(() => `127.0.0.1:${server.address().port}`);
/** @type {(path: string) => Promise<Record<string, any>>} */
const read = (path) => ask('GET', `/v1/${path}`);
/** @type {(what: string, found: unknown, expected: unknown) => void} */
const same = (what, found, expected) => (isDeepStrictEqual(found, expected) ? check(what, true) : check(what, false, JSON.stringify(found)));
/** @type {(name: string) => Promise<void>} */
const follow = (name) => page.getByRole('link', { name, exact: true }).click();

/** @type {(title: string) => Promise<void>} */
async function open(title) {
  await follow(title);
  await heading(page, title);
  await page.locator('main').filter({ hasNotText: 'Loading…' }).waitFor();
}

/** An array selects an option. @type {(values: Record<string, string | string[]>, button: string) => Promise<void>} */
async function submit(values, button) {
  for (const [name, value] of Object.entries(values)) await page.locator(`main [name="${name}"]`)[Array.isArray(value) ? 'selectOption' : 'fill'](value);
  await press(page, button);
}

/** @type {(noun: string, values: Record<string, string | string[]>) => Promise<void>} */
async function create(noun, values) {
  await follow(`New ${noun}`);
  await submit(values, `Create ${noun}`);
  await shows(page, 'tbody th, .note', values.name);
}

/** @type {(what: string, values: Record<string, string | string[]>, meanwhile?: () => unknown) => Promise<void>} */
async function edit(what, values, meanwhile) {
  await follow(`Edit ${what}`);
  await heading(page, what);
  await meanwhile?.();
  await submit(values, 'Save');
  await shows(page, '.told', `Updated ${what}`);
}

/** Waits until the list no longer offers the action. @type {(action: string, name: string) => Promise<void>} */
async function confirm(action, name) {
  await press(page, `${action} ${name}`);
  await press(page, action);
  await page.getByLabel(`${action} ${name}`, { exact: true }).waitFor({ state: 'detached' });
}

/** @type {(token: string) => Promise<void>} */
async function logIn(token) {
  await page.getByLabel('API token').fill(token);
  await press(page, 'Log in');
  await live(page);
  await follow('Manage');
  await heading(page, 'Pools');
}

/** @returns {Promise<void>} */
async function infrastructure() {
  mkdirSync(sharedPath('pool'));
  await create('pool', { name: 'fast', kind: ['local'], path: sharedPath('pool') });
  await edit('pool fast', { direct_io: ['true'] });
  await press(page, 'Delete pool fast');
  await press(page, 'Cancel');
  same('a pool is created and changed, and outlasts a canceled deletion', (await read('pools/fast')).direct_io, true);
  await confirm('Delete pool', 'fast');

  await open('Networks');
  await create('network', { name: 'office', bridge: 'br7', vlan: '12' });
  same('a network is created', (await read('networks/office')).vlan, 12);
  await page.getByRole('link', { name: 'Edit network office' }).click();
  await page.getByLabel('VLAN').fill('');
  await press(page, 'Save');
  await shows(page, '.told', 'Updated network office');
  const { bridge, vlan } = await read('networks/office');
  same('a network is edited', [bridge, vlan ?? null], ['br7', null]);
  await confirm('Delete network', 'office');
}

/** @returns {Promise<void>} */
async function projects() {
  await open('Projects');
  await create('project', { name: 'red', 'quota.vms': '2', 'quota.vcpus': '4' });
  await edit('project red', { 'quota.vms': '', 'quota.memory_bytes': '1.5' }, () => ask('PUT', '/v1/projects/red/quota', { vms: 2, vcpus: 4, disk_bytes: 1e9 + 1 }));
  same('an edit keeps the limits that it does not touch', (await read('projects/red')).quota, { vcpus: 4, memory_bytes: 1.5 * 2 ** 30, disk_bytes: 1e9 + 1 });
}

/** @returns {Promise<void>} */
async function notifications() {
  const received = [];
  const hook = createServer((request, response) => {
    received.push(request.headers.authorization);
    response.end();
  }).unref();
  await open('Notifications');
  await create('receiver', { name: 'chat', url: `http://${await listen(hook)}/`, token: 'secret' });
  await press(page, 'Test receiver chat');
  await shows(page, '.told', 'Sent a test message');
  same('a receiver gets a test message', received[0], 'Bearer secret');
  await page.getByRole('link', { name: 'Edit receiver chat' }).click();
  await page.getByLabel('Bearer token').fill('changed');
  await press(page, 'Save');
  await shows(page, '.told', 'Updated receiver chat');
  await press(page, 'Test receiver chat');
  await shows(page, '.told', 'Sent a test message');
  same('an edited receiver keeps its URL', received.at(-1), 'Bearer changed');
  await confirm('Delete receiver', 'chat');
}

/** @returns {Promise<void>} */
async function settings() {
  await open('Settings');
  const { object: before } = await ask('PATCH', '/v1/cluster/settings', { overcommit: { cpu_permille: 4000, memory_permille: 1234 }, boots_per_node: 17 });
  await submit({ 'overcommit.cpu_permille': '2.5', strategy: ['pack'] }, 'Save');
  await shows(page, '.told', 'Updated cluster');
  const after = await read('cluster/settings');
  same('only the edited settings change', after, { ...before, revision: after.revision, strategy: 'pack', overcommit: { cpu_permille: 2500, memory_permille: 1234 } });
  await ask('PATCH', '/v1/cluster/settings', { boots_per_node: 18 });
  await submit({ boots_per_node: '19' }, 'Save');
  await shows(page, 'form .failure', 'Someone else has changed');
  same('a concurrent change is not overwritten', (await read('cluster/settings')).boots_per_node, 18);
  await audit(page, 'the settings');
}

/** Returns the token of an administrator of red. @returns {Promise<string>} */
async function identities() {
  await open('Identities');
  await create('identity', { name: 'sam', credential: ['oidc'], 'oidc.issuer': 'https://127.0.0.1', claim: ['subject'], 'oidc.subject': HOSTILE, 'grants.@': ['viewer'] });
  await shows(page, 'td', HOSTILE);
  same('text stays text', await page.locator('img').count(), 0);
  await edit('identity sam', { 'grants.@red': ['operator'] });
  same('a role is added', new Set((await read('identities/sam')).roles), new Set([{ role: 'viewer' }, { role: 'operator', project: 'red' }]));
  await confirm('Revoke identity', 'sam');
  await audit(page, 'the identities');
  await confirm('Delete identity', 'sam');
  await create('identity', { name: 'lead', owner: ['red'], 'grants.@red': ['admin'] });
  const token = await page.locator('.copyable code').textContent();
  await follow('Done');
  await heading(page, 'Identities');
  await page.goBack();
  await heading(page, 'New identity');
  check('a token is shown once', !(await page.content()).includes(token));
  return token;
}

/** Opens every tab, and returns the number of actions on each. @returns {Promise<Record<string, number>>} */
async function offers() {
  const found = {};
  for (const title of await page.locator('.tabs a').allTextContents()) {
    await open(title);
    found[title] = await page.locator('main :is(button, .button):not(.time-range *)').count();
  }
  return found;
}

/** @returns {Promise<void>} */
async function projectAdministrator() {
  await open('Security groups');
  await follow('New security group');
  await submit({ name: 'web', guests: 'role=web', rules: 'tcp:443\nnonsense' }, 'Create security group');
  await shows(page, 'form .failure', 'Rule 2 is invalid');
  await submit({ rules: 'tcp:443' }, 'Create security group');
  await edit('security group red/web', { rules: 'tcp:80\n\n tcp:443 ' });
  const { guests, rules } = await read('security-groups/red%2Fweb');
  same('a security group gets new rules, and keeps its labels', [guests, rules], [{ role: 'web' }, ['tcp:80', 'tcp:443']]);
  await confirm('Delete security group', 'red/web');
  same('the administrator of a project is offered only that', await offers(), { Pools: 0, Networks: 0, 'Security groups': 1, Projects: 0, Identities: 3, 'Audit log': 1 });
  await submit({ actor: 'identity red/lead', outcome: ['failed'] }, 'Search');
  await shows(page, 'main .empty', /^1 record$/);
  same('the audit log has the failed request', await page.locator('td code').allTextContents(), ['POST /v1/security-groups']);
}

let browser = null;
try {
  const probe = createServer(), address = await listen(probe);
  await once(probe.close(), 'close');
  await startFirstNode('admin', ['--dashboard-listen', address]);
  await until('pools have options', async () => (await read('cluster')).feature_level >= 4);
  const [admin, viewer] = ['admin', 'viewer'].map((role) => {
    cli('identity', 'create', role, '--role', role, '--out', sharedPath(role));
    return readFileSync(sharedPath(role), 'utf8').trim();
  });
  browser = await browse(tools('playwright-core'));
  const visit = async (token) => {
    await page?.context().close();
    // The node's certificate is self-signed.
    page = await tab(await browser.newContext({ ignoreHTTPSErrors: true }));
    await page.goto(`https://${address}/`);
    await logIn(token);
  };
  await visit(admin);
  for (const step of [infrastructure, projects, notifications, settings]) await step();
  await visit(await identities());
  await projectAdministrator();
  await visit(viewer);
  same('a viewer is offered no action', await offers(), { Pools: 0, Networks: 0, 'Security groups': 0, Projects: 0, Notifications: 0, Settings: 0 });
  same('no request was denied', (await read('audit?outcome=denied')).items, []);
  same('nothing but the invalid rule on the console', messages.filter((text) => !/status of 4.*\/v1\/security-groups$/.test(text)), []);
} catch (error) {
  check('the script completes', false, [error.stack, 'The page shows:', await page?.locator('body').innerText().catch(String), ...messages].join('\n'));
} finally {
  await browser?.close();
  await end();
}
finish();
