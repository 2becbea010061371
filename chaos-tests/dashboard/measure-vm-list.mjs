// Measures how long the VM list takes to filter, sort and select. Usage: node measure-vm-list.mjs [VMS]
// The node and the browser are real; the VMs and their usage are mocked responses. Exits with 1 if a median exceeds the target.
import './own-network.mjs';

import { browse, tools } from './browser.mjs';
import { end, start } from './cluster.mjs';
import { mockVms } from './mock-vms.mjs';
import { check, finish, live, shows, tab } from './page.mjs';

const VMS = Number(process.argv[2] ?? 5000);
const TARGET_MS = 100;
const ROUNDS = 9;
const FILTERS = ['vm-4', '10.86.1', 'unprotected', 'tier=db', 'backup>24h', 'disk>100M network>1M', ''];
const COLUMNS = ['state', 'node', 'address', 'protection', 'backup', 'cpu', 'disk', 'network', 'labels', 'name'];

/** Runs in the page. The time lasts from the input until the next frame has been laid out and painted. @type {(step: {typed?: string, selector?: string}) => Promise<number>} */
async function timed({ typed, selector }) {
  const painted = () => new Promise((done) => requestAnimationFrame(() => setTimeout(done)));
  await painted();
  const began = performance.now();
  if (selector) document.querySelector(selector).click();
  else Object.assign(document.querySelector('input[type=search]'), { value: typed }).dispatchEvent(new globalThis.Event('input'));
  await painted();
  return performance.now() - began;
}

let browser = null;
try {
  const address = await start({ others: [] });
  browser = await browse(tools('playwright-core'));
  const page = await tab(await browser.newContext({ viewport: { width: 1440, height: 900 } }));
  const sendUsage = await mockVms(page, VMS);
  await page.goto(address);
  await live(page);
  await page.getByRole('link', { name: 'VMs', exact: true }).click();
  await shows(page, '.choice small', String(VMS));
  const steps = [
    ...FILTERS.map((typed) => ({ title: `filter "${typed}"`, typed, times: [] })),
    ...COLUMNS.map((id) => ({ title: `sort by ${id}`, selector: `thead .c-${id} button`, times: [] })),
    ...['select all', 'select none'].map((title) => ({ title, selector: 'thead input', times: [] })),
  ];
  // On a busy machine, the CPU time of the page's thread shows what the page itself costs.
  const session = await page.context().newCDPSession(page);
  await session.send('Performance.enable', { timeDomain: 'threadTicks' });
  const cpuMs = async () => (await session.send('Performance.getMetrics')).metrics.find(({ name }) => name === 'TaskDuration').value * 1000;
  for (let round = 0; round < ROUNDS; round += 1) {
    sendUsage();
    await page.waitForTimeout(1000);
    for (const { typed, selector, times } of steps) {
      const before = await cpuMs();
      times.push({ elapsed: await page.evaluate(timed, { typed, selector }), cpu: await cpuMs() - before });
    }
  }
  for (const { title, times } of steps) {
    const [elapsed, cpu] = ['elapsed', 'cpu'].map((key) => times.map((time) => Math.round(time[key])).sort((a, b) => a - b));
    check(title, elapsed[ROUNDS >> 1] < TARGET_MS, `median ${elapsed[ROUNDS >> 1]} ms, slowest ${elapsed.at(-1)} ms, median CPU time ${cpu[ROUNDS >> 1]} ms`);
  }
} catch (error) {
  check('the script completes', false, error.stack);
} finally {
  await browser?.close();
  await end();
}
finish();
