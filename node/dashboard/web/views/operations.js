// Current and recent operations of all kinds.

import { isSelected } from '../access.js';
import { advice, suggestedFix } from '../advice.js';
import { h } from '../dom.js';
import { ago, count, span } from '../format.js';
import { db, need, poller } from '../store.js';
import { act, ask, bar, button, icon, link, sentence } from '../ui.js';

/** @typedef {Record<string, any>} Operation The API's `OperationRecord`. */

const PROGRESS_MS = 2000;
const MAX_POLLED = 12;
const MAX_SHOWN = 200;
const MAX_OBJECTS = 6;
const STATES = { running: ['move', 'Running'], succeeded: ['ok', 'Succeeded'], failed: ['bad', 'Failed'], canceled: ['off', 'Canceled'] };
const NO_MORE_MIGRATIONS = 'No more migrations begin. Those in progress continue, and VMs that have migrated stay on their new nodes.';
/** What canceling does, by the operation's kind (docs/guide/operations.md). */
const CANCELLATION = {
  migration: 'The VM stays on its current node. After the handover, it is too late.',
  drain: `${NO_MORE_MIGRATIONS} The node stays cordoned.`,
  rebalance: NO_MORE_MIGRATIONS,
  'node-restore': NO_MORE_MIGRATIONS,
  'drain-preparation': 'The copies that it has made on other nodes are released.',
  resize: 'The volume keeps its size, unless its file has already grown.',
  'volume-move': 'The volume returns to its previous pool.',
  scrub: 'Its repairs are kept. The next backup of the VM reads its disks completely.',
  roll: 'No more nodes are drained. Those that are drained stay drained until you migrate their VMs back.',
  upgrade: 'What has been upgraded keeps the new version, and the rest keeps the old one.',
};

/** @type {(operation: Operation) => Promise<void>} */
async function cancel({ id, kind, name }) {
  const sure = await ask({ title: `Cancel ${name}?`, text: CANCELLATION[kind] ?? 'Its unfinished work is discarded. Completed steps are not undone.', yes: 'Cancel operation', no: 'Keep running', danger: true });
  if (sure !== null) await act('POST', `/v1/operation-records/${id}/cancel`, null, `Requested the cancellation of ${name}`);
}

/** @type {(object: {kind: string, id: string, name: string}) => Array<Node | string>} */
const subject = (object) => [` · ${object.kind === 'guest' ? 'VM' : object.kind} `, ['guest', 'node'].includes(object.kind) ? link(object.kind, object) : object.name];

/** `live` is a recent reading of a running operation. @type {(operation: Operation, live?: Operation) => Node} */
function row(operation, live) {
  const { name, state, created, ended, failure, parent, requester } = operation;
  const [symbol, word] = STATES[state];
  const duration = span(Math.max(0, (ended ? Date.parse(ended) : db.now()) - Date.parse(created)));
  const facts = [
    ended ? `${word} ${ago(db.now() - Date.parse(ended))} after ${duration}` : `${word} for ${duration}`,
    live?.phase !== 'running' && live?.phase, live?.progress?.step,
    parent ? `part of ${parent.name}` : requester && `requested by ${requester}`,
  ];
  return h('li', { key: operation.id }, icon(symbol),
    h('div', {},
      h('strong', {}, name), operation.objects.filter((object) => object.name !== object.id).slice(0, MAX_OBJECTS).flatMap(subject),
      h('small', {}, facts.filter(Boolean).join(', ')),
      live?.percent === undefined ? null : bar(live.percent / 100, `${live.percent}%`),
      (live?.waits_for ?? []).map((reason) => h('p', {}, advice(`Waiting: ${reason}`, operation.objects))),
      operation.skipped_total ? h('p', {}, `${count(operation.skipped_total, 'VM')} did not migrate back:`) : null,
      (operation.skipped_vms ?? []).map((one) => h('p', {}, `${one.guest.name} (${one.reason.replace(/-/g, ' ')})`)),
      state === 'failed' ? h('p', { class: 'bad' }, advice(sentence([failure.message, ...failure.causes ?? []].join(': ')), operation.objects)) : null,
      state === 'failed' ? suggestedFix(failure, operation.objects) : null),
    (live ?? operation).cancelable ? button('Cancel', () => cancel(operation), { 'aria-label': `Cancel ${name}` }) : null);
}

export default function operations() {
  // The stream reports only that an operation has begun or ended.
  let pollers = new Map();

  /** @type {(summary: string, list?: Node) => Node} */
  const page = (summary, list = null) => h('div', { class: 'page' },
    h('header', { class: 'title' }, h('div', {}, h('h1', { tabindex: -1 }, 'Operations'), h('p', {}, summary))), list);

  return {
    title: 'Operations',
    render() {
      if (!(db.cluster.feature_level >= 4)) return page('This page requires feature level 4. Upgrade all nodes to use it.');
      if (!need('operation-records')) return page('Loading…');
      const all = [...db['operation-records'].values()].filter(isSelected).sort((a, b) => a.revision - b.revision);
      const running = all.filter((one) => !one.ended);
      const shown = [...running, ...all.filter((one) => one.ended).reverse()].slice(0, MAX_SHOWN);
      pollers = new Map(running.slice(0, MAX_POLLED).map(({ id }) => [id, pollers.get(id) ?? poller(`/v1/operation-records/${id}`, PROGRESS_MS)]));
      return page(running.length ? `${count(running.length, 'operation')} in progress.` : 'No operations in progress.',
        shown.length ? h('ul', { class: 'rows jobs' }, shown.map((one) => row(one, pollers.get(one.id)?.().value))) : h('p', { class: 'empty' }, 'No recent operations.'));
    },
  };
}
