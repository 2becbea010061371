// Real nodes on loopback and `godwit ui` in front of them, in a directory that is removed at the end.
import { spawn, spawnSync } from 'node:child_process';
import { createSocket } from 'node:dgram';
import { mkdirSync, mkdtempSync, openSync, readFileSync, readdirSync, readlinkSync, rmSync } from 'node:fs';
import { request } from 'node:http';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

export const program = process.env.GODWIT_BIN ?? join(import.meta.dirname, '../../target/debug/godwit');
// A KVM without hardware virtualization, such as PVM, cannot run UEFI firmware.
const processor = /\b(vmx|svm)\b/.test(readFileSync('/proc/cpuinfo', 'utf8')) ? 'auto' : 'software';
const dir = mkdtempSync(join(tmpdir(), 'godwit-dashboard-'));
const running = [];

/** A path that all nodes share, and that is removed at the end. @type {(name: string) => string} */
export const sharedPath = (name) => join(dir, name);

function run(args, input) {
  const ended = spawnSync(program, args, { input, encoding: 'utf8', timeout: 60_000 });
  if (ended.status !== 0) throw new Error(`godwit ${args.join(' ')}: ${ended.stderr || ended.error}`);
  return ended.stdout;
}

/** Runs a command of the CLI against node alpha. @type {(...args: string[]) => string} */
export const cli = (...args) => run([...args, '--socket', join(dir, 'alpha', 'api.sock')]);

/** A UDP port. @type {() => Promise<number>} */
export async function freePort() {
  const socket = createSocket('udp4');
  await new Promise((bound) => socket.bind(0, '127.0.0.1', bound));
  const { port } = socket.address();
  await new Promise((closed) => socket.close(closed));
  return port;
}

async function node(name, cluster, input, options = []) {
  const data = join(dir, name);
  mkdirSync(data);
  const listen = cluster.includes('--listen') ? [] : ['--listen', `127.0.0.1:${await freePort()}`];
  run(['cluster', ...cluster, '--name', name, ...listen, '--data-dir', data], input);
  const log = openSync(join(data, 'daemon.log'), 'a');
  running.push(spawn(program, ['node', '--data-dir', data, '--socket', join(data, 'api.sock'), '--processor', processor, ...options], { stdio: ['ignore', log, log] }));
  return data;
}

/** Runs `godwit cluster ARGS` for a new node, and starts it. @type {(name: string, args: string[], token: string) => Promise<string>} */
export const joinNode = node;

/** Starts the daemon of node alpha again, with the current environment. Its VMs keep running. @type {() => Promise<void>} */
export async function restartFirstNode() {
  const [old] = running, log = openSync(join(dir, 'alpha', 'daemon.log'), 'a');
  old.kill('SIGKILL');
  await new Promise((exit) => old.once('exit', exit));
  running[0] = spawn(program, old.spawnargs.slice(1), { stdio: ['ignore', log, log] });
}

/** The process IDs of the daemons and then `godwit ui`. @type {() => number[]} */
export const processIds = () => running.map(({ pid }) => pid);

/** The files that the daemons and `godwit ui` have open. @type {() => string[]} */
export const openFiles = () => running.flatMap(({ pid }) => readdirSync(`/proc/${pid}/fd`).flatMap((fd) => {
  try {
    return readlinkSync(`/proc/${pid}/fd/${fd}`);
  } catch {
    // It was closed meanwhile.
    return [];
  }
}));

/** Asks the API of a node, as its administrator or with a token. */
export function ask(method, path, body, name = 'alpha', token = null) {
  return new Promise((answered, failed) => {
    const headers = { 'content-type': 'application/json', ...(token && { authorization: `Bearer ${token}` }) };
    const asked = request({ socketPath: join(dir, name, 'api.sock'), method, path, headers, timeout: 60_000 }, async (answer) => {
      let text = '';
      for await (const part of answer) text += part;
      if (answer.statusCode < 300) answered(text ? JSON.parse(text) : null);
      else failed(new Error(`${method} ${path}: ${text}`));
    });
    asked.on('error', failed);
    asked.end(body === undefined ? undefined : JSON.stringify(body));
  });
}

/** Calls `look` until it answers something true. */
export async function until(what, look, timeoutMs = 60_000) {
  const deadline = Date.now() + timeoutMs;
  let last = null;
  while (Date.now() < deadline) {
    const found = await look().catch((error) => void (last = error));
    if (found) return found;
    await new Promise((go) => setTimeout(go, 100));
  }
  throw new Error(`waited in vain until ${what}${last ? `: ${last.message}` : ''}`);
}

/** Creates a cluster of node alpha, whose daemon gets `options`. @type {(name: string, options?: string[]) => Promise<string>} */
export async function startFirstNode(name, options) {
  const alpha = await node('alpha', ['init', '--fast-leases', '--cluster-name', name], undefined, options);
  await until('a node is ready', async () => (await ask('GET', '/v1/cluster')).nodes.ready === 1);
  return alpha;
}

/** Creates a cluster of node alpha and `others`, and returns the dashboard's login link. */
export async function start({ name = 'check', others = ['bravo'], options } = {}) {
  const alpha = await startFirstNode(name, options);
  for (const [n, other] of others.entries()) {
    await node(other, ['join', '-'], run(['cluster', 'token', '--data-dir', alpha]));
    await until(`${other} is ready`, async () => (await ask('GET', '/v1/cluster')).nodes.ready === n + 2);
  }
  return startUi(join(alpha, 'api.sock'));
}

/** Starts `godwit ui` for the node with this socket, and returns the login link. @type {(socket: string) => Promise<string>} */
export async function startUi(socket) {
  const ui = spawn(program, ['ui', '--no-browser', '-o', 'json', '--socket', socket], { stdio: ['ignore', 'pipe', 'inherit'] });
  running.push(ui);
  let told = '';
  for await (const part of ui.stdout) {
    told += part;
    if (told.includes('}')) return JSON.parse(told).address;
  }
  throw new Error('godwit ui ended');
}

/** Ends all processes, those of guests too, and removes the files. */
export async function end() {
  for (const child of running.splice(0).reverse()) {
    const ended = child.exitCode === null && child.signalCode === null && new Promise((exit) => child.once('exit', exit));
    child.kill('SIGTERM');
    const late = setTimeout(() => child.kill('SIGKILL'), 10_000);
    await ended;
    clearTimeout(late);
  }
  // Guests outlive their daemon: their processes name its directory.
  for (const pid of readdirSync('/proc').filter((name) => /^\d+$/.test(name))) {
    try {
      if (readFileSync(`/proc/${pid}/cmdline`, 'utf8').includes(dir)) process.kill(Number(pid), 'SIGKILL');
    } catch {
      // It has ended by itself.
    }
  }
  rmSync(dir, { recursive: true, force: true, maxRetries: 5 });
}
