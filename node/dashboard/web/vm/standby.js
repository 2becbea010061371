// The state and the cost of a VM's standby.

import { h } from '../dom.js';
import { count, rate } from '../format.js';
import { fact } from '../ui.js';

const ms = (micros) => (micros === undefined ? '–' : `${(micros / 1000).toFixed(1)} ms`);

/** `current` is the VM as last read: the reason can change without an event for the VM. */
export function standbyFacts({ standby }, current, cost) {
  if (!standby) return null;
  const summary = standby.state === 'armed' ? `Armed on ${standby.node.name}` : h('span', { class: 'warn' }, standby.node ? `Seeding on ${standby.node.name}` : 'None');
  return [
    fact('Standby', summary, h('small', {}, standby.reason ? current?.standby?.reason ?? standby.reason : count(standby.takeovers, 'takeover'))),
    cost && standby.node ? [
      fact('Added latency', ms(cost.added_latency_us), h('small', {}, cost.added_latency_us === undefined ? 'no recent output' : 'output waits for the standby')),
      fact('Standby traffic', rate(cost.sent_bytes_per_second), h('small', {}, `${count(cost.checkpoints_per_second, 'checkpoint')} per second`)),
    ] : null,
  ];
}
