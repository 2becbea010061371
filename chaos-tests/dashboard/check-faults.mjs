// @ts-check
// Checks that tabs that stay open through changes and faults show what a new tab shows, and claim nothing that is unconfirmed.
import './own-network.mjs';

import { browse, tools } from './browser.mjs';
import { ask, cli, end, processIds, start, until } from './cluster.mjs';
import { openTabs } from './open-tabs.mjs';
import { audit, check, finish, messages, shows } from './page.mjs';

const VIEWS = ['#/', '#/guests', '#/guests/web', '#/nodes/alpha', '#/volumes'];

/** @type {(is: (status: Record<string, any>) => boolean) => Promise<void>} */
const untilCluster = (is) => until(`the cluster has ${is}`, async () => is(await ask('GET', '/v1/cluster')));

let browser = null;
/** @type {number[]} */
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
  const { tabs, compare } = await openTabs(browser, address, VIEWS);
  const [overview, , vm, node] = tabs;

  const { items: pools } = await ask('GET', '/v1/pools');
  await ask('POST', '/v1/volumes', { name: 'data', pool: pools.find((/** @type {{ kind: string }} */ pool) => pool.kind === 'local').id, node: 'bravo', size_bytes: 2 ** 20 });
  const small = { memory_bytes: 2 ** 26, boot: { cmdline: 'heartbeat=1000' } };
  await ask('POST', '/v1/guests', { ...small, name: 'mail', node: 'charlie' });
  await ask('POST', '/v1/guests', { ...small, name: 'web', node: 'bravo', failover: { restart: {} } });
  await untilCluster((status) => status.guests.running === 2);
  cli('vm', 'migrate', 'web', '--to', 'alpha');
  await compare('after VMs were created and migrated');
  await shows(vm, '.facts', /Protected\s*Yes/);

  freeze(charlie);
  await untilCluster((status) => status.nodes.lost === 1);
  await compare('after a node was lost');
  const { summary } = (await ask('GET', '/v1/cluster')).survival;
  for (const page of [overview, node]) await shows(page, '.facts', `Not possible${summary.detail}`);
  check('the dashboard and the CLI use the same words for a failover', cli('cluster', 'status').includes(`not possible: ${summary.detail}`));

  freeze(bravo);
  await untilCluster((status) => status.unconfirmed?.nodes.unknown === 3);
  await compare('without a quorum');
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
  await compare('after the quorum has returned');
  // Charts and plans cannot be read without their node or the quorum.
  const errors = messages.filter((line) => !/\/(history|rebalance)$/.test(line));
  check('nothing on the console', !errors.length, errors.slice(0, 3).join(' / '));
} catch (error) {
  check('the script completes', false, /** @type {Error} */ (error).stack);
} finally {
  thaw();
  await browser?.close();
  await end();
}
finish();
