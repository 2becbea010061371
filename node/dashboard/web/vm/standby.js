// The state and the cost of a VM's standby.

import { h } from '../dom.js';
import { count, rate } from '../format.js';
import { fact, lastKnown } from '../ui.js';

const ms = (micros) => (micros === undefined ? '–' : `${(micros / 1000).toFixed(1)} ms`);

export function standbyFacts({ standby, protection }, cost) {
  if (!standby) return null;
  // The state of a standby is as old as the VM's protection.
  const was = lastKnown({ state: standby.state, unconfirmed_since: protection?.summary?.unconfirmed_since });
  const text = was ? `Unknown (${was})` : standby.node ? `Seeding on ${standby.node.name}` : 'None';
  const summary = standby.state === 'armed' && !was ? `Armed on ${standby.node.name}` : h('span', { class: 'warn' }, text);
  return [
    fact('Standby', summary, h('small', {}, standby.reason ?? count(standby.takeovers, 'takeover'))),
    cost && standby.node ? [
      fact('Added latency', ms(cost.added_latency_us), h('small', {}, cost.added_latency_us === undefined ? 'no recent output' : 'output waits for the standby')),
      fact('Standby traffic', rate(cost.sent_bytes_per_second), h('small', {}, `${count(cost.checkpoints_per_second, 'checkpoint')} per second`)),
    ] : null,
  ];
}
