// The API of the node behind the dashboard: requests by `fetch`, streams by WebSockets.
//
// A browser opens only six other connections to one server, for all its tabs together: streams would take them all.

import { subjectsOf } from './advice.js';

/** What a request failed with: the API's `Failure` document. */
export class Failure extends Error {
  constructor(document, status) {
    super(document.message);
    Object.assign(this, { causes: [], fix: null, code: 0, name: 'Failure' }, document);
    this.status = status;
  }
}

const KEY = 'godwit-ui';
const ENDED = 'session-ended';

/**
 * `mode` is `node` if a node serves the page, and `local` for `godwit ui`. `error` is why single sign-on failed.
 * @type {{mode: 'node' | 'local' | null, loggedIn: boolean, oidc: boolean, error: Failure | null, hasEnded: boolean, isLeaving?: boolean}}
 */
export const session = { mode: null, loggedIn: false, oidc: false, error: null, hasEnded: false };

/** The secret that admits this browser. It is exchanged for the token in the address, which is good for one use. */
async function exchange() {
  const token = new URLSearchParams(location.hash.slice(1)).get('token');
  if (token) {
    history.replaceState(null, '', location.pathname);
    const answer = await fetch('/ui/session', { method: 'POST', headers: { authorization: `Bearer ${token}` } });
    if (answer.ok) localStorage.setItem(KEY, await answer.text());
  }
  // Other ports have a storage of their own, so pages of other programs on this machine do not see it.
  return localStorage.getItem(KEY) ?? '';
}
let exchanged;
const secret = () => (exchanged ??= exchange());

/** How far the node's clock is ahead of this one: times are told by its. */
let ahead = 0;
export const now = () => Date.now() + ahead;

async function request(method, path, body) {
  const headers = { authorization: `Bearer ${await secret()}` };
  const options = { method, headers, cache: 'no-store', credentials: 'same-origin' };
  if (method !== 'GET') {
    headers['idempotency-key'] = crypto.randomUUID();
    if (body) {
      headers['content-type'] = 'application/json';
      options.body = JSON.stringify(body);
    }
  }
  const answer = await fetch(path, options).catch(() => {
    if (location.protocol === 'https:') throw new Failure({ message: 'cannot reach the node', fix: 'check the network, or open the dashboard of another node' }, 0);
    throw new Failure({ message: 'cannot reach `godwit ui`', fix: 'run it again and open the link it prints' }, 0);
  });
  const there = Date.parse(answer.headers.get('date'));
  if (there) ahead = Math.abs(there - Date.now()) > 2000 ? there - Date.now() : 0;
  if (answer.ok) return answer;
  if (answer.status === 401 && session.mode === 'node' && session.loggedIn) {
    if (!session.isLeaving) sessionStorage.setItem(ENDED, 'yes');
    await forget();
  }
  const told = await answer.json().catch(() => ({ message: `the server returned HTTP ${answer.status}` }));
  throw new Failure({ ...told, subjects: subjectsOf(path) }, answer.status);
}

export const get = async (path) => (await request('GET', path)).json();

/** Sends a change; answers what the API answers. */
export async function send(method, path, body) {
  const text = await (await request(method, path, body)).text();
  return text ? JSON.parse(text) : null;
}

/** Loads the page again, which drops all data of the previous user or roles. Never resolves. @type {() => Promise<never>} */
export const restart = () => new Promise(() => location.reload());

/** @type {() => Promise<never>} */
async function forget() {
  // Another tab may have logged in since.
  if (localStorage.getItem(KEY) === await secret()) localStorage.removeItem(KEY);
  return restart();
}

/** @type {() => Promise<void>} */
export async function readSession() {
  const found = await get('/session');
  Object.assign(session, found, { loggedIn: found.loggedIn && Boolean(await secret()), hasEnded: Boolean(sessionStorage.getItem(ENDED)) });
  sessionStorage.removeItem(ENDED);
}

/** @type {(token: string) => Promise<never>} */
export async function logIn(token) {
  localStorage.setItem(KEY, (await send('POST', '/login', { token })).secret);
  return restart();
}

/** @type {() => Promise<never>} */
export async function logOut() {
  // The node closes the streams first, which must not look like an expiry.
  session.isLeaving = true;
  await send('POST', '/logout').catch((failure) => {
    session.isLeaving = false;
    throw failure;
  });
  return forget();
}

// All tabs share one session.
addEventListener('storage', ({ key }) => key === KEY && session.mode === 'node' && restart());

/**
 * Calls `take` with each line or binary message of a stream until that ends. `opened` gets a function that sends the other way.
 * Fails when the stream could not begin, or when `signal` aborts it.
 */
async function stream(path, take, signal, opened) {
  const socket = new WebSocket(`${location.origin.replace('http', 'ws')}${path}`, [KEY, await secret()]);
  socket.binaryType = 'arraybuffer';
  const abort = () => socket.close();
  signal.addEventListener('abort', abort);
  try {
    await new Promise((ended, failed) => {
      socket.onopen = () => opened?.((data) => socket.readyState === WebSocket.OPEN && socket.send(data));
      socket.onclose = ended;
      socket.onmessage = ({ data }) => {
        try {
          if (typeof data !== 'string') return take(new Uint8Array(data));
          for (const text of data.split('\n')) {
            const line = text && JSON.parse(text);
            if (line?.type === 'failure') throw new Failure(line.failure, line.status);
            if (line) take(line);
          }
        } catch (error) {
          failed(error);
          socket.close();
        }
      };
      if (signal.aborted) abort();
    });
  } finally {
    signal.removeEventListener('abort', abort);
  }
  signal.throwIfAborted();
}

/** Follows a path of the API that answers without an end. */
export const watch = (path, take, signal) => stream(`/ui/stream${path}`, take, signal);

/** Attaches to a guest's console. */
export const attach = (guest, take, signal, opened) => stream(`/ui/console/${encodeURIComponent(guest)}`, take, signal, opened);

/**
 * Attaches to the RFB stream of a VM's screen.
 * @type {(guest: string, take: (bytes: Uint8Array) => void, signal: AbortSignal, opened: (send: (bytes: Uint8Array) => void) => void) => Promise<void>}
 */
export const attachScreen = (guest, take, signal, opened) => stream(`/ui/screen/${encodeURIComponent(guest)}`, take, signal, opened);

/**
 * Has the server export a volume. The lines have the progress, and at last the path of the download.
 * @type {(volume: string, format: string, take: (line: Record<string, any>) => void, signal: AbortSignal) => Promise<void>}
 */
export const exportVolume = (volume, format, take, signal) => stream(`/ui/export/${encodeURIComponent(volume)}/${format}`, take, signal);

/** The server's limit for one message. */
const PART_BYTES = 2 ** 20;
const IN_FLIGHT_BYTES = 8 * PART_BYTES;

/**
 * Sends a file, which the server converts and imports. Returns the API's response to the import.
 * @type {(name: string, file: File, report: (progress: Record<string, any>) => void, signal: AbortSignal) => Promise<{warnings?: string[]}>}
 */
export async function uploadImage(name, file, report, signal) {
  let write, written, sent = 0;
  await stream(`/ui/upload/${encodeURIComponent(name)}/${file.size}`, (line) => {
    if (line.type === 'done') return void (written = line.written);
    for (; sent < Math.min(file.size, line.done_bytes + IN_FLIGHT_BYTES); sent += PART_BYTES) write(file.slice(sent, sent + PART_BYTES));
    report(line);
  }, signal, (opened) => (write = opened));
  if (!written) throw new Failure({ message: 'the connection was lost, or the file has changed', fix: 'upload the file again' });
  return written;
}
