// @ts-check
// Runs `godwit chaos ARGUMENTS` while the dashboard of its first node is open. Wherever the run calls its hook, the open tabs must
// show what a new tab shows.
import './own-network.mjs';

import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { join } from 'node:path';
import { text } from 'node:stream/consumers';
import { promisify } from 'node:util';

import { browse, tools } from './browser.mjs';
import { end, program, sharedPath, startUi, until } from './cluster.mjs';
import { openTabs } from './open-tabs.mjs';
import { check, finish, messages } from './page.mjs';

/** @typedef {import('playwright-core').Page} Page */

/** Random runs with partial faults create the VM `edge`. */
const VIEWS = ['#/', '#/nodes/b', '#/guests', '#/guests/edge', '#/volumes', '#/moves', '#/operations', '#/events'];
/**
 * By the name of a `hook` step: the problem that the cluster has then, and whether it is a condition of node b.
 * @type {Record<string, { kind: string, isCondition: boolean }>}
 */
const PROBLEMS = {
  'pool-hangs': { kind: 'pool-unavailable', isCondition: true },
  'cable-is-out': { kind: 'network-down', isCondition: true },
  'ha-is-paused': { kind: 'ha-paused', isCondition: false },
};
const SCREENSHOTS = join(import.meta.dirname, '../../target/chaos');

/** @type {(socket: string, ...args: string[]) => Promise<string>} */
const cli = async (socket, ...args) => (await promisify(execFile)(program, [...args, '--socket', socket], { timeout: 60_000 })).stdout;

/** The CLI wraps lines, the dashboard capitalizes sentences, and times pass. @type {(words: string) => string} */
const plain = (words) => words.toLowerCase().replace(/(\b\d+ ?(h|min|m|s)\b ?)+/g, 'TIME').replace(/\s+/g, ' ');

/**
 * Checks that a page and a command both show what `pick` finds in the command's JSON output.
 * @param {string} what
 * @param {Page} page
 * @param {(...options: string[]) => Promise<string>} command
 * @param {(found: Record<string, any>) => string | undefined} pick
 * @returns {Promise<boolean>}
 */
async function checkWords(what, page, command, pick) {
  /** @type {string | undefined} */
  let words;
  /** @type {string[]} */
  let texts = [];
  const isShown = await until(what, async () => {
    words = pick(JSON.parse(await command('-o', 'json')));
    texts = words ? await Promise.all([page.locator('main').innerText(), command()]) : [];
    const expected = words;
    return expected && texts.every((shown) => plain(shown).includes(plain(expected)));
  }).catch(() => false);
  check(`the dashboard and the CLI show ${what} in the same words`, isShown, isShown ? words : [words ?? 'not reported', ...texts].join('\n'));
  return isShown;
}

/** @type {(point: string, socket: string, tabs: Page[]) => Promise<boolean>} */
async function checkProblem(point, socket, [overview, node]) {
  const { kind, isCondition } = PROBLEMS[point];
  const problem = await checkWords(`the problem ${kind}`, overview, (...options) => cli(socket, 'cluster', 'status', ...options),
    ({ problems }) => problems.find((/** @type {{ kind: string }} */ one) => one.kind === kind)?.message);
  const condition = !isCondition || await checkWords('the condition of node b', node, (...options) => cli(socket, 'node', 'show', 'b', ...options),
    ({ conditions }) => conditions?.[0]?.message);
  await overview.screenshot({ path: join(SCREENSHOTS, `dashboard-${point}.png`), fullPage: true });
  return problem && condition;
}

/** @type {import('playwright-core').Browser} */
const browser = await browse(tools('playwright-core'), { handleSIGINT: false, handleSIGTERM: false });
/** @type {Awaited<ReturnType<typeof openTabs>>} */
let dashboard;
/** @type {string[]} */
const points = [];

/** @type {(point: string, socket: string) => Promise<boolean>} */
async function visit(point, socket) {
  points.push(point);
  dashboard ??= await openTabs(browser, await startUi(socket), VIEWS);
  const isShown = !(point in PROBLEMS) || await checkProblem(point, socket, dashboard.tabs);
  return await dashboard.compare(`at point ${points.length}, ${point}`) && isShown;
}

// The hook lasts only for one point, so it asks this process, which keeps the browser.
const server = createServer(async (request, response) => {
  const isWell = await visit((request.url ?? '').slice(1), await text(request)).catch((error) => check('the hook completes', false, error.stack));
  response.writeHead(isWell ? 204 : 500).end();
});
try {
  const path = sharedPath('hook.sock');
  await once(server.listen(path), 'listening');
  // Only the run's mount namespace has the nodes' disks.
  const hook = 'curl -fsS --noproxy "*" --unix-socket "$HOOK_SOCKET" -d "/proc/$PPID/root$GODWIT_SOCKET" "http://localhost/$GODWIT_CHAOS_POINT"';
  const chaos = spawn(program, ['chaos', ...process.argv.slice(2), '--shrink', '0s', '--hook', hook], { stdio: 'inherit', env: { ...process.env, HOOK_SOCKET: path } });
  // The run then removes its cluster.
  for (const signal of ['SIGINT', 'SIGTERM']) process.on(signal, () => chaos.kill('SIGINT'));
  const [code] = await once(chaos, 'exit');
  check('the chaos run succeeds, and has reached its end', code === 0 && points.at(-1) === 'end');
  // Requests fail while the node is down or has no quorum.
  const errors = messages.filter((line) => !/^(Failed to load resource|WebSocket connection)/.test(line));
  check('no script error on the console', !errors.length, errors.slice(0, 3).join(' / '));
} finally {
  server.close();
  await browser.close();
  await end();
}
finish();
