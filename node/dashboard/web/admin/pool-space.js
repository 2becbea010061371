// @ts-check
// The space in a pool. A local pool has a line for each node, because a sum would hide a full one.

import { h } from '../dom.js';
import { bytes, percent } from '../format.js';
import { db } from '../store.js';
import { bar, icon } from '../ui.js';

/** @typedef {import('godwit-api').components['schemas']} Schemas */
/** @typedef {{name: string, room?: Schemas['PoolRoom']}} Place */

/** The node raises `pool-filling` below this share of free space (control-plane/src/problems/hosts.rs). */
const LOW_SHARE = 0.1;

/** @type {(place: Place) => number} */
const usedShare = ({ room }) => (room?.total_bytes ? 1 - room.free_bytes / room.total_bytes : -1);

/** @type {(place: Place) => Node} */
function line(place) {
  const { name, room } = place, share = usedShare(place), isLow = share > 1 - LOW_SHARE;
  if (!room || share < 0) return h('li', { key: name }, h('span', {}, name), h('span', { class: 'quiet' }, 'Not reported'));
  return h('li', { key: name, class: isLow && 'bad' }, h('span', {}, name), bar(share, `${percent(share)} used`, isLow ? 'bad' : ''),
    h('span', {}, isLow && [icon('warn', 'bad'), h('b', {}, room.free_bytes ? ' Nearly full: ' : ' Full: ')], `${bytes(room.free_bytes)} free of ${bytes(room.total_bytes)}`));
}

/** The fullest node is first. @type {(pool: Record<string, any>) => Node | string} */
export function poolSpace({ id, kind, nodes }) {
  /** @type {Record<string, Schemas['NodeUsage']>} */
  const usage = db.usage.nodes;
  /** @type {Place[]} */
  const places = nodes.map((/** @type {Schemas['Named']} */ node) => ({ name: node.name, room: usage[node.id]?.pools?.find((room) => room.pool === id) }));
  // By whole percent, so that similar nodes do not swap places at each reading.
  places.sort((a, b) => Math.round(usedShare(b) * 100) - Math.round(usedShare(a) * 100) || a.name.localeCompare(b.name, 'en', { numeric: true }));
  if (!places.length) return '–';
  return h('ul', { class: 'pool-space' }, kind === 'local' ? places.map(line) : line({ name: 'All nodes', room: places[0].room }));
}
