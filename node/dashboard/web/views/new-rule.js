// A new rule.

import { send } from '../api.js';
import { h } from '../dom.js';
import { choice, entry, form, labels, matching, nameEntry, text } from '../form.js';
import { db } from '../store.js';
import { say } from '../ui.js';

export default function newRule() {
  const values = { kind: 'anti-affinity', scope: 'node', strength: 'required', weight: 10 };
  const view = {};
  const make = async () => {
    const rule = values.kind === 'node-affinity' ? { nodes: labels(values.nodes) } : { scope: values.scope };
    const strength = values.strength === 'required' ? 'required' : { preferred: { weight: Number(values.weight) } };
    const made = await send('POST', '/v1/rules', { name: values.name, guests: labels(values.guests), rule: { [values.kind]: rule }, strength });
    say(made.warnings?.length ? made.warnings.join(' ') : `Created rule ${values.name}`);
    location.hash = '#/rules';
  };
  return {
    title: 'New rule',
    render: () => h('div', { class: 'page' },
      h('p', { class: 'up' }, h('a', { href: '#/rules' }, 'Rules')),
      h('header', { class: 'title' }, h('h1', { tabindex: -1 }, 'New rule')),
      form(view, 'Create rule', make,
        nameEntry(values),
        entry('VM labels', text(values, 'guests', { placeholder: 'tier=db', required: true }), matching(db.guests, values.guests, 'VM')),
        entry('Type', choice(values, 'kind', [['anti-affinity', 'Anti-affinity: keep VMs apart'], ['affinity', 'Affinity: keep VMs together'], ['node-affinity', 'Node affinity: run on specific nodes']])),
        values.kind === 'node-affinity'
          ? entry('Node labels', text(values, 'nodes', { placeholder: 'disk=fast', required: true }), matching(db.nodes, values.nodes, 'node'))
          : entry('Scope', choice(values, 'scope', [['node', 'Node'], ['failure-domain', 'Failure domain']])),
        entry('Enforcement', choice(values, 'strength', [['required', 'Required'], ['preferred', 'Preferred']]), values.strength === 'required' ? 'A VM does not start if no node satisfies this rule' : null),
        values.strength === 'preferred' ? entry('Weight', text(values, 'weight', { type: 'number', min: 1, max: 100, required: true }), '1 to 100, relative to other preferred rules') : null)),
  };
}
