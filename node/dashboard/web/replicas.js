// The state of a volume's replicas.

import { h } from './dom.js';
import { bytes, percent } from './format.js';
import { datedState, lastKnown, state, stateWord } from './ui.js';

function describe(replica, showPool) {
  const place = `${replica.node.name}${showPool ? `, pool ${replica.pool.name}` : ''}${replica.primary ? ' (primary)' : ''}${replica.prepared ? ' (for a prepared drain)' : ''}`;
  if (lastKnown(replica)) return `${place}: unknown (${lastKnown(replica)})`;
  const progress = replica.state === 'resyncing' ? ` ${percent((replica.resync_percent ?? 0) / 100)}` : '';
  const sharing = replica.sharing_error ? `; cannot share blocks (${replica.sharing_error})` : replica.sharing_pending ? '; sharing blocks' : '';
  return `${place}: ${stateWord(replica.state).toLowerCase()}${progress}${replica.message ? ` (${replica.message})` : ''}${sharing}`;
}

/** What scrubs have found and could not repair. */
const findings = (found) => [
  found.scrub_damaged_bytes ? h('div', {}, state('damaged'), ` within ${bytes(found.scrub_damaged_bytes)}`) : null,
  found.scrub_conflict_bytes ? h('div', {}, state('conflict'), ` in ${bytes(found.scrub_conflict_bytes)}`) : null,
];

/** The state of the volume, then one line for each replica. A sole healthy replica is listed only with `showSole`. */
export function replicas(found, showSole) {
  const lines = found.replicas.map((one) => h('div', {}, h('small', {}, describe(one, found.moving_to))));
  if (lastKnown(found)) return h('div', {}, findings(found), datedState('unknown', found), lines);
  if (found.replicas.length === 1 && found.state === 'in-sync') return h('div', {}, findings(found), 'Not replicated', showSole ? lines : null);
  const inSync = new Set(found.replicas.filter((one) => one.state === 'in-sync').map((one) => one.node.id));
  return h('div', {}, findings(found), state(found.state), `, ${inSync.size} of ${found.wanted}`, found.moving_to ? `, moving to pool ${found.moving_to.name}` : null, lines);
}
