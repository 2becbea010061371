// @ts-check
// The preparation of a node's drain: its button, and how far each VM is.

import { may } from './access.js';
import { h } from './dom.js';
import { count, dateTime } from './format.js';
import { records } from './operation.js';
import { db, poller } from './store.js';
import { act, button, failed, link, sentence } from './ui.js';

/** @typedef {import('godwit-api').components['schemas']['DrainPreparation']} Preparation */
/** @typedef {{id: string, name: string}} Named */

const POLL_MS = 1500;
const STATES = {
  'disks-pending': ['', 'Disks pending'],
  'memory-pending': ['', 'Memory pending'],
  prepared: ['ok', 'Prepared'],
  standby: ['ok', 'Has a standby'],
  blocked: ['warn', 'Blocked'],
  skipped: ['warn', 'Skipped'],
};

/** @type {(vm: Preparation['guests'][number]) => Node} */
function row({ guest, target, state, reason, memory_copied: copied }) {
  const [tone, word] = STATES[state];
  const detail = reason ? sentence(reason) : copied && `Memory copied ${dateTime(copied)}`;
  return h('tr', { key: guest.id, role: 'row' },
    h('th', { scope: 'row', role: 'rowheader' }, link('guest', guest)),
    h('td', { role: 'cell', 'data-t': 'to ' }, target ? link('node', target) : '–'),
    h('td', { role: 'cell' }, h('span', { class: tone }, word), detail ? h('small', {}, detail) : null));
}

/** `path` is the node's. @type {(path: string) => {buttons: (node: Named) => Node[], section: (node: Named) => Node | null}} */
export function drainPreparation(path) {
  const read = poller(`${path}/drain-preparation`, POLL_MS);
  /** @type {(node: Named) => Record<string, any> | undefined} */
  const recordOf = (node) => [...records()?.values() ?? []]
    .find((one) => one.kind === 'drain-preparation' && !one.ended && one.objects.some((/** @type {Named} */ object) => object.id === node.id));

  return {
    buttons(node) {
      if (!(db.cluster.feature_level >= 5 && may('operator'))) return [];
      const record = recordOf(node);
      if (record) return [button('Cancel preparation', () => act('POST', `/v1/operation-records/${record.id}/cancel`, null, 'Releasing the copies'))];
      const title = 'Copies the disks and memory now, so that a later drain sends only changes';
      return [button('Prepare', () => act('POST', `${path}/drain-preparation`, {}, `Preparing the drain of ${node.name}`), { title })];
    },
    section(node) {
      const record = recordOf(node);
      if (!record) return null;
      const { value, failure } = read();
      if (failure) return failed(failure);
      if (value?.operation !== record.id) return null;
      /** @type {Preparation} */
      const { guests, expires } = value;
      const ready = guests.filter((vm) => STATES[vm.state][0] === 'ok').length;
      return h('section', { 'aria-labelledby': 'prepared' }, h('h2', { id: 'prepared' }, `${ready} of ${count(guests.length, 'VM')} prepared`),
        h('p', { class: 'quiet' }, `The copies are kept until ${dateTime(expires)}.`),
        h('table', { class: 'plain steps', role: 'table' },
          h('thead', {}, h('tr', {}, ['VM', 'Target', 'State'].map((text) => h('th', { scope: 'col' }, text)))),
          h('tbody', {}, guests.map(row))));
    },
  };
}
