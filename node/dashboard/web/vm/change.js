// What the forms that change a VM share: the request, the wait for its effect, and fields that follow the VM.

import { may } from '../access.js';
import { Failure, send } from '../api.js';
import { GIB, sizeOf } from '../form.js';
import { learn } from '../store.js';
import { ask, say, sentence } from '../ui.js';

/** @typedef {Record<string, any>} Guest The API's `Guest`. */

/** The unit of memory hot plug (proto/src/hardware.rs). */
const MEMORY_BLOCK_BYTES = 2 * 2 ** 20;

/** A size for a field in GiB. Zero and no size leave it empty. @type {(size: number | undefined) => string} */
export const inGib = (size) => (size ? String(Number((size / GIB).toFixed(4))) : '');

/** A memory size that was typed in GiB, rounded up so that hot plug can reach it. @type {(gib: string) => number} */
export const memoryOf = (gib) => Math.ceil(sizeOf(gib) / MEMORY_BLOCK_BYTES) * MEMORY_BLOCK_BYTES;

/**
 * Sends a change of a VM, and reports it as `done` unless the VM still has a pending change. Throws if it is rejected.
 * @type {(guest: Guest, method: string, action: string, body: object | null, done: string) => Promise<void>}
 */
export async function change(guest, method, action, body, done) {
  const { object, warnings } = await send(method, `/v1/guests/${guest.id}/${action}`, body);
  learn('guests', object);
  say(warnings?.length ? warnings.join(' ') : object?.pending ? `Requested a change to ${guest.name}` : done, null, [{ kind: 'guest', id: guest.id }]);
}

/**
 * Sends a request that needs capacity, and asks before using the capacity that is reserved for failover.
 * @type {<T>(request: (query: string) => Promise<T>) => Promise<T>}
 */
export async function withinReserve(request) {
  try {
    return await request('');
  } catch (failure) {
    if (failure.name !== 'NoRoomForNodeLoss' || !may('operator')) throw failure;
    const sure = await ask({ title: 'Use failover capacity?', text: `${sentence(failure.message)} If a node fails, some VMs may not restart.`, yes: 'Change anyway', danger: true });
    if (sure === null) throw failure;
    return request('?force=true');
  }
}

/** @type {typeof change} */
export const changeWithinReserve = (guest, method, action, body, done) => withinReserve((query) => change(guest, method, action + query, body, done));

/** A sentence for a confirmation: when the removal of a device takes effect. @type {(guest: Guest) => string} */
export const removalDelay = ({ node, hardware }) =>
  (!node ? '' : hardware?.hot_plug ? ' The device is removed once the guest releases it.' : ' The VM has no hot plug, so the device is removed at its next start.');

/** Shows the failure of an action that has no form. @type {(action: Promise<unknown>) => Promise<unknown>} */
export const reported = (action) => action.catch((failure) => say('', failure));

/** The fields of a form that edits existing values. Only edited fields are sent, so other users' changes are kept. */
export class Draft {
  /** @type {Record<string, string>} */
  values = {};
  #saved = {};

  /**
   * Updates the fields whose value has changed in the cluster.
   * @param {Record<string, string>} current
   * @param {boolean} isPending Whether `current` may lack what was saved.
   */
  follow(current, isPending) {
    for (const [name, value] of Object.entries(current)) {
      if (!(name in this.#saved) || (!isPending && this.#saved[name] !== value)) this.values[name] = this.#saved[name] = value;
    }
  }

  /**
   * Calls `submit` with the edited fields, each converted by its parser.
   * @type {(parsers: Record<string, (typed: string) => unknown>, submit: (request: object) => Promise<void>) => Promise<void>}
   */
  async save(parsers, submit) {
    const edited = Object.entries(this.values).filter(([name, typed]) => typed !== this.#saved[name]);
    if (!edited.length) throw new Failure({ message: 'no value was changed' });
    await submit(Object.fromEntries(edited.map(([name, typed]) => [name, parsers[name](typed)])));
    Object.assign(this.#saved, Object.fromEntries(edited));
  }
}
