// A rolling maintenance. Each node that it has yet to complete has a label `DRIVER.STEP` (control-plane/src/state/roll/label.rs).
// Its record has no steps per node, and a roll that the CLI carries out has no record (OPS-02).

import { advice } from './advice.js';
import { h } from './dom.js';
import { records } from './operation.js';
import { db } from './store.js';
import { icon, link, sentence } from './ui.js';

const LABEL = 'godwit.roll';
const STEPS = new Map([['pending', null], ['returning', 'waiting for the node and its replicas'], ['restoring', 'migrating VMs back']]);

/** `null` for a node that is waiting for its turn. As in the CLI, an unknown step counts as the drain. */
function describe(node) {
  const step = node.labels[LABEL].split('.')[1];
  const [, succeeded, reboot] = /^command-(\d+)-[\da-f]+(-\d+)?$/.exec(step) ?? [];
  if (succeeded) return reboot ? 'rebooting' : `running command ${Number(succeeded) + 1}`;
  return STEPS.has(step) ? STEPS.get(step) : 'draining';
}

export function roll() {
  const nodes = [...db.nodes.values()].filter((node) => LABEL in node.labels).sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
  if (!nodes.length) return null;
  const record = [...records()?.values() ?? []].find((one) => one.kind === 'roll' && !one.ended);
  const hasStopped = record?.phase === 'stopped';
  const waiting = nodes.filter((node) => !describe(node));
  return h('section', { key: 'roll', class: 'note roll', 'aria-labelledby': 'roll' }, icon(hasStopped ? 'warn' : 'move'), h('div', {},
    h('h2', { id: 'roll' }, hasStopped ? 'Rolling maintenance has stopped' : 'Rolling maintenance'),
    (record?.waits_for ?? []).map((reason) => h('p', {}, advice(sentence(reason)))),
    nodes.filter(describe).map((node) => h('p', {}, link('node', node), `: ${describe(node)}`)),
    waiting.length ? h('p', {}, 'Waiting: ', waiting.map((node, n) => [n ? ', ' : '', link('node', node)])) : null));
}
