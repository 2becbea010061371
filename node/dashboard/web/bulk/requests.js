// @ts-check
// The requests of actions on many VMs, of which only a few are in flight at a time.

import * as api from '../api.js';

/** A browser has six connections to a server, and the page needs some to stay up to date. */
const MAX_IN_FLIGHT = 4;

/** @type {Array<(value?: unknown) => void>} */
const waiting = [];
let inFlight = 0;

/** @type {(request: () => Promise<any>) => Promise<any>} */
async function limited(request) {
  if (inFlight < MAX_IN_FLIGHT) inFlight += 1;
  else await new Promise((resolve) => waiting.push(resolve));
  try {
    return await request();
  } finally {
    const next = waiting.shift();
    if (next) next();
    else inFlight -= 1;
  }
}

/** @type {(path: string) => Promise<any>} */
export const get = (path) => limited(() => api.get(path));

/** @type {(method: string, path: string, body?: object) => Promise<any>} */
export const send = (method, path, body) => limited(() => api.send(method, path, body));
