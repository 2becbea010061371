// @ts-check
// The disks that rollbacks, restores and resyncs have replaced, below the list of volumes.

import { isSelected, mayOperate } from '../access.js';
import { h } from '../dom.js';
import { bytes, dateTime } from '../format.js';
import { poller } from '../store.js';
import { act, ask, button, failed, table } from '../ui.js';

/** @typedef {Record<string, any> & {name: string}} Copy */

/** @type {Record<string, string>} */
const REASONS = { rollback: 'Rollback or restore', stale: 'Replica out of sync', disputed: 'Disputed replica' };

/** @type {(copy: Copy) => Promise<void>} */
async function restore({ id, name, volume }) {
  const text = 'The copy becomes a new volume, which you can attach to a VM or export.';
  const chosen = await ask({ title: `Restore ${name}?`, text, yes: 'Restore as volume', input: 'Name of the new volume', value: `${volume.name}-old` });
  if (chosen !== null) await act('POST', `/v1/retained-copies/${id}/restore`, { name: chosen }, `Restoring ${name} as volume ${chosen}`);
}

/** @type {(copy: Copy) => Promise<void>} */
async function remove({ id, name, reason }) {
  const text = `Its data will be lost.${reason === 'disputed' ? ' It may be the only good version of some data.' : ''}`;
  if (await ask({ title: `Delete retained copy ${name}?`, text, yes: 'Delete copy', danger: true }) !== null) await act('DELETE', `/v1/retained-copies/${id}`, null, `Deleting ${name}`);
}

/** @type {(copy: Copy) => Node | string | null} */
function actions(copy) {
  if (copy.deleting || copy.restoring) return copy.deleting ? 'Deleting' : `Restoring as ${copy.restoring.name}`;
  return mayOperate(copy) ? h('div', { class: 'buttons' },
    button('Restore', () => restore(copy), { 'aria-label': `Restore ${copy.name}` }), button('Delete', () => remove(copy), { 'aria-label': `Delete ${copy.name}` })) : null;
}

/** @type {(copy: Copy) => Node} */
const row = (copy) => h('tr', { key: copy.id },
  h('th', { scope: 'row' }, copy.name), h('td', { class: 'n' }, bytes(copy.size_bytes)), h('td', {}, copy.pool.name, copy.node && ` on ${copy.node.name}`),
  h('td', {}, `${REASONS[copy.reason] ?? copy.reason}, ${dateTime(copy.created)}`, copy.damaged && h('span', { class: 'warn' }, '; damaged')),
  h('td', {}, copy.expires ? dateTime(copy.expires) : 'Never'), h('td', {}, actions(copy)));

/** @type {() => () => Node | null} */
export function retainedCopies() {
  const read = poller('/v1/retained-copies?stale=true', 2000);
  return () => {
    const { value, failure } = read(), copies = (value?.items ?? []).filter(isSelected);
    // An older daemon has none.
    if (!copies.length && (!failure || /** @type {any} */ (failure).status === 404)) return null;
    return h('section', { key: 'retained', class: 'retained', 'aria-labelledby': 'retained' }, h('h2', { id: 'retained' }, 'Retained copies'),
      h('p', { class: 'hint' }, 'The old contents of replaced disks. Unless it is disputed, a copy is deleted early if its pool is low on space.', value?.next && ' Only the first are shown.'),
      failure ? failed(failure) : table(['Copy', 'Size', 'Pool', 'Replaced', 'Expires', ''], copies.map(row), ['Size']));
  };
}
