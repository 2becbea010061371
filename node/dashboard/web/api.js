// The API of the node behind `godwit ui`: requests by `fetch`, streams by WebSockets.
//
// A browser opens only six other connections to one server, for all its tabs together: streams would take them all.

/** What a request failed with: the API's `Failure` document. */
export class Failure extends Error {
  constructor(document, status) {
    super(document.message);
    Object.assign(this, { causes: [], fix: null, code: 0, name: 'Failure' }, document);
    this.status = status;
  }
}

const KEY = 'godwit-ui';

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
  const options = { method, headers, cache: 'no-store', credentials: 'omit' };
  if (method !== 'GET') {
    headers['idempotency-key'] = crypto.randomUUID();
    if (body) {
      headers['content-type'] = 'application/json';
      options.body = JSON.stringify(body);
    }
  }
  const answer = await fetch(path, options).catch(() => {
    throw new Failure({ message: 'cannot reach `godwit ui`', fix: 'run it again and open the link it prints' }, 0);
  });
  const there = Date.parse(answer.headers.get('date'));
  if (there) ahead = Math.abs(there - Date.now()) > 2000 ? there - Date.now() : 0;
  if (answer.ok) return answer;
  const told = await answer.json().catch(() => ({ message: `the server returned HTTP ${answer.status}` }));
  throw new Failure(told, answer.status);
}

export const get = async (path) => (await request('GET', path)).json();

/** Sends a change; answers what the API answers. */
export async function send(method, path, body) {
  const text = await (await request(method, path, body)).text();
  return text ? JSON.parse(text) : null;
}

/**
 * Calls `take` with each line or binary message of a stream until that ends. `opened` gets a function that sends the other way.
 * Fails when the stream could not begin, or when `signal` aborts it.
 */
async function stream(path, take, signal, opened) {
  const socket = new WebSocket(`ws://${location.host}${path}`, [KEY, await secret()]);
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
 * Has `godwit ui` export a volume. The lines have the progress, and at last the path of the download.
 * @type {(volume: string, format: string, take: (line: Record<string, any>) => void, signal: AbortSignal) => Promise<void>}
 */
export const exportVolume = (volume, format, take, signal) => stream(`/ui/export/${encodeURIComponent(volume)}/${format}`, take, signal);
