// @ts-check
// Carries out an action on many VMs. A failure affects only its own VM.

import { mayOperate } from '../access.js';
import { Failure } from '../api.js';
import { changed, db, whileLive } from '../store.js';
import { ACTIONS } from './actions.js';
import { get } from './requests.js';

/** @typedef {import('./actions.js').Action} Action */
/** @typedef {import('./actions.js').Guest} Guest */
/** @typedef {{vm: Guest, state: 'queued' | 'running' | 'done' | 'already' | 'failed' | 'skipped', remark?: string | void, failure?: Record<string, any>}} Item */

/** Most of these wait for their guests, which needs no request. */
const MAX_IN_PROGRESS = 64;

/** @type {(action: Action, item: Item, values: import('./actions.js').Values, force: boolean) => Promise<Partial<Item>>} */
async function attempt(action, { vm: selected }, values, force) {
  // The list may be out of date. Without a quorum, the read fails instead of giving an old state.
  const read = () => get(`/v1/guests/${selected.id}?stale=${db.cluster.quorum}`);
  try {
    if (!(action.isAllowed ?? mayOperate)(selected)) throw new Failure({ message: 'your role does not allow this' });
    const vm = await read();
    if (await action.isAlready?.(vm, values)) return { state: 'already' };
    return { state: 'done', remark: await action.run(vm, values, force) };
  } catch (error) {
    const failure = /** @type {Record<string, any>} */ (error);
    if (failure.status === 404 && action === ACTIONS.delete) return { state: 'already' };
    // Someone else may have done the same meanwhile.
    if (failure.status === 409 && await read().then((vm) => action.isAlready?.(vm, values)).catch(() => false)) return { state: 'already' };
    return { state: 'failed', failure };
  }
}

/**
 * Runs the queued items, and records their results in them. An item that is no longer queued at its turn is left out.
 * @type {(action: Action, items: Item[], values: import('./actions.js').Values, force: boolean) => Promise<void>}
 */
export const runAll = (action, items, values, force) => whileLive(async () => {
  const queue = items.values();
  await Promise.all(Array.from({ length: action.maxInProgress?.() ?? MAX_IN_PROGRESS }, async () => {
    for (const item of queue) {
      if (item.state !== 'queued') continue;
      item.state = 'running';
      Object.assign(item, await attempt(action, item, values, force));
      changed();
    }
  }));
});
