// @ts-check
// Checks that tabs that stay open through changes and faults show what a new tab shows, and claim nothing that is unconfirmed.
import './own-network.mjs';

import { browse, tools } from './browser.mjs';
import { ask, cli, end, processIds, start, until } from './cluster.mjs';
import { audit, check, finish, messages, shows, tab } from './page.mjs';

/** @typedef {import('playwright-core').Page} Page */

const VIEWS = ['#/', '#/guests', '#/guests/web', '#/nodes/alpha', '#/volumes'];
/** Less than the interval at which the page reads everything without a reason. */
const CATCH_UP_MS = 25_000;

/** The text of a view, without its charts and ages. @type {(page: Page) => Promise<string>} */
async function content(page) {
  const text = await page.evaluate(() => [...document.querySelectorAll('.history')]
    .reduce((rest, chart) => rest.replace(/** @type {HTMLElement} */ (chart).innerText, ''), document.querySelector('main').innerText));
  return text.replace(/\s+/g, ' ').replace(/just now|(\d[\d.]* (ms|s|min) ?)+(ago)?/g, 'AGE');
}

/**
 * @param {Page[]} tabs One for each of `VIEWS`.
 * @param {Page} fresh
 * @param {string} what
 * @returns {Promise<void>}
 */
async function compare(tabs, fresh, what) {
  await fresh.reload();
  const differences = [];
  for (const [index, hash] of VIEWS.entries()) {
    await fresh.evaluate((to) => (location.hash = to), hash);
    let texts = [];
    await until('the tabs agree', async () => {
      texts = await Promise.all([tabs[index], fresh].map(content));
      return texts[0] === texts[1];
    }, CATCH_UP_MS).catch(() => differences.push(`${hash} open: ${texts[0]}\n${hash} new: ${texts[1]}`));
  }
  check(`open tabs show what a new one shows ${what}`, !differences.length, differences.join('\n'));
}

/** @type {(is: (status: Record<string, any>) => boolean) => Promise<void>} */
const untilCluster = (is) => until(`the cluster has ${is}`, async () => is(await ask('GET', '/v1/cluster')));

let browser = null;
const frozen = [];
/** @type {(pid: number) => void} */
function freeze(pid) {
  frozen.push(pid);
  process.kill(pid, 'SIGSTOP');
}
function thaw() {
  for (const pid of frozen.splice(0)) {
    try {
      process.kill(pid, 'SIGCONT');
    } catch {
      // It has exited, and the others must still be cleaned up.
    }
  }
}
try {
  const address = await start({ others: ['bravo', 'charlie'] });
  const [, bravo, charlie] = processIds();
  await untilCluster((status) => status.voters.length === 3 && !status.voters_changing && status.feature_level === status.supported_feature_level);
  browser = await browse(tools('playwright-core'));
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, bypassCSP: true });
  // The load differs from one reading to the next.
  await context.routeWebSocket(/\/v1\/usage/, () => null);
  const fresh = await tab(context);
  await fresh.goto(address);
  await fresh.locator('main h1').waitFor();
  const tabs = [];
  for (const hash of VIEWS) {
    const page = await tab(context);
    await page.goto(address.split('#')[0] + hash);
    await page.locator('main h1').waitFor();
    tabs.push(page);
  }
  const [overview, , vm, node] = tabs;

  const { items: pools } = await ask('GET', '/v1/pools');
  await ask('POST', '/v1/volumes', { name: 'data', pool: pools.find((pool) => pool.kind === 'local').id, node: 'bravo', size_bytes: 2 ** 20 });
  const small = { memory_bytes: 2 ** 26, boot: { cmdline: 'heartbeat=1000' } };
  await ask('POST', '/v1/guests', { ...small, name: 'mail', node: 'charlie' });
  await ask('POST', '/v1/guests', { ...small, name: 'web', node: 'bravo', failover: { restart: {} } });
  await untilCluster((status) => status.guests.running === 2);
  cli('vm', 'migrate', 'web', '--to', 'alpha');
  await compare(tabs, fresh, 'after VMs were created and migrated');
  await shows(vm, '.facts', /Protected\s*Yes/);

  freeze(charlie);
  await untilCluster((status) => status.nodes.lost === 1);
  await compare(tabs, fresh, 'after a node was lost');
  const { summary } = (await ask('GET', '/v1/cluster')).survival;
  for (const page of [overview, node]) await shows(page, '.facts', `Not possible${summary.detail}`);
  check('the dashboard and the CLI use the same words for a failover', cli('cluster', 'status').includes(`not possible: ${summary.detail}`));

  freeze(bravo);
  await untilCluster((status) => status.unconfirmed?.nodes.unknown === 3);
  await compare(tabs, fresh, 'without a quorum');
  await shows(overview, '.facts', /3 unknown.*last confirmed.*2 unknown.*Unknown/);
  await shows(overview, '.connection', 'No quorum');
  await shows(vm, '.title', /Unknown \(was running/);
  const lists = ['node', 'vm', 'volume'].map((kind) => cli(kind, 'list', '--stale'));
  const undated = lists.filter((text) => !/unknown \(was .* \d+[sm] ago\)/.test(text));
  check('the CLI shows unconfirmed states as unknown', !undated.length, undated.join(''));
  await audit(overview, 'the overview without a quorum');
  await overview.setViewportSize({ width: 1440, height: 900 });

  thaw();
  await untilCluster((status) => status.nodes.ready === 3 && status.guests.running === 2 && !status.unconfirmed);
  await compare(tabs, fresh, 'after the quorum has returned');
  // Charts and plans cannot be read without their node or the quorum.
  const errors = messages.filter((line) => !/\/(history|rebalance)$/.test(line));
  check('nothing on the console', !errors.length, errors.slice(0, 3).join(' / '));
} catch (error) {
  check('the script completes', false, error.stack);
} finally {
  thaw();
  await browser?.close();
  await end();
}
finish();
